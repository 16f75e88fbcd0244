"""Scripts that others have published for torchrun, as they are: `python bench/adopt.py --kills 10 --json`.

Each is started by `reknit run` in place of `torchrun`, twice: once calm, and once with workers killed at drawn moments.
Both must leave the same weights, bit for bit, and each sample must have been used once an epoch. Then torchrun itself
runs it with as many processes, for its speed.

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
import contextlib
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

    def a_second(self) -> float:
        """Steps a second of the process that has most of them, its first ones left out."""
        times = max(self.times().values(), key=len)
        times = times[int(WARM * len(times)) :]
        return (len(times) - 1) / (times[-1] - times[0])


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


def under_reknit(script: Public, clones: Path, folder: Path, *, kills: int, seed: int) -> dict[str, Any]:
    """Train once with `reknit run`; returns what came of it.

    Raises:
        NotInTime: it does not end, or not well.
    """
    home = folder / "home"
    home.mkdir()
    changed = prepare(script, clones, home, script.epochs)
    steps, draw = Steps(folder), random.Random(seed)
    args = [word.format(epochs=script.epochs) for word in script.args]
    with Offspring() as offspring:
        flags = ["--slots", str(WORKERS), "--seed", "1", "--max-restarts", "1000", "--last-call", "60"]
        env = {**steps.env, **script.env}
        job = Job(offspring, home, str(home / script.script), args, workers=WORKERS, flags=flags, env=env)
        job.start()
        recovered: list[float | None] = []
        try:
            with job.listening() if kills else contextlib.nullcontext((None, Log())) as (_, log):
                while len(recovered) < kills and (pids := _all_at_work(steps, job, log)):
                    time.sleep(draw.uniform(*MOMENT))
                    recovered.append(_kill_one(steps, job, draw, pids))
            wait_for("the end of the job", job.ended, WITHIN, every=0.1)
            code = job.wait(0)
        except NotInTime as error:
            raise NotInTime(f"{error}\n{job.printed()}") from error
        if code:
            raise NotInTime(f"it has ended with status {code}\n{job.printed()}")
        took = [seconds for seconds in recovered if seconds is not None]
        verify = [sys.executable, "-m", "reknit.cli", "ledger", "verify", "--job", NAME]
        proof = subprocess.run(verify, env=os.environ | {"REKNIT_HOME": str(home)}, capture_output=True, check=False)
    return {
        "changed_lines": changed,
        "kills": len(took),
        "recover_s": took,
        "hash": weights_in(home / script.result) if script.result else _state(job.printed()),
        "samples_once": proof.returncode == 0,
        "steps_a_second": steps.a_second(),
    }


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

    pauses = [Path(f"{steps.folder}.{pid}") for pid in living()]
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


def under_torchrun(script: Public, clones: Path, folder: Path) -> float:
    """Train with torchrun; returns steps a second.

    Raises:
        NotInTime: it does not end, or not well.
    """
    home = folder / "home"
    home.mkdir()
    prepare(script, clones, home, script.epochs)
    steps = Steps(folder)
    args = [word.format(epochs=script.epochs) for word in (*script.args, *script.for_torchrun)]
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(WORKERS)]
    with Offspring() as offspring:
        log = folder / "printed.log"
        env = {"OMP_NUM_THREADS": "1", **steps.env, **script.env}
        process = offspring.start([*command, script.script, *args], tag="torchrun", log=log, env=env, cwd=home)
        wait_for("torchrun", lambda: process.poll() is not None, WITHIN, every=0.1)
        if process.returncode:
            raise NotInTime(f"torchrun has ended with status {process.returncode}\n{log.read_text()[-2000:]}")
    return steps.a_second()


def measured(name: str, clones: Path, *, kills: int, seed: int) -> dict[str, Any]:
    """Measure one script and return its record."""
    script = SCRIPTS[name]
    missing = [package for package in script.needs if importlib.util.find_spec(package) is None]
    if missing:
        return {"script": name, "skipped": f"it needs {', '.join(missing)}"}
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path:
        folders = [Path(path, each) for each in ("calm", "killed", "torchrun")]
        for folder in folders:
            folder.mkdir()
        calm = under_reknit(script, clones, folders[0], kills=0, seed=seed)
        peer = under_torchrun(script, clones, folders[2])
        killed = under_reknit(script, clones, folders[1], kills=kills, seed=seed)
    return {
        "script": name,
        "changed_lines": killed["changed_lines"],
        "kills": killed["kills"],
        "hash_equal": calm["hash"] == killed["hash"],
        "median_s": median_and_max(killed["recover_s"])["median"],
        "worst_s": median_and_max(killed["recover_s"])["max"],
        "samples_per_s_vs_ddp": round(calm["steps_a_second"] / peer, 3),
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
