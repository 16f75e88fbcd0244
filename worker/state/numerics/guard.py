"""Runs the numerical checks of a rank, follows a replay, and reports the findings to the agent."""

from __future__ import annotations

import math
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from reknit.checkpoint.description import Description
from reknit.events.numerics import FaultKind, FaultOutcome, NumericalFault
from reknit.worker.process import agent_channel
from reknit.worker.process.metrics import recorder
from reknit.worker.state.declared.items import Items
from reknit.worker.state.group import Group

from . import rules
from .finite_check import FiniteCheck
from .origin import OriginTracer, has_non_finite_gradients
from .replay import FaultReplay
from .replica_check import ReplicaCheck


class NumericalGuard:
    """Keeps a suspect state from being saved. A check that requires a rollback does not return.

    :meth:`check`, :meth:`roll_back_if_faulty` and :meth:`step_completed` are collective.

    Before a snapshot, :meth:`read` examines this rank's tensors, and :meth:`roll_back_if_faulty`
    combines the findings of all ranks. The guard keeps the findings between these calls, because
    after a ``break``, the ranks cannot communicate until the next training starts.

    A fault normally ends the attempt. The next attempt is a *replay*: it resumes from the latest
    good state, and :meth:`step_completed` checks every step. Either the fault recurs, or
    :meth:`end_replay` reports that it was transient.

    Args:
        group: The ranks.
        agent: The socket to the agent.
        attached: The agent's reply to this rank.
        confirm_reads: Raises an error if a failed collective may have affected the values that were
            read.
        before_rollback: Called on all ranks before they report a finding that ends the attempt.

    Attributes:
        replay: The replay that is in progress, if any.
        good_step: The step of the latest saved state.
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
        self._agent = agent
        self._confirm_reads = confirm_reads
        self._before_rollback = before_rollback
        self._only_alerts = attached.on_numerical_fault == "alert"
        self._compares_replicas = attached.numerical_checks.compare_replicas
        # The kinds of faults that have been reported without a rollback.
        self._ignored_kinds: set[FaultKind] = set()
        self._has_checked_since_snapshot = False
        # The name of the first suspect tensor that the latest `read` has found on this rank.
        self._suspect_tensor: str | None = None
        # Whether no rank had a suspect tensor in the latest `roll_back_if_faulty`.
        self._is_finite = True
        fault = attached.numerical_checks.replay
        self.replay = None if fault is None else FaultReplay(fault)
        self.good_step = 0
        self.start_training(Items({}))

    def start_training(self, items: Items) -> None:
        """Continue with the items of another training."""
        self._items = items
        self._finite_check = FiniteCheck()
        self._replica_check = ReplicaCheck(self._group)
        self._has_baseline = False
        self._can_skip_steps = True
        if self.replay is not None:
            self.replay.start_tracing(items)

    def end_training(self) -> None:
        """Release the items, but keep the findings of the latest :meth:`read`."""
        if self.replay is not None:
            self.replay.stop_tracing()
        self._items = Items({})

    def disable_skip_advice(self) -> None:
        """Stop suggesting ``--skip-steps``, which the current training does not support."""
        self._can_skip_steps = False

    def on_snapshot(self, step: int) -> None:
        """Record that a rollback would return to the state after ``step``."""
        if step != self.good_step:
            self.good_step = step
            self._has_checked_since_snapshot = False

    def resume(self, saved: Description) -> None:
        """Continue the checks of a saved state."""
        self._finite_check.resume(saved)

    def annotate(self, description: Description) -> Description:
        """Add the result of the latest check to the description of a snapshot."""
        return msgspec.structs.replace(
            description, tolerated=self._finite_check.tolerated, is_finite=self._is_finite
        )

    def step_starts(self) -> None:
        """Prepare the checks of a step, after any saved state has been restored."""
        self._ensure_baseline()
        if self.replay is not None and self.replay.tracer is not None:
            self.replay.tracer.watch()

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        """During a replay, examine a batch before the script can modify it."""
        if self._tracer is not None:
            self._tracer.record_batch(batch, samples)

    def is_replaying(self, step: int) -> bool:
        """Return whether a replay has further steps to repeat after ``step``."""
        return self.replay is not None and self.replay.has_steps_after(step)

    def step_completed(self, step: int) -> None:
        """Check a repeated step, only for the kind of fault that has caused the replay."""
        # The code between two steps may have caused the fault, so the replay lasts into the
        # following step.
        self.end_replay_if_passed(step - 1)
        if self.replay is None:
            return
        if self.replay.fault.kind == "replicas-differ":
            self._ensure_baseline()
            self._replica_check.read(self._items, {})
            self._check_replicas(step)
        else:
            self._check_finite(step, self._find_suspect())

    def end_replay_if_passed(self, step: int) -> None:
        """End a replay if ``step``, which has passed the checks, is at least that of the fault."""
        if self.replay is not None and not self.replay.has_steps_after(step):
            self.end_replay()

    def end_replay(self) -> None:
        """Report that the replayed fault, if there is one, was transient."""
        if self.replay is not None:
            self._send("transient", self.replay.fault)
            self.replay.stop_tracing()
            self.replay = None

    def has_finite_gradients(self) -> bool:
        """Return whether the accumulated gradients are finite on all ranks. This is collective."""
        return self._group.is_true_on_all(not has_non_finite_gradients(self._items))

    def needs_early_check(self) -> bool:
        """Return whether the logged loss is not finite.

        Since that may be harmless, it counts once per snapshot.
        """
        loss = recorder.latest().get("loss")
        if loss is None or math.isfinite(loss.value):
            return False
        return not self._has_checked_since_snapshot

    def check(self, step: int) -> None:
        """Check for non-finite values between two snapshots."""
        self._has_checked_since_snapshot = True
        self._check_finite(step, self._find_suspect())

    def read(self, cached_checksums: Mapping[Any, int]) -> None:
        """Examine this rank's tensors, reusing checksums by each tensor's identity."""
        self._suspect_tensor = self._find_suspect()
        if self._compares_replicas:
            self._replica_check.read(self._items, cached_checksums)

    def roll_back_if_faulty(self, step: int) -> None:
        """Return if the state that all ranks have read may be saved, or else end the attempt."""
        self._is_finite = self._check_finite(step, self._suspect_tensor)
        if self._compares_replicas:
            self._check_replicas(step)

    def roll_back_if_locally_faulty(self, step: int) -> None:
        """End the attempt if this rank has read non-finite values, without any collective."""
        self._confirm_reads()
        self.end_replay_if_passed(step - 1)
        if self._suspect_tensor is None:
            return
        skip_steps = self._steps_to_skip(step)
        fault = NumericalFault(
            "non-finite", step, self.good_step, self._suspect_tensor, skip_steps=skip_steps
        )
        self._handle_fault(fault, on_all_ranks=False)

    @property
    def _tracer(self) -> OriginTracer | None:
        return None if self.replay is None else self.replay.tracer

    def _find_suspect(self) -> str | None:
        self._ensure_baseline()
        return self._finite_check.find_suspect(self._items)

    def _steps_to_skip(self, step: int) -> tuple[int, int] | None:
        """Return the range to suggest for ``--skip-steps``, if a replay has found the step."""
        if self._tracer is None or not self._can_skip_steps:
            return None
        return step, step

    def _ensure_baseline(self) -> None:
        if not self._has_baseline:
            self._has_baseline = True
            self._finite_check.record_baseline(self._items)
            if self._compares_replicas:
                self._replica_check.record_baseline(self._items)

    def _check_finite(self, step: int, local_suspect: str | None) -> bool:
        """Handle the suspect tensor of any rank as a fault, and return whether there was none."""
        # A rank whose collective has failed raises here, so that no rank reports the resulting
        # values.
        self._confirm_reads()
        tensor = self._group.first(local_suspect, str)
        is_finite = tensor is None
        if self._tracer is not None:
            self._tracer.step_completed(step, is_state_good=is_finite)
        if not is_finite:
            fault = NumericalFault("non-finite", step, self.good_step, tensor)
            self._handle_fault(self._with_origin(fault))
        return is_finite

    def _with_origin(self, fault: NumericalFault) -> NumericalFault:
        """In a replay, add the step, rank and samples that caused a fault. This is collective."""
        if self._tracer is None:
            return fault
        evidence = self._group.all_gather(self._tracer.evidence, rules.OriginEvidence | None)
        step, rank = rules.find_origin(evidence, fault.step)
        samples = () if rank is None else evidence[rank].samples
        return msgspec.structs.replace(
            fault, step=step, rank=rank, samples=samples, skip_steps=self._steps_to_skip(step)
        )

    def _check_replicas(self, step: int) -> None:
        self._confirm_reads()
        difference = self._replica_check.compare()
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
            if fault.kind not in self._ignored_kinds:
                self._ignored_kinds.add(fault.kind)
                self._send("ignored", fault)
            return
        if has_recurred and fault.kind == "replicas-differ":
            self._compares_replicas = False
            self.replay = None
            self._send("recurred", fault)
            return

        for stream in (sys.stdout, sys.stderr):
            # The script may have replaced or closed it.
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        if on_all_ranks:
            self._before_rollback()
        outcome: FaultOutcome = "recurred" if has_recurred else "detected"
        self._send(outcome, fault)

        # The agent kills this rank. An exception would let the script save the suspect state
        # itself.
        while True:
            agent_channel.receive(self._agent)

    def _send(self, outcome: FaultOutcome, fault: NumericalFault) -> None:
        with suppress(OSError):
            agent_channel.send(self._agent, agent_channel.FaultFound(outcome, fault))
