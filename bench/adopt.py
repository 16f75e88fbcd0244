"""Scripts that others have published for torchrun, as they are: `python bench/adopt.py --kills 10 --json`.

Each is started by `reknit run` in place of `torchrun`, twice: once calm, and once with workers killed at drawn moments.
Both must leave the same weights, bit for bit, and each sample must have been used once an epoch. torchrun itself
runs it with as many processes, in turns with the calm run (in_turns.py), for its speed.

    changed_lines            lines changed in the script, those aside that ask for a GPU
    kills                    of a worker, each when all were at work again
    hash_equal               the weights that the script saves are those of the calm run
    median_s                 from a kill until the last survivor has stepped its optimizer again
    samples_per_s_vs_ddp     reknit's steps a second by torchrun's, same global batch
    samples_once             the ledger proves that each sample was used once an epoch

The scripts are named in public_scripts.py. While a replacement starts, the others pause after each step: so the number
of kills that a run has room for does not depend on how long a start takes. Nothing is measured meanwhile.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib.util
import itertools
import json
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import machine
import torch
from figures import median_and_max
from in_turns import Contender, take_turns
from job import NAME, Job, Log, NotInTime, wait_for
from offspring import Offspring
from public_scripts import SCRIPTS, Public, prepare

from reknit.core.events import WorldChanged

WORKERS = 3
SPEED = 0.95
"""Lowest ratio to torchrun's samples a second."""
MOMENT = (0.1, 0.8)
"""A worker is killed so many seconds after all were at work, at random."""
WITHIN = 900.0
NOTING = Path(__file__).resolve().parent / "noting"
WARM = 0.3
"""Part of the steps that is left out where speed is measured."""


class Steps:
    """When each process has stepped its optimizer (noting/sitecustomize.py)."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "steps"
        self.folder.mkdir()
        self.env = {"BENCH_STEPS": str(self.folder), "PYTHONPATH": str(NOTING)}

    def times(self) -> dict[int, list[float]]:
        """Pid -> wall times."""
        return {int(f.name): [float(line) for line in f.read_text().split("\n")[:-1]] for f in self.folder.iterdir()}

    def longest(self) -> list[float]:
        """Those of the process that has most."""
        return max(self.times().values(), key=len)


def weights_in(file: Path) -> str:
    """A digest of all tensors in a file, in their order."""
    digest = hashlib.sha256()
    for path, tensor in _tensors(torch.load(file, map_location="cpu", weights_only=False)):
        digest.update(path.encode() + tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:16]


def _tensors(value: Any, path: str = "") -> Iterator[tuple[str, torch.Tensor]]:
    if isinstance(value, torch.Tensor):
        yield path, value
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list | tuple) else ()
    for name, item in items:
        yield from _tensors(item, f"{path}.{name}")


def _prepared(script: Public, clones: Path, folder: Path) -> tuple[Path, Steps, list[str], int]:
    """Where a run is at home, its steps, the script's arguments, and the lines changed."""
    home = folder / "home"
    home.mkdir(parents=True)
    changed = prepare(script, clones, home, script.epochs)
    return home, Steps(folder), [word.format(epochs=script.epochs) for word in script.args], changed


def _start(offspring: Offspring, script: Public, home: Path, steps: Steps, args: list[str]) -> Job:
    flags = ["--slots", str(WORKERS), "--seed", "1", "--max-restarts", "1000", "--last-call", "60"]
    env = {**steps.env, **script.env}
    job = Job(offspring, home, str(home / script.script), args, workers=WORKERS, flags=flags, env=env)
    job.start()
    return job


def _result(script: Public, job: Job) -> dict[str, Any]:
    if code := job.wait(0):
        raise NotInTime(f"it has ended with status {code}\n{job.printed()}")
    verify = [sys.executable, "-m", "reknit.cli", "ledger", "verify", "--job", NAME]
    proof = subprocess.run(verify, env=os.environ | {"REKNIT_HOME": str(job.home)}, capture_output=True, check=False)
    digest = weights_in(job.home / script.result) if script.result else _state(job.printed())
    return {"hash": digest, "samples_once": proof.returncode == 0}


