"""What the ledger of a long run takes to read: `python bench/ledger.py --json`.

The log of a run of 10^7 steps and 10^9 samples is made, a record for every 500 steps as fast steps have it, and stored
by a real broker. Then the commands are run as a person would.

    verify_s    seconds of `reknit ledger verify`, which starts the broker to read
    verify_mb   most memory that it had, in MB; empty_mb: of a log with one record, all else being equal
    show_s      seconds of `reknit ledger show --sample`

Exit status 1 if verify takes more than 20 s, or 64 MB more than for one record.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import machine

from reknit.bus.bus import Bus
from reknit.bus.envelope import sealed
from reknit.events import Event, JobSubmitted, Member, StepsCommitted, Terms, WorkerRegistered, WorldChanged
from reknit.launcher.broker.nats_server import Broker
from reknit.sampling.micro_batch_assignment import split

MOST_SECONDS, MOST_MB = 20.0, 64.0
BATCH = 100


class Hasty(Broker):
    """A broker that does not wait for the disk: only to make a long log."""

    def _config(self, port: int, credentials: Any) -> str:
        config = json.loads(super()._config(port, credentials))
        config["jetstream"].pop("sync_interval")
        return json.dumps(config)


def told(steps: int, each: int) -> Iterator[Event]:
    """The events of a run whose records cover so many steps each."""
    terms = Terms(slots=10, micro_batch=BATCH // 10, samples=steps * BATCH, epochs=1, seed=1)
    where = {"worker": "a", "incarnation": 1, "node": "n", "pid": 1, "address": "127.0.0.1:1"}
    yield JobSubmitted(run="r", script="train.py")
    yield WorkerRegistered(run="r", terms=terms, **where)
    yield WorldChanged(generation=1, run="r", status="running", members=(Member(**where),))
    ranges = split(10, ["a", "b", "c"])
    for first in range(0, steps, each):
        chains = tuple(int.from_bytes(os.urandom(8), "little") for _ in range(each))
        last = first + each - 1
        yield StepsCommitted(run="r", first=first, last=last, generation=1, ranges=ranges, slots=10, chains=chains)


async def store(broker: Broker, job: str, steps: int, each: int) -> None:
    """Store the log as workers write it, only not one by one."""
    bus = await Bus.connect(broker.endpoint, source="bench")
    try:
        sent = 0
        for event in told(steps, each):
            letter = sealed(job, event, source="a", id=None, trace="")
            await bus._connection.publish(letter.subject, letter.data, headers=letter.headers)  # noqa: SLF001
            sent += 1
            if sent % 500 == 0:
                await stored(bus, sent)
        await stored(bus, sent)
    finally:
        await bus.close()


async def stored(bus: Bus, count: int) -> None:
    """Wait until the broker has so many events."""
    while (await bus._journal.ensure(time.monotonic() + 60.0)).last < count:  # noqa: ASYNC110, SLF001
        await asyncio.sleep(0.01)


def made(home: Path, job: str, steps: int, each: int) -> None:
    """Make the folder of a job with such a log."""
    folder = home / "jobs" / job
    folder.mkdir(parents=True)
    broker = Hasty(folder / "broker")
    broker.start()
    try:
        asyncio.run(store(broker, job, steps, each))
    finally:
        broker.stop()


def run(home: Path, *words: str) -> tuple[str, float, float]:
    """Run a command; returns what it printed, the seconds it took and the most memory it had, in MB."""
    began = time.monotonic()
    command = [sys.executable, "-m", "reknit", *words]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env={**os.environ, "REKNIT_HOME": str(home)}
    ) as process:
        assert process.stdout is not None
        printed = process.stdout.read()
        _, status, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"{' '.join(words)} ended with {process.returncode}: {printed}")
    return printed, time.monotonic() - began, used.ru_maxrss / 1024


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print one JSON document, and nothing else on stdout")
    parser.add_argument("--steps", type=int, default=10**7)
    parser.add_argument("--each", type=int, default=500, help="steps in one record: what a run commits within a second")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path:
        home = Path(path)
        made(home, "short", args.each, args.each)
        made(home, "long", args.steps, args.each)
        _, _, empty = run(home, "ledger", "verify", "--job", "short")
        printed, verify, most = run(home, "ledger", "verify", "--job", "long", "--json")
        where, show, _ = run(home, "ledger", "show", "--job", "long", "--sample", "12345", "--jsonl")
    proof = json.loads(printed)
    missed = [] if proof["ok"] and proof["steps"] == args.steps else ["proof"]
    missed += ["verify_s"] if verify > MOST_SECONDS else []
    missed += ["verify_mb"] if most > empty + MOST_MB else []
    document = {
        "machine": machine.describe(),
        "steps": proof["steps"],
        "samples": proof["samples"],
        "records": args.steps // args.each,
        "verify_s": round(verify, 2),
        "verify_mb": round(most, 1),
        "empty_mb": round(empty, 1),
        "show_s": round(show, 2),
        "sample": json.loads(where),
        "missed": missed,
    }
    said = f"{verify:.1f} s, {most:.0f} MB ({empty:.0f} MB for one record); where a sample was: {show:.1f} s"
    print(json.dumps(document, indent=2) if args.json else said)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
