"""Compares the steps that are repeated after a restart or in ``--test-resume``.

If the ranks fail in step 105 and resume from a snapshot of step 100, they repeat steps 101 to 104.
Each step should reproduce its *digests*: the hashes of its batch, weights and random generators. A
*trace* maps steps to their digests, and the *verdict* is the result of the comparison on all ranks.

An *attempt* lasts from one start of the rank processes to the next restart. The *agent*, which
supervises the ranks of a node, outlives the attempts.
"""

from __future__ import annotations

import dataclasses
import enum
import socket
from typing import NoReturn

import msgspec
import torch

from reknit.config.child_process_env import RunContext
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.snapshots.saved import SavedState

from . import conditions
from . import verdict as verdicts
from .compared_steps import ComparedSteps, Phase
from .resume_test_schedule import ResumeTestSchedule
from .verdict import Comparison, Condition, Trace
from .verdict_publisher import VerdictPublisher

TESTED_STEPS = 24
"""Steps that a resume test repeats. Code that runs every ten steps runs at least twice in them."""


class Conclusion(enum.Enum):
    """What the caller of :meth:`ResumeCheck.conclude` must do next."""

    CONTINUE = enum.auto()
    NEEDS_REPLAY = enum.auto()  # Call `ResumeCheck.restart`.


@dataclasses.dataclass(frozen=True, slots=True)
class _ResumedState:
    """The state from which this attempt has started. The defaults describe a new run."""

    step: int = 0
    is_resized: bool = False
    # The command line, hardware and other factors at the time of the save, by `Condition` value.
    conditions: dict[str, str] = dataclasses.field(default_factory=dict)
    # Whether any rank has recorded a step after this state.
    has_trace: bool = False


@dataclasses.dataclass(slots=True)
class _Notes:
    """What other components have observed about the resume during this attempt."""

    is_data_order_checked: bool = False
    accepted_changes: set[Condition] = dataclasses.field(default_factory=set)
    caveat: str | None = None
    # A difference that awaits the next verdict. This is the only field that a verdict resets.
    reported_difference: str | None = None


