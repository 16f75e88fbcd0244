"""Tests for the division of a job's time, with events whose times are known exactly."""

from __future__ import annotations

from typing import Any

import pytest

from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointCommitted,
    CheckpointRestored,
    Continuation,
    Event,
    Evidence,
    HistoryChanged,
    HistoryRequest,
    JobFinished,
    JobSubmitted,
    LastStepReported,
    Member,
    MilestoneReached,
    NumericalFault,
    NumericalFaultReported,
    ResumeChecked,
    RingRecovered,
    RunRequested,
    StepRanges,
    StepsCommitted,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerStarted,
    WorldChanged,
    kind_of,
    subscriptions,
)
from reknit.job.status import reporting
from reknit.job.status import timeline as timeline_module
from reknit.job.status.goodput import explain_goodput, summarize
from reknit.job.status.model import Status
from reknit.launcher.summary import goodput_line
from reknit.services.monitor.dashboard.snapshot import snapshot
from reknit.services.monitor.decide import decide
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import View
from support.launcher_output import console_lines, summary_lines


class Job:
    """A job with one worker on each of the nodes `a` and `b`."""

    def __init__(self, mode: str = "restart") -> None:
        self.status, self.mode = Status("j"), mode
        self.log: list[tuple[float, Event]] = []
        self.launcher_status = Status("j")
        self.generation = self.incarnation = 0
        self.submit(0, "first")

    def at(self, time: float, *events: Event) -> None:
        for event in events:
            self.log.append((time, event))
            self.status.apply(event, time, 1000 + time)
            if {kind_of(event), kind_of(event).partition(".")[0]} & set(
                subscriptions.for_launcher(self.mode)
            ):
                self.launcher_status.apply(event, time, 1000 + time)

    def submit(self, time: float, run: str, **fields: Any) -> None:
        self.run = run
        self.at(time, JobSubmitted(run=run, script="train.py", mode=self.mode, **fields))
        self.at(
            time, *(AgentJoined(node=node, run=run, host=node, pid=1, nproc=1) for node in "ab")
        )

    def fork(self, time: float) -> None:
        self.incarnation += 1
        self.at(time, *(WorkerStarted(node, self.incarnation, node, 1) for node in "ab"))

    def world(self, time: float, nodes: str, **fields: Any) -> None:
        self.generation += 1
        members = tuple(
            Member(worker=n, incarnation=self.incarnation, node=n, pid=1, address="h:1")
            for n in nodes
        )
        status = "running" if nodes else "paused"
        if nodes:
            self.attempt = self.generation
        self.at(
            time, WorldChanged(self.generation, self.run, status, members, mode=self.mode, **fields)
        )

    def start(self, time: float, **milestones: tuple[float, int]) -> None:
        self.fork(time)
        self.world(time, "ab", restarts=self.incarnation - 1)
        for name, (at, step) in milestones.items():
            repeated = milestones.get("repeated_steps", (0, step))[1] - step
            self.at(at, MilestoneReached(self.run, self.generation, name, step, repeated))

    def exit(
        self, time: float, node: str, step: int = -1, idle: float | None = None, **fields: Any
    ) -> None:
        saving = fields.pop("saving_before", 0), fields.pop("saving_after", 0)
        self.at(
            time,
            LastStepReported(self.run, self.attempt, None if step < 0 else step, idle, *saving),
        )
        self.at(
            time,
            WorkerExited(
                node, self.incarnation, node, 1, last_step=step, idle_seconds=idle, **fields
            ),
        )

    def fail(self, time: float, node: str, **fields: Any) -> None:
        self.at(
            time,
            WorkerFailed(
                node, self.incarnation, f"{node} failed", "", rank="ab".index(node), **fields
            ),
        )

    def commit(
        self, time: float, first: int, last: int, generation: int, *, timed: int, age: float = 0.0
    ) -> None:
        self.at(
            time,
            StepsCommitted(
                self.run, first, last, generation, (), 2, times={0: timed}, seconds=timed, age=age
            ),
        )

    def report(self, now: float | None = None) -> dict[str, Any]:
        report = summarize(self.status, None if now is None else 1000 + now)
        assert sum(phase["seconds"] or 0 for phase in report["phases"]) == pytest.approx(
            report["wall_seconds"]
        )
        # A launcher receives only some of the events, but must print the same goodput.
        printed = summarize(self.launcher_status, None if now is None else 1000 + now)
        assert printed["goodput"] == pytest.approx(report["goodput"])
        return report


