"""Draws the timeline of a worker kill as an SVG, from the logs of the recovery benchmark.

    python bench/recovery.py --systems reknit,torchrun --keep DIR --json > kill.json
    python bench/draw_kill.py kill.json DIR docs/images/kill.svg

Each row is a worker process, each tick a committed step, and each red bar a kill. For each system,
time 0 is the kill with the median recovery time.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import benchlib  # noqa: F401 - Makes `harness` importable.
from harness.step_log import Step, StepLog

BEFORE, AFTER = 1.0, 12.0
"""Seconds shown before and after the kill."""
WIDTH, LEFT, ROW = 860, 130, 16
NAMES = {"reknit": "reknit", "torchrun": "torchrun + DDP"}


def x_position(seconds: float) -> float:
    """Return the x coordinate for a time in seconds relative to the kill."""
    return LEFT + (seconds + BEFORE) / (BEFORE + AFTER) * (WIDTH - LEFT - 10)


def of_median(faults: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the fault with the median recovery time."""
    recovered = sorted(
        (entry for entry in faults if entry["recover_s"] is not None),
        key=lambda entry: float(entry["recover_s"]),
    )
    return recovered[len(recovered) // 2]


def steps_around(directory: Path, system: str, at: float) -> list[Step]:
    """Return a system's step records around wall-clock time `at`, from all of its runs."""
    found: list[Step] = []
    for log in {file.parent for file in directory.glob(f"{system}-*/**/*.jsonl")}:
        found += [done for done in StepLog(log).read() if -BEFORE <= done.time - at <= AFTER]
    return sorted(found, key=lambda done: done.time)


def rows(done: list[Step], y: float) -> tuple[list[str], float]:
    """Draw one row per process, in order of appearance.

    Returns the SVG elements and the next y coordinate.
    """
    lines = []
    for pid in dict.fromkeys(entry.pid for entry in done):
        strokes = "".join(
            f"M{x_position(entry.time):.1f} {y}v{ROW - 4}" for entry in done if entry.pid == pid
        )
        lines.append(f'<path d="{strokes}" stroke="currentColor" stroke-width="1"/>')
        y += ROW
    return lines, y


def draw(document: dict[str, Any], directory: Path) -> str:
    """Return the timeline as an SVG document."""
    y, body = 30.0, []
    for system, name in NAMES.items():
        fault = of_median(document["details"][system])
        done = steps_around(directory, system, fault["at"])
        moved = [
            Step(d.step, d.generation, d.time - fault["at"], d.pid, d.worker, d.slots) for d in done
        ]
        lines, end = rows(moved, y)
        again = (
            f"{fault['recover_s']:.2f} s"
            if fault["recover_s"] < 1
            else f"{fault['recover_s']:.1f} s"
        )
        body += [f'<text x="4" y="{y + 11}" font-weight="bold">{name}</text>', *lines]
        body += [
            f'<text x="4" y="{y + 27}">resumes after</text><text x="4" y="{y + 43}">{again}</text>'
        ]
        end = max(end, y + 3 * ROW)
        kills = [
            at
            for entry in document["details"][system]
            if 0 <= (at := entry["at"] - fault["at"]) <= AFTER
        ]
        body += [
            f'<path d="M{x_position(at):.1f} {y - 4}V{end}" stroke="#d1242f" stroke-width="2"/>'
            for at in kills
        ]
        y = end + 14
    kill = x_position(0)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 18:.0f}" '
        f'font-family="sans-serif" '
        'font-size="12" color="#1f6feb" fill="#888" role="img" '
        'aria-label="Steps committed by each worker before and after one is killed">\n'
        f'<text x="{kill:.1f}" y="12" text-anchor="middle" '
        f'fill="#d1242f">a worker is killed</text>\n'
        + "\n".join(body)
        + "\n"
        + "".join(
            f'<text x="{x_position(s):.1f}" y="{y + 12:.0f}" text-anchor="middle">{s} s</text>'
            for s in range(2, int(AFTER), 2)
        )
        + "\n</svg>\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("report", type=Path, help="JSON report of the recovery benchmark")
    parser.add_argument(
        "directory", type=Path, help="directory in which the recovery benchmark kept its logs"
    )
    parser.add_argument("target", type=Path, help="SVG file to write")
    args = parser.parse_args()
    args.target.write_text(draw(json.loads(args.report.read_text()), args.directory))


if __name__ == "__main__":
    main()
