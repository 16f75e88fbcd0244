"""Tests for the checks with which a launcher decides whether to join a run or to replace it."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from reknit.config.child_process_env import Endpoint
from reknit.events import JobSubmitted, Member, WorldChanged
from reknit.launcher.job_reader import ACTIVE_RUN, responding_nodes, run_service
from reknit.launcher.submission import has_live_launcher, live_nodes
from reknit.run.lifecycle import Participation, RunState, nodes_outside_ring
from support.buses import joined


async def test_run_has_no_live_launcher_when_only_a_launcher_of_another_run_replies(endpoint: Endpoint) -> None:
    """Otherwise a node would join a run that another node has just replaced."""

    async def reply(_request: bytes) -> bytes:
        return b"new"

    async with joined(endpoint) as bus:
        await bus.serve(run_service("job"), ACTIVE_RUN, reply)
        for run, is_live in (("old", False), ("new", True)):
            run_state = RunState(JobSubmitted(run=run, script="train.py"), parts={"a": Participation(1)})
            assert await has_live_launcher(bus, "job", "a", run_state) == is_live


RUN = RunState(
    JobSubmitted(run="run", script="train.py"), parts=dict.fromkeys(("a", "starting", "lost"), Participation(1))
)
MEMBER = Member(worker="a-0", incarnation=1, node="a", pid=1, address="")
WORLD = WorldChanged(generation=2, run="run", status="running", members=(MEMBER,), reason="lost-0 died")


def test_nodes_are_outside_the_ring_only_while_their_run_trains() -> None:
    assert nodes_outside_ring(RUN, WORLD) == {"starting", "lost"}
    for world in (None, replace(WORLD, run="earlier"), replace(WORLD, status="paused")):
        assert not nodes_outside_ring(RUN, world)


async def test_node_outside_the_ring_is_live_when_its_launcher_replies(endpoint: Endpoint) -> None:
    async def reply(_request: bytes) -> bytes:
        return b""

    async with joined(endpoint) as bus:
        await bus.publish("job", WORLD)
        for node in ("a", "starting"):
            await bus.serve(run_service("job"), node, reply)
        assert await live_nodes(bus, "job", RUN) == {"a", "starting"}


async def test_single_ping_does_not_wait_for_a_launcher_that_is_not_subscribed(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, asyncio.timeout(30):
        assert not await responding_nodes(bus, "job", ["lost"], within=3600, once={"lost"})
