"""Compares the times of clients that compete for a link.

TCP divides a link unevenly, so chance decides which client is the slow one in a run. The sorted times vary much less.
The fastest client is therefore compared with the fastest direct client, the second with the second, and so on.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

# For each run, the seconds of each client.
Times = Sequence[Sequence[float]]


@dataclass(frozen=True)
class Rank:
    """The time of the n-th fastest client in each run."""

    own_runs: Sequence[float]
    direct_runs: Sequence[float]

    @property
    def own(self) -> float:
        return median(self.own_runs)

    @property
    def direct(self) -> float:
        return median(self.direct_runs)


def compare_sorted(own: Times, direct: Times) -> list[Rank]:
    """Returns one rank for each client, the fastest first. The two sides can have different numbers of runs."""
    own_ranks, direct_ranks = (zip(*map(sorted, runs), strict=True) for runs in (own, direct))
    return [Rank(*pair) for pair in zip(own_ranks, direct_ranks, strict=True)]
