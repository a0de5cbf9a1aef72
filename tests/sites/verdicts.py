"""Compares a candidate's measurements with those of the controls."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from statistics import median

from generator import BYTES_PER_MEGABIT, WIRELESS, Site
from measurements import Measurement, Upgrade
from workload import needed, needed_bytes

CHECKS = ["current", "once", "time", "neighbour"]
LIMITS = {"once": 1.2, "time": 1.2, "neighbour": 0.8}
SPARE_BYTES, SPARE_SECONDS = 200_000, 2

# A result that is within this share of its limit is repeated. `run --noise` measures how much the controls vary.
NOISE = {"once": 0.03, "time": 0.1, "neighbour": 0.2}
# TCP divides a link unevenly, so the time of a client that competes with others varies much more.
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

    def start(number: int) -> float:
        return -1 if site.start == "one-first" and number == 0 else site.delays[number]

    def megabits(number: int) -> float:
        has_patch = site.pdiffs and (site.full or day > 1)
        return (needed_bytes(site, number, day) + (0 if has_patch else site.index_bytes)) / BYTES_PER_MEGABIT

    links = dict(enumerate(site.client_links))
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


def judge_upgrade_time(site: Site, own: Sequence[Upgrade], direct: Sequence[Upgrade]) -> Verdict:
    """The spread of the direct runs is the noise of this client's time, so the limit follows the longest of them."""
    client, day = own[0].client, own[0].day
    bound = link_bound(site, client, day)

    def limit(direct_seconds: Iterable[float]) -> float:
        return LIMITS["time"] * max(bound, *direct_seconds) + SPARE_SECONDS

    is_alone = not site.neighbour and (site.clients == 1 or (site.start == "one-first" and client == 0))
    # A client that competes for the link fails only if it is too slow in every run.
    judged = sorted(own, key=lambda upgrade: upgrade.seconds)[len(own) // 2 if is_alone else 0]
    times, direct_times = [upgrade.seconds for upgrade in own], [upgrade.seconds for upgrade in direct]
    seconds, reference, allowed = median(times), median(direct_times), limit(direct_times)
    if judged.seconds <= limit(map(seconds_without_cpu_wait, direct)):
        outcome = Outcome.PASS
        is_uncertain = is_alone and len(own) == 1 and seconds * (1 + NOISE["time"]) > allowed
    elif seconds_without_cpu_wait(judged) > allowed and judged.cpu_wait <= CPU_WAIT_SHARE_MAX * judged.seconds:
        outcome = Outcome.FAIL
        noise = NOISE["time"] if is_alone else COMPETING_TIME_NOISE
        is_uncertain = min(times) <= allowed * (1 + noise / len(own))
    else:
        outcome, is_uncertain = Outcome.NOT_MEASURED, True
    detail = f"client{client} on day {day}: {seconds:.1f}/{reference:.1f} s"
    detail += f", the links permit {bound:.1f} s" if bound > reference else ""
    return Verdict(outcome, seconds / max(reference, bound), detail, is_uncertain, uses_link_bound=bound > reference)


def judge_time(site: Site, runs: Sequence[Measurement], direct: Sequence[Measurement]) -> Verdict:
    """Reports the slowest client among those with the worst outcome. Incomplete upgrades have no meaningful time."""
    verdicts = []
    for own, control in zip(zip(*(run.upgrades for run in runs)), zip(*(run.upgrades for run in direct))):
        complete = [upgrade for upgrade in own if not problem_of(site, upgrade)]
        if complete and not site.loses_proxy(own[0].client, own[0].day):
            verdicts.append(judge_upgrade_time(site, complete, control))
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
    valid = [run for run in control if not run.error and judge_current(site, [run]).outcome == Outcome.PASS]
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