def seconds(of: dict[str, Any]) -> dict[str, float]:
    totals: dict[str, float] = {}
    for phase in (phase for phase in of["phases"] if phase["seconds"]):
        totals[phase["phase"]] = round(totals.get(phase["phase"], 0) + phase["seconds"], 6)
    return totals


def training_job() -> Job:
    """Return a job whose first step ends at 20 s.

    Its steps take 1 s, so step `n` ends at `19 + n` s.
    """
    job = Job()
    job.start(2, setup=(10, 0), restore=(10, 0), first_step=(20, 1))
    return job


def test_failure_is_divided_into_its_phases_and_compilation_counts_as_setup() -> None:
    job = training_job()
    job.exit(125, "b", 100, 1, code=-9, saving_before=5)
    job.exit(128, "a", 100, 4, expected=True, saving_before=5)
    job.fail(128, "b")
    job.start(
        130, setup=(135, 0), restore=(137, 90), first_step=(148, 91), repeated_steps=(157, 100)
    )
    job.at(157, ResumeChecked("first", job.generation, 90, "verified", ""))
    job.exit(260, "a", 200, 3, expected=True, saving_after=2)
    job.exit(260, "b", 200, 3, expected=True, saving_after=2)
    job.at(260, JobFinished("first", "completed"))
    report = job.report(now=5000)
    (incident,) = report["incidents"]
    expected = {
        "detection": 1,
        "stopping": 3,
        "waiting_for_nodes": 2,
        "setup": 15,
        "restoring": 2,
        "repeated_steps": 10,
    }
    assert seconds(incident) == expected
    assert [incident[key] for key in ("kind", "node", "repeated_steps", "resume")] == [
        "failure",
        "b",
        10,
        "verified",
    ]
    assert seconds(report) == expected | {
        "training": 200,
        "startup": 2,
        "setup": 32,
        "stopping": 4,
        "saving": 7,
    }
    assert report["goodput"] == pytest.approx(200 / 260)
    assert report["nodes"] == [{"node": "b", "failures": 1, "seconds": 33}]
    timeline = job.status.timeline
    (period,) = timeline.recoveries(range(timeline.count_ended()))
    assert [(span.phase, span.seconds) for span in period.spans] == [
        (phase["phase"], phase["seconds"]) for phase in incident["phases"]
    ]


def test_hang_and_lost_node_start_at_the_last_step_and_lead_to_advice() -> None:
    job = training_job()
    job.fail(419, "a", signature="hang stack")
    for node in "ab":
        job.exit(420, node, 100, 301, expected=True)
    job.start(420, setup=(420, 0), restore=(420, 100), first_step=(421, 101))
    job.world(440, "", evidence=(Evidence("b", "heartbeat", "membership", ""),))
    job.exit(440, "a", 110, 10, expected=True)
    job.fail(440, "b")
    report = job.report(now=1000)
    hang, lost = report["incidents"]
    assert (hang["kind"], seconds(hang), hang["ongoing"]) == (
        "hang",
        {"detection": 300, "stopping": 1},
        False,
    )
    assert (lost["kind"], seconds(lost), lost["ongoing"]) == (
        "node lost",
        {"detection": 10, "waiting_for_nodes": 560},
        True,
    )
    assert ["spare node" in report["advice"][0], "--stuck-after" in report["advice"][1]] == [
        True,
        True,
    ]


def test_time_in_the_queue_neither_suggests_a_spare_nor_hides_the_wait_after_a_failure() -> None:
    job = training_job()
    for node in "ab":
        job.exit(119, node, 100, 0, code=1)
    job.world(119, "")
    job.start(219, setup=(219, 0), restore=(219, 100), first_step=(220, 101))
    for node in "ab":
        job.exit(319, node, 200, 0, expected=True)
    job.at(319, JobFinished("first", "stopped"))
    job.submit(819, "second", first_run="first")
    (advice,) = job.report()["advice"]
    assert advice.startswith("After failures, the job waited 1 min 40 s")


