"""A picture of one kill, drawn from what the benchmark of recovery has kept.

    python bench/recovery.py --systems reknit,torchrun --keep DIR --json > kill.json
    python bench/draw_kill.py kill.json DIR docs/kill.svg

Each line is a worker, each stroke a step that it has committed, each red bar a kill. At 0 is, of each system, the kill
with the median recovery; others follow.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from harness.steplog import Done, Reader

BEFORE, AFTER = 1.0, 12.0
"""Seconds that are shown."""
WIDTH, LEFT, ROW = 860, 130, 16
NAMES = {"reknit": "reknit", "torchrun": "torchrun + DDP"}


def place(seconds: float) -> float:
    """Return where a moment lies, from the kill on."""
    return LEFT + (seconds + BEFORE) / (BEFORE + AFTER) * (WIDTH - LEFT - 10)


def of_median(shocks: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the event whose recovery took the median time."""
    recovered = sorted((one for one in shocks if one["recover_s"] is not None), key=lambda one: float(one["recover_s"]))
    return recovered[len(recovered) // 2]


def steps_around(folder: Path, system: str, at: float) -> list[Done]:
    """Return what workers noted around that moment, from whichever run it was."""
    found: list[Done] = []
    for log in {file.parent for file in folder.glob(f"{system}-*/**/*.jsonl")}:
        found += [done for done in Reader(log).look() if -BEFORE <= done.time - at <= AFTER]
    return sorted(found, key=lambda done: done.time)


def rows(done: list[Done], y: float) -> tuple[list[str], float]:
    """Draw a line for each process, in the order in which they came."""
    lines = []
    for pid in dict.fromkeys(one.pid for one in done):
        strokes = "".join(f"M{place(one.time):.1f} {y}v{ROW - 4}" for one in done if one.pid == pid)
        lines.append(f'<path d="{strokes}" stroke="currentColor" stroke-width="1"/>')
        y += ROW
    return lines, y


def draw(document: dict[str, Any], folder: Path) -> str:
    """Return the picture."""
    y, body = 30.0, []
    for system, name in NAMES.items():
        shock = of_median(document["details"][system])
        done = steps_around(folder, system, shock["at"])
        moved = [Done(d.step, d.generation, d.time - shock["at"], d.pid, d.worker, d.slots) for d in done]
        lines, end = rows(moved, y)
        again = f"{shock['recover_s']:.2f} s" if shock["recover_s"] < 1 else f"{shock['recover_s']:.1f} s"
        body += [f'<text x="4" y="{y + 11}" font-weight="bold">{name}</text>', *lines]
        body += [f'<text x="4" y="{y + 27}">goes on after</text><text x="4" y="{y + 43}">{again}</text>']
        end = max(end, y + 3 * ROW)
        kills = [at for one in document["details"][system] if 0 <= (at := one["at"] - shock["at"]) <= AFTER]
        body += [f'<path d="M{place(at):.1f} {y - 4}V{end}" stroke="#d1242f" stroke-width="2"/>' for at in kills]
        y = end + 14
    kill = place(0)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 18:.0f}" font-family="sans-serif" '
        'font-size="12" color="#1f6feb" fill="#888" role="img" '
        'aria-label="Steps committed by each worker before and after one is killed">\n'
        f'<text x="{kill:.1f}" y="12" text-anchor="middle" fill="#d1242f">a worker is killed</text>\n'
        + "\n".join(body)
        + "\n"
        + "".join(
            f'<text x="{place(s):.1f}" y="{y + 12:.0f}" text-anchor="middle">{s} s</text>'
            for s in range(2, int(AFTER), 2)
        )
        + "\n</svg>\n"
    )


if __name__ == "__main__":
    document, folder, target = map(Path, sys.argv[1:4])
    target.write_text(draw(json.loads(document.read_text()), folder))
