"""What a checkpoint costs the loop, and when it is on disk: `python bench/checkpoint.py --mb 400 --json`.

The same model with the same Adam trains in one process under reknit, and in a plain loop that saves with
`torch.distributed.checkpoint.async_save`, with `torch.save` and with safetensors. They take turns, each in a fresh
process, and only what the loop sees counts:

    stall_ms     by how much the steps after a save took longer than the others, all together
    durable_ms   from the end of the step whose state it is until all of it is on disk, and counts as a checkpoint
    restore_s    from files that are not in the kernel's memory into the model
    overhead_pct what a checkpoint every 10 steps takes of the throughput of the transformer of `throughput.py`, where
                 a core is left to write it: with two workers, on two cores with one. `overhead_by_workers` has both,
                 and what the host of a virtual machine took of the cores meanwhile, for its disk say (`steal_pct`)

Medians over all saves of all rounds.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
from harness import machine
from harness.job import NAME, SCRIPTS, Job, NotInTime, wait_for
from harness.offspring import Offspring

from reknit.events import CheckpointCommitted

SYSTEMS = ("reknit", "dcp", "torch_save", "safetensors")
STALL, DURABLE, OVERHEAD = 0.5, 0.75, 3.0
"""Bars: of DCP's stall, of its time until all is on disk, and percent of the throughput."""
WINDOW = 10
"""Steps after a save in which all that it costs is seen; the others until the next one are without."""
WITHIN = 400.0
Turn = dict[str, list[float]]


def cost(ended: Sequence[float], saves: Sequence[int], window: int, calm: int) -> tuple[float, float]:
    """Return the seconds by which the steps after a save take longer, all together, and those of a step without one.

    A machine's speed wanders by more than is to be measured, and now and then a step is computed twice to check it. So
    each save is compared with the steps around it, and of the first, second, … step after a save the median counts.

    Args:
        ended: when each step ended.
        saves: after how many steps the state was saved.
        window: steps after a save in which it may cost something.
        calm: steps from there to the next save.
    """
    took = [math.nan, *(later - earlier for earlier, later in itertools.pairwise(ended))]
    usual = {at: statistics.median(took[at - calm : at] + took[at + window : at + window + calm]) for at in saves}
    longer = sum(statistics.median(took[at + later] - usual[at] for at in saves) for later in range(window))
    return longer, statistics.median(usual.values())


def train(system: str, folder: Path, offspring: Offspring, args: Sequence[str], workers: int) -> dict[str, Any]:
    """Let one system train to its end: when each step ended, and when each save was durable."""
    log = folder / "printed.log"
    durable: dict[int, float] = {}
    if system == "reknit":
        flags = ["--checkpoint-every-steps", args[args.index("--every") + 1], "--keep", "2"]
        job = Job(offspring, folder, "saving.py", [str(folder), *args], workers=workers, flags=flags)
        job.start()
        with job.listening() as (_, heard):
            wait_for("the end of the training", lambda: len([*folder.glob("*.ended")]) == workers, WITHIN, every=0.1)
            durable = {r.event.step: r.time for r in heard.received if isinstance(r.event, CheckpointCommitted)}
        job.wait(WITHIN)
    else:
        process = offspring.start(
            [sys.executable, str(SCRIPTS / "saving.py"), str(folder), *args], tag=system, log=log, env={}, cwd=folder
        )
        wait_for("the end of the training", lambda: process.poll() is not None, WITHIN, every=0.1)
    try:
        told = json.loads(next(folder.glob("*.ended")).read_text())
    except StopIteration:
        raise NotInTime(f"{system} did not train: {log.read_text(errors='replace')[-2000:]}") from None
    return {"durable": durable} | told