def test_failures_during_a_recovery_are_not_counted_twice() -> None:
    job = training_job()
    for time, step, idle in ((119, 100, 0), (130, -1, None), (140, -1, None)):
        job.exit(time, "b", step, idle, code=1)
        job.exit(time, "a", step, idle, expected=True)
        job.fail(time, "b")
        job.start(time)
    report = job.report(now=150)
    assert [incident["seconds"] for incident in report["incidents"]] == [11, 10, 10]
    assert seconds(report)["training"] == 100
    assert "Node b caused 3 of 3 failures" in report["advice"][0]


@pytest.mark.parametrize("is_noticed", [False, True])
def test_job_that_was_killed_as_a_whole_loses_the_time_since_its_checkpoint(
    is_noticed: bool,
) -> None:
    job = training_job()
    job.at(72, CheckpointCommitted("c", 50, "path", 1, seconds=3))
    job.at(90, AgentJoined(node="c", run="first", host="c", pid=1, nproc=1))
    assert job.report()["wall_seconds"] == 90
    if is_noticed:
        job.world(4990, "", evidence=(Evidence("b", "refused", "membership"),))
    job.at(5000, RunRequested(JobSubmitted("second", "train.py"), after=1))
    job.at(5000, JobFinished("first", "stopped", "a new run replaces it"))
    job.submit(5000, "second", resume=True, first_run="first")
    job.start(5002, setup=(5002, 0), restore=(5003, 50), first_step=(5004, 51))
    report = job.report(now=5013)
    assert report["runs"] == ["first", "second"]
    assert [(one["kind"], one["repeated_steps"]) for one in report["incidents"]] == [
        ("node lost", None)
    ]
    assert report["seconds_without_nodes"] == 4910
    assert "stopping" not in seconds(report)
    assert [one["phase"] for one in report["phases"] if one["seconds"] is None] == [
        "repeated_steps"
    ]
    assert seconds(report)["training"] == 69


def test_run_that_does_not_resume_gets_its_own_report() -> None:
    job = training_job()
    job.at(100, JobFinished("first", "completed"))
    job.submit(200, "second")
    assert (job.report(now=210)["runs"], job.report(now=210)["wall_seconds"]) == (["second"], 10)


def test_ring_mode_measures_the_gap_between_steps_even_if_their_records_are_late() -> None:
    job = Job("ring")
    job.fork(1)
    job.world(10, "ab", added=("a", "b"))
    job.commit(20, 0, 9, 1, timed=9)
    job.world(
        26,
        "a",
        removed=("b",),
        reason="b died",
        evidence=(Evidence(about="b", source="exit", observer="b"),),
    )
    job.commit(27, 10, 11, 1, timed=2, age=5)
    job.commit(30, 12, 14, 2, timed=2)
    report = job.report(now=30)
    (incident,) = report["incidents"]
    assert (incident["kind"], incident["node"], seconds(incident)) == (
        "failure",
        "b",
        {"detection": 4, "restoring": 1},
    )
    assert seconds(report) == {
        "training": 15,
        "startup": 1,
        "detection": 4,
        "setup": 9,
        "restoring": 1,
    }


@pytest.mark.parametrize("reported", ["ab", ""])
def test_ring_mode_counts_the_steps_that_are_repeated_after_all_nodes_were_killed(
    reported: str,
) -> None:
    job = Job("ring")
    job.fork(0)
    job.world(0, "ab", added=("a", "b"))
    job.commit(100, 0, 99, 1, timed=99)
    job.at(
        500,
        *(
            AgentLeft(
                node=node, lost_join_seq=1, is_from_subreaper=True, reason="its launcher has exited"
            )
            for node in reported
        ),
    )
    job.at(501, *(AgentJoined(node=node, run="first", host=node, pid=1, nproc=1) for node in "ab"))
    job.fork(502)
    job.world(510, "ab")
    job.commit(541, 80, 109, 2, timed=29)
    report = job.report(now=541)
    (incident,) = report["incidents"]
    assert (incident["kind"], incident["repeated_steps"]) == ("node lost", 20)
    assert seconds(incident)["repeated_steps"] == 20
    assert (report["seconds_without_nodes"], seconds(report)["training"]) == (401, 110)


