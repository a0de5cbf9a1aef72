"""Describes sites and their verdicts as text."""

from collections import Counter
from statistics import median

from gains import Costs
from generator import WIRELESS, Site, connection_rate
from layout import index_count
from verdicts import CHECKS, Outcome, Verdict, worst

# The fields of `Costs`, with their formats in a site's line and their titles in the summary.
COST_FIELDS = {
    "megabytes": ("{} MB", "uplink bytes"),
    "first_seconds": ("first {} s", "time of the first clients"),
    "later_seconds": ("later {} s", "time of the later clients"),
}


def plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def describe_site(site: Site) -> str:
    index_seconds = site.index_bytes / connection_rate(site.uplink, site.round_trip_ms, site.loss_percent)
    wireless = site.client_links.count(WIRELESS)
    parts = [
        f"{site.uplink} Mbit/s, {site.round_trip_ms} ms, queue {site.queue_ms} ms",
        site.loss_percent and f"{site.loss_percent} % loss",
        site.neighbour and "neighbour",
        plural(site.servers, "server"),
        plural(site.clients, f"{site.family} {'workstation' if site.workstations else 'client'}"),
        f"{sum(site.hooks)} with hooks",
        wireless and f"{wireless} wireless",
        "full" if site.full else "empty",
        site.start,
        any(site.mirrors) and f"{sum(site.mirrors)} on the slow mirror",
        f"index {index_seconds:.1f} s",
        site.pdiffs and "pdiffs",
        f"{site.days} × {site.upgrade_bytes / 1e6:.1f} MB",
        site.fault != "none" and site.fault,
        index_count(site) > 1 and f"{index_count(site)} indexes",
        site.zchunk and "zchunk",
        site.metalink != "none" and f"metalink {site.metalink}",
        site.bad_mirror != "none" and f"{site.bad_mirror} mirror",
        site.https and ("HTTP/2" if site.http2 else "HTTPS"),
        site.redirects != "none" and f"redirects {site.redirects}",
        site.parent_proxy and "parent proxy",
        any(site.refresh_only) and plural(sum(site.refresh_only), "refresh-only day"),
        site.nodes_forget and "nodes forget",
    ]
    return ", ".join(str(part) for part in parts if part)


def describe_verdict(check: str, verdict: Verdict) -> str:
    text = f"{check}={verdict.outcome.value}{'?' if verdict.is_uncertain else ''}"
    if verdict.ratio is not None:
        text += f" {verdict.ratio:.2f}"
    if verdict.outcome != Outcome.PASS or verdict.uses_link_bound:
        text += f" ({verdict.detail})"
    return text


def describe_costs(costs: list[Costs | None]) -> str:
    parts = []
    for field, (template, _) in COST_FIELDS.items():
        values = [getattr(variant, field, None) for variant in costs]
        if any(values):
            parts.append(template.format("/".join("-" if value is None else f"{value:.1f}" for value in values)))
    return ", ".join(parts)


def site_line(site: Site, candidate: str, verdicts: dict[str, Verdict], costs: list[Costs | None]) -> str:
    checks = " ".join(describe_verdict(check, verdict) for check, verdict in verdicts.items())
    outcome = worst(list(verdicts.values())).value
    return f"{outcome} seed {site.seed} {candidate} | {checks} | {describe_costs(costs)} | {describe_site(site)}"


def gains_table(candidate: str, sites: list[list[Costs | None]]) -> str:
    """Each site has its costs with the candidate, without a cache, and with the plain cache."""
    text = f"| ÷ no cache | {candidate}, median | worst | plain cache, median | worst |\n|---|---|---|---|---|\n"
    for field, (_, title) in COST_FIELDS.items():
        rows = [[getattr(variant, field, None) for variant in costs] for costs in sites]
        own = [own / direct for own, direct, _ in rows if own and direct]
        plain = [plain / direct for own, direct, plain in rows if own and direct and plain]
        cells = (f"{median(ratios):.2f} | {max(ratios):.2f}" if ratios else "- | -" for ratios in (own, plain))
        text += f"| {title} | {' | '.join(cells)} |\n"
    return text


def measured(results: dict[int, dict[str, Verdict]], check: str) -> dict[int, Verdict]:
    """Returns the verdicts of one check by seed, without the sites that were not measured."""
    verdicts = {seed: verdicts[check] for seed, verdicts in results.items() if check in verdicts}
    return {seed: verdict for seed, verdict in verdicts.items() if verdict.outcome in (Outcome.PASS, Outcome.FAIL)}


def summary(candidate: str, results: dict[int, dict[str, Verdict]]) -> str:
    counts = Counter(worst(list(verdicts.values())) for verdicts in results.values())
    text = (
        f"{candidate}: {counts[Outcome.PASS]} of {plural(len(results), 'site')} passed, {counts[Outcome.FAIL]} failed, "
        f"{counts[Outcome.NOT_MEASURED]} not measured, {plural(counts[Outcome.ERROR], 'error')}\n\n"
        "| check | passed | median ratio | worst ratio | failing seeds |\n|---|---|---|---|---|\n"
    )
    for check in CHECKS:
        if verdicts := measured(results, check):
            failing = [str(seed) for seed, verdict in verdicts.items() if verdict.outcome == Outcome.FAIL]
            ratios = [verdict.ratio for verdict in verdicts.values() if verdict.ratio is not None]
            extreme = min if check == "neighbour" else max
            figures = f"{median(ratios):.2f} | {extreme(ratios):.2f}" if ratios else "|"
            text += (
                f"| {check} | {len(verdicts) - len(failing)} of {len(verdicts)} | {figures} | {' '.join(failing)} |\n"
            )
    return text
