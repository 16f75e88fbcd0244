"""Tests for the choice of the world size in restart mode. Each node has two ranks."""

from __future__ import annotations

import itertools
import random
from typing import Any

import msgspec
import pytest

from reknit.events import (
    AgentLeft,
    Continuation,
    JobRestartRequested,
    JobScaled,
    JobSubmitted,
    MilestoneReached,
    NodeQuarantined,
    RunRemembered,
    SizeLimited,
    SizeLimits,
    TargetsSet,
    UsableSizes,
    UsableSizesReported,
    WorkerUnreachable,
)
from reknit.job.run.lifecycle import remember
from reknit.services.membership.restart.state import RestartState
from reknit.services.membership.restart.world_sizes import MIN_BACKOFF, select
from support.restart_cluster import VALUE_ERROR, Cluster

FATAL = msgspec.structs.replace(VALUE_ERROR, fatal=True)


class Job(Cluster):
    """An elastic job that grows without any delay."""

    def __init__(self, nodes: str, **spec: Any) -> None:
        super().__init__(
            nodes, **{"min_nodes": 1, "max_nodes": 4, "last_call": 0, "grow_after": 0} | spec
        )

    def report(self, *sizes: int, source: str = "batch", temporary: bool = False) -> None:
        usable = UsableSizes(sizes, f"of the {source}", temporary) if sizes else None
        self.desk.publish(UsableSizesReported("r", self.attempts[-1].generation, source, usable))
        self.wait(0.25)

    def train(self) -> None:
        generation = self.attempts[-1].generation
        self.desk.publish(MilestoneReached("r", generation, "restore", generation))
        self.desk.publish(MilestoneReached("r", generation, "first_step", generation + 1))
        self.steps = dict.fromkeys(range(8), generation + 1)
        self.wait(0.25)

    def restart(self) -> None:
        self.wait(0.5)
        assert self.world.status == "paused"
        self.stop_others(*(rank for rank, node in enumerate(self.layout) if node not in self.alive))
        self.steps = {}
        self.ready("".join(node for node in self.alive if node in self.layout))
        self.wait(2)

    def lose(self, node: str) -> None:
        self.alive.remove(node)
        self.desk.publish(AgentLeft(node=node, reason="its agent exited"))
        self.restart()

    def grow(self, nodes: str) -> None:
        self.join(nodes)
        self.restart()

    @property
    def limited(self) -> SizeLimited:
        return self.desk.events(SizeLimited)[-1]


def test_selection_matches_exhaustive_search_when_nodes_differ() -> None:
    rng = random.Random(0)
    for _ in range(300):
        counts = {f"n{index}": rng.choice([1, 2, 4]) for index in range(rng.randint(1, 6))}
        permitted = tuple(sorted(rng.sample(range(1, 7), 3)))
        usable = tuple(sorted(rng.sample(range(1, 13), 3)))
        limits = SizeLimits(
            reports=(UsableSizesReported("r", 0, "batch", UsableSizes(usable, "")),)
        )
        selected = select(
            RestartState(spec=JobSubmitted(run="r", script="", node_counts=permitted)),
            counts,
            limits,
        )
        sums = {
            sum(subset)
            for number in permitted
            for subset in itertools.combinations(counts.values(), number)
        }
        possible = sums.intersection(usable)
        assert bool(selected) == bool(possible)
        if selected:
            assert len(selected) in permitted
            assert sum(selected.values()) in possible
            assert (
                sum(selected.values()) == max(possible)
                or list(selected) == list(counts)[: len(selected)]
            )


@pytest.mark.parametrize("is_reported", [False, True])
def test_third_node_is_a_spare(is_reported: bool) -> None:
    job = Job("ab", node_counts=() if is_reported else (1, 2, 4))
    if is_reported:
        job.report(2, 4, 8)
    job.join("c")
    job.wait(5)
    assert job.world is job.attempts[0]
    assert job.limited.reason.startswith("keeping 1 spare node")
    job.lose("a")
    assert job.layout == "ccbb"
    job.grow("de")
    job.lose("c")
    assert [len(world.members) for world in job.attempts] == [4, 4, 8, 4]


