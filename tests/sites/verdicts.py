"""Compares a candidate's measurements with those of the controls."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from operator import attrgetter
from statistics import median

from comparison import Rank, compare_sorted
from generator import BYTES_PER_MEGABIT, WIRELESS, Site
from measurements import Measurement, Upgrade
from workload import needed, needed_bytes

CHECKS = ["current", "once", "time", "neighbour"]
LIMITS = {"once": 1.2, "time": 1.2, "neighbour": 0.8}
SPARE_BYTES, SPARE_SECONDS = 200_000, 2

# A result that is within this share of its limit is repeated. `run --noise` measures how much the controls vary.
NOISE = {"once": 0.03, "time": 0.1, "neighbour": 0.2}
# The times of competing clients vary more, so their first failure is repeated up to this share above the limit.
COMPETING_TIME_NOISE = 0.6

# A run whose processes wait for a CPU for more than this share of the clients' time does not measure the links.
CPU_WAIT_SHARE_MAX = 0.5
# Every wake-up counts as a brief wait, during which the socket buffers keep the links busy.
CPU_WAIT_SHARE_HARMLESS = 0.2

# A workstation uploads at half of its link's rate, or at this rate if its interface reports none.
WIRELESS_UPLOAD_LIMIT = 50


class Outcome(Enum):
    """Ordered from the best outcome to the worst."""

    PASS = "pass"
    NOT_MEASURED = "not-measured"
    FAIL = "FAIL"
    ERROR = "ERROR"


@dataclass
class Verdict:
    outcome: Outcome
    ratio: float | None = None
    detail: str = ""
    # Whether another run could change the outcome.
    is_uncertain: bool = False
    uses_link_bound: bool = False


def worst(verdicts: Sequence[Verdict]) -> Outcome:
    return max((verdict.outcome for verdict in verdicts), key=list(Outcome).index, default=Outcome.PASS)


def pass_if(condition: bool) -> Outcome:
    return Outcome.PASS if condition else Outcome.FAIL


def is_within_noise(check: str, values: Sequence[float], limits: Sequence[float]) -> bool:
    """One run is uncertain if it is near its limit. Several are uncertain if any two of them disagree."""
    if len(values) == 1 or len(limits) == 1:
        return abs(median(values) - median(limits)) <= NOISE[check] * median(limits)
    return min(values) <= max(limits) and max(values) > min(limits)


def problem_of(site: Site, upgrade: Upgrade) -> str:
    """Returns how an upgrade differs from the published updates, or an empty string."""
    if upgrade.status:
        return f"exited with {upgrade.status}"
    if upgrade.has_old_metadata:
        return "kept old metadata"
    if not all(upgrade.files.values()):
        return "got wrong bytes"
    expected = {package.file_name(site.family) for package in needed(site, upgrade.client, upgrade.day)}
    if missed := expected - set(upgrade.files):
        return f"missed {len(missed)} of {len(expected)} updates"
    return "got unexpected packages" if set(upgrade.files) - expected else ""


def judge_current(site: Site, runs: Sequence[Measurement]) -> Verdict:
    """A wrong version is never noise, so one failure in any run counts."""
    for run in runs:
        if failed := [upgrade for upgrade in run.upgrades if problem_of(site, upgrade)]:
            first = f"client{failed[0].client} {problem_of(site, failed[0])} on day {failed[0].day}"
            return Verdict(Outcome.FAIL, detail=f"{len(failed)} of {len(run.upgrades)} upgrades; {first}")
    return Verdict(Outcome.PASS)


def is_valid(site: Site, run: Measurement) -> bool:
    return not run.error and judge_current(site, [run]).outcome == Outcome.PASS


def judge_once(runs: Sequence[Measurement], plain: Sequence[Measurement]) -> Verdict:
    used, reference = [run.uplink_bytes for run in runs], [run.uplink_bytes for run in plain]
    limits = [LIMITS["once"] * size + SPARE_BYTES for size in reference]
    detail = ", ".join(
        f"{kind} {size / 1e6:.1f}/{plain[-1].mirror_bytes[kind] / 1e6:.1f} MB"
        for kind, size in runs[-1].mirror_bytes.items()
        if size
    )
    outcome = pass_if(median(used) <= median(limits))
    return Verdict(outcome, median(used) / median(reference), detail, is_within_noise("once", used, limits))


def link_bound(site: Site, client: int, day: int) -> float:
    """Returns the seconds that a workstation needs to get its files from peers. A server makes that unnecessary."""

    def megabits(number: int) -> float:
        has_patch = (site.pdiffs or site.zchunk) and (site.full or day > 1)
        return (needed_bytes(site, number, day) + (0 if has_patch else site.index_bytes)) / BYTES_PER_MEGABIT

    links, start = dict(enumerate(site.client_links)), site.start_order
    sources = [link for number, link in links.items() if number != client and start(number) <= start(client)]
    if site.servers or not sources:
        return 0
    uploads = [min(WIRELESS_UPLOAD_LIMIT, site.channel) if link == WIRELESS else link / 2 for link in sources]
    seconds = megabits(client) / max(uploads)
    if links[client] == WIRELESS and set(sources) == {WIRELESS}:
        sharing = [number for number, link in links.items() if link == WIRELESS and start(number) >= 0]
        seconds = max(seconds, 2 * sum(map(megabits, sharing)) / site.channel)
    return seconds


def seconds_without_cpu_wait(upgrade: Upgrade) -> float:
    """Estimates the shortest time that the upgrade could have taken with more CPUs."""
    return upgrade.seconds - max(0, upgrade.cpu_wait - CPU_WAIT_SHARE_HARMLESS * upgrade.seconds)


def certain_seconds(upgrade: Upgrade) -> float:
    """Returns the time for which the CPU cannot be to blame."""
    return seconds_without_cpu_wait(upgrade) if upgrade.cpu_wait <= CPU_WAIT_SHARE_MAX * upgrade.seconds else 0


def time_limit(direct_seconds: float) -> float:
    return LIMITS["time"] * direct_seconds + SPARE_SECONDS


def judge_rank(measured: Rank, at_best: Rank, at_worst: Rank, is_alone: bool) -> tuple[Outcome, bool]:
    """Returns the outcome, and whether it is uncertain. `at_best` and `at_worst` allow for the waits for a CPU."""
    limits = [time_limit(seconds) for seconds in measured.direct_runs]
    is_uncertain = is_within_noise("time", measured.own_runs, limits)
    if at_worst.own <= time_limit(at_worst.direct):
        return Outcome.PASS, is_uncertain
    if at_best.own <= time_limit(at_best.direct):
        return Outcome.NOT_MEASURED, True
    if not is_alone and 1 in (len(measured.own_runs), len(limits)):
        is_uncertain = measured.own <= median(limits) * (1 + COMPETING_TIME_NOISE)
    return Outcome.FAIL, is_uncertain


def judge_group(site: Site, own: list[list[Upgrade]], direct: list[list[Upgrade]]) -> list[Verdict]:
    """Judges clients that run at the same time. Each side has their upgrades of one day, for each of its runs."""
    day, client, count = own[0][0].day, own[0][0].client, len(own[0])
    bounds = {upgrade.client: link_bound(site, upgrade.client, day) for upgrade in own[0]}

    def ranks(own_time: Callable[[Upgrade], float], direct_time: Callable[[Upgrade], float]) -> list[Rank]:
        references = [[max(direct_time(upgrade), bounds[upgrade.client]) for upgrade in run] for run in direct]
        return compare_sorted([list(map(own_time, run)) for run in own], references)

    seconds = attrgetter("seconds")
    unbounded_ranks = compare_sorted(*([list(map(seconds, run)) for run in side] for side in (own, direct)))
    views = ranks(seconds, seconds), ranks(certain_seconds, seconds), ranks(seconds, seconds_without_cpu_wait)
    verdicts = []
    for number, (unbounded, measured, at_best, at_worst) in enumerate(zip(unbounded_ranks, *views), 1):
        outcome, is_uncertain = judge_rank(measured, at_best, at_worst, is_alone=count == 1 and not site.neighbour)
        name = f"client{client}" if count == 1 else f"rank {number} of {count}"
        uses_link_bound = measured.direct > unbounded.direct
        detail = f"{name} on day {day}: {measured.own:.1f}/{unbounded.direct:.1f} s"
        detail += f", the links permit {measured.direct:.1f} s" if uses_link_bound else ""
        verdicts.append(Verdict(outcome, measured.own / measured.direct, detail, is_uncertain, uses_link_bound))
    return verdicts


def judge_time(site: Site, runs: Sequence[Measurement], direct: Sequence[Measurement]) -> Verdict:
    """Reports the highest ratio among the ranks with the worst outcome. Incomplete upgrades have no meaningful time."""
    # A client that runs before all others forms its own group, because their longer direct times would hide its delay.
    groups: defaultdict[tuple[int, bool], list[int]] = defaultdict(list)
    for position, repeats in enumerate(zip(*(run.upgrades for run in runs))):
        client, day = repeats[0].client, repeats[0].day
        if not site.loses_proxy(client, day) and not any(problem_of(site, upgrade) for upgrade in repeats):
            groups[day, site.start_order(client) < 0].append(position)
    verdicts = []
    for positions in groups.values():
        own, control = ([[run.upgrades[position] for position in positions] for run in side] for side in (runs, direct))
        verdicts += judge_group(site, own, control)
    if not verdicts:
        return Verdict(Outcome.NOT_MEASURED, detail="no complete upgrade")
    outcome = worst(verdicts)
    deciding = [verdict for verdict in verdicts if verdict.outcome == outcome]
    slowest = max(deciding, key=lambda verdict: verdict.ratio or 0)
    is_uncertain = (all if outcome == Outcome.FAIL else any)(verdict.is_uncertain for verdict in deciding)
    return replace(slowest, is_uncertain=is_uncertain)


def judge_neighbour(runs: Sequence[Measurement], direct: Sequence[Measurement]) -> Verdict:
    rates, reference = [run.neighbour_rate for run in runs], [max(1, run.neighbour_rate) for run in direct]
    limits = [LIMITS["neighbour"] * rate for rate in reference]
    detail = f"{median(rates) / BYTES_PER_MEGABIT:.1f}/{median(reference) / BYTES_PER_MEGABIT:.1f} Mbit/s"
    outcome = pass_if(median(rates) >= median(limits))
    return Verdict(outcome, median(rates) / median(reference), detail, is_within_noise("neighbour", rates, limits))


def is_cpu_limited(run: Measurement) -> bool:
    """Clients that start together always wait briefly, so the wait of each upgrade has an allowance."""
    waited = sum(max(0, upgrade.cpu_wait - SPARE_SECONDS) for upgrade in run.upgrades)
    return waited > CPU_WAIT_SHARE_MAX * sum(upgrade.seconds for upgrade in run.upgrades)


def judge(check: str, site: Site, runs: Sequence[Measurement], control: Sequence[Measurement]) -> Verdict:
    """`control` has the runs of the plain cache for the check `once`, and the direct runs otherwise."""
    # A control counts only if its clients got the published versions, which therefore are the direct versions too.
    valid = [run for run in control if is_valid(site, run)]
    if not valid:
        reason = control[0].error or judge_current(site, control).detail
        return Verdict(Outcome.ERROR, detail=f"the control failed: {reason}", is_uncertain=True)
    if errors := [run.error for run in runs if run.error]:
        return Verdict(Outcome.ERROR, detail=errors[0])
    if check == "current":
        return judge_current(site, runs)
    if check == "once":
        verdict = judge_once(runs, valid)
        if verdict.outcome == Outcome.PASS and judge_current(site, runs).outcome == Outcome.FAIL:
            return Verdict(Outcome.NOT_MEASURED, detail="incomplete upgrades")
        return verdict
    runs, valid = ([run for run in side if not is_cpu_limited(run)] for side in (runs, valid))
    if not runs or not valid:
        return Verdict(Outcome.NOT_MEASURED, detail="the CPU was the limit", is_uncertain=True)
    return judge_time(site, runs, valid) if check == "time" else judge_neighbour(runs, valid)
