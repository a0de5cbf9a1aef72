"""Carries IP packets between two TUN devices with a rate, a queue, a delay and loss. Not every kernel has netem."""

import contextlib
import ctypes
import fcntl
import itertools
import math
import multiprocessing
import os
import select
import socket
import struct
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from random import Random

from generator import BYTES_PER_MEGABIT, SEGMENT_BYTES, Site

NEIGHBOUR_SERVER = "198.51.100.9"

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
VNET_HEADER_BYTES, TCP_IP_HEADER_BYTES = 10, 52
SOURCE_ADDRESS = slice(VNET_HEADER_BYTES + 12, VNET_HEADER_BYTES + 16)
DESTINATION_ADDRESS = slice(VNET_HEADER_BYTES + 16, VNET_HEADER_BYTES + 20)
QUEUE_BYTES_MIN = 30_000


class Counters(ctypes.Structure):
    """The bytes that have arrived at the site, with packet headers, and the time for which the relay was held up.

    The relay only reads `added_round_trip_ms`, with which a benchmark lengthens the link between its measurements.
    """

    _fields_ = (
        ("mirror_bytes", ctypes.c_int64),
        ("neighbour_bytes", ctypes.c_int64),
        ("late_seconds", ctypes.c_double),
        ("added_round_trip_ms", ctypes.c_double),
    )


def open_tun(name: bytes) -> int:
    """Creates a device that accepts several TCP segments as one packet, which saves most of the relay's CPU time."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name, IFF_TUN | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return device


def segments_per_packet(site: Site) -> int:
    """A packet occupies the link for at most 2 ms. On a lossy link it has one segment, so that only one is lost."""
    return 1 if site.loss_percent else min(40, max(1, int(site.uplink / 6)))


def loss_pattern(seed: int, percent: float) -> Iterator[bool]:
    """Yields whether each packet is lost. Every machine has the same, fairly even pattern, which reduces the noise."""
    random = Random(seed)
    while percent:
        yield from itertools.repeat(False, round(random.uniform(50, 150) / percent) - 1)
        yield True
    yield from itertools.repeat(False)


class Direction:
    """One direction of the link, without I/O."""

    def __init__(self, site: Site, loss_percent: float) -> None:
        self.rate, self.delay = site.uplink * BYTES_PER_MEGABIT, site.round_trip_ms / 2000
        self.queue_seconds = max(site.queue_ms / 1000, QUEUE_BYTES_MIN / self.rate)
        self.losses: defaultdict[bytes, Iterator[bool]] = defaultdict(lambda: loss_pattern(site.seed, loss_percent))
        self.free_at = 0.0
        self.in_flight: deque[tuple[float, int, bytes]] = deque()

    def send(self, packet: bytes, now: float) -> None:
        if not next(self.losses[packet[DESTINATION_ADDRESS]]) and self.free_at - now <= self.queue_seconds:
            payload = len(packet) - VNET_HEADER_BYTES - TCP_IP_HEADER_BYTES
            size = payload + TCP_IP_HEADER_BYTES * max(1, math.ceil(payload / SEGMENT_BYTES))
            self.free_at = max(self.free_at, now) + size / self.rate
            self.in_flight.append((self.free_at + self.delay, size, packet))

    def arrivals(self, now: float) -> Iterator[tuple[int, bytes]]:
        while self.in_flight and self.in_flight[0][0] <= now:
            yield self.in_flight.popleft()[1:]


def start_relay(site: Site) -> Counters:
    """Creates the devices `inner` and `outer`, and starts a process that connects them."""
    context = multiprocessing.get_context("fork")
    counters = context.RawValue(Counters)
    context.Process(target=relay, args=(site, open_tun(b"inner"), open_tun(b"outer"), counters), daemon=True).start()
    return counters


def relay(site: Site, inner: int, outer: int, counters: Counters) -> None:
    # Without real-time priority, the relay is late more often, which the counters show.
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    up, down = Direction(site, 0), Direction(site, site.loss_percent)
    # Waking up costs more CPU time than the packets do, so the relay handles them in batches.
    tick = max(3, min(15, site.round_trip_ms / 6, site.queue_ms / 4)) / 1000
    neighbour = socket.inet_aton(NEIGHBOUR_SERVER)
    while True:
        if not up.in_flight and not down.in_flight:
            select.select([inner, outer], [], [])
        up.delay = down.delay = (site.round_trip_ms + counters.added_round_trip_ms) / 2000
        before = time.monotonic()
        time.sleep(tick)
        now = time.monotonic()
        counters.late_seconds += max(0, now - before - 2 * tick)
        # Rounding to the nearest tick keeps the mean delay exact.
        for _, packet in up.arrivals(now + tick / 2):
            os.write(outer, packet)
        for size, packet in down.arrivals(now + tick / 2):
            os.write(inner, packet)
            if packet[SOURCE_ADDRESS] == neighbour:
                counters.neighbour_bytes += size
            else:
                counters.mirror_bytes += size
        for device, direction in (inner, up), (outer, down):
            with contextlib.suppress(BlockingIOError):
                while True:
                    direction.send(os.read(device, 66_000), now)
