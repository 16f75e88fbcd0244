"""Compares the training loss with fp32 and with bf16 gradients: `python bench/bf16_loss.py --json`.

The benchmark trains examples/charlm.py twice under `reknit run`, with the same seed and samples,
and draws both loss curves as an SVG. The exit status is 1 if the mean losses of the last 20 steps
differ by more than 5%.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import statistics
import sys
import tempfile
from pathlib import Path

from harness import machine
from harness.job import Job
from harness.offspring import ProcessTracker

ROOT = Path(__file__).resolve().parents[1]
LIMIT = 0.05
FINAL_STEPS = 20
TIMEOUT = 400.0
WIDTH, HEIGHT, LEFT, MARGIN = 860, 320, 50, 36
STROKES = {
    "fp32": 'stroke="#1f6feb" stroke-width="3"',
    "bf16": 'stroke="#f0883e" stroke-width="1.5" stroke-dasharray="5 3"',
}
"""The style of each curve.

The second is thin and dashed, so that both stay visible where they coincide.
"""


def train(dtype: str, slots: int, epochs: int) -> list[float]:
    """Train the example with two workers, and return the loss of each step."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        ProcessTracker() as offspring,
    ):
        script, args = str(ROOT / "examples" / "charlm.py"), [f"--epochs={epochs}", "--log-steps"]
        flags = ["--slots", str(slots), "--gradient-dtype", dtype]
        job = Job(offspring, Path(path), script, args, workers=2, flags=flags)
        job.start()
        code = job.wait(TIMEOUT)
        printed = re.findall(r"step (\d+): loss (\S+)", job.log_file.read_text(errors="replace"))
        losses = {int(step): float(loss) for step, loss in printed}
        if code or not losses or max(losses) != len(losses) - 1:
            raise RuntimeError(
                f"the {dtype} job failed or did not print the loss of every step:\n{job.printed()}"
            )
    return [losses[step] for step in sorted(losses)]


def draw(curves: dict[str, list[float]]) -> str:
    """Return the loss curves as an SVG document."""
    losses = [loss for curve in curves.values() for loss in curve]
    steps = max(map(len, curves.values()))
    # In halves, the spacing of the grid.
    low, high = math.floor(2 * min(losses)), math.floor(2 * max(losses)) + 1

    def x(step: int) -> str:
        return f"{LEFT + step / steps * (WIDTH - LEFT - 10):.1f}"

    def y(loss: float) -> str:
        return f"{HEIGHT - MARGIN - (2 * loss - low) / (high - low) * (HEIGHT - 2 * MARGIN):.1f}"

    body = [
        '<text x="4" y="16">training loss</text>',
        f'<text x="{WIDTH - 10}" y="{HEIGHT - 4}" text-anchor="end">step</text>',
    ]
    for loss in (half / 2 for half in range(low, high + 1)):
        body.append(
            f'<path d="M{LEFT} {y(loss)}H{WIDTH - 10}" stroke="#888" stroke-opacity="0.3"/>'
        )
        body.append(
            f'<text x="{LEFT - 8}" y="{y(loss)}" dy="4" text-anchor="end">{loss:.1f}</text>'
        )
    body += [
        f'<text x="{x(step)}" y="{HEIGHT - MARGIN + 16}" text-anchor="middle">{step}</text>'
        for step in range(0, steps, 10 * math.ceil(steps / 100))
    ]
    for number, (dtype, curve) in enumerate(curves.items()):
        points = " ".join(f"{x(step)},{y(loss)}" for step, loss in enumerate(curve))
        legend = WIDTH - 290 + 150 * number
        body.append(f'<polyline points="{points}" fill="none" {STROKES[dtype]}/>')
        body.append(f'<path d="M{legend} 12h30" {STROKES[dtype]}/>')
        body.append(f'<text x="{legend + 36}" y="16">{dtype} gradients</text>')
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" '
        'font-size="12" fill="#888" role="img" aria-label="The training loss with fp32 and with bf16 gradients">\n'
        + "\n".join(body)
        + "\n</svg>\n"
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--slots", type=int, default=8, help="micro-batches per step")
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument(
        "--image", type=Path, default=ROOT / "docs/images/bf16-loss.svg", help="SVG file to write"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    curves = {dtype: train(dtype, args.slots, args.epochs) for dtype in STROKES}
    args.image.write_text(draw(curves))
    final = {dtype: statistics.mean(curve[-FINAL_STEPS:]) for dtype, curve in curves.items()}
    difference = abs(final["bf16"] - final["fp32"]) / final["fp32"]
    report = {
        "final_loss": {dtype: round(loss, 5) for dtype, loss in final.items()},
        "relative_difference": round(difference, 6),
        "largest_step_difference": round(
            max(abs(a - b) for a, b in zip(*curves.values(), strict=True)), 5
        ),
        "steps": len(curves["fp32"]),
        "slots": args.slots,
        "machine": machine.describe(),
    }
    print(json.dumps(report, indent=2) if args.json else report["final_loss"])
    if difference > LIMIT:
        print(
            f"missed: the final losses differ by {difference:.1%}, above the limit of {LIMIT:.0%}",
            file=sys.stderr,
        )
    return int(difference > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