def test_report_says_that_it_is_incomplete_in_a_new_event_log() -> None:
    job = Job()
    assert not summarize(job.status)["has_lost_events"]
    spec = JobSubmitted(
        run="r", script="train.py", continuation=Continuation(generation_base=1_000_000)
    )
    status = Status("j")
    status.apply(spec, wall=1000)
    report = summarize(status)
    assert report["has_lost_events"]
    assert "incomplete" in report["advice"][0]


def test_rollback_is_one_incident_with_the_result_of_its_replay() -> None:
    job = training_job()
    fault = NumericalFault("replicas-differ", 100, 90, "model.bias", rank=1, node="b")
    job.at(119, NumericalFaultReported("first", job.generation, "detected", fault))
    job.world(119, "", planned=True)
    job.exit(120, "b", 100, 1, code=-9, expected=True)
    job.exit(120, "a", 100, 1, code=1)
    job.start(
        121, setup=(122, 0), restore=(123, 90), first_step=(124, 91), repeated_steps=(133, 100)
    )
    job.at(133, NumericalFaultReported("first", job.generation, "transient", fault))
    (incident,) = job.report(now=200)["incidents"]
    assert [incident[key] for key in ("kind", "node", "repeated_steps", "seconds")] == [
        "rollback",
        "b",
        10,
        14,
    ]
    assert "transient" in incident["cause"]


@pytest.mark.parametrize(
    ("outcome", "earlier"), [(None, []), ("failed", ["failure"]), ("completed", [])]
)
def test_rollback_by_an_operator_is_an_incident(outcome: str | None, earlier: list[str]) -> None:
    job = training_job()
    if outcome is None:
        job.world(119, "", planned=True)
    for node in "ab":
        job.exit(120, node, 100, 1, expected=True)
    if outcome is not None:
        job.at(120, JobFinished("first", outcome))
        job.submit(125, "second", first_run="first")
    job.start(130, setup=(131, 0))
    job.at(
        132,
        HistoryChanged(
            job.run, job.generation, HistoryRequest("id", rollback_to=40), StepRanges(), 100
        ),
    )
    job.at(133, MilestoneReached(job.run, job.generation, "restore", 40))
    job.at(134, MilestoneReached(job.run, job.generation, "first_step", 41))
    incidents = job.report(now=200)["incidents"]
    assert [incident["kind"] for incident in incidents] == [*earlier, "rollback"]
    assert sum(incident["seconds"] for incident in incidents) == pytest.approx(14)
    assert seconds(job.report(now=200))["repeated_steps"] == 60


@pytest.mark.parametrize("second_target", [20, 40, 70])
def test_abandoned_steps_are_subtracted_once_from_the_training_time(second_target: int) -> None:
    job = training_job()
    for time, step in (119, 40), (179, second_target):
        job.world(time, "", planned=True)
        for node in "ab":
            job.exit(time, node, 100, 0, expected=True)
        job.start(time, setup=(time, 0))
        job.at(
            time,
            HistoryChanged(
                job.run, job.generation, HistoryRequest("id", rollback_to=step), StepRanges(), 100
            ),
        )
        job.at(time, MilestoneReached(job.run, job.generation, "restore", step))
        job.at(time + 1, MilestoneReached(job.run, job.generation, "first_step", step + 1))
    assert seconds(job.report(now=189))["training"] == second_target + 10


def test_rollback_that_is_reported_after_the_next_failure_hides_neither_failure() -> None:
    job = training_job()
    for node in "ab":
        job.exit(119, node, 100, 0, code=1)
    job.fail(119, "a")
    job.start(120, setup=(121, 0))
    job.exit(122, "b", code=1)
    request = HistoryRequest("id", rollback_to=40)
    job.at(123, HistoryChanged(job.run, job.generation, request, StepRanges(), 100))
    kinds = [incident["kind"] for incident in job.report(now=130)["incidents"]]
    assert kinds == ["failure", "rollback", "failure"]


def test_summary_explains_an_upper_bound() -> None:
    job = Job()
    job.start(1)
    job.exit(9, "a", expected=True)
    job.at(10, JobFinished("first", "stopped"))
    assert "no loop of reknit.State has reported its steps" in explain_goodput(job.report())


