"""Runs the numerical checks of a rank, follows a replay, and reports the findings to the agent."""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from reknit.checkpoint.description import Description
from reknit.events.numerics import FaultOutcome, NumericalFault
from reknit.worker.process import agent_channel
from reknit.worker.process.metrics import recorder
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items

from .fault_reporter import FaultReporter
from .origin import has_non_finite_gradients
from .replay import FaultReplay
from .training_checks import TrainingChecks


class NumericalGuard:
    """Checks a state for non-finite values and diverged DDP replicas before it is saved.

    By default, a fault causes a rollback. With ``--on-numerical-fault alert``, the ``roll_back_*``
    methods only report the fault and return, so that the faulty state is saved.

    A *training* is an outermost ``state.loop()`` or one call of a Trainer.

    An *attempt* lasts from one start of the ranks to the next restart. To roll back, a rank reports
    the fault and blocks until its agent kills it. The training thread calls the methods in this
    order. Those with a star are collective, and do not return if a fault ends the attempt::

        start_training()
        on_snapshot() with the initial step, and resume() if a state was restored
        for each step:
            record_batch(), step_starts()
            check_replayed_step() *
            if needs_early_check() on any rank: roll_back_if_non_finite() *
            before saving accumulated gradients: has_finite_gradients() *
            for a snapshot: scan_tensors(), roll_back_if_faulty() *, annotate(), on_snapshot()
        end_replay_if_passed() after the snapshot of the final state
        end_training()
        end_replay() when the script has completed

    :meth:`scan_tensors` stores this rank's findings, and :meth:`roll_back_if_faulty` combines
    those of all ranks. They are separate, because after a ``break``, the ranks cannot communicate
    until the next training starts. :meth:`roll_back_if_locally_faulty` covers that interval.

    A fault normally ends the attempt. The next attempt is a *replay*: it resumes from the latest
    good state, and :meth:`check_replayed_step` checks every step. Either the fault recurs, or
    :meth:`end_replay` reports that it was transient.

    For example, a fault that was found after step 50 may stem from the code between steps 50 and
    51. Its replay therefore ends only when step 51 ends, when the script leaves its loop in that
    step, or when the final state of a training of 50 steps has passed the checks.

    Args:
        group: The ranks.
        agent: The socket to the agent.
        attached: The agent's settings for this attempt, including the fault to replay.
        confirm_reads: Raises an error if a failed collective may have affected the values that were
            read.
        before_rollback: Called on all ranks before they report a finding that ends the attempt.

    Attributes:
        replay: The replay that is in progress, if any.
        good_step: The step of the latest saved state, which is good unless the job only alerts.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        attached: agent_channel.Attached,
        *,
        confirm_reads: Callable[[], None],
        before_rollback: Callable[[], None],
    ) -> None:
        self._group = group
        self._reporter = FaultReporter(agent, before_rollback)
        self._confirm_reads = confirm_reads
        self._only_alerts = attached.on_numerical_fault == "alert"
        fault = attached.numerical_checks.replay
        self.replay = None if fault is None else FaultReplay(fault)
        # These checks have no items until `start_training`.
        self._training = TrainingChecks(
            Items({}), group, compares_replicas=attached.numerical_checks.compare_replicas
        )

        self.good_step = 0
        # Whether `roll_back_if_non_finite` has run since `good_step` last changed.
        self._has_checked_since_snapshot = False
        # The first tensor of this rank that was unexpectedly non-finite in the latest
        # `scan_tensors`.
        self._scanned_suspect: str | None = None
        # The result of the latest `roll_back_if_faulty` on all ranks, which `annotate` saves. Only
        # a job that alerts instead of rolling back continues with the value False.
        self._is_finite = True

    def start_training(self, items: Items) -> None:
        """Continue with the items of another training."""
        self._training = self._training.for_next_training(items)
        if self.replay is not None:
            self.replay.start_tracing(items)

    def end_training(self) -> None:
        """Release the items, but keep the findings of the latest :meth:`scan_tensors`."""
        if self.replay is not None:
            self.replay.stop_tracing()
        self._training.release_items()

    def disable_skip_advice(self) -> None:
        """Stop suggesting ``--skip-steps``, which the current training does not support."""
        self._training.can_skip_steps = False

    def on_snapshot(self, step: int) -> None:
        """Record that a rollback would return to the state after ``step``."""
        if step != self.good_step:
            self.good_step = step
            self._has_checked_since_snapshot = False

    def resume(self, saved: Description) -> None:
        """Continue the checks of a saved state."""
        self._training.finite.resume(saved)

    def annotate(self, description: Description) -> Description:
        """Add the result of the latest :meth:`roll_back_if_faulty` to a snapshot's description."""
        return msgspec.structs.replace(
            description, tolerated=self._training.finite.tolerated, is_finite=self._is_finite
        )

    def step_starts(self) -> None:
        """Prepare the checks of a step, after any saved state has been restored."""
        self._training.ensure_baseline()
        if self.replay is not None:
            self.replay.step_starts()

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        """During a replay, examine a batch before the script can modify it."""
        if self.replay is not None:
            self.replay.record_batch(batch, samples)

    def is_replaying(self, step: int) -> bool:
        """Return whether a replay has further steps to repeat after ``step``."""
        return self.replay is not None and self.replay.has_steps_after(step)

    def check_replayed_step(self, step: int) -> None:
        """In a replay, check a step for the replayed kind of fault. Otherwise, do nothing."""
        # The code that followed the previous step has now been repeated too.
        self.end_replay_if_passed(step - 1)
        if self.replay is None:
            return
        if self.replay.fault.kind == "replicas-differ":
            self._training.read_replicas(cached_checksums={})
            self._compare_replicas(step)
        else:
            self._handle_suspects(step, self._training.find_suspect())

    def end_replay_if_passed(self, step: int) -> None:
        """End a replay if ``step``, which has passed the checks, is at least that of the fault."""
        if self.replay is not None and not self.replay.has_steps_after(step):
            self.end_replay()

    def end_replay(self) -> None:
        """Report that the replayed fault, if there is one, was transient."""
        if self.replay is not None:
            self._close_replay("transient", self.replay.fault)

    def has_finite_gradients(self) -> bool:
        """Return whether the accumulated gradients are finite on all ranks. This is collective."""
        return self._group.is_true_on_all(not has_non_finite_gradients(self._training.items))

    def needs_early_check(self) -> bool:
        """Return whether a non-finite logged loss calls for a check before the next snapshot.

        Such a loss can be harmless, as when a gradient scaler skips the step. To limit the cost, it
        causes at most one check between two snapshots.
        """
        loss = recorder.latest().get("loss")
        if loss is None or math.isfinite(loss.value):
            return False
        return not self._has_checked_since_snapshot

    def roll_back_if_non_finite(self, step: int) -> None:
        """Check for non-finite values between two snapshots."""
        self._has_checked_since_snapshot = True
        self._handle_suspects(step, self._training.find_suspect())

    def scan_tensors(self, cached_checksums: Mapping[Any, int]) -> None:
        """Examine this rank's tensors, and store the findings. This does not communicate.

        Args:
            cached_checksums: Any current checksums that the caller has, by ``capture.identity``.
        """
        self._scanned_suspect = self._training.find_suspect()
        if self._training.compares_replicas:
            self._training.read_replicas(cached_checksums)

    def roll_back_if_faulty(self, step: int) -> None:
        """End the attempt if the latest :meth:`scan_tensors` has found a fault on any rank."""
        suspect = self._handle_suspects(step, self._scanned_suspect)
        self._is_finite = suspect is None
        if self._training.compares_replicas:
            self._compare_replicas(step)

    def roll_back_if_locally_faulty(self, step: int) -> None:
        """End the attempt if the latest :meth:`scan_tensors` found non-finite values on this rank.

        This is not collective. ``step`` is the unfinished step in which the script left its loop.
        """
        self._confirm_reads()
        self.end_replay_if_passed(step - 1)
        if self._scanned_suspect is None:
            return
        skip_steps = None
        if self.replay is not None:
            skip_steps = self.replay.steps_to_skip(step, can_skip=self._training.can_skip_steps)
        fault = NumericalFault(
            "non-finite", step, self.good_step, self._scanned_suspect, skip_steps=skip_steps
        )
        self._handle_fault(fault, on_all_ranks=False)

    def _handle_suspects(self, step: int, local_suspect: str | None) -> str | None:
        """End the attempt if any rank has a suspect tensor. This is collective.

        Returns:
            None, or the name of the first suspect tensor if the job only alerts.
        """
        # A failed collective leaves arbitrary values, which must not be reported as a fault.
        self._confirm_reads()
        tensor: str | None = self._group.first(local_suspect, str)
        if self.replay is not None:
            # This updates the evidence that `with_origin` gathers.
            self.replay.step_completed(step, is_state_good=tensor is None)
        if tensor is not None:
            fault = NumericalFault("non-finite", step, self.good_step, tensor)
            if self.replay is not None:
                fault = self.replay.with_origin(
                    fault, self._group, can_skip=self._training.can_skip_steps
                )
            self._handle_fault(fault)
        return tensor

    def _compare_replicas(self, step: int) -> None:
        """Handle any difference in the DDP parameters that were last read. This is collective."""
        self._confirm_reads()
        difference = self._training.replicas.compare()
        if difference is None:
            return
        fault = NumericalFault(
            "replicas-differ", step, self.good_step, difference.tensor, rank=difference.rank
        )
        self._handle_fault(fault)

    def _handle_fault(self, fault: NumericalFault, *, on_all_ranks: bool = True) -> None:
        """Report a fault, and block until the agent kills this rank.

        This returns only if the job merely alerts, or if the replicas differ again in a replay.
        Such a difference is reproducible, so the replicas are no longer compared.
        """
        has_recurred = self.replay is not None and self.replay.fault.kind == fault.kind
        if self._only_alerts:
            self._reporter.alert_once(fault)
        elif has_recurred and fault.kind == "replicas-differ":
            self._training.compares_replicas = False
            self._close_replay("recurred", fault)
        else:
            outcome: FaultOutcome = "recurred" if has_recurred else "detected"
            self._reporter.end_attempt(outcome, fault, on_all_ranks=on_all_ranks)

    def _close_replay(self, outcome: FaultOutcome, fault: NumericalFault) -> None:
        """Report the outcome of the replay, and continue with normal training."""
        assert self.replay is not None
        self._reporter.send(outcome, fault)
        self.replay.stop_tracing()
        self.replay = None