@pytest.mark.parametrize("peer_fails_first", [False, True])
def test_report_of_unusable_size_causes_a_planned_restart(peer_fails_first: bool) -> None:
    job = Job("abc", max_restarts=0, stop_on_repeat=False)
    job.report(4, 6, source="stream")
    if peer_fails_first:
        job.exit(5, 1, VALUE_ERROR)
    job.report(2, 4, 8)
    job.restart()
    assert (job.layout, job.failures, job.end) == ("aabb", [], None)


def test_run_fails_when_no_permitted_size_is_usable() -> None:
    job = Job("abc", min_nodes=3, max_nodes=3)
    job.report(2, 4, 8)
    job.stop_others()
    assert job.end.outcome == "failed"
    assert "because of the batch; --nnodes 3 allows no usable size" in job.end.reason


@pytest.mark.parametrize("is_replaced", [False, True])
def test_job_waits_for_a_usable_size_until_the_join_timeout(is_replaced: bool) -> None:
    job = Job("ab", join_timeout=20)
    job.report(4)
    job.lose("b")
    assert "cannot run at world size 2" in job.world.awaiting
    job.join("c" if is_replaced else "")
    job.wait(25)
    assert job.layout == "aacc" if is_replaced else job.end.missing_nodes


def test_restriction_expires_when_the_next_attempt_trains_without_it() -> None:
    job = Job("ab")
    job.report(4)
    job.join("c")
    job.desk.publish(JobRestartRequested(run="r", reason="the script was edited"))
    job.restart()
    assert job.layout == "aabb"
    job.train()
    job.restart()
    assert job.layout == "aabbcc"


def test_resize_is_deferred_only_if_lifting_temporary_restrictions_would_allow_it() -> None:
    job = Job("ab")
    job.report(2, 4, 8)
    job.report(4, source="stream", temporary=True)
    job.join("c")
    assert not job.limited.is_deferred
    job.join("d")
    assert job.limited.is_deferred
    job.report(source="stream")
    job.restart()
    assert job.layout == "aabbccdd"


@pytest.mark.parametrize(("requested", "expected"), [(7, 4), (8, 8), (1, 2)])
def test_scale_is_rounded_to_a_usable_size(requested: int, expected: int) -> None:
    job = Job("ab")
    job.report(2, 4, 8)
    job.desk.publish(JobScaled(workers=requested))
    job.wait(0.5)
    assert sum(job.desk.events(TargetsSet)[-1].targets.values()) == expected


def test_scaled_job_does_not_move_the_ranks_of_a_lost_node_to_the_remaining_nodes() -> None:
    job = Job("abcd")
    job.desk.publish(JobScaled(workers=8))
    job.wait(0.5)
    job.lose("d")
    assert job.desk.events(TargetsSet)[-1].targets == {"a": 2, "b": 2, "c": 2}


def test_scale_assigns_no_ranks_to_a_dead_node() -> None:
    job = Job("abcd")
    job.report(1, 2, 4, 8)
    job.alive.remove("b")
    job.desk.publish(WorkerUnreachable(worker="b-0", incarnation=3, address="b:1", refused=True))
    job.restart()
    job.desk.publish(JobScaled(workers=3))
    job.wait(0.5)
    targets = job.desk.events(TargetsSet)[-1]
    assert targets.targets == {"a": 1, "c": 1, "d": 0}
    assert targets.reason == "`reknit scale` requested 3 ranks"


def test_rounding_is_announced_only_at_the_rounded_size() -> None:
    job = Job("ab")
    job.report(2, 4, 8)
    for requested in (9, 5):
        job.desk.publish(JobScaled(workers=requested))
        job.wait(0.5)
    [limited] = job.desk.events(SizeLimited)
    assert limited.reason.startswith("running 4 ranks instead of 5: ")


def test_restart_names_all_joining_nodes() -> None:
    job = Job("ab", node_counts=(2, 4))
    job.join("c")
    job.grow("d")
    assert job.world.reason.endswith("because nodes c, d joined")


