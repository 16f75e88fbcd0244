"""A node whose workers fail repeatedly is quarantined, unless the job cannot continue without
it.
"""

from __future__ import annotations

from typing import Any

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.probes import TRAINING, events, members, poll, wait_for_steps

# A worker of node b raises once for each file named fault-*.
FAULTY = TRAINING.replace(
    "        optimizer.step()\n",
    "        optimizer.step()\n"
    "        for fault in pathlib.Path().glob('fault-*') if ring.id == 'b-0' else ():\n"
    "            fault.unlink()\n"
    "            raise RuntimeError('this host is broken')\n",
)


def quarantine_node_b(sandbox: Sandbox) -> dict[str, Any]:
    """Start nodes a and b, make three workers of b fail, and return the ``node.quarantined``
    event.
    """
    sandbox.script("train.py", FAULTY)
    command = ("run", "--ring", "--job", "t", "--nnodes", "2", "--max-restarts", "50")
    _, second = (sandbox.start(*command, "--node", node, "train.py") for node in "ab")
    for number in range(3):
        wait_for_steps(second, 5)
        poll(lambda: "b-0" in members(sandbox, "t"), "b-0 to be a member")
        fault = sandbox.script(f"fault-{number}", "")
        until(lambda fault=fault: not fault.exists(), "b-0 to fail", TIMEOUT)
    return poll(lambda: events(sandbox, "t", "node.quarantined"), "the quarantine")[0]


def admission_time(sandbox: Sandbox, quarantine: dict[str, Any]) -> float:
    """Wait until node b trains again, and return the time at which it was admitted."""

    def admissions() -> list[float]:
        worlds = [
            w
            for w in events(sandbox, "t", "world.changed")
            if w["seq"] > quarantine["seq"] and w["status"] == "running"
        ]
        return [
            world["time"]
            for world in worlds
            if any(member["node"] == "b" for member in world["members"])
        ]

    first, *_ = until(admissions, "node b to be admitted", TIMEOUT, every=1.0)
    wait_for_steps(sandbox.commands[1], 5)
    return first


def test_quarantined_node_is_admitted_early_when_the_job_needs_it(sandbox: Sandbox) -> None:
    quarantine = quarantine_node_b(sandbox)
    assert admission_time(sandbox, quarantine) < quarantine["until"]
    (node,) = (row for row in sandbox.json("status", "--nodes", "--job", "t") if row["node"] == "b")
    assert node["quarantined_until"] == quarantine["until"]
