"""Torchrun scripts (`support/torchrun`) under `reknit run`, with workers killed now and then; and under torchrun."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from support.agents import until
from support.launchers import Command, Place

KINDS = Path(__file__).parent / "torchrun" / "kinds.py"
ALONE = Path(__file__).with_name("steer_alone.py")
REFUSED = KINDS.with_name("refused.py")
PATIENCE = 120.0


def script_of(kind: str) -> Path:
    """The file that holds the script of this kind."""
    [found] = [file for file in KINDS.parent.glob("kinds*.py") if f"\ndef {kind}(" in file.read_text()]
    return found


def start(
    place: Place,
    kind: str,
    *,
    epochs: int,
    workers: int,
    pause: float = 0.0,
    slots: int = 4,
    script: Path | None = None,
    flags: tuple[str, ...] = (),
) -> Command:
    """Start a script of some kind as a job of that name; `weights` reads what it leaves."""
    folder = place.folder / f"{kind}-{workers}"
    folder.mkdir(exist_ok=True)
    flags += ("--job", f"{kind}{workers}", "--node", "n", "--nproc-per-node", str(workers), "--slots", str(slots))
    env = place.env | {"OMP_NUM_THREADS": "1"}
    return place.start(
        "run", *flags, str(script or script_of(kind)), kind, str(epochs), str(folder), str(pause), env=env
    )


def weights(place: Place, kind: str, workers: int | str) -> Any:
    """What rank 0 has left."""
    return torch.load(place.folder / f"{kind}-{workers}" / f"{kind}.pt", weights_only=True)


def alone(place: Place, kind: str, *, epochs: int, processes: int = 4) -> Any:
    """The same script in a world of one, without a launcher."""
    folder = place.folder / f"{kind}-alone"
    folder.mkdir()
    command = [sys.executable, str(ALONE), str(script_of(kind)), kind, str(epochs), str(folder)]
    env = place.env | {"OMP_NUM_THREADS": "1", "WORLD_SIZE": str(processes)}
    subprocess.run(command, check=True, env=env, timeout=PATIENCE, capture_output=True)
    return weights(place, kind, "alone")


def under_torchrun(place: Place, kind: str, *, epochs: int, processes: int, script: Path | None = None) -> Any:
    """The same script, really started by torchrun."""
    folder = place.folder / f"{kind}-torchrun"
    folder.mkdir()
    flags = ["--standalone", "--nproc-per-node", str(processes)]
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        *flags,
        str(script or script_of(kind)),
        kind,
        str(epochs),
        str(folder),
    ]
    subprocess.run(command, check=True, env=place.env | {"OMP_NUM_THREADS": "1"}, timeout=PATIENCE, capture_output=True)
    return weights(place, kind, "torchrun")


def committed(place: Place, job: str) -> int:
    """Steps so far."""
    told = place.call("status", "--job", job, "--json", code=None)
    return int(json.loads("\n".join(told.out))["progress"]["committed"]) if told.out else 0


def kill_some(place: Place, job: str, run: Command, *, kills: int, workers: int, chance: random.Random) -> int:
    """Kill a drawn worker whenever all are there, until the run is over; how many were killed."""
    done = 0
    while done < kills and run.process.poll() is None:
        until(lambda: run.process.poll() is not None or len(_pids(place, job)) == workers, "all are there", PATIENCE)
        _until_a_step(place, job, run)
        if there := _pids(place, job):  # else the run is over
            os.kill(chance.choice(there), signal.SIGKILL)
            done += 1
    return done


def kill_first_once(place: Place, job: str, happened: Callable[[], bool], what: str) -> None:
    """Kill the worker that is process 0 at the moment when something has happened."""
    (pid,) = until(lambda: place.pids(f"reknit worker {job}/n-0"), "the first worker", PATIENCE)
    until(happened, what, PATIENCE)
    os.kill(pid, signal.SIGKILL)


def _until_a_step(place: Place, job: str, run: Command) -> None:
    before = committed(place, job)
    until(lambda: run.process.poll() is not None or committed(place, job) > before, "a step", PATIENCE)


def _pids(place: Place, job: str) -> list[int]:
    return place.pids(f"reknit worker {job}/")


def leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Path and value of everything in what a script has saved."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from leaves(item, f"{path}.{name}")
    else:
        yield path, value


def assert_same(one: Any, other: Any, *, within: float = 0.0) -> None:
    """The same bits, or numbers that are as close."""
    here, there = dict(leaves(one)), dict(leaves(other))
    assert here.keys() == there.keys()
    for path, value in here.items():
        if isinstance(value, torch.Tensor):
            torch.testing.assert_close(value, there[path], rtol=within, atol=within, msg=lambda m, p=path: f"{p}: {m}")
        else:
            assert value == there[path], path
