"""The part of a job's status that only restart mode has."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec import structs

from reknit.events import (
    Event,
    FaultKind,
    GrowthDeferred,
    History,
    HistoryChanged,
    LastStepReported,
    LossSpike,
    LossSpikesChanged,
    MilestoneReached,
    NodeJudged,
    NodeProgress,
    NumericalFaultReported,
    ResumeChecked,
    SizeLimited,
    SizeLimits,
    WorkerFailed,
    WorldChanged,
    merge_metrics,
)
from reknit.job.run import history, sizes
from reknit.job.run.history import describe_report


@dataclass
class ResumeVerdicts:
    """The results of comparing the steps that were repeated after a resume with the originals."""

    mismatch: ResumeChecked | None = None  # The first of the most serious differences.
    tests: tuple[ResumeChecked, ...] = ()  # From `--test-resume` and `--test-resume-at`.
    inconclusive: ResumeChecked | None = None
    unverified: ResumeChecked | None = None  # Nondeterministic or not compared.

    def add(self, check: ResumeChecked) -> None:
        """Record a further comparison."""
        is_most_serious = self.mismatch is None or check.severity > self.mismatch.severity
        if check.verdict == "differs" and is_most_serious:
            self.mismatch = check
        if check.test:
            # A difference that is found after the repeated steps replaces the verdict of its test.
            self.tests = (*(test for test in self.tests if test.step != check.step), check)
        elif check.verdict == "inconclusive":
            self.inconclusive = check
        elif check.verdict not in ("verified", "differs"):
            self.unverified = check

    @property
    def decisive_test(self) -> ResumeChecked | None:
        """The latest resume test that was not verified, or else the latest test."""
        return max(
            self.tests, key=lambda test: (test.verdict != "verified", test.step), default=None
        )


@dataclass
class NumericalFaults:
    """The non-finite values and differing replicas that a run in restart mode has found."""

    latest: dict[FaultKind, NumericalFaultReported] = field(default_factory=dict)
    rollbacks: int = 0  # An operator's rollbacks do not count.
    ended_attempt: int | None = None  # The latest attempt that a fault has ended.

    def add(self, report: NumericalFaultReported) -> None:
        """Record a report. Only the first report that ends an attempt counts."""
        if self.ended_attempt is not None and report.generation <= self.ended_attempt:
            return
        self.latest[report.fault.kind] = report
        if report.outcome == "detected":
            self.rollbacks += 1
        if report.ends_attempt:
            self.ended_attempt = report.generation

    def on_history_changed(self, rollback_to: int | None) -> None:
        """Drop the faults that an operator's rollback or skip makes obsolete.

        The request replaces the automatic recovery from any fault that has ended an attempt. A
        rollback also undoes the ignored faults of later steps.
        """
        for kind, report in list(self.latest.items()):
            is_undone = rollback_to is not None and report.fault.step > rollback_to
            if report.ends_attempt or (report.outcome == "ignored" and is_undone):
                del self.latest[kind]

    def summarize(self) -> list[str]:
        """Return a line for the latest fault of each kind."""
        return [describe_report(report) for report in self.latest.values()]


@dataclass
class RestartStatus:
    """What the ranks report, why their attempts have ended, and what limits the next attempt."""

    reported: NodeProgress = field(default_factory=NodeProgress)
    # For each metric, the lowest rank of this attempt that has reported it. The key None stands for
    # the step count.
    _reporters: dict[str | None, int] = field(default_factory=dict)
    last_step_generation: int | None = None  # The latest attempt that has reported its last step.

    failure: WorkerFailed | None = None  # The root cause of the latest failed attempt.
    recovery_generation: int | None = None  # The first attempt after `failure`.
    judgments: dict[str, NodeJudged] = field(default_factory=dict)  # The latest one, by node.

    size_limits: SizeLimits = field(default_factory=SizeLimits)
    size_limit_reason: str | None = None
    deferred_growth: GrowthDeferred | None = None

    history: History = field(default_factory=History)  # The rollbacks and the skipped steps.
    resumes: ResumeVerdicts = field(default_factory=ResumeVerdicts)
    numerical_faults: NumericalFaults = field(default_factory=NumericalFaults)
    loss_spikes: tuple[LossSpike, ...] = ()  # The spikes for which a checkpoint is retained.

    def apply(self, event: Event, run: str) -> None:  # noqa: C901
        """Apply an event of the current run."""
        self.history = history.with_event(self.history, run, event)
        self.size_limits = sizes.limits_after(self.size_limits, event, run)
        match event:
            case WorldChanged(mode="restart", size_limits=limits):
                if event.status == "running" and self.recovery_generation is None:
                    self.recovery_generation = event.generation
                self.size_limit_reason = None
                self.size_limits = structs.replace(
                    self.size_limits, failed=limits.failed, retry_at=limits.retry_at
                )
                self.reported = structs.replace(
                    self.reported, step_seconds=None, collective_rate=None
                )
                self._reporters.clear()
            case WorkerFailed() if event.is_root_cause or event.unattributed:
                self.failure = event
                self.recovery_generation = None
            case NodeJudged():
                self.judgments[event.node] = event
            case GrowthDeferred():
                self.deferred_growth = event
            case SizeLimited(generation=self.size_limits.generation):
                self.size_limit_reason = event.reason
            case MilestoneReached(milestone="restore", step=step):
                # The restore has undone the later steps, including their loss spikes.
                self.reported = structs.replace(self.reported, step=step)
                self.loss_spikes = tuple(spike for spike in self.loss_spikes if spike.step <= step)
            case LastStepReported():
                self.last_step_generation = max(event.generation, self.last_step_generation or 0)
                self.advance(event.step)
            case LossSpikesChanged():
                self.loss_spikes = event.spikes
            case ResumeChecked():
                self.resumes.add(event)
            case NumericalFaultReported():
                self.numerical_faults.add(event)
            case HistoryChanged():
                self.numerical_faults.on_history_changed(event.request.rollback_to)

    def advance(self, step: int | None) -> None:
        """Record that the ranks have reached a step, unless they are known to be further."""
        if step is not None and step >= (self.reported.step or 0):
            self.reported = structs.replace(self.reported, step=step)

    def on_progress(self, progress: NodeProgress, rank: int) -> None:
        """Take each value from the lowest rank that reports it. `rank` is the node's lowest."""

        def has_precedence(key: str | None) -> bool:
            self._reporters[key] = min(rank, self._reporters.get(key, rank))
            return self._reporters[key] == rank

        logged = {name: value for name, value in progress.metrics.items() if has_precedence(name)}
        previous = self.reported
        metrics = merge_metrics([logged, previous.metrics])
        if not has_precedence(None):
            self.reported = structs.replace(previous, metrics=metrics)
            return
        snapshot_step = previous.snapshot_step if progress.step is None else progress.snapshot_step
        self.reported = structs.replace(
            progress, step=previous.step, snapshot_step=snapshot_step, metrics=metrics
        )
        self.advance(progress.step)