class ResumeCheck:
    """Compares the steps that are repeated after a restart with the original steps.

    After a failure, only the steps for which digests happen to exist are compared. A *resume test*
    instead takes a snapshot, records each of the following steps, and restarts the ranks. If the
    replay differs, it restarts them once more, to find out whether the script is deterministic at
    all. The agents keep the traces between the attempts.

    The calls have this order, in which ``start``, ``conclude`` and ``restart`` are collective::

        start()
        after each step:
            add_digests(), if needs_digests()
            step_completed()
            conclude(), at last_step or if any rank has_mismatch()
            restart(), if the conclusion is NEEDS_REPLAY
            start_test(), after a snapshot, if is_test_due() or is_testing
        after a training loop:
            conclude() and restart() as above, if ends_with_loop() or any rank has_mismatch()

    The ``note_*`` methods and :meth:`report_difference` are local to a rank, and may be called in
    any phase. They take effect in the next verdict.

    Args:
        items: The script's declared state, which determines the rank's device.
        group: All ranks of the job.
        agent: The connection to this node's agent, which the caller owns.
        attached: The agent's settings for this attempt, and the progress of the tests.
        context: Identifies the job and the run.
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
        self._has_tests = attached.test_resume or attached.test_resume_at is not None
        self._schedule = ResumeTestSchedule(group, agent, attached)
        self._publisher = VerdictPublisher(group, agent, attached, context.run)
        self._command_conditions = conditions.of_command(context.job) if group.rank == 0 else {}

        self._resumed = _ResumedState()
        # The test that has caused this attempt. Unlike `_steps.test`, it remains set after its
        # verdict, so that a difference that is reported later also counts as a failure of the test.
        self._restarted_for: agent_channel.ResumeTest | None = None
        self._notes = _Notes()
        self._steps = ComparedSteps(Phase.IDLE)
        # Whether the latest verdict was "differs". Further reports would only repeat the warning.
        self._has_differed = False

    @property
    def last_step(self) -> int | None:
        """The step after which :meth:`conclude` is due, or None while the check is idle."""
        return self._steps.last_step

    @property
    def is_testing(self) -> bool:
        """Whether a resume test is running, during which its snapshot must remain the latest."""
        return self._steps.test is not None

    @property
    def awaits_verdict(self) -> bool:
        """Whether this attempt has resumed outside a test, and has no verdict yet."""
        return self._steps.phase is Phase.COMPARING

    def ends_with_loop(self, step: int) -> bool:
        """Return whether :meth:`conclude` is due because a loop has ended after ``step``."""
        # A script can run several training loops in sequence. If the ranks have resumed at the very
        # end of one, the recorded steps belong to the next, so the comparison must remain open.
        belongs_to_next_loop = self._resumed.has_trace and step == self._resumed.step
        return self._steps.phase is not Phase.IDLE and not belongs_to_next_loop

    def note_change(self, condition: Condition) -> None:
        """Record a condition that the user has changed since the state was saved."""
        self._notes.accepted_changes.add(condition)

    def note_caveat(self, caveat: str) -> None:
        """Record a possible effect of this resume that the digests cannot show."""
        self._notes.caveat = caveat

    def note_data_order_checked(self) -> None:
        """Record that the samples that this rank has skipped are those that it had consumed."""
        self._notes.is_data_order_checked = True

    def conditions(self) -> dict[str, str]:
        """Return this rank's command line and platform conditions, to be saved with the state."""
        return self._command_conditions | conditions.of_platform(self._items.device())

    def set_items(self, items: Items) -> None:
        """Continue with the items of another training. This is not collective."""
        self._items = items

    def start(self, saved: SavedState | None, original: Trace) -> None:
        """Prepare the comparison for this attempt.

        Args:
            saved: The state that the ranks resume from, if any.
            original: The steps that this rank has recorded after that state.
        """
        if saved is not None:
            self._start_comparison(saved, {} if saved.resized else original)
        if self._has_tests:
            self._continue_tests()  # The replay of a test replaces the ordinary comparison.

    def _start_comparison(self, saved: SavedState, original: Trace) -> None:
        (last_recorded,) = self._group.maximum([max(original, default=saved.step)])
        self._resumed = _ResumedState(
            step=saved.step,
            is_resized=saved.resized,
            conditions=saved.description.conditions,
            has_trace=last_recorded > saved.step,
        )
        # Without a trace, the verdict follows the first step. By then, the data loops have skipped
        # to their saved positions, and have reported any difference in the data order.
        last_step = max(int(last_recorded), saved.step + 1)
        self._steps = ComparedSteps(Phase.COMPARING, last_step, original=original)

    def _continue_tests(self) -> None:
        """Agree on the plan of the tests, and replay the test that has caused this restart."""
        test = self._schedule.resume(self._resumed.step, is_resized=self._resumed.is_resized)
        if test is None:
            return

        self._steps = ComparedSteps.replay_of(test)
        self._restarted_for = test

    def step_completed(self, step: int, *, is_later_epoch: bool) -> None:
        """Advance the plan of the resume tests. All ranks must pass the same arguments.

        If the next test is already due, this shortens the running one so that it ends at ``step``.
        A short script could otherwise end before its next test.
        """
        self._schedule.step_completed(step, is_later_epoch=is_later_epoch)
        test = self._steps.test
        if test is not None and self._schedule.is_next_test_due(test, step):
            self._steps.last_step = step

    def is_test_due(self, step: int) -> bool:
        """Return whether the ranks should take the snapshot of a resume test."""
        return self._steps.phase is Phase.IDLE and self._schedule.plan.is_due(step)

    def start_test(self, step: int) -> None:
        """Start to record the steps of a resume test.

        The ranks have just taken a snapshot after ``step``. A running test starts over, because a
        restart always resumes from the latest snapshot.
        """
        test = self._schedule.create_test(step)
        self._steps = ComparedSteps(Phase.RECORDING_TEST, step + TESTED_STEPS, test)

    def needs_digests(self, step: int) -> bool:
        """Return whether the comparison needs the digests of a step."""
        return self.is_testing or step in self._steps.original

    def add_digests(self, step: int, digests: StepDigests) -> None:
        """Keep the digests of the step that has just ended, if the comparison needs them."""
        if self.needs_digests(step):
            self._steps.current[step] = digests

    def report_difference(self, reason: str) -> None:
        """Add a difference that the digests may not show to the next verdict.

        Only the first one is published.
        """
        if self._notes.reported_difference is None and not self._has_differed:
            self._notes.reported_difference = reason

    def has_mismatch(self) -> bool:
        """Return whether this rank already knows that the resume differs."""
        if self._notes.reported_difference is not None:
            return True
        if self.is_testing or not self._steps.current:
            return False
        return verdicts.has_unexplained_difference(
            self._compare(), deterministic_kernels=self._has_deterministic_kernels()
        )

    def conclude(self) -> Conclusion:
        """End the comparison and publish its verdict, unless a resume test is incomplete.

        A test is incomplete if it needs a replay, or if it has recorded no step. A test that is
        still recording has nothing to compare, but a rank may have called ``report_difference``.

        Raises:
            StateError: If the resume differs, and the job must stop for that reason.
        """
        test = self._steps.test
        comparisons: list[Comparison] = self._group.all_gather(self._compare(), Comparison)
        # A test need not allow for nondeterministic kernels, because its second replay detects
        # them.
        is_deterministic = test is not None or self._has_deterministic_kernels()
        verdict = verdicts.verdict(
            comparisons, deterministic_kernels=is_deterministic, resized=self._resumed.is_resized
        )

        has_reported_difference = any(
            comparison.reported_difference is not None for comparison in comparisons
        )
        if test is None or has_reported_difference:
            # A reported difference needs no replay to confirm it. A test that it interrupts has
            # not completed, and remains in the plan.
            self._finish(verdict, comparisons)
            return Conclusion.CONTINUE
        return self._conclude_test(test, verdict, comparisons)

    def _conclude_test(
        self,
        test: agent_channel.ResumeTest,
        verdict: verdicts.ExplainedVerdict,
        comparisons: list[Comparison],
    ) -> Conclusion:
        """Postpone a test, request its next replay, or publish its final verdict."""
        if not self._steps.current:
            # The loop has ended directly after the test's snapshot, so no step was recorded. The
            # test remains in the plan, and the next loop starts it again.
            self._steps = ComparedSteps(Phase.IDLE)
            return Conclusion.CONTINUE
        if self._steps.needs_replay(verdict):
            return Conclusion.NEEDS_REPLAY

        self._schedule.test_completed(test)
        self._finish(verdict, comparisons)
        return Conclusion.CONTINUE

    def restart(self) -> NoReturn:
        """Pass the traces of a test to the agent, which kills this rank as a failure would.

        Call this only after :meth:`conclude` has returned ``NEEDS_REPLAY``.
        """
        assert self._steps.test is not None
        self._schedule.restart(self._steps.test, self._steps.traces_for_replay())

    def _finish(self, verdict: verdicts.ExplainedVerdict, comparisons: list[Comparison]) -> None:
        """Return to ``IDLE``, and then publish the verdict, which may raise ``StateError``."""
        self._steps = ComparedSteps(Phase.IDLE)
        self._notes.reported_difference = None
        self._has_differed = verdict.outcome == "differs"
        compared_steps = max(comparison.compared for comparison in comparisons)
        self._publisher.publish(
            verdicts.with_caveat(verdict, self._notes.caveat),
            resumed_step=self._resumed.step,
            compared_steps=compared_steps,
            test=self._restarted_for,
        )

    def _compare(self) -> Comparison:
        """Return this rank's comparison so far, including the notes of other components."""
        comparison = self._steps.compare()
        changed = verdicts.changed_conditions(self._resumed.conditions, self.conditions())
        return msgspec.structs.replace(
            comparison,
            reported_difference=self._notes.reported_difference,
            is_data_order_checked=self._notes.is_data_order_checked,
            changed=changed | self._notes.accepted_changes,
        )

    def _has_deterministic_kernels(self) -> bool:
        if self._items.device() is None:  # The rank trains on the CPU.
            return True
        if torch.backends.cudnn.benchmark:
            return False  # cuDNN selects kernels by timing them, so a new process may use others.
        is_enforced = not torch.is_deterministic_algorithms_warn_only_enabled()
        return torch.are_deterministic_algorithms_enabled() and is_enforced
