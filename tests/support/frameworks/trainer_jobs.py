"""Helpers that kill workers of a running Trainer job and compare the results of two jobs."""

from __future__ import annotations

import json
import os
import random
import signal
from collections.abc import Iterator
from typing import Any

import torch

from support.agents import until
from support.launchers import Command, Place

PATIENCE = 120.0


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
