"""Draws a site from a seed. Rates are in Mbit/s, and sizes in bytes."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from random import Random
from typing import Any

BYTES_PER_MEGABIT = 125_000
SEGMENT_BYTES = 1448
# The link rate of a client that uses the wireless channel.
WIRELESS = 0

# These limits apply to one day of all clients together. The seconds keep the run without a cache short, and the bytes
# keep the CPU from becoming the bottleneck.
INDEX_SECONDS_MAX, INDEX_BYTES_MAX = 60, 30e6
UPGRADE_SECONDS_MAX, UPGRADE_BYTES_MAX = 40, 90e6
# dnf needs several times as much CPU time to start as apt does.
DNF_CLIENTS_MAX = 6

CHOICES = {
    "family": ["apt", "apt", "apt", "dnf"],
    "start": ["together", "spread", "one-first"],
    "fault": ["none", "none", "none", "cancel", "pause", "restart"],
}
# The shapes of real distributions that are words. A simple site has the first choice.
SHAPE_CHOICES = {
    "redirects": ["none", "none", "none", "none", "packages", "all"],
    "metalink": ["none", "exact", "alternates", "alternates", "ahead", "ahead"],
    "bad_mirror": ["none", "lagging", "silent"],
}
# The shapes that only one family has.
SHAPE_FAMILIES = {"components": "apt", "translations": "apt", "metalink": "dnf", "bad_mirror": "dnf", "zchunk": "dnf"}
REPOSITORIES_MAX, COMPONENTS_MAX = 4, 4


@dataclass(frozen=True)
class Site:
    """The drawn values, which README.md explains. Each list has one entry for each server, client or day."""

    seed: int
    uplink: float
    round_trip_ms: float
    queue_ms: float
    loss_percent: float
    neighbour: bool
    workstations: bool
    servers: int
    clients: int
    server_links: list[int]
    channel: int
    client_links: list[int]
    full: bool
    family: str
    hooks: list[bool]
    start: str
    delays: list[float]
    slow_mirror: float
    mirrors: list[int]
    index_bytes: int
    pdiffs: bool
    upgrade_bytes: int
    packages: int
    overlap: float
    days: int
    fault: str
    fault_target: int
    fault_after: float
    pause_seconds: float
    repositories: int
    components: int
    translations: bool
    zchunk: bool
    metalink: str
    bad_mirror: str
    bad_mirror_first: list[bool]
    https: bool
    http2: bool
    redirects: str
    parent_proxy: bool
    refresh_only: list[bool]
    nodes_forget: bool

    @property
    def nodes(self) -> int:
        return self.servers + self.clients * self.workstations

    def fault_on(self, day: int) -> str:
        """Faults happen on the first day, so that the next day shows whether the site has recovered."""
        return self.fault if day == 1 else "none"

    def cancels(self, client: int, day: int) -> bool:
        return self.fault_on(day) == "cancel" and client == self.fault_target

    def loses_proxy(self, client: int, day: int) -> bool:
        """Returns whether the client's node restarts although the client has no hook that could fall back."""
        return self.fault_on(day) == "restart" and not self.hooks[client] and self.node_of(client) == self.fault_target

    def start_order(self, client: int) -> float:
        """Returns a value that is lower for a client that starts earlier."""
        return -1 if self.start == "one-first" and client == 0 else self.delays[client]

    def starts_later(self, client: int) -> bool:
        return self.start_order(client) > min(map(self.start_order, range(self.clients)))

    def node_of(self, client: int) -> int:
        """Returns the node with which the client is set up. Servers are numbered before workstations."""
        return self.servers + client if self.workstations else client % self.servers


def connection_rate(uplink: float, round_trip_ms: float, loss_percent: float) -> float:
    """Estimates the bytes per second of one TCP connection, which its window or packet loss can limit."""
    window = 1e6
    if loss_percent:
        window = min(window, SEGMENT_BYTES * 1.22 / math.sqrt(loss_percent / 100))  # The Mathis formula.
    return min(uplink * BYTES_PER_MEGABIT, window * 1000 / round_trip_ms)


def log_uniform(random: Random, low: float, high: float) -> float:
    return low * (high / low) ** random.random()


