"""Which membership changes `reknit status` attributes to the latest run."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from reknit.cli.status import _read_membership
from reknit.events import JobFinished, JobSubmitted
from support.services.history import member, world


def count_changes(*events) -> int:
    async def log(_subjects):
        return [SimpleNamespace(event=event, seq=seq, time=0.0) for seq, event in enumerate(events)]

    return len(asyncio.run(_read_membership(SimpleNamespace(job="j", log=log)))[0])


def test_only_the_start_of_a_run_clears_the_history() -> None:
    first, second = (JobSubmitted(run=run, script="t.py") for run in ("r1", "r2"))
    change = world(1, member("a"))
    assert count_changes(first, change, first, second) == 1
    assert count_changes(first, change, JobFinished("r1", "completed"), second) == 0
