"""The links of a site. This process's network namespace is the switch and the router, and has no other interfaces."""

import subprocess
from dataclasses import dataclass

from generator import BYTES_PER_MEGABIT, WIRELESS, Site
from mirrors import ADDRESSES, BAD_MIRRORS, SLOW_MIRROR
from uplink import NEIGHBOUR_SERVER, segments_per_packet, start_relay

LAN, ROUTER, INTERNET = "10.9.0.0/24", "10.9.0.1", "198.51.100.0/24"


@dataclass(frozen=True)
class Host:
    name: str
    address: str
    link: int


def lan_address(machine: int) -> str:
    return f"10.9.0.{10 + machine}"


def enter(namespace: str | None) -> list[str]:
    return ["nsenter", f"--net=/run/netns/{namespace}"] if namespace else []


def batch(program: str, namespace: str | None, *lines: str) -> None:
    subprocess.run([*enter(namespace), program, "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)


def sysctl(namespace: str | None, *settings: str) -> None:
    subprocess.run([*enter(namespace), "sysctl", "-eqw", *settings], check=True)


def add_namespace(name: str) -> None:
    batch("ip", None, f"netns add {name}")
    sysctl(name, "net.ipv6.conf.default.disable_ipv6=1", "net.ipv4.tcp_no_metrics_save=1")


def token_bucket(device: str, rate: int) -> str:
    return f"qdisc add dev {device} root tbf rate {rate}mbit burst {max(32, rate // 2)}kb latency 50ms"


def fair_queue(device: str, rate: float, flows: list[str]) -> list[str]:
    """Gives each flow an equal share of the rate. That resembles fq_codel, which not every kernel has."""
    burst = f"{max(4, int(rate / 2))}kb"
    ceiling = f"ceil {rate}mbit cburst {burst} quantum 3028"
    lines = [
        f"qdisc add dev {device} root handle 1: htb",
        f"class add dev {device} parent 1: classid 1:1 htb rate {rate}mbit burst {burst} {ceiling}",
    ]
    for number, flow in enumerate(flows, 2):
        lines += [
            f"class add dev {device} parent 1:1 classid 1:{number} htb rate 8kbit {ceiling}",
            f"filter add dev {device} parent 1: protocol ip prio 1 u32 {flow} flowid 1:{number}",
        ]
    return lines


class Network:
    """Starts without any limits, so that the setup is quick. Every route selects Cubic."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.hosts: list[Host] = []
        sysctl(None, "net.ipv6.conf.default.disable_ipv6=1", "net.ipv4.ip_forward=1")
        sysctl(None, "net.bridge.bridge-nf-call-iptables=0")
        self.counters = start_relay(site)
        add_namespace("internet")
        batch(
            "ip",
            None,
            "link add lan up address 02:00:00:00:00:01 type bridge mcast_snooping 0",
            f"address add {ROUTER}/24 dev lan",
            "link set inner up txqueuelen 10000",
            "link set outer netns internet",
            "link add unlimited up type veth peer name unlimited netns internet",
            "address add 192.0.2.1/24 dev unlimited",
            f"route add {INTERNET} via 192.0.2.2",
        )
        batch(
            "ip",
            "internet",
            "link set lo up",
            "link set unlimited up",
            f"link set outer up txqueuelen 10000 gso_max_segs {segments_per_packet(site)}",
            "address add 192.0.2.2/24 dev unlimited",
            *(f"address add {address} dev lo" for address in [*ADDRESSES.values(), NEIGHBOUR_SERVER]),
            f"route add {LAN} via 192.0.2.1 congctl cubic",
        )

    def add_host(self, name: str, link: int) -> Host:
        host = Host(name, lan_address(len(self.hosts)), link)
        self.hosts.append(host)
        add_namespace(name)
        batch("ip", None, f"link add {name} up master lan type veth peer name eth0 netns {name}")
        batch(
            "ip",
            name,
            "link set lo up",
            "link set eth0 up gso_max_segs 20",
            f"address add {host.address}/24 dev eth0 noprefixroute",
            f"route add {LAN} dev eth0 congctl cubic",
            f"route add default via {ROUTER} congctl cubic",
            "route replace local 127.0.0.1 dev lo table local congctl cubic",
        )
        return host

    def block_internet(self, host: Host) -> None:
        batch("ip", host.name, f"route add unreachable {INTERNET}")

    def apply_limits(self) -> None:
        site = self.site
        batch("ip", None, f"route replace {INTERNET} dev inner src {ROUTER} congctl cubic")
        batch("ip", "internet", f"route replace {LAN} dev outer congctl cubic")
        batch("ip", "internet", f"rule add from {ADDRESSES[BAD_MIRRORS['silent']]} blackhole")
        # A full socket buffer would hide a pause of the mirror.
        sysctl("internet", f"net.ipv4.tcp_notsent_lowat={round(site.uplink * BYTES_PER_MEGABIT / 10)}")
        destinations = [f"match ip dst {address}" for address in (INTERNET, *(host.address for host in self.hosts))]
        if site.slow_mirror:
            flows = [f"match ip src {ADDRESSES[SLOW_MIRROR]} {destination}" for destination in destinations]
            batch("tc", "internet", *fair_queue("outer", site.slow_mirror, flows))
        if site.channel:
            batch("ip", None, "link add air up txqueuelen 1000 type ifb")
            batch("tc", None, token_bucket("air", site.channel))
        for host in self.hosts:
            if host.link == WIRELESS:
                self.join_channel(host)
            else:
                batch("tc", None, token_bucket(host.name, host.link))
                batch("tc", host.name, *fair_queue("eth0", host.link, destinations))

    def join_channel(self, host: Host) -> None:
        """Both directions share the channel, so a packet between two wireless machines crosses it twice."""
        redirect = "protocol ip u32 match u32 0 0 action mirred egress redirect dev air"
        filters = (f"filter add dev {host.name} {direction} {redirect}" for direction in ("ingress", "egress"))
        batch("tc", None, f"qdisc add dev {host.name} clsact", *filters)
