"""Simulates goodput on 100 to 10,000 spot instances, from a report of goodput.py.

The results are not measurements.

    python bench/goodput.py --json > goodput.json
    python bench/goodput_sim.py goodput.json --json

All systems experience the same random preemptions. The simulation assumes the following:

- Each event stalls the whole job for the mean time that was measured on four nodes. Real stalls
  grow with the size of the job and of the model, so the results are optimistic for all systems.
- Each system keeps its measured settings, including torchrun's checkpoint interval.
- Stalls overlap: an event during a stall extends it only until the end of the event's own stall.
- Throughput is proportional to the number of training nodes.
- Preemptions are independent, whereas real ones often occur in bursts. Lifetimes and absences are
  exponentially distributed, and a node leaves as soon as it receives a notice.
- New nodes are admitted together at a fixed interval, so that a system that restarts does not
  restart for each one.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from harness.spot_simulation import Assumptions, availability, calibrate, draw_instances, goodput
from harness.spot_trace import EventCost

SIZES = (100, 300, 1_000, 3_000, 10_000)
LABEL = (
    "Simulation, calibrated with the costs of events on four nodes. These results are not "
    "measurements."
)


def simulate(report: dict[str, Any], assumptions: Assumptions, seed: int) -> dict[str, Any]:
    """Return the simulated goodput at each size, for each system that has results in a report of goodput.py."""
    costs = {
        name: calibrate([EventCost(**event) for event in results["events"]])
        for name, results in report["systems"].items()
        if "events" in results
    }
    by_size = {}
    for nodes in SIZES:
        instances = draw_instances(nodes, assumptions, seed)
        shares = {
            name: goodput(instances, nodes, cost, assumptions) for name, cost in costs.items()
        }
        shares["upper_bound"] = availability(instances, nodes, assumptions)
        by_size[nodes] = {name: round(share, 4) for name, share in shares.items()}
    return {
        "label": LABEL,
        "seed": seed,
        "assumptions": asdict(assumptions),
        "measured_costs": {name: asdict(cost) for name, cost in costs.items()},
        "simulated_goodput": by_size,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("report", type=Path, help="JSON report of the goodput benchmark")
    parser.add_argument(
        "--lifetime",
        type=float,
        default=Assumptions.lifetime,
        help="mean seconds until an instance is preempted",
    )
    parser.add_argument("--seed", type=int, default=0, help="seed for the preemptions")
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    document = simulate(
        json.loads(args.report.read_text()), Assumptions(lifetime=args.lifetime), args.seed
    )
    if args.json:
        print(json.dumps(document, indent=2))
        return
    print(LABEL)
    for nodes, shares in document["simulated_goodput"].items():
        print(
            f"{nodes} nodes: " + ", ".join(f"{name} {share:.1%}" for name, share in shares.items())
        )


if __name__ == "__main__":
    main()