class Draft:
    """A site that is being drawn. Each value has its own random sequence, so an override changes only its dependants."""

    def __init__(self, seed: int, overrides: Mapping[str, Any]) -> None:
        self.values: dict[str, Any] = {**overrides, "seed": seed}

    def __getattr__(self, name: str) -> Any:
        return self.values[name]

    def draw(self, name: str, distribution: Callable[[Random], Any]) -> None:
        self.values.setdefault(name, distribution(Random(f"{self.seed} {name}")))

    def choose(self, name: str, choices: list[Any]) -> None:
        self.draw(name, lambda random: random.choice(choices))

    def choose_each(self, name: str, count: int, choices: list[Any]) -> None:
        self.draw(name, lambda random: random.choices(choices, k=count))
        if not isinstance(self.values[name], list):
            self.values[name] = [self.values[name]] * count
        if len(self.values[name]) != count:
            raise ValueError(f"{name} needs one value, or a list of {count}")


def draw_site(seed: int, overrides: Mapping[str, Any], has_shapes: bool = False) -> Site:
    """Without `has_shapes`, the site has only the shapes that `overrides` sets. All other values are the same."""
    check_overrides(overrides)
    site = Draft(seed, {**required_values(overrides), **overrides})
    for name, choices in CHOICES.items():
        site.choose(name, choices)
    draw_uplink(site)
    draw_machines(site)
    draw_repository(site)
    draw_schedule(site)
    draw_shapes(site, has_shapes)
    return Site(**site.values)


def check_overrides(overrides: Mapping[str, Any]) -> None:
    names = [field.name for field in fields(Site) if field.name != "seed"]
    positive = {"uplink", "round_trip_ms", "clients", "server_links", "packages", "upgrade_bytes", "overlap", "days"}
    words, counts = CHOICES | SHAPE_CHOICES, {"repositories": REPOSITORIES_MAX, "components": COMPONENTS_MAX}
    for name, value in overrides.items():
        items = value if isinstance(value, list) else [value]
        if name not in names:
            raise ValueError(f"unknown value {name}; a site has {', '.join(names)}")
        if name in words:
            if value not in words[name]:
                raise ValueError(f"{name} must be one of {', '.join(sorted(set(words[name])))}")
        elif name in counts:
            if not isinstance(value, int) or not 1 <= value <= counts[name]:
                raise ValueError(f"{name} must be a whole number from 1 to {counts[name]}")
        elif not all(isinstance(item, int | float) and (item > 0 if name in positive else item >= 0) for item in items):
            raise ValueError(f"{value} is not a valid value for {name}")


