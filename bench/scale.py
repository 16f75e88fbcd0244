"""Measures the costs that could grow with the number of ranks or with time.

The benchmark runs reknit's own functions on synthetic descriptions of a model with 70 billion
parameters, and real agents with trivial ranks. Its targets are bytes, counts and ratios. The topics
are:

    checkpoints   Writing and committing a checkpoint.
    restores      Reading a checkpoint or a snapshot.
    collectives   The data that the ranks exchange for reknit.
    restarts      The traffic of the control plane.
    event_log     The costs that depend on the age of a job.

The report is a list of {"cost", "value", "target", "met", "extrapolated"}. A value is extrapolated
if it was computed from a measurement of a smaller or shorter job. Progress goes to stderr. The exit
status is 1 if a value exceeds its target, or if a topic fails. A failed topic appears in the report
as a missed row.
"""

from __future__ import annotations

import argparse
import importlib
import json
import multiprocessing
import os
import sys
from multiprocessing.connection import Connection

from benchlib.scale.cost import Cost

TOPICS = ("checkpoints", "restores", "collectives", "restarts", "event_log")


def _send_costs(topic: str, results: Connection) -> None:
    os.dup2(2, 1)  # stdout is reserved for the report, and libraries such as gloo print to it.
    results.send(importlib.import_module(f"benchlib.scale.{topic}").measure())


def measure(topic: str) -> list[Cost]:
    """Measure a topic in a new process, so that other topics cannot affect it."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.get_context("fork").Process(target=_send_costs, args=(topic, sender))
    with sender:
        process.start()
    try:
        costs: list[Cost] = receiver.recv()
    except EOFError:
        costs = []
    finally:
        receiver.close()
        process.join()
    return costs or [Cost(f"Failures to measure the topic {topic}", value=1, target=0)]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", nargs="+", choices=TOPICS, default=TOPICS, help="topics to measure (default: all)"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    costs: list[Cost] = []
    for topic in args.only:
        print(f"--- {topic}", file=sys.stderr, flush=True)
        for cost in measure(topic):
            print(cost, file=sys.stderr if args.json else sys.stdout, flush=True)
            costs.append(cost)
    if args.json:
        print(json.dumps([cost.row() for cost in costs], indent=2))
    return 0 if all(cost.met for cost in costs) else 1


if __name__ == "__main__":
    sys.exit(main())
