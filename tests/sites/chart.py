"""Draws a candidate's ratios as an SVG chart, with one panel for each check and one mark for each site."""

import math

from report import measured
from verdicts import LIMITS, Outcome, Verdict

TITLES = {
    "once": "Uplink bytes ÷ plain cache",
    "time": "Worst client's time ÷ no cache",
    "neighbour": "Other download's rate ÷ no cache",
}
PANEL_WIDTH, LEFT, RIGHT, TOP, BOTTOM = 260, 45, 250, 40, 250
TICKS = [0.125, 0.25, 0.5, 1, 2, 4, 8]


def height_of(ratio: float) -> float:
    share = math.log(min(max(ratio, TICKS[0]), TICKS[-1]) / TICKS[0], TICKS[-1] / TICKS[0])
    return round(BOTTOM - share * (BOTTOM - TOP), 1)


def panel(check: str, verdicts: dict[int, Verdict]) -> list[str]:
    parts = [f'<text x="{RIGHT}" y="22" text-anchor="end">{TITLES[check]}</text>']
    for tick in TICKS:
        parts.append(f'<path d="M{LEFT} {height_of(tick)}H{RIGHT}" stroke="{"#777" if tick == 1 else "#ddd"}"/>')
        parts.append(f'<text x="{LEFT - 5}" y="{height_of(tick) + 4}" text-anchor="end">{tick}</text>')
    parts.append(f'<path d="M{LEFT} {height_of(LIMITS[check])}H{RIGHT}" stroke="#c40" stroke-dasharray="4"/>')
    for rank, (ratio, seed) in enumerate(sorted((verdict.ratio or 0, seed) for seed, verdict in verdicts.items())):
        x = LEFT + (RIGHT - LEFT) * (rank + 0.5) / len(verdicts)
        style = 'fill="#07b"' if verdicts[seed].outcome == Outcome.PASS else 'fill="white" stroke="#c40"'
        title = f"<title>seed {seed}: {ratio:.2f}</title>"
        parts.append(f'<circle cx="{x:.1f}" cy="{height_of(ratio)}" r="3" {style}>{title}</circle>')
    return parts


def chart(results: dict[int, dict[str, Verdict]]) -> str:
    size = f'width="{PANEL_WIDTH * len(TITLES)}" height="{BOTTOM + 55}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
        f'<rect {size} fill="white"/>',
    ]
    for number, check in enumerate(TITLES):
        parts += [f'<g transform="translate({number * PANEL_WIDTH})">', *panel(check, measured(results, check)), "</g>"]
    parts += [
        f'<text x="{LEFT}" y="{BOTTOM + 26}">Each mark is a site. Filled marks pass the check, and hollow marks fail.</text>',
        f'<text x="{LEFT}" y="{BOTTOM + 43}">Dashed lines are the limits, without the allowances of 200 kB and 2 s.</text>',
    ]
    return "\n".join([*parts, "</svg>\n"])
