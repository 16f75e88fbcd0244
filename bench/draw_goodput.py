"""Draws the progress of each system on spot instances as an SVG, from the stored result.

    python bench/run.py --only goodput --store
    python bench/draw_goodput.py bench/results/goodput.json docs/images/goodput.svg

A flat part of a line is a stall, and a drop is a rollback. The dashed line is the capacity of the
existing nodes.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchlib.spot_trace import Event, Trace

WIDTH, HEIGHT = 860, 340
LEFT, RIGHT, TOP, BOTTOM = 60, 600, 30, 300
"""The edges of the plot. The legend is on its right."""
TICK = 20
Y_LABEL = "useful work, in seconds of failure-free training"
GRAY, RED = "#888", "#d1242f"
SYSTEMS = {
    "reknit": ("reknit, ring mode", "#1f6feb"),
    "reknit-restart": ("reknit, restart mode", "#1a9e77"),
    "torchft": ("torchft", "#a371f7"),
    "torchrun": ("torchrun + DDP", "#d97706"),
}
EVENTS = {"kill": ("node killed", RED), "notice": ("notice", RED), "return": ("node returns", GRAY)}


def draw(report: dict[str, Any]) -> str:
    """Return the chart as an SVG document."""
    trace = Trace(
        **report["trace"] | {"events": tuple(Event(**event) for event in report["trace"]["events"])}
    )
    capacity = [trace.capacity(second) for second in range(int(trace.seconds) + 1)]

    def x(seconds: float) -> str:
        return f"{LEFT + seconds / trace.seconds * (RIGHT - LEFT):.1f}"

    def y(useful_seconds: float) -> str:
        return f"{BOTTOM - useful_seconds / capacity[-1] * (BOTTOM - TOP):.1f}"

    def curve(row: int, label: str, share: float, values: Sequence[float], style: str) -> str:
        points = " ".join(f"{x(second)},{y(value)}" for second, value in enumerate(values))
        legend = TOP + 22 * row
        return (
            f'<g fill="none" stroke-width="2" {style}><polyline points="{points}"/>'
            f'<path d="M{RIGHT + 20} {legend - 4}h24"/></g>'
            f'<text x="{RIGHT + 52}" y="{legend}">{label}</text>'
            f'<text x="{WIDTH - 10}" y="{legend}" text-anchor="end" '
            f'font-weight="bold">{share:.0%}</text>'
        )

    body = [
        f'<path d="M{LEFT} {TOP}V{BOTTOM}H{RIGHT}" fill="none" stroke="{GRAY}"/>',
        (
            f'<text transform="translate(14 {(TOP + BOTTOM) // 2}) rotate(-90)" '
            f'text-anchor="middle">{Y_LABEL}</text>'
        ),
        f'<text x="{WIDTH - 10}" y="{TOP}" text-anchor="end">share of the failure-free rate</text>',
    ]
    for tick in range(0, int(trace.seconds) + 1, TICK):
        body.append(f'<text x="{x(tick)}" y="{BOTTOM + 24}" text-anchor="middle">{tick} s</text>')
        if tick <= capacity[-1]:
            body.append(
                f'<text x="{LEFT - 8}" y="{y(tick)}" dy="4" text-anchor="end">{tick}</text>'
            )
    for event in trace.events:
        label, color = EVENTS[event.kind]
        body.append(f'<path d="M{x(event.at)} {TOP - 6}V{BOTTOM}" stroke="{color}" opacity="0.4"/>')
        body.append(
            f'<text x="{x(event.at)}" y="{TOP - 12}" text-anchor="middle" '
            f'fill="{color}">{label}</text>'
        )
    body.append(
        curve(
            1,
            "available capacity",
            report["upper_bound"],
            capacity,
            f'stroke="{GRAY}" stroke-dasharray="4"',
        )
    )
    measured = {
        name: results for name, results in report["systems"].items() if "goodput" in results
    }
    for row, name in enumerate(
        sorted(measured, key=lambda name: -measured[name]["goodput"]), start=2
    ):
        label, color = SYSTEMS[name]
        body.append(
            curve(
                row,
                label,
                measured[name]["goodput"],
                measured[name]["useful_seconds"],
                f'stroke="{color}"',
            )
        )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        f'font-family="sans-serif" '
        f'font-size="12" fill="{GRAY}" role="img" '
        f'aria-label="Useful work of each system while nodes are preempted">\n'
        + "\n".join(body)
        + "\n</svg>\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("report", type=Path, help="stored result of the goodput benchmark")
    parser.add_argument("target", type=Path, help="SVG file to write")
    args = parser.parse_args()
    args.target.write_text(draw(json.loads(args.report.read_text())["report"]))


if __name__ == "__main__":
    main()
