"""Simulates node crashes, and measures the speed and accuracy of failure detection.

    python bench/membership_sim.py --nodes 1000 --crash 32 --loss 0.01 --json
    python bench/membership_sim.py                                              # Check all targets.

The simulation runs the real membership reducer and gossip protocol with a simulated clock, broker
and network (2 ± 1 ms latency). The results are therefore independent of the machine, and
reproducible for a given seed.

    first_s, last_s     Time from the crash until the first and the last crashed node is evicted.
    false_evictions     Healthy members that were evicted.
    msgs_per_node_s     Gossip packets that each node sends per second in the steady state.

Without arguments, the exit status is 1 if any target is missed.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
import time
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from support.simulation.measure import MeasureConfig, measure

WHOLE_CUT = 1.8
"""Maximum seconds until all crashed nodes are evicted, in a single membership change."""
IDLE = 120.0
"""Simulated seconds during which no healthy node may be evicted."""


@dataclasses.dataclass(frozen=True)
class Target:
    """A simulation and its target.

    `within` is the time limit for all evictions, or None if none may occur.
    """

    name: str
    order: MeasureConfig
    within: float | None

    def misses(self, found: dict[str, Any]) -> list[str]:
        wrong = [f"{found['false_evictions']} false evictions"] if found["false_evictions"] else []
        changes = 0 if self.within is None else 1
        if found["world_changes"] != changes:
            wrong.append(f"{found['world_changes']} membership changes instead of {changes}")
        if self.within is not None and (found["last_s"] is None or found["last_s"] > self.within):
            wrong.append(f"all evicted after {found['last_s']} s; the limit is {self.within} s")
        return [f"{self.name}: {problem}" for problem in wrong]


def targets(*, quick: bool) -> list[Target]:
    many, idle = (200, 30.0) if quick else (1000, IDLE)
    crashes = (1, many // 4) if quick else (1, 32, 250)
    found = [
        Target(f"{many} nodes, {n} crash", MeasureConfig(many, n, 0.01), WHOLE_CUT) for n in crashes
    ]
    found.append(
        Target(f"{many} nodes, 5 % loss", MeasureConfig(many, 0, 0.05, seconds=idle), None)
    )
    found.append(
        Target(
            f"{many} nodes, 10 % starved",
            MeasureConfig(many, 0, 0.01, starved=0.1, seconds=idle),
            None,
        )
    )
    if not quick:
        found.append(
            Target(
                "10000 nodes, 256 crash", MeasureConfig(10_000, 256, 0.01, seconds=2.5), WHOLE_CUT
            )
        )
    return found


def simulate(order: MeasureConfig) -> dict[str, Any]:
    start = time.monotonic()
    found = dataclasses.asdict(measure(order))
    found["simulated_in_s"] = round(time.monotonic() - start, 1)
    return found


def line(name: str, found: dict[str, Any]) -> str:
    first, last = (
        f"{found[key]:.2f}" if found[key] is not None else "-" for key in ("first_s", "last_s")
    )
    return (
        f"{name:30} first {first:>6} s  last {last:>6} s  {found['world_changes']:3} changes  "
        f"{found['false_evictions']:3} false  {found['msgs_per_node_s']} packets "
        f"{found['bytes_per_node_s']} B/node/s"
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int)
    parser.add_argument("--crash", type=int, default=1)
    parser.add_argument("--loss", type=float, default=0.01)
    parser.add_argument("--starved", type=float, default=0.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--seconds", type=float, default=6.0, help="simulated seconds after the crash"
    )
    parser.add_argument(
        "--quick", action="store_true", help="check the targets with only 200 nodes"
    )
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if args.nodes is not None:
        order = MeasureConfig(
            args.nodes, args.crash, args.loss, args.seed, args.starved, args.seconds
        )
        found = simulate(order)
        print(json.dumps(found, indent=2) if args.json else line(f"{args.nodes} nodes", found))
        return 1 if found["false_evictions"] else 0
    document: dict[str, Any] = {}
    missed: list[str] = []
    for target in targets(quick=args.quick):
        order = dataclasses.replace(target.order, seed=args.seed)
        document[target.name] = found = simulate(order)
        missed += target.misses(found)
        print(line(target.name, found), file=sys.stderr if args.json else sys.stdout, flush=True)
    document["missed"] = missed
    if args.json:
        print(json.dumps(document, indent=2))
    for problem in missed:
        print(f"missed: {problem}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
