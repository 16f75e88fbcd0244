"""Tests for the checks with which a launcher decides whether to join a run or to replace it."""

from __future__ import annotations

from reknit.config.child_process_env import Endpoint
from reknit.events import JobSubmitted
from reknit.launcher.job_reader import ACTIVE_RUN, run_service
from reknit.launcher.submission import has_live_launcher
from reknit.run.lifecycle import Participation, RunState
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