def calm_and_torchrun(script: Public, clones: Path, folder: Path) -> dict[str, Any]:
    """Train with `reknit run` and with torchrun, in turns; returns what came of the first, and both their speeds.

    Raises:
        NotInTime: one does not end, or not well.
    """
    home, steps, args, _ = _prepared(script, clones, folder / "calm")
    their_home, their_steps, *_ = _prepared(script, clones, folder / "torchrun")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(WORKERS)]
    command += [script.script, *args, *script.for_torchrun]
    env, log = {"OMP_NUM_THREADS": "1", **their_steps.env, **script.env}, their_home / "printed.log"
    with Offspring() as ours, Offspring() as theirs:
        job = _start(ours, script, home, steps, args)
        process = theirs.start(command, tag="torchrun", log=log, env=env, cwd=their_home)
        runs = Contender(ours, job.ended), Contender(theirs, lambda: process.poll() is not None)
        take_turns(runs, WITHIN)
        if process.returncode:
            raise NotInTime(f"torchrun has ended with status {process.returncode}\n{log.read_text()[-2000:]}")
        result = _result(script, job)
    if len(steps.times()) != WORKERS:
        raise NotInTime(f"a worker of the calm run was replaced\n{job.printed()}")
    # from the end: before the script's first step a worker tries its machine with optimizers of its own
    count = int((1 - WARM) * len(their_steps.longest()))
    for name, run, times in zip(
        ("step_ms", "ddp_step_ms"), runs, (steps.longest(), their_steps.longest()), strict=True
    ):
        result[name] = 1e3 * (run.own_time(times[-1]) - run.own_time(times[-1 - count])) / count
    return result


def with_kills(script: Public, clones: Path, folder: Path, *, kills: int, seed: int) -> dict[str, Any]:
    """Train with `reknit run` while workers are killed; returns what came of it.

    Raises:
        NotInTime: it does not end, or not well.
    """
    home, steps, args, changed = _prepared(script, clones, folder / "killed")
    draw = random.Random(seed)
    recovered: list[float | None] = []
    with Offspring() as offspring:
        job = _start(offspring, script, home, steps, args)
        try:
            with job.listening() as (_, log):
                while len(recovered) < kills and (pids := _all_at_work(steps, job, log)):
                    time.sleep(draw.uniform(*MOMENT))
                    recovered.append(_kill_one(steps, job, draw, pids))
            wait_for("the end of the job", job.ended, WITHIN, every=0.1)
        except NotInTime as error:
            raise NotInTime(f"{error}\n{job.printed()}") from error
        took = [seconds for seconds in recovered if seconds is not None]
        return {"changed_lines": changed, "kills": len(took), "recover_s": took, **_result(script, job)}


def _state(printed: str) -> str:
    """What the launcher says of the state at the end."""
    found = re.search(r"^reknit:   state (\w+)$", printed, re.MULTILINE)
    if found is None:
        raise NotInTime(f"the run has not said its state\n{printed}")
    return found[1]


def _all_at_work(steps: Steps, job: Job, log: Log) -> list[int]:
    """Wait until all workers are members and train; returns their pids, none if the run has ended."""

    def living() -> list[int]:
        return [int(file.name) for file in steps.folder.iterdir() if Path("/proc", file.name).exists()]

    def all_in() -> bool:
        return [len(world.members) for world in log.of(WorldChanged)[-1:]] == [WORKERS]

    # not a replacement that is there already: as slow as the others, it would never catch up
    pauses = [Path(f"{steps.folder}.{one.pid}") for world in log.of(WorldChanged)[-1:] for one in world.members]
    for pause in pauses:
        pause.touch()
    wait_for("a world of all", lambda: job.ended() or (len(living()) == WORKERS and all_in()), WITHIN, every=0.02)
    for pause in pauses:
        pause.unlink()
    since = time.time()
    wait_for("a step", lambda: job.ended() or max(map(max, steps.times().values())) > since, WITHIN, every=0.05)
    return [] if job.ended() else living()


