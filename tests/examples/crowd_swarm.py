"""One BitTorrent peer for crowd_figures.rs, which contacts only the addresses that it is given.

Arguments: OWN_ADDRESS ORIGINAL_FILE OWN_DIRECTORY PEER_ADDRESS...

The peer prints a line when it is ready, starts when it reads a line, and prints another when it has the file.
"""

import sys
import time
from pathlib import Path

import libtorrent

PORT = 6881
PIECE_BYTES = 32 * 1024
# The defaults suit the internet, and would leave a LAN idle for seconds.
LAN_SETTINGS = {
    "unchoke_slots_limit": -1,
    "tick_interval": 100,
    "min_reconnect_time": 1,
    "request_queue_time": 1,
    "max_out_request_queue": 8,
    "strict_end_game_mode": False,
    "dht_bootstrap_nodes": "",
}
UNUSED_FEATURES = ["dht", "lsd", "upnp", "natpmp", "incoming_utp", "outgoing_utp"]


def describe(original: Path) -> libtorrent.torrent_info:
    files = libtorrent.file_storage()
    files.add_file(original.name, original.stat().st_size)
    torrent = libtorrent.create_torrent(files, PIECE_BYTES, libtorrent.create_torrent.v1_only)
    libtorrent.set_piece_hashes(torrent, str(original.parent))
    return libtorrent.torrent_info(torrent.generate())


def report_state(torrent: libtorrent.torrent_handle, *states: str) -> None:
    while str(torrent.status(0).state) not in states:
        time.sleep(0.05)
    print(flush=True)


def main(address: str, original: str, directory: str, *peers: str) -> None:
    disabled = {f"enable_{feature}": False for feature in UNUSED_FEATURES}
    session = libtorrent.session({**LAN_SETTINGS, **disabled, "listen_interfaces": f"{address}:{PORT}"}, 0)
    torrent = session.add_torrent({"ti": describe(Path(original)), "save_path": directory, "flags": 0})
    report_state(torrent, "downloading", "seeding")
    sys.stdin.readline()
    for peer in peers:
        torrent.connect_peer((peer, PORT))
    report_state(torrent, "seeding")
    sys.stdin.read()


main(*sys.argv[1:])