def test_last_line_has_no_goodput_when_a_restarted_script_reports_no_steps() -> None:
    """The script may have started again at step 0, which the upper bound does not reflect."""
    job = Job()
    job.start(1)
    job.exit(100, "a", code=1)
    job.fail(100, "a")
    job.start(101)
    job.at(200, JobFinished("first", "completed"))
    line = goodput_line(job.launcher_status)
    assert line is not None
    assert "goodput: unknown" in line
    assert "%" not in line
    assert "includes repeated steps" in explain_goodput(job.report())


def test_wait_for_membership_service_is_not_charged_to_the_node() -> None:
    job = training_job()
    job.exit(120, "b", 100, 1, code=-9)
    job.exit(121, "a", 100, 2, expected=True)
    job.fork(122)
    ongoing = job.report(now=200)
    assert ongoing["state"] == "paused"
    job.world(200, "")
    job.fail(200, "b")
    job.start(200, setup=(200, 0), restore=(200, 100), first_step=(201, 101))

    for report in (ongoing, job.report(now=300)):
        assert seconds(report["incidents"][0]) == {"detection": 1, "waiting_for_services": 80}
        assert report["nodes"] == [{"node": "b", "failures": 1, "seconds": 1}]
        (advice,) = report["advice"]
        assert "membership service" in advice


def test_missing_membership_service_costs_time_only_after_the_ring_has_stopped() -> None:
    job = Job("ring")
    job.start(2)
    job.at(50, Alert("service-missing", "membership", "raised", "critical", ""))
    job.commit(102, 0, 99, 1, timed=100)
    job.world(160, "a", removed=("b",))
    job.commit(170, 100, 109, 2, timed=10)
    assert seconds(job.report(now=170))["waiting_for_services"] == 58


def test_script_that_fails_without_a_step_has_no_goodput() -> None:
    job = Job()
    job.start(1)
    job.exit(9, "a", code=1)
    job.fail(9, "a")
    job.at(10, JobFinished("first", "failed"))
    assert job.report()["goodput"] is None


def test_drained_node_leaves_no_unsaved_steps() -> None:
    job = training_job()
    job.at(72, CheckpointCommitted("c", 50, "path", 1, seconds=3))
    assert job.status.unsaved_steps("stopped") is None
    job.exit(86, "b", 67, 0, expected=True)
    assert (job.status.unsaved_steps("stopped"), job.status.unsaved_steps("drained")) == (17, 0)


@pytest.mark.parametrize(
    "resume", [CheckpointRestored("first", "", 60, "a", 2), RingRecovered("a", 2, 60, 1.0)]
)
@pytest.mark.parametrize(
    "evidence",
    [
        StepsCommitted("first", 990, 999, 2, (), 2, times={0: 9}, seconds=9),
        CheckpointCommitted("c", 1000, "path", 1, seconds=0),
        WorkerFinished("a", 1, 2, 1000),
    ],
)
def test_steps_whose_records_were_lost_count_as_training(resume: Event, evidence: Event) -> None:
    job = Job("ring")
    job.start(0)
    job.commit(50, 0, 49, 1, timed=49)
    job.world(62, "a", removed=("b",), evidence=(Evidence("b", "exit", "b"),))
    job.at(66, resume)
    job.at(1005, evidence)
    assert seconds(job.report(now=1005)) == {"training": 1000, "detection": 2, "restoring": 3}


@pytest.mark.parametrize("has_record", [False, True])
def test_recovery_without_a_measurable_loss_is_still_traced(has_record: bool) -> None:
    job = Job("ring")
    job.start(0)
    if has_record:  # The ten steps without a record explain all the time until the failure.
        job.commit(50, 0, 49, 1, timed=49)
    job.world(60, "a", removed=("b",), evidence=(Evidence("b", "exit", "b"),))
    job.at(60.5, RingRecovered("a", 2, 60, 0.5))
    assert job.report(now=61)["incidents"][0]["phases"] == []
    timeline = job.status.timeline
    assert len(timeline.recoveries(range(timeline.count_ended()))) == 1


