"""The monitor's recommendations for a job in restart mode."""

from __future__ import annotations

from typing import Any

import pytest

from reknit import events
from reknit.job.status.model import Status
from reknit.services.monitor.decide import decide
from reknit.services.monitor.state import View
from reknit.worker.restart.loops.nested_loops import step_work
from support.services.reducer_harness import ReducerHarness


class Job(ReducerHarness[View]):
    """A job with one rank per node, whose global batch has 12 micro-batches."""

    def __init__(self, **spec: Any) -> None:
        super().__init__(decide, View(Status("j"), instance_id="m1"))
        self.generation = 0
        self.members: tuple[events.Member, ...] = ()
        self.step = 1.0
        self.collective_rate = 0.0
        self.rss = 0
        self.publish(
            events.JobSubmitted(run="r", script="t.py", mode="restart", max_nodes=11, **spec)
        )

    def start(self, size: int, work: float | None) -> None:
        self.generation += 1
        self.members = tuple(
            events.Member(
                worker=f"n{i}-0", incarnation=self.generation, node=f"n{i}", pid=1, address="h:1"
            )
            for i in range(size)
        )
        for m in self.members:
            self.publish(events.AgentJoined(node=m.node, run="r", host=m.node, pid=1, nproc=1))
            self.publish(
                events.WorkerStarted(worker=m.worker, incarnation=m.incarnation, node=m.node, pid=1)
            )
        self.publish(
            events.WorldChanged(self.generation, "r", "running", self.members, mode="restart")
        )
        self.publish(
            events.UsableSizesReported(
                "r", self.generation, "batch", events.UsableSizes.divisors_of(12, "")
            )
        )
        if work is not None:
            self.publish(
                events.MilestoneReached(
                    "r", self.generation, "first_step", int(self.step), step_work=work
                )
            )

    def train(self, seconds: int, step_seconds: float | None, **node: Any) -> None:
        for _ in range(seconds):
            progress = events.NodeProgress(collective_rate=self.collective_rate)
            if step_seconds is not None:
                self.step += 1 / step_seconds
                progress = events.NodeProgress(int(self.step), step_seconds)
            for m in self.members:
                rank = events.WorkerHeartbeat(m.worker, m.incarnation, 0, 0, 0, rss=self.rss)
                self.heartbeat(
                    events.NodeHeartbeat(node=m.node, ranks=(rank,), progress=progress, **node)
                )
            self.tick(1.0, every=1.0)

    @property
    def recommended(self) -> list[str]:
        return [
            alert.target for alert in self.state.status.alerts.values() if alert.remedy == "scale"
        ]


@pytest.mark.parametrize("counts_micro_batches", [True, False])
@pytest.mark.parametrize(("overhead", "expected"), [(0.0, "6"), (0.2, "2")])
def test_recommendation_is_usable_and_independent_of_what_a_step_is(
    counts_micro_batches: bool, overhead: float, expected: str
) -> None:
    job = Job(autoscale="efficiency=0.8")
    for size, seconds, recommended in [(2, 70, "4"), (4, 340 if overhead else 70, expected)]:
        steps_per_update = 12 // size if counts_micro_batches else 1
        job.start(size, step_work(range(1000 * steps_per_update), size))
        job.train(seconds, (overhead + 1.2 / size) / steps_per_update)
        assert job.recommended == [recommended]


def test_nodes_are_released_only_after_the_job_has_trained_without_them() -> None:
    job = Job(autoscale="act")
    job.start(4, 1.0)
    job.publish(events.JobScaled(2, alert="scaling"))
    job.train(30, 1.0)
    assert not job.events(events.NodesRequested)
    job.start(2, 1.0)
    job.train(30, 1.0)
    assert [request.nodes for request in job.events(events.NodesRequested)] == [2]


def test_alerts_explain_why_a_job_without_state_is_not_changed() -> None:
    job = Job(autoscale="act", predict_failures="act")
    job.start(2, None)
    job.train(90, None)
    assert ("scaling-recommended", "j") not in job.state.status.alerts, (
        "a long setup is no evidence"
    )
    job.collective_rate = 5.0
    job.train(90, None, pressure={"memory": 0.5})
    assert not job.recommended
    assert "reknit.State" in job.state.status.alerts["scaling-recommended", "j"].reason
    assert "reknit.State" in job.state.status.alerts["memory-low", "n0"].suggestion


def test_leak_that_recurs_soon_after_a_restart_is_a_new_incident() -> None:
    job = Job(predict_failures="act")
    for _ in range(2):
        job.start(1, 1.0)
        for second in range(1, 25):
            job.rss = second << 27
            job.train(1, 1.0, memory_free=1 << 30)
    proposals = [
        alert
        for alert in job.events(events.Alert)
        if (alert.remedy, alert.state) == ("replace", "raised")
    ]
    assert [alert.number for alert in proposals] == [1, 2]