def test_restrictions_survive_the_loss_of_the_event_log() -> None:
    old = Job("ab")
    old.report(4, 8)
    memory = RunRemembered(old.desk.events(JobSubmitted)[0], old.world)
    memory = remember(memory, old.desk.events(UsableSizesReported)[0])
    job = Job("", continuation=Continuation(generation_base=1000))
    job.desk.publish(memory.world)
    job.join("abc")
    job.wait(5)
    assert (job.layout, len(job.attempts)) == ("aabb", 2)


@pytest.mark.parametrize("uses_state", [False, True])
@pytest.mark.parametrize("failure", [(1, VALUE_ERROR), (1, FATAL), (-9, None)])
def test_job_returns_from_a_failed_size_and_retries_it_later(
    uses_state: bool, failure: Any
) -> None:
    job = Job("ab", max_restarts=0, stop_on_repeat=False)
    if uses_state:
        job.train()
    job.grow("c")
    job.report(6, source="stream", temporary=True)
    job.fail(5, *failure)
    job.wait(5)
    assert (job.world.status, job.layout, job.world.restarts) == ("running", "aabb", 0)
    assert not job.desk.events(NodeQuarantined)
    job.broker_time += MIN_BACKOFF
    job.restart()
    assert job.layout == "aabbcc"


def test_failure_after_the_first_step_counts_against_the_job() -> None:
    job = Job("ab")
    job.train()
    job.grow("c")
    job.train()
    job.fail(0)
    assert (job.layout, job.world.restarts) == ("aabbcc", 1)


def test_script_that_fails_at_every_size_ends_the_run() -> None:
    job = Job("ab")
    job.grow("c")
    for _ in range(2):
        job.fail(0, 1, FATAL)
    assert "a restart would not help" in job.end.reason


def test_job_retries_smaller_sizes_and_then_waits_for_the_size_that_worked() -> None:
    job = Job("abc")
    job.train()
    job.lose("c")
    for _ in range(4):
        job.fail(0)
    job.wait(2)
    assert [len(world.members) for world in job.attempts] == [6, 4, 2, 4, 2]
    assert "failed to start training at world size 4" in job.world.awaiting
    job.join("d")
    assert (job.layout, job.world.restarts) == ("aabbdd", 1)


@pytest.mark.parametrize("setup_seconds", [0, 300])
def test_requeued_job_returns_to_the_size_of_its_checkpoint(setup_seconds: int) -> None:
    job = Job("abc", min_nodes=2, resume_size=4)
    job.worked = setup_seconds
    job.fail(0, 1, FATAL)
    assert (job.layout, job.end) == ("aabb", None)
    job.fail(0, 1, FATAL)
    assert "a restart would not help" in job.end.reason


@pytest.mark.parametrize("resume_size", [2, 8])
def test_requeued_job_does_not_wait_for_the_size_of_its_checkpoint(resume_size: int) -> None:
    job = Job("abc", min_nodes=2, resume_size=resume_size)
    job.fail(0, 1, FATAL)
    assert "a restart would not help" in job.end.reason


def test_size_that_failed_on_a_new_node_is_tried_once_with_another_node() -> None:
    job = Job("ab", max_nodes=3)
    job.train()
    job.grow("c")
    job.fail(5)
    job.train()
    job.grow("d")
    assert job.layout == "aabbdd"
    job.fail(5)
    job.train()
    job.join("e")
    job.wait(5)
    assert (job.world.status, job.layout) == ("running", "aabb")


@pytest.mark.parametrize(("worked", "waits"), [(0, True), (20, False)])
def test_script_that_always_fails_after_the_loss_of_a_node_ends_the_run(
    worked: int, waits: bool
) -> None:
    job = Job("abc", max_restarts=1, stop_on_repeat=False, join_timeout=10)
    job.lose("c")
    job.worked = worked
    for _ in range(4 if waits else 2):
        job.fail(0)
    job.wait(12)
    assert VALUE_ERROR.summary in job.end.reason
    assert job.end.missing_nodes == waits


def test_wait_names_the_error_of_the_script_when_a_node_is_a_spare() -> None:
    job = Job("abc", max_nodes=3, node_counts=(1, 3))
    job.train()
    job.lose("c")
    job.fail(0, 1, FATAL)
    job.wait(2)
    assert VALUE_ERROR.summary in job.world.awaiting
