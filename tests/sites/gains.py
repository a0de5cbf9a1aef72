"""Summarises what a cache gains for a site. These figures are reported, but decide no verdict."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean, median

from generator import Site
from measurements import Measurement
from verdicts import is_valid


@dataclass(frozen=True)
class Costs:
    """The medians of a variant's runs. A time is the mean of all days and clients, or None without such clients."""

    megabytes: float
    first_seconds: float | None
    later_seconds: float | None


def costs(site: Site, runs: Sequence[Measurement]) -> Costs | None:
    """Returns None unless a run has delivered all updates."""
    valid = [run for run in runs if is_valid(site, run)]
    if not valid:
        return None

    def seconds(are_later: bool) -> float | None:
        times = [[it.seconds for it in run.upgrades if site.starts_later(it.client) == are_later] for run in valid]
        return median(map(mean, times)) if all(times) else None

    return Costs(median(run.uplink_bytes for run in valid) / 1e6, seconds(False), seconds(True))