def required_values(overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values without which the shapes in `overrides` cannot exist."""
    simple = {"components": 1} | dict.fromkeys(SHAPE_CHOICES, "none")
    needs: list[tuple[str, str, Any]] = [(shape, "family", family) for shape, family in SHAPE_FAMILIES.items()]
    required: dict[str, Any] = {}
    for shape, name, value in [*needs, ("http2", "https", True)]:
        is_forced = overrides.get(shape) not in (None, simple.get(shape, False))
        if is_forced and required.setdefault(name, overrides.get(name, value)) != value:
            raise ValueError(f"{shape} needs {name}={str(value).lower()}")
    return required


def draw_uplink(site: Draft) -> None:
    site.draw("uplink", lambda random: round(log_uniform(random, 2, 200)))
    site.draw("round_trip_ms", lambda random: round(log_uniform(random, 10, 600)))
    site.choose("queue_ms", [max(20, site.round_trip_ms // 4), max(200, site.round_trip_ms * 2)])
    site.choose("loss_percent", [0] * 7 + [0.1, 0.3, 1])
    site.choose("neighbour", [False, False, False, True])


def draw_machines(site: Draft) -> None:
    def link(uplinks: float) -> int:
        return min(1000, max(10, math.ceil(site.uplink * uplinks)))

    site.choose("workstations", [False, False, True])
    site.choose("servers", [0, 1] if site.workstations else [1, 1, 2, 3, 4])
    if not site.servers and not site.workstations:
        raise ValueError("a site without workstations needs a server")
    fewest, most = (3, 10) if site.workstations else (min(12, 3 * site.servers - 2), 12)
    if site.family == "dnf":
        fewest, most = min(fewest, DNF_CLIENTS_MAX), DNF_CLIENTS_MAX
    site.draw("clients", lambda random: round(log_uniform(random, fewest, most)))
    site.choose_each("server_links", site.servers, [link(1), link(1), link(2), link(10)])
    site.choose("channel", [0, 0, 0, 0, link(1), link(3)])
    wired = [link(0.5), link(2), link(10), 1000, 1000]
    site.choose_each("client_links", site.clients, wired + [WIRELESS] * (8 if site.channel else 0))
    if WIRELESS in site.client_links and not site.channel:
        raise ValueError("wireless clients need a channel")
    site.choose("full", [False, True, True, True])
    hooks = Random(f"{site.seed} setup").choice([[True], [False], [True, False]])
    site.choose_each("hooks", site.clients, [True] if site.workstations else hooks)


def draw_repository(site: Draft) -> None:
    rate = connection_rate(site.uplink, site.round_trip_ms, site.loss_percent)
    site.choose("slow_mirror", [0, 0, 0, round(rate / BYTES_PER_MEGABIT / 3, 2)])
    site.choose_each("mirrors", site.clients, [0, 0, 1] if site.slow_mirror else [0])
    site.choose("pdiffs", [False, False, site.family == "apt"])

    shared_rate = min(site.uplink * BYTES_PER_MEGABIT, rate * (1 if site.slow_mirror else site.clients))
    index_max = min(INDEX_SECONDS_MAX * shared_rate, INDEX_BYTES_MAX) / site.clients
    site.draw("index_bytes", lambda random: round(min(rate * log_uniform(random, 0.6, 15), index_max)))

    # A client that starts alone keeps its long upgrade, and the others need less of it. Otherwise the upgrade shrinks.
    budget = min(UPGRADE_SECONDS_MAX * shared_rate, UPGRADE_BYTES_MAX)
    upgrade_max = budget / (1.5 if site.start == "one-first" else 1 + 0.8 * (site.clients - 1))
    site.draw("upgrade_bytes", lambda random: round(min(rate * random.uniform(8, 16), upgrade_max)))
    overlap_max = max(0.05, (budget / site.upgrade_bytes - 1) / max(1, site.clients - 1))
    site.draw("overlap", lambda random: round(min(random.uniform(0.6, 0.95), overlap_max), 2))
    # nginx needs a round trip for each package.
    packages_max = max(20, min(site.upgrade_bytes // 50_000, int(15_000 / site.round_trip_ms)))
    site.draw("packages", lambda random: min(random.randint(40, 150), packages_max))


def draw_schedule(site: Draft) -> None:
    site.choose("days", [2] * 7 + [3])
    site.choose_each("delays", site.clients, [0] if site.start == "together" else [step / 2 for step in range(13)])
    nodes = site.servers + site.clients * site.workstations
    targets = range(nodes if site.fault == "restart" else site.clients)
    site.choose("fault_target", list(targets))
    if site.fault_target not in targets:
        raise ValueError(f"fault_target must be less than {len(targets)}")
    site.draw("fault_after", lambda random: round(random.uniform(1, 4), 1))
    site.draw("pause_seconds", lambda random: round(random.uniform(1, 4), 1))


def draw_shapes(site: Draft, has_shapes: bool) -> None:
    def allowed(choices: list[Any], is_possible: bool = True) -> list[Any]:
        return choices if has_shapes and is_possible else choices[:1]

    is_apt = site.family == "apt"
    site.choose("repositories", allowed([1, 1, 2, 4, 4] if is_apt else [1, 1, 2, 3]))
    site.choose("components", allowed([1, 1, 2, 4, 4], is_apt))
    site.choose("translations", allowed([False, True], is_apt))
    site.choose("zchunk", allowed([False, True, True], not is_apt))
    site.choose("https", allowed([False, True]))
    site.choose("http2", allowed([False, True], site.https))
    site.choose("redirects", allowed(SHAPE_CHOICES["redirects"]))
    site.choose("parent_proxy", allowed([False] * 5 + [True]))
    site.choose_each("refresh_only", site.days, allowed([False] * 4 + [True]))

    if site.values.get("bad_mirror", "none") != "none":
        site.choose("metalink", SHAPE_CHOICES["metalink"][1:] if has_shapes else ["exact"])
    site.choose("metalink", allowed(SHAPE_CHOICES["metalink"], not is_apt))
    site.choose("bad_mirror", allowed(SHAPE_CHOICES["bad_mirror"], site.metalink != "none"))
    if site.bad_mirror != "none" and site.metalink == "none":
        raise ValueError("bad_mirror needs a metalink")
    # A direct client would accept the alternate from a lagging mirror, and so miss the updates.
    is_accepted = site.bad_mirror == "lagging" and site.metalink == "alternates"
    # A silent mirror costs a direct client minutes, so clients start with it only if no server has its own list.
    is_for_servers = site.bad_mirror == "silent" and site.servers and all(site.hooks) and not site.parent_proxy
    is_for_clients = site.bad_mirror != "none" and not is_accepted and not is_for_servers
    site.choose_each("bad_mirror_first", site.clients, [False, False, True] if is_for_clients else [False])
    if is_accepted and any(site.bad_mirror_first):
        raise ValueError("with bad_mirror_first, direct clients would accept the lagging mirror's alternate")
    # A node trusts a metalink for a minute, which is longer than a night of the benchmark.
    site.choose("nodes_forget", allowed([False, True]) if site.metalink == "none" else [True])