def job_with_failures(count: int) -> Job:
    job = training_job()
    for number in range(1, count + 1):
        time, step = 9 + 110 * number, 100 * number
        job.exit(time, "b", step, 0, code=-9)
        job.exit(time + 1, "a", step, 1, expected=True)
        job.fail(time + 1, "b")
        job.start(
            time + 2,
            setup=(time + 8, 0),
            restore=(time + 10, step),
            first_step=(time + 11, step + 1),
        )
    return job


def test_old_incidents_are_dropped_without_changing_the_totals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    complete = job_with_failures(40).report()
    monkeypatch.setattr(timeline_module, "MAX_INCIDENTS", 9)
    bounded = job_with_failures(40).report()
    kept = bounded.pop("incidents")
    assert 0 < len(kept) <= 9
    assert kept == complete.pop("incidents")[-len(kept) :]
    assert bounded == complete


def test_all_readers_agree_on_the_incidents() -> None:
    job = job_with_failures(2)
    job.exit(339, "a", 300, 0, code=1)
    job.exit(340, "b", 300, 1, expected=True)
    job.fail(340, "a")
    job.at(340, JobFinished("first", "failed", "a failed", root_worker="a"))
    report = job.report()
    causes = [incident["cause"] for incident in report["incidents"]]
    assert causes == ["b failed", "b failed", "a failed"]

    status = reporting.report(job.status)
    assert status.failure.error == job.status.failures.root.description == causes[-1]
    assert {node.node: node.restarts for node in status.nodes} == {
        node["node"]: node["failures"] for node in report["nodes"]
    }

    spec, *events = (event for _, event in job.log)
    printed = [line for line in console_lines(*events, spec=spec) if "root cause" in line]
    assert printed == [f"root cause: {cause}" for cause in causes]
    assert "2 restarts" in summary_lines(job.launcher_status, "failed", "")[0]
    assert f"{report['goodput']:.1%}" in goodput_line(job.launcher_status)

    view = View(Status("j"))
    alerts = set()
    for seq, (time, event) in enumerate(job.log, 1):
        decision = decide(view, ReducerInput("j", event, time, seq, broker_time=1000 + time))
        alerts |= {publication.event for publication in decision.publications}
    assert {alert.reason for alert in alerts if alert.alert == "worker-failed"} == set(causes)
    assert view.report() == report
    assert list(snapshot(view, None)["worlds"]) == [
        str(world.generation) for world in status.worlds
    ]

    metrics = {
        metric.name: metric.samples for metric in Sources(lambda: {"j": view}, None).collect()
    }
    assert sum(sample.value for sample in metrics["reknit_worker_failures"]) == len(causes)
    lost = {sample.labels["phase"]: sample.value for sample in metrics["reknit_lost_seconds"]}
    assert lost == {phase["phase"]: phase["seconds"] for phase in report["phases"][1:]}


def test_memory_is_bounded_when_nodes_keep_arriving_under_new_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("reknit.job.status.cluster.MAX_DEPARTED_NODES", 5)
    monkeypatch.setattr("reknit.job.status.failures.MAX_FAILURES", 6)
    job = Job("ring")
    for time in range(50):
        name = f"spot{time}"
        job.at(
            time,
            AgentJoined(name, "first", name, 1, 1),
            WorkerExited(name, 1, name, 1, -9),
            AgentLeft(name),
        )
        job.world(time, "a", removed=(name,))
    status = job.status
    for kept in (
        status.nodes,
        status.workers,
        status.lost,
        status.failures.all,
        status.failures.exited,
    ):
        assert len(kept) <= 8
    assert status.failures.root.worker == "spot0"


def test_failure_that_ends_a_run_is_traced_once_even_if_the_job_resumes() -> None:
    job = training_job()
    for node in "ab":
        job.exit(120, node, 100, 1, code=1)
    job.fail(121, "a")
    job.at(122, JobFinished("first", "failed", "a failed"))
    job.submit(200, "second", first_run="first")
    job.start(202, setup=(210, 0), restore=(210, 100), first_step=(220, 101))

    view = View(Status("j"))
    traces = []
    for seq, (time, event) in enumerate(job.log, 1):
        decision = decide(view, ReducerInput("j", event, time, seq, broker_time=1000 + time))
        traces += [(time, each.name) for each in decision.actions]
    assert view.status.timeline.runs == ["first", "second"]
    assert traces == [(122, "recovery/first/1")]