def turn(system: str, mb: int, saves: int) -> Turn:
    """Let one system save some times, then load the last one."""
    machine.wait_until_quiet(5.0)
    every = WINDOW + 4
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path, Offspring() as offspring:
        folder = Path(path)
        args = ["--system", system, "--mb", str(mb), "--every", str(every), "--steps", str(every * (saves + 1))]
        told = train(system, folder, offspring, args, 1)
        durable = {int(step): at for step, at in told["durable"].items() if int(step) < every * (saves + 1)}
        files = sorted((folder / "jobs" / NAME / "checkpoints" / NAME).glob("step-*")) or sorted(folder.glob("saved-*"))
        command = [sys.executable, str(SCRIPTS / "saving.py"), str(folder), *args[:4], "--restore", str(files[-1])]
        process = offspring.start(command, tag="restore", log=folder / "printed.log", env={}, cwd=folder)
        wait_for("the state", lambda: process.poll() is not None, WITHIN, every=0.05)
        return {
            "stall_ms": [1e3 * cost(told["ended"], [*durable], WINDOW, every - WINDOW)[0]],
            "durable_ms": [1e3 * (at - told["ended"][step - 1]) for step, at in durable.items()],
            "restore_s": [float((folder / "restored").read_text())],
        }


def overhead(workers: int, saves: int) -> dict[str, Any]:
    """Train the transformer with a checkpoint every `WINDOW` steps, and say what that takes.

    Raises:
        NotInTime: the disk is too slow for steps without any writing to be left between two checkpoints.
    """
    steps = WINDOW * (saves + 2)
    args = ["--system", "reknit", "--every", str(WINDOW), "--steps", str(steps), "--slots", str(workers)]
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path, Offspring() as offspring:
        stolen = psutil.cpu_times().steal
        told = train("reknit", Path(path), offspring, args, workers)
        stolen = psutil.cpu_times().steal - stolen
    ended = told["ended"]
    durable = {step: at for step, at in told["durable"].items() if WINDOW < step <= steps - WINDOW}
    if 2 * sum(at < ended[step - 1 + WINDOW // 2] for step, at in durable.items()) <= saves:
        raise NotInTime(f"most checkpoints were not on disk within {WINDOW // 2} steps")
    longer, usual = cost(ended, [*durable], WINDOW // 2, WINDOW // 2)
    return {
        "pct": round(100 * longer / (WINDOW * usual), 2),
        "step_ms": round(1e3 * usual),
        "steal_pct": round(100 * stolen / machine.cores() / (ended[-1] - ended[0]), 2),
    }


def misses(found: Mapping[str, Any]) -> list[str]:
    """Say which bars are missed."""
    ours, theirs = found["reknit"], found["dcp"]
    missed = [
        f"{name}: {ours[name]} with reknit, {theirs[name]} with DCP: more than {bar} of it"
        for name, bar in (("stall_ms", STALL), ("durable_ms", DURABLE))
        if not ours[name] <= bar * theirs[name]
    ]
    if not found["overhead_pct"] <= OVERHEAD:
        missed.append(f"a checkpoint every {WINDOW} steps takes {found['overhead_pct']} %, bar {OVERHEAD} %")
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0], epilog="Exit status 1 if a bar is missed."
    )
    parser.add_argument("--mb", type=int, default=400, help="size of the state")
    parser.add_argument("--saves", type=int, default=10, help="in each turn; with fewer the stall is mostly noise")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    measured: dict[str, Turn] = {system: defaultdict(list) for system in SYSTEMS}
    for number in range(args.rounds):
        for system in SYSTEMS if number % 2 == 0 else SYSTEMS[::-1]:
            for name, values in turn(system, args.mb, args.saves).items():
                measured[system][name] += values
            print(f"{system}: {dict(measured[system])}", file=sys.stderr, flush=True)
    found: dict[str, Any] = {
        system: {name: round(statistics.median(values), 2) for name, values in one.items()}
        for system, one in measured.items()
    }
    lost = {workers: overhead(workers, args.saves) for workers in (1, 2)}
    found |= {"overhead_pct": lost[2 if machine.cores() > 2 else 1]["pct"], "overhead_by_workers": lost}
    missed = misses(found)
    print(json.dumps(found | {"missed": missed, "machine": machine.describe()}, indent=2) if args.json else found)
    for miss in missed:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
