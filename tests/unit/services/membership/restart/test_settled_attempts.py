"""Tests that the membership service recovers the same state without the settled attempts of a long
run.
"""

from __future__ import annotations

import dataclasses
import random

import pytest

from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.events import (
    AgentLeft,
    Event,
    JobRestartRequested,
    NodeUnhealthy,
    WorkerExited,
    WorkerStarted,
    kind_of,
)
from reknit.events.subscriptions import ATTEMPT_KINDS, SETTLED_AFTER, find_cut
from reknit.job.status.model import Status
from reknit.services.membership.decide import decide
from reknit.services.membership.state import LogState, MembershipState
from support.restart_cluster import Cluster


class Job(Cluster):
    def __init__(self) -> None:
        self.log: list[ReducerInput] = []
        self.step = 0
        super().__init__("ab", stop_on_repeat=False)

    def _decide(self, state: MembershipState, item: ReducerInput) -> Decision[MembershipState]:
        if isinstance(item.event, Event):
            self.log.append(
                dataclasses.replace(item, broker_time=self.broker_time + item.now, live=False)
            )
        return super()._decide(state, item)

    def train(self, seconds: float) -> None:
        self.broker_time += seconds
        self.worked = seconds
        self.step += int(seconds)
        self.steps = dict.fromkeys(range(4), self.step)

    def kill(self, rank: int = 0) -> None:
        self.fail(rank, -9, None)

    def restart(self) -> None:
        self.desk.publish(JobRestartRequested("r", "new code"))
        self.stop_others()
        self.ready("ab")

    def abridged(self) -> list[ReducerInput]:
        cut = find_cut(self.log)
        assert cut is not None
        kinds = ((kind_of(item.event), item) for item in self.log)
        return [
            item for kind, item in kinds if kind not in ATTEMPT_KINDS or cut.keeps(kind, item.seq)
        ]


def recovered(log: list[ReducerInput]) -> dict[str, object]:
    state = MembershipState("j", "membership")
    for item in log:
        state = decide(state, item).state
    known = state.log_state
    # A node has passed its health check before any later attempt, and the steps of a settled
    # failure were exceeded.
    known.blamed, known.last_steps = {}, None
    own = set(known.__struct_fields__).difference(LogState.__struct_fields__, ["growth"])
    common = "worked_seconds", "judgments", "restarts", "generation", "last_seqs", "nodes"
    return {name: getattr(known, name) for name in (*own, *common)}


@pytest.mark.parametrize("seed", range(4))
def test_abridged_replay_recovers_the_state_of_a_full_one(seed: int) -> None:
    choices = random.Random(seed)
    job = Job()
    for _ in range(10):
        job.train(choices.choice((0, 60, SETTLED_AFTER, SETTLED_AFTER)))
        if choices.random() < 0.2:
            job.restart()
        else:
            choices.choice((job.kill, job.fail))(choices.randrange(4))
        if (cut := find_cut(job.log)) is not None:
            assert recovered(job.abridged()) == recovered(job.log)
    assert cut is not None


def test_old_spare_stays_ready_although_it_was_once_lost_and_unhealthy() -> None:
    job = Job()
    job.join("c")
    job.desk.publish(AgentLeft(node="c", lost=True))
    job.desk.publish(WorkerStarted("c-0", 1, "c", 2))
    job.desk.publish(NodeUnhealthy("c", "r", "exited with code 1"))
    job.ready("c")
    for _ in range(4):
        job.train(SETTLED_AFTER)
        job.restart()
    assert "c" not in job.layout
    assert recovered(job.abridged()) == recovered(job.log)
    status = Status("j")
    for item in job.abridged():
        status.apply(item.event, item.now)
    assert (status.nodes["c"].up, status.nodes["c"].unhealthy, status.workers["c-1"].state) == (
        True,
        None,
        "spare",
    )


def test_spare_is_not_ready_when_its_process_has_exited_in_the_last_settled_attempt() -> None:
    job = Job()
    job.join("c")
    job.desk.publish(WorkerExited("c-0", 5, "c", 2, -9))
    for _ in range(2):
        job.train(SETTLED_AFTER)
        job.restart()
    assert not recovered(job.log)["ready"]
    assert recovered(job.abridged()) == recovered(job.log)
