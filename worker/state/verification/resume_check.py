"""Records digests of steps, compares them after a restart, and runs ``--test-resume``."""

from __future__ import annotations

import dataclasses
import enum
import socket
import time
from contextlib import suppress
from typing import NoReturn

import msgspec
import torch

from reknit._utils.errors import StateError
from reknit.config.child_process_env import RunContext
from reknit.events import ResumeChecked
from reknit.worker.process import agent_channel
from reknit.worker.state.declared.items import Items
from reknit.worker.state.group import Group
from reknit.worker.state.saved import SavedState
from reknit.worker.state.snapshots.parts import StepDigests

from . import conditions, step_digests
from . import verdict as verification
from .resume_test_schedule import ResumeTestSchedule
from .verdict import Comparison, Condition, Trace

TESTED_STEPS = 24
"""Steps that a resume test repeats. Code that runs every ten steps runs at least twice in them."""

_NO_BATCH = 0
"""The batch digest of a step that has fetched no batch."""

_VERDICT_PREFIXES = {
    "verified": "resume verified",
    "differs": "warning: resume differs",
    "nondeterministic": "resume is nondeterministic",
    "inconclusive": "resume check is inconclusive",
    "not compared": "resume partly checked",
}


class Conclusion(enum.Enum):
    """What the caller of :meth:`ResumeCheck.conclude` must do next."""

    CONTINUE = enum.auto()
    NEEDS_REPLAY = enum.auto()  # Call `ResumeCheck.restart`.


class _Phase(enum.Enum):
    """What the check does with the current steps. A restart precedes each of the two replays."""

    IDLE = enum.auto()
    COMPARING = enum.auto()  # After an ordinary resume.
    RECORDING_TEST = enum.auto()
    FIRST_REPLAY = enum.auto()
    SECOND_REPLAY = enum.auto()  # Only if the first replay was not verified.


@dataclasses.dataclass(slots=True)
class _Traces:
    """The digests from each execution of the compared steps."""

    original: Trace = dataclasses.field(default_factory=dict)
    # This exists only during a test's second replay.
    first_replay: Trace | None = None
    # The digests of this attempt.
    current: dict[int, StepDigests] = dataclasses.field(default_factory=dict)

    def compare(self) -> Comparison:
        if self.first_replay is None:
            return verification.compare(self.original, self.current)
        return verification.compare(self.original, self.first_replay, self.current)


