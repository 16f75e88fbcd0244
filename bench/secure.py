"""What `reknit secure init` costs: `python bench/secure.py --json`. Secured by open, taking turns.

throughput   samples a second, 4 workers, the transformer of 25 M (throughput.py); bar 0.9. Without shared memory,
             so that each byte of each link is encrypted, as between machines
recovery     median seconds from a worker's SIGKILL to the next committed step (recovery.py); bar 1.5

Exit status 1 if one misses its bar.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from pathlib import Path
from typing import Any

import machine
import recovery
import throughput
from offspring import Offspring
from system_reknit import Reknit

from reknit.config.home import Home
from reknit.security import authority

LEAST_THROUGHPUT, MOST_RECOVERY = 0.9, 1.5


class Secured(Reknit):
    def __init__(self, offspring: Offspring, folder: Path, event: str, workers: int) -> None:
        authority.create(Home(folder).secure)
        super().__init__(offspring, folder, event, workers)


def samples_per_s(secured: bool) -> list[float]:
    def prepare(home: Path) -> list[str]:
        if secured:
            authority.create(Home(home).secure)
        return ["--no-lanes"]

    setting = throughput.Setting("transformer", 4, 4, 2.0, 12.0)
    return [throughput.turn("reknit", setting, prepare)["samples_per_s"]]


def recover_s(secured: bool) -> list[float]:
    recovery.SYSTEMS["secured"] = Secured
    shocks = recovery.measure(
        "secured" if secured else "reknit", recovery.Options("kill-worker", count=6, peer_count=6)
    )
    return [float("inf") if shock.recover_s is None else shock.recover_s for shock in shocks]


def main() -> int:
    parts = {"throughput": samples_per_s, "recovery": recover_s}
    parser = argparse.ArgumentParser(description=__doc__, epilog="Exit status 1 if a bar is missed.")
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    found: dict[str, Any] = {"machine": machine.describe()}
    ratios = {}
    for name in [args.only] if args.only else parts:
        seen = found[name] = {"open": [], "secured": []}
        for number in range(args.rounds):
            for side in sorted(seen, reverse=bool(number % 2)):
                seen[side] += [round(value, 4) for value in parts[name](side == "secured")]
                print(name, seen, file=sys.stderr, flush=True)
        ratios[name] = round(statistics.median(seen["secured"]) / statistics.median(seen["open"]), 3)
    print(json.dumps({"ratios": ratios, **found}) if args.json else ratios)
    return int(not (ratios.get("throughput", 1) >= LEAST_THROUGHPUT and ratios.get("recovery", 1) <= MOST_RECOVERY))


if __name__ == "__main__":
    sys.exit(main())
