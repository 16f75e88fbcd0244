"""How long a change of the world waits when one of three brokers dies: `python bench/brokers.py --json [--keys]`.

Two nodes train. One broker and all processes of the second node are killed at once, so the first cannot go on without
a new world: measured is the time until it has completed a step in that. Of six kills four hit the log's leader, one
the cluster's, one a broker that leads nothing. Exit status 1 if one took more than 2 s.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import machine
from job import wait_for
from offspring import Offspring

from reknit.config.child_process_env import to_env

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from support.clusters import Cluster
from support.runs.step_notes import SCRIPT, Notes, all_calm, together

LIMIT = 2.0


def measured(kills: int, folder: Path, cluster: Cluster, offspring: Offspring) -> list[dict[str, Any]]:
    """Return a row for each kill."""
    for name, text in (("train.py", SCRIPT), ("endpoint.json", to_env(cluster.endpoint))):
        (folder / name).write_text(text)
    (folder / "steps").mkdir()
    notes, rows = Notes(folder / "steps"), []

    def start(node: str) -> None:
        words = f"-m reknit run --nats=endpoint.json --job=t --nnodes=1:2 --last-call=0 --node={node}"
        command = [sys.executable, *words.split(), "train.py", "steps", "0.005", "99999", "-1"]
        offspring.start(
            command, tag=node, log=folder / f"{node}.log", env={"REKNIT_HOME": f"{folder}/home"}, cwd=folder
        )

    asyncio.run(cluster.formed())
    start("a")
    together(notes, 1)
    for turn in range(kills):
        start(f"b{turn}")
        together(notes, 2)
        asyncio.run(cluster.whole())
        log, meta = asyncio.run(cluster.leader()), asyncio.run(cluster.formed())
        victim = {2: meta, 5: min({0, 1, 2} - {log, meta})}.get(turn % 6, log)
        clients = sorted(one.get("name", "") for one in cluster.monitored(victim, "connz")["connections"])
        generation, at = max(s.generation for s in notes.read()), time.time()
        cluster.kill(victim)
        offspring.kill(f"b{turn}")
        wait_for("the next world", lambda old=generation: any(s.generation > old for s in notes.read()), 60.0)
        together(notes, 1)
        took = round(min(s.time for s in notes.read() if s.generation > generation) - at, 3)
        rows.append({"seconds": took, "led_log": victim == log, "led_cluster": victim == meta, "clients": clients})
        print(rows[-1], file=sys.stderr)
        cluster.start(victim)
    offspring.end(2.0)
    all_calm(notes, folder)
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=15)
    parser.add_argument("--keys", action="store_true", help="a secured cluster")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as path,
        Cluster(Path(path), keys=args.keys) as cluster,
        Offspring() as offspring,
    ):
        rows = measured(args.kills, Path(path), cluster, offspring)
    worst = max(row["seconds"] for row in rows)
    document = {"machine": machine.describe(), "keys": args.keys, "worst": worst, "kills": rows}
    print(json.dumps(document, indent=2) if args.json else f"worst: {worst} s, limit {LIMIT} s")
    return int(worst > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