class ResumeCheck:
    """Compares the steps that are repeated after a restart with the original steps.

    After a failure, only the steps for which digests happen to exist are compared. A *resume test*
    instead takes a snapshot, records each of the following steps, and restarts the ranks. If the
    replay differs, it restarts them once more, to find out whether the script is deterministic at
    all. The agents keep the records between the attempts.

    The methods :meth:`start`, :meth:`conclude` and :meth:`restart` are collective.

    Attributes:
        digest_seconds: The time that the latest recorded step spent on its digests.
        last_step: The step after which :meth:`conclude` is due, or None while the check is idle.
    """

    def __init__(
        self,
        items: Items,
        group: Group,
        agent: socket.socket,
        attached: agent_channel.Attached,
        context: RunContext,
    ) -> None:
        self._items = items
        self._group = group
        self._agent = agent
        self._attached = attached
        self._run = context.run
        self._command_conditions = conditions.of_command(context.job) if group.rank == 0 else {}
        self._saved_conditions: dict[str, str] = {}
        self._resumed_step = 0
        self._is_resized = False
        # Whether any rank has recorded a step after the resumed state.
        self._has_record = False
        self._phase = _Phase.IDLE
        self._traces = _Traces()
        # The digest of the current step's batch.
        self._batch_digest = _NO_BATCH
        self._batch_seconds = 0.0
        self._reported_difference: str | None = None
        self._has_differed = False
        self._schedule = ResumeTestSchedule(group, agent, attached)
        # The test whose steps are running.
        self._test: agent_channel.ResumeTest | None = None
        # The test that has caused this attempt.
        self._restarted_for: agent_channel.ResumeTest | None = None

        self._is_data_order_checked = False
        self._accepted_changes: set[Condition] = set()
        self._caveat: str | None = None
        self.digest_seconds = 0.0
        self.last_step: int | None = None

    @property
    def is_testing(self) -> bool:
        """Whether a resume test is running, during which its snapshot must remain the latest."""
        return self._test is not None

    @property
    def awaits_verdict(self) -> bool:
        """Whether this attempt has resumed outside a test, and has no verdict yet."""
        return self._phase is _Phase.COMPARING

    def ends_with_loop(self, step: int) -> bool:
        """Return whether :meth:`conclude` is due because a loop has ended after ``step``."""
        belongs_to_next_loop = self._has_record and step == self._resumed_step
        return self._phase is not _Phase.IDLE and not belongs_to_next_loop

    def note_change(self, condition: Condition) -> None:
        """Record a condition that the user has changed since the state was saved."""
        self._accepted_changes.add(condition)

    def note_caveat(self, caveat: str) -> None:
        """Record a possible effect of this resume that the digests cannot show."""
        self._caveat = caveat

    def note_data_order_checked(self) -> None:
        """Record that the samples that this rank has skipped are those that it had consumed."""
        self._is_data_order_checked = True

    def conditions(self) -> dict[str, str]:
        """Return the value of ``Description.conditions`` for this rank."""
        return self._command_conditions | conditions.of_platform(self._items.device())

    def use(self, items: Items) -> None:
        """Continue with the items of another training. This is not collective."""
        self._items = items

    def start(self, saved: SavedState | None, original: Trace) -> None:
        """Prepare the comparison for this attempt.

        Args:
            saved: The state that the ranks resume from, if any.
            original: The steps that this rank has recorded after that state.
        """
        if saved is not None:
            self._phase = _Phase.COMPARING
            self._resumed_step = saved.step
            self._is_resized = saved.resized
            self._saved_conditions = saved.description.conditions
            self._traces.original = {} if saved.resized else original
            (last_recorded,) = self._group.maximum([max(self._traces.original, default=saved.step)])
            self._has_record = last_recorded > saved.step
            # Without a record, the verdict follows the first step, when the loops have run their
            # checks.
            self.last_step = max(int(last_recorded), saved.step + 1)
        if self._attached.test_resume or self._attached.test_resume_at is not None:
            self._continue_tests()

    def _continue_tests(self) -> None:
        """Agree on the plan of the tests, and replay the test that has caused this restart."""
        test = self._schedule.resume(self._resumed_step, is_resized=self._is_resized)
        if test is None:
            return

        traces = [
            {step: StepDigests(*digests) for step, digests in trace.items()}
            for trace in test.traces
        ]
        self._test = test
        self._restarted_for = test
        self._traces.original = traces[0]
        if len(traces) == 1:
            self._phase = _Phase.FIRST_REPLAY
        else:
            self._phase = _Phase.SECOND_REPLAY
            self._traces.first_replay = traces[1]
        self.last_step = max(self._traces.original)

    def step_completed(self, step: int, *, is_later_epoch: bool) -> None:
        """Advance the plan of the resume tests. All ranks must pass the same arguments."""
        self._schedule.step_completed(step, is_later_epoch=is_later_epoch)
        if self._test is not None and self._schedule.plan.after_test(self._test.step).is_due(step):
            self.last_step = step  # A short script could otherwise end before its next test.

    def is_test_due(self, step: int) -> bool:
        """Return whether the ranks should take the snapshot of a resume test."""
        return self._phase is _Phase.IDLE and self._schedule.plan.is_due(step)

    def start_test(self, step: int) -> None:
        """Start to record the steps of a resume test.

        The ranks have just taken a snapshot after ``step``.
        """
        self._end_comparison()
        self._phase = _Phase.RECORDING_TEST
        self._test = self._schedule.create_test(step)
        self.last_step = step + TESTED_STEPS

    def needs(self, step: int) -> bool:
        """Return whether the comparison needs the digests of a step."""
        return self.is_testing or step in self._traces.original

    def record_batch(self, batch: object) -> None:
        """Compute the digest of a step's batch, before the script can modify it."""
        start_time = time.monotonic()
        self._batch_digest = step_digests.of_value(batch)
        self._batch_seconds = time.monotonic() - start_time

    def record_step(self, step: int) -> StepDigests:
        """Compute and return the digests of the step that has just ended."""
        start_time = time.monotonic()
        digests = step_digests.of_step(self._items, self._batch_digest)
        # A step that fetches no batch must not depend on which earlier steps were recorded.
        self._batch_digest = _NO_BATCH
        self.digest_seconds = time.monotonic() - start_time + self._batch_seconds
        if self.needs(step):
            self._traces.current[step] = digests
        return digests

    def report_difference(self, reason: str) -> None:
        """Add a difference that the digests may not show to the next verdict.

        Only the first one is published.
        """
        if self._reported_difference is None and not self._has_differed:
            self._reported_difference = reason

    def has_mismatch(self) -> bool:
        """Return whether this rank already knows that the resume differs."""
        if self._reported_difference is not None:
            return True
        if self.is_testing or not self._traces.current:
            return False
        return verification.is_conclusive(
            self._compare(), deterministic_kernels=self._has_deterministic_kernels()
        )

    def conclude(self) -> Conclusion:
        """End the comparison and publish its verdict, unless a resume test needs a replay first.

        Raises:
            StateError: If the resume differs, and the job must stop for that reason.
        """
        test = self._test
        comparisons: list[Comparison] = self._group.all_gather(self._compare(), Comparison)
        # A test need not allow for nondeterministic kernels, because its second replay detects
        # them.
        is_deterministic = test is not None or self._has_deterministic_kernels()
        verdict = verification.verdict(
            comparisons, deterministic_kernels=is_deterministic, resized=self._is_resized
        )

        has_report = any(comparison.reported_difference is not None for comparison in comparisons)
        if test is not None and not has_report:
            # The loop has ended after the snapshot, so the next loop starts the test again.
            if not self._traces.current:
                self._end_comparison()
                return Conclusion.CONTINUE
            if self._phase is _Phase.RECORDING_TEST:
                return Conclusion.NEEDS_REPLAY
            if self._phase is _Phase.FIRST_REPLAY and verdict.outcome != "verified":
                return Conclusion.NEEDS_REPLAY
            self._schedule.test_completed(test)

        self._end_comparison()
        self._reported_difference = None
        self._has_differed = verdict.outcome == "differs"
        compared_steps = max(comparison.compared for comparison in comparisons)
        self._publish(verification.with_caveat(verdict, self._caveat), compared_steps)
        return Conclusion.CONTINUE

    def restart(self) -> NoReturn:
        """Pass the records of a test to the agent, which kills this rank as a failure would."""
        assert self._test is not None
        traces = [dict(trace) for trace in (self._traces.original, self._traces.current) if trace]
        test = msgspec.structs.replace(self._test, traces=traces)
        self._group.report(
            f"resume test: restarting the ranks to repeat the steps after step {test.step}"
        )
        self._group.exit_barrier()
        agent_channel.send(self._agent, agent_channel.ResumeTestProgress(self._schedule.plan, test))
        while True:
            agent_channel.receive(self._agent)

    def _compare(self) -> Comparison:
        comparison = self._traces.compare()
        changed = verification.changed_conditions(self._saved_conditions, self.conditions())
        return msgspec.structs.replace(
            comparison,
            reported_difference=self._reported_difference,
            is_data_order_checked=self._is_data_order_checked,
            changed=changed | self._accepted_changes,
        )

    def _end_comparison(self) -> None:
        self._phase = _Phase.IDLE
        self._traces = _Traces()
        self._test = None
        self.last_step = None

    def _publish(self, verdict: verification.ExplainedVerdict, compared_steps: int) -> None:
        """Announce a verdict, and raise ``StateError`` if it must stop the job."""
        test = self._restarted_for
        self._group.report(f"{_VERDICT_PREFIXES[verdict.outcome]}: {verdict.detail}")
        if self._group.rank == 0:
            event = ResumeChecked(
                run=self._run,
                generation=self._attached.generation,
                step=self._resumed_step,
                verdict=verdict.outcome,
                detail=verdict.detail,
                test=test is not None,
                compared_steps=compared_steps,
                tests_later_epoch=test is not None and test.is_later_epoch,
            )
            with suppress(OSError):
                agent_channel.send(self._agent, agent_channel.ResumeCompared(event))

        is_mismatch_fatal = test is not None or self._attached.on_resume_mismatch == "stop"
        if verdict.outcome == "differs" and is_mismatch_fatal:
            self._group.exit_barrier()  # Rank 0 must have sent the event before another rank exits.
            cause = "--on-resume-mismatch stop" if test is None else "a resume test"
            raise StateError(
                f"the resume after step {self._resumed_step} differs, and {cause} stops the job "
                "in that case",
                hint="declare the missing state, and check the result with --test-resume",
            )

    def _has_deterministic_kernels(self) -> bool:
        if self._items.device() is None:
            return True
        if torch.backends.cudnn.benchmark:
            return False  # cuDNN selects kernels by timing them, so a new process may use others.
        is_enforced = not torch.is_deterministic_algorithms_warn_only_enabled()
        return torch.are_deterministic_algorithms_enabled() and is_enforced
