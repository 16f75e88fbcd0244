"""Tests for the alerts of restart mode, and for how the status and the final line report checks of
resumes.
"""

from __future__ import annotations

from typing import Any

import pytest

from reknit.bus.reducer_types import ReducerInput
from reknit.cli import status_lines
from reknit.events import (
    AgentJoined,
    Alert,
    FailedSize,
    FaultKind,
    FaultOutcome,
    HistoryChanged,
    HistoryRequest,
    JobFinished,
    JobSubmitted,
    LoggedValue,
    LossSpike,
    LossSpikesChanged,
    Member,
    MilestoneReached,
    NodeHeartbeat,
    NodeJudged,
    NodeProgress,
    NodeQuarantined,
    NodeReady,
    NodeUnhealthy,
    NumericalFault,
    NumericalFaultReported,
    ResumeChecked,
    SizeLimits,
    Stall,
    StepRanges,
    WorkerFailed,
    WorkerHeartbeat,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.status.reporting import describe_nodes, report
from reknit.launcher.summary import RunSummary
from reknit.services.monitor.decide import decide
from reknit.services.monitor.rules.failures import RECOVERED_AFTER
from reknit.services.monitor.state import View
from support.services.reducer_harness import ReducerHarness
from support.services.watched import fresh


class Job(ReducerHarness[View]):
    """The monitor's view of a job with two ranks on one node."""

    def __init__(self, **spec: Any) -> None:
        super().__init__(decide, fresh())
        self.generation = self.incarnation = 0
        self.publish(JobSubmitted(run="r", script="train.py", **{"mode": "restart"} | spec))
        self.start()

    def change(self, **fields: Any) -> None:
        self.generation += 1
        self.publish(
            WorldChanged(generation=self.generation, run="r", mode="restart", reason="", **fields)
        )

    def start(self, **fields: Any) -> None:
        self.incarnation += 1
        members = tuple(
            Member(worker=f"a-{i}", incarnation=self.incarnation, node="a", pid=1, address="h:1")
            for i in range(2)
        )
        self.publish(*(WorkerStarted(m.worker, m.incarnation, "a", 1) for m in members))
        self.change(status="running", members=members, **fields)

    def check(self, verdict: Any, step: int = 40, *, test: bool = False) -> None:
        self.publish(
            ResumeChecked(
                "r", self.generation, step, verdict, "the details", test, compared_steps=24
            )
        )

    def raised(self, name: str) -> list[Alert]:
        return [
            alert for alert in self.events(Alert) if (alert.alert, alert.state) == (name, "raised")
        ]

    def complete(self) -> tuple[str, str]:
        """End the run, and return the text and the color of the launcher's line about its
        outcome.
        """
        self.publish(JobFinished(run="r", outcome="completed"))
        return next(RunSummary(self.state.status, "completed", "").lines())


@pytest.mark.parametrize(
    ("has_checkpoint", "advice"),
    [(True, "--rollback-to 80`"), (False, "no checkpoint"), (None, "up to step 80")],
)
def test_each_loss_spike_raises_an_alert_until_it_is_rolled_back(
    has_checkpoint: bool | None, advice: str
) -> None:
    job = Job()
    spikes = tuple(
        LossSpike(step, 90.0, 1.0, 80, 1.0, has_checkpoint=has_checkpoint) for step in (100, 400)
    )
    job.publish(LossSpikesChanged("r", spikes[:1]), LossSpikesChanged("r", spikes))
    assert [advice in alert.suggestion for alert in job.raised("loss-spike")] == [True, True]
    job.publish(MilestoneReached("r", job.generation, "restore", 200))
    assert list(job.state.status.alerts) == [("loss-spike", "step-100")]


def test_each_failure_raises_one_alert() -> None:
    job = Job()
    for rank in range(2):
        job.change(status="paused", members=())
        job.publish(WorkerFailed(f"a-{rank}", job.incarnation, "killed", "", rank=rank))
        job.start(removed=(f"a-{rank}",))
        job.tick(RECOVERED_AFTER + 1)
    assert [alert.subject for alert in job.raised("worker-failed")] == ["a-0", "a-1"]


def test_planned_restart_does_not_raise_the_alert_of_an_earlier_failure() -> None:
    job = Job()
    job.publish(WorkerFailed("a-0", job.incarnation, "killed", "", rank=0))
    job.start(removed=("a-0",))
    job.tick(3 * RECOVERED_AFTER)
    job.start(removed=("a-0", "a-1"), planned=True)
    job.tick(RECOVERED_AFTER / 2)
    assert len(job.raised("worker-failed")) == 1


def test_ranks_that_have_waited_for_a_node_have_not_missed_heartbeats() -> None:
    job = Job()
    job.change(status="paused", members=())
    members = tuple(
        Member(worker=f"a-{i}", incarnation=2, node="a", pid=1, address="h:1") for i in range(2)
    )
    job.publish(*(WorkerStarted(member.worker, 2, "a", 1) for member in members))
    for second in range(65):
        if second == 60:
            job.change(status="running", members=members)
        job.heartbeat(NodeHeartbeat(node="a"))
        job.tick(1.0)
    assert not job.raised("heartbeats-missed")


@pytest.mark.parametrize(("explicit", "alerts"), [(True, 1), (False, 0)])
def test_restart_budget_applies_only_to_an_explicit_limit(*, explicit: bool, alerts: int) -> None:
    job = Job(stop_on_repeat=not explicit)
    job.start(restarts=90)
    assert len(job.raised("restart-budget-low")) == alerts


@pytest.mark.parametrize(
    ("stuck_after", "factor", "advice"),
    [(0, 1, "set --stuck-after"), (45, 1, "waited for 45 s"), (45, 0, "own timeout of 600 s")],
)
def test_hang_alert_advises_stuck_after_only_when_it_is_not_set(
    stuck_after: float, factor: int, advice: str
) -> None:
    job = Job(stuck_after=stuck_after)
    job.start(stuck_factor=factor)
    stalls = (Stall(seconds=40, collective="all_reduce", timeout=600), Stall(seconds=40))
    ranks = tuple(
        WorkerHeartbeat(f"a-{i}", 2, 0, 0, 0, stall=stall) for i, stall in enumerate(stalls)
    )
    for _ in range(4):
        job.heartbeat(NodeHeartbeat(node="a", ranks=ranks))
        job.tick(0.25)
    (alert,) = job.raised("no-progress")
    assert advice in alert.suggestion


def test_resume_that_differs_remains_visible_after_a_verified_resume_and_completion() -> None:
    job = Job()
    job.check("differs")
    job.start()
    job.check("verified", 80)
    text, color = job.complete()
    assert (text.partition("; ")[2], color) == ("resume differs after step 40: the details", "red")
    assert [alert.severity for alert in job.raised("resume-differs")] == ["critical"]
    for view in (job.state, job.replayed(fresh())):
        found = report(view.status)
        assert found.resume.mismatch.step == 40
        assert [alert.alert for alert in found.alerts] == ["resume-differs"]
        assert (
            dict(status_lines.summary_lines(found))["resume"]
            == "differs after step 40: the details"
        )


@pytest.mark.parametrize("verdict", ["verified", "nondeterministic"])
def test_other_verdicts_are_not_reported_without_a_test(verdict: str) -> None:
    job = Job()
    job.check(verdict)
    text, color = job.complete()
    assert ("resume" in text, color, job.events(Alert)) == (False, "green", [])


@pytest.mark.parametrize(
    ("verdict", "color"),
    [("verified", "green"), ("nondeterministic", "yellow"), ("differs", "red")],
)
def test_summary_repeats_the_verdict_of_a_test_unless_it_has_passed(
    verdict: str, color: str
) -> None:
    job = Job(test_resume=True)
    job.check(verdict, test=True)
    job.check("verified", 80)
    line = job.complete()
    detail = " (24 compared steps)" if verdict == "verified" else ": the details"
    expected = f"resume test: {verdict} after step 40{detail}"
    assert (expected in line[0], line[1]) == (verdict != "verified", color)
    assert expected in report(job.state.status).resume.summary
    assert report(job.state.status).resume.test.verdict == verdict
    assert bool(job.raised("resume-differs")) == (verdict == "differs")


def test_summary_names_the_most_serious_difference() -> None:
    job = Job()
    for severity, detail in (4, "a generator"), (8, "a missing epoch"), (5, "a weight"):
        job.publish(ResumeChecked("r", job.generation, 40, "differs", detail, severity=severity))
    assert job.complete()[0].endswith("resume differs after step 40: a missing epoch")


def test_summary_names_an_inconclusive_resume() -> None:
    job = Job()
    job.check("inconclusive")
    job.check("not compared", 80)
    text, color = job.complete()
    assert text.endswith("resume inconclusive after step 40: the details")
    assert color == "yellow"


def test_summary_states_what_the_tests_do_not_cover() -> None:
    job = Job(test_resume=True, test_resume_at=40)
    job.check("nondeterministic", 13, test=True)
    job.check("verified", 40, test=True)
    job.check("not compared", 80)
    text, color = job.complete()
    assert text.endswith(
        "not tested beyond the first epoch; state that first changes after step 40 was not tested; "
        "resume not compared after step 80"
    )
    assert color == "yellow"


@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_missing_verdict_of_a_test_is_reported_when_the_run_has_ended(mode: str) -> None:
    job = Job(test_resume=True, mode=mode)
    assert report(job.state.status).resume.summary == []
    assert "resume not tested" in job.complete()[0]


def test_failed_health_check_raises_an_alert_with_the_output_until_the_node_is_ready() -> None:
    job = Job()
    job.publish(AgentJoined(node="b", run="r", host="b", pid=1, nproc=2))
    job.publish(
        NodeUnhealthy(node="b", run="r", error="exited with code 3", output="GPU 5 is lost")
    )
    job.tick()
    (alert,) = (alert for alert in job.events(Alert) if alert.alert == "node-quarantined")
    assert (alert.subject, alert.details) == ("b", "GPU 5 is lost")
    assert describe_nodes(job.state.status)[-1].state == "quarantined"
    job.publish(NodeReady(node="b", run="r", members=(), checked_generation=1))
    job.tick()
    assert [alert.state for alert in job.events(Alert) if alert.alert == "node-quarantined"] == [
        "raised",
        "cleared",
    ]
    assert describe_nodes(job.state.status)[-1].state == "up"


def judged_job(states: str, *, is_faulty: bool) -> Job:
    job = Job()
    job.publish(
        AgentJoined(node="b", run="r", host="::1", pid=1, nproc=2, labels={"hostname": "gpu7"})
    )
    state: Any
    for state in states.split():
        job.publish(NodeJudged("b", "r", state, "the evidence", is_faulty))
        job.tick(1.0)
    return job


@pytest.mark.parametrize(
    ("states", "is_faulty", "alert", "summary"),
    [
        ("needed", False, "b may be bad, but the job still uses it", None),
        ("needed cleared", False, None, None),
        ("needed", True, "b is faulty, but the job still uses it", "could not be replaced"),
        ("needed left", True, "b is faulty, so the job continues without it", "was excluded"),
        ("left needed", False, "still uses it", "was excluded"),
        ("left expired", True, None, "UTC: the evidence"),
        ("left cleared", False, None, "the evidence; the node was cleared afterward"),
        ("left cleared left", False, "continues without it", "UTC: the evidence"),
    ],
)
def test_alert_status_and_summary_describe_a_judged_node(
    states: str, is_faulty: bool, alert: str | None, summary: str | None
) -> None:
    status = judged_job(states, is_faulty=is_faulty).state.status
    active = status.alerts.get(("bad-node", "b"))
    assert (active and alert in active.reason) if alert else not active
    assert ("the evidence" in describe_nodes(status)[-1].reason) == bool(alert)
    text = "".join(line for line, _ in RunSummary(status, "completed", "").lines())
    assert ("node b (host gpu7)" in text) == bool(summary)
    assert not summary or summary in text


def test_unhealthy_node_has_only_one_alert() -> None:
    job = judged_job("left", is_faulty=True)
    job.publish(NodeUnhealthy("b", "r", "a rank cannot be killed", cause="unkillable"))
    job.tick(1.0)
    (alert,) = job.state.status.alerts.values()
    assert alert.reason == "b is quarantined, because a rank cannot be killed"


def test_unresponsive_node_raises_one_alert_and_its_time_counts_from_its_arrival() -> None:
    job = Job()
    job.change(status="paused")
    for second in range(80):
        if second == 60:
            job.publish(AgentJoined(node="a", run="r", host="a", pid=1, nproc=2))
            job.start()
        if second == 70:
            assert not job.raised("heartbeats-missed")
        job.heartbeat(NodeHeartbeat(node="b"))
        job.tick(1.0)
    assert [alert.subject for alert in job.raised("heartbeats-missed")] == ["a"]


def test_status_shows_the_next_attempt() -> None:
    job = Job()
    job.change(status="paused", retry_at=1e9)
    found = report(job.state.status)
    assert found.world.retry_at == 1e9
    assert (
        "the next attempt starts at 01:46:40 UTC"
        in dict(status_lines.summary_lines(found))["state"]
    )


def test_unattributed_failure_names_no_worker() -> None:
    job = Job()
    job.publish(
        WorkerFailed(
            "a-0", job.incarnation, "a collective timed out", "", rank=0, unattributed=True
        )
    )
    job.tick(1.0)
    assert [alert.subject for alert in job.raised("worker-failed")] == [job.state.job]
    failure = report(job.state.status).failure
    assert (failure.worker, failure.rank) == (None, None)


@pytest.mark.parametrize(
    ("kind", "outcome", "node", "expected"),
    [
        ("non-finite", "transient", None, ("transient-fault", "warning")),
        ("non-finite", "ignored", None, ("non-finite-values", "critical")),
        ("replicas-differ", "transient", "a", ("transient-fault", "warning")),
        ("replicas-differ", "recurred", None, ("worker-diverged", "warning")),
        ("replicas-differ", "recurred", "a", ("worker-diverged", "critical")),
    ],
)
def test_numerical_fault_raises_one_alert(
    kind: FaultKind, outcome: FaultOutcome, node: str | None, expected: tuple[str, str]
) -> None:
    job = Job()
    fault = NumericalFault(kind, 121, 100, "model.bias", node=node)
    for reported in ("detected", outcome):
        job.publish(*[NumericalFaultReported("r", job.generation, reported, fault)] * 2)
        job.tick(1.0)
        job.start(planned=True)
    (alert,) = (alert for alert in job.events(Alert) if alert.state == "raised")
    assert (alert.alert, alert.severity, alert.subject) == (*expected, node or job.state.job)
    assert (
        "after step 121" in dict(status_lines.summary_lines(report(job.state.status)))["numerics"]
    )
    assert "(1 rollback)" in job.complete()[0]


@pytest.mark.parametrize(("bad_steps", "alerts"), [(1, 0), (6, 1)])
def test_logged_loss_raises_an_alert_when_it_stays_non_finite(bad_steps: int, alerts: int) -> None:
    job = Job()
    ranks = (WorkerHeartbeat("a-0", job.incarnation, 0, 0, 0),)
    for step in range(8):
        loss = LoggedValue(float("nan") if step < bad_steps else 1.0, step)
        job.heartbeat(
            NodeHeartbeat(
                node="a", ranks=ranks, progress=NodeProgress(step, metrics={"loss": loss})
            )
        )
        job.tick(1.0)
    assert len(job.raised("non-finite-values")) == alerts


def test_rollback_by_an_operator_clears_the_alert_of_a_later_nan() -> None:
    job = Job()
    job.publish(
        NumericalFaultReported(
            "r", job.generation, "ignored", NumericalFault("non-finite", 121, 100, "bias")
        )
    )
    job.tick(1.0)
    job.publish(
        HistoryChanged("r", job.generation, HistoryRequest("id", rollback_to=80), StepRanges(), 130)
    )
    job.tick(1.0)
    assert [alert.state for alert in job.events(Alert)] == ["raised", "cleared"]


@pytest.mark.parametrize("unattributed", [False, True])
def test_restarted_monitor_reports_each_failure_once(unattributed: bool) -> None:
    job = Job()
    for is_monitor_down in False, True:
        job.lose = is_monitor_down
        job.publish(
            WorkerFailed("a-0", job.incarnation, "killed", "", rank=0, unattributed=unattributed)
        )
        job.start(removed=("a-0",))
        for _ in range(3):
            job.tick(RECOVERED_AFTER + 1)
            job.restart(fresh())
            job.lose = False
    assert [alert.number for alert in job.raised("worker-failed")] == [1, 2]


def test_restarted_monitor_ignores_an_expired_quarantine_before_its_first_tick() -> None:
    job = Job()
    job.lose = True
    job.publish(NodeQuarantined(node="a", run="r", cause="flapping", until=1e9, seconds=5, count=4))
    item = ReducerInput("j", WorkerStarted("a-2", 1, "a", 1), job.now, broker_time=1e9 + 60)
    assert decide(job.replayed(fresh()), item).publications == ()


def test_restarted_monitor_does_not_repeat_the_alert_of_a_size_that_works_again() -> None:
    job = Job()
    job.start(
        size_limits=SizeLimits(
            failed=(FailedSize(2, "out of memory", None, 1, 0.0, False),), retry_at=1e9
        )
    )
    ranks = (WorkerHeartbeat("a-0", job.incarnation, 0, 0, 0),)
    job.heartbeat(NodeHeartbeat(node="a", ranks=ranks, progress=NodeProgress(5, 0.1)))
    job.tick(1.0)
    job.restart(fresh())
    job.tick(1.0)
    assert [alert.state for alert in job.events(Alert)] == ["raised", "cleared"]
