"""A node whose workers fail repeatedly is quarantined, unless the job cannot continue without it."""

from __future__ import annotations

from typing import Any

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.probes import TIMEOUT, TRAINING, events, members, poll, wait_for_steps

pytestmark = pytest.mark.timeout(600)

# A worker of node b raises once for each file named fault-*.
FAULTY = TRAINING.replace(
    "        optimizer.step()\n",
    "        optimizer.step()\n"
    "        for fault in pathlib.Path().glob('fault-*') if ring.id == 'b-0' else ():\n"
    "            fault.unlink()\n"
    "            raise RuntimeError('this host is broken')\n",
)


def quarantine_node_b(place: Place) -> dict[str, Any]:
    """Start nodes a and b, make three workers of b fail, and return the ``node.held`` event."""
    place.script("train.py", FAULTY)
    command = ("run", "--ring", "--job", "t", "--nnodes", "2", "--max-restarts", "50")
    _, second = (place.start(*command, "--node", node, "train.py") for node in "ab")
    for number in range(3):
        wait_for_steps(second, 5)
        poll(lambda: "b-0" in members(place, "t"), "b-0 to be a member")
        fault = place.script(f"fault-{number}", "")
        until(lambda fault=fault: not fault.exists(), "b-0 to fail", TIMEOUT)
    return poll(lambda: events(place, "t", "node.held"), "the quarantine")[0]


def admission_time(place: Place, held: dict[str, Any]) -> float:
    """Wait until node b trains again, and return the time at which it was admitted."""

    def admissions() -> list[float]:
        worlds = [w for w in events(place, "t", "world.changed") if w["seq"] > held["seq"] and w["status"] == "running"]
        return [world["time"] for world in worlds if any(member["node"] == "b" for member in world["members"])]

    first, *_ = until(admissions, "node b to be admitted", TIMEOUT, every=1.0)
    wait_for_steps(place.commands[1], 5)
    return first


def test_quarantined_node_is_admitted_early_when_the_job_needs_it(place: Place) -> None:
    held = quarantine_node_b(place)
    assert admission_time(place, held) < held["until"]
    (node,) = (row for row in place.json("status", "--nodes", "--job", "t") if row["node"] == "b")
    assert node["quarantined_until"] == held["until"]