def _kill_one(steps: Steps, job: Job, draw: random.Random, pids: list[int]) -> float | None:
    """Kill a worker; returns the seconds until all others have stepped after their longest pause, None at the end."""
    victim = draw.choice(pids)
    at = time.time()
    try:
        os.kill(victim, signal.SIGKILL)
    except ProcessLookupError:
        return None
    others = [pid for pid in pids if pid != victim]

    def look() -> bool:
        return job.ended() or all(steps.times()[pid][-1] > at + 1.0 for pid in others)

    wait_for("the survivors", look, WITHIN, every=0.05)
    if job.ended():
        return None
    ends = []
    for pid in others:
        pairs = itertools.pairwise(steps.times()[pid])
        pauses = [(b - a, b) for a, b in pairs if b > at and a < at + 0.9]
        ends.append(max(pauses)[1] - at)
    return round(max(ends), 4)


def measured(name: str, clones: Path, *, kills: int, seed: int) -> dict[str, Any]:
    """Measure one script and return its record."""
    script = SCRIPTS[name]
    missing = [package for package in script.needs if importlib.util.find_spec(package) is None]
    if missing:
        return {"script": name, "skipped": f"it needs {', '.join(missing)}"}
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path:
        calm = calm_and_torchrun(script, clones, Path(path))
        killed = with_kills(script, clones, Path(path), kills=kills, seed=seed)
    return {
        "script": name,
        "changed_lines": killed["changed_lines"],
        "kills": killed["kills"],
        "hash_equal": calm["hash"] == killed["hash"],
        "median_s": median_and_max(killed["recover_s"])["median"],
        "worst_s": median_and_max(killed["recover_s"])["max"],
        "samples_per_s_vs_ddp": round(calm["ddp_step_ms"] / calm["step_ms"], 3),
        "step_ms": round(calm["step_ms"], 2),
        "ddp_step_ms": round(calm["ddp_step_ms"], 2),
        "samples_once": calm["samples_once"] and killed["samples_once"],
        "hash": killed["hash"],
        "load_1m": machine.load(),
    }


def misses(found: list[dict[str, Any]], kills: int) -> list[str]:
    """Say what missed its bar."""
    missed = []
    for one in found:
        name = one["script"]
        if "skipped" in one:
            missed.append(f"{name}: not run, {one['skipped']}")
            continue
        if not (one["hash_equal"] and one["samples_once"]):
            missed.append(f"{name}: other weights than in the calm run, or samples not used once")
        if one["kills"] < kills:
            missed.append(f"{name}: the run was over after {one['kills']} of {kills} kills")
        if not one["samples_per_s_vs_ddp"] >= SPEED:
            missed.append(f"{name}: {one['samples_per_s_vs_ddp']} x torchrun's samples a second, bar {SPEED}")
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--clones", type=Path, help="a folder with clones of their repositories; else they are made")
    parser.add_argument("--only", default=",".join(SCRIPTS), help="names of scripts, separated by commas")
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0, help="for the moments and the victims")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    found = []
    with tempfile.TemporaryDirectory(prefix="bench-") as path:
        clones = args.clones or Path(path)
        for name in args.only.split(","):
            try:
                found.append(measured(name, clones, kills=args.kills, seed=args.seed))
            except NotInTime as error:
                found.append({"script": name, "skipped": str(error)})
            print(found[-1], file=sys.stderr, flush=True)
    ratios = [one["samples_per_s_vs_ddp"] for one in found if "skipped" not in one]
    print(
        json.dumps(found, indent=2) if args.json else f"{len(ratios)} scripts; speed {statistics.median(ratios or [0])}"
    )
    missed = misses(found, args.kills)
    for miss in missed:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
