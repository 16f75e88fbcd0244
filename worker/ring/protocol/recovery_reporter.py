"""Measures each recovery of the ring, and emits its spans and events."""

from __future__ import annotations

from reknit.events import RingLinked, RingRecovered, RingRepaired
from reknit.worker.ring.collective.step_agreement import Committed

from . import instructions as op
from .membership import Membership
from .output import ProtocolOutput
from .recovery_plan import RecoveryPlan


class RecoveryReporter:
    """Times the phases of a recovery, from the stall to the first commit of the new ring.

    The usual order of calls is:

    1. `on_stalled` starts the measurement. `on_broken` and `on_membership_changed` record causes.
    2. `on_entered_ring`, `on_connecting` and `on_connected` time the new links.
    3. `on_ring_ready` follows the recovery handshake, and publishes `RingLinked`.
    4. `on_first_commit` emits the span of the new ring's first all-reduce.
    5. `on_committed` follows that commit and every later commit. It ends the measurement with
       `RingRecovered`, or with `RingRepaired` if the ring has bypassed workers without the broker.

    If a new ring fails too, the sequence repeats but keeps the first stall's time.
    """

    def __init__(self, worker: str, output: ProtocolOutput, membership: Membership) -> None:
        # The trace of the latest membership change.
        self.latest_trace = ""

        self._worker = worker
        self._output = output
        self._membership = membership
        # The trace of the current ring, which may still run after the next change has arrived.
        self._ring_trace = ""

        self._connect_start = 0.0
        self._connect_end = 0.0
        # The time and the cause of a break that was reported.
        self._last_break: tuple[float, str] | None = None

        # The start of the recovery in progress, or None while the ring commits steps.
        self._stalled_since: float | None = None

    def on_membership_changed(self, trace: str) -> None:
        """Record the trace of a new generation."""
        self.latest_trace = trace

    def on_stalled(self) -> None:
        """Record that the ring has stopped committing steps.

        The recovery is measured from the first such call.
        """
        if self._stalled_since is None:
            self._stalled_since = self._output.now

    def on_broken(self, cause: str) -> None:
        """Record that this worker has reported a broken link."""
        self._last_break = self._output.now, cause

    def on_entered_ring(self) -> None:
        """Select the trace for a new ring.

        A ring that is repaired without the broker is not traced.
        """
        self._ring_trace = "" if self._membership.bypassed else self.latest_trace

    def on_connecting(self) -> None:
        """Record that this worker starts to connect to its neighbors."""
        self._connect_start = self._output.now

    def on_connected(self) -> None:
        """Record that this worker has connected to its neighbors."""
        self._connect_end = self._output.now

    def on_ring_ready(self, plan: RecoveryPlan) -> None:
        """Emit the spans and the `RingLinked` event of a rebuilt ring that is ready to train."""
        output = self._output
        membership = self._membership
        if membership.bypassed:
            # The ring has excluded failed workers without the broker. Only the duration of such a
            # repair is reported, which counts from now unless a stall was recorded earlier.
            self.on_stalled()
            return

        start = self._connect_start
        connected = self._connect_end
        trace = self._ring_trace
        if self._last_break is not None:
            broken_at, cause = self._last_break
            output.emit(op.RecordSpan("ring.broken", broken_at, start, trace, error=cause))
            self._last_break = None

        size = {"generation": membership.generation, "members": len(membership.ring)}
        output.emit(op.RecordSpan("ring.link", start, connected, trace, size))
        attributes: dict[str, str | int] = {"decision": plan.description, "step": plan.step}
        output.emit(op.RecordSpan("ring.handshake", connected, output.now, trace, attributes))

        linked = RingLinked(
            worker=self._worker,
            incarnation=membership.incarnation,
            generation=membership.generation,
            step=plan.step,
            link_seconds=connected - start,
            handshake_seconds=output.now - connected,
            decision=plan.description,
        )
        output.publish(linked, trace)

    def on_first_commit(self, commit: Committed, start: float) -> None:
        """Emit the span of a rebuilt ring's first all-reduce, which began at `start`."""
        output = self._output
        attributes = {"step": commit.step, "computed_again": commit.computed_again}
        output.emit(
            op.RecordSpan("ring.first_commit", start, output.now, self._ring_trace, attributes)
        )

    def on_committed(self, commit: Committed, *, publish: bool) -> None:
        """End the recovery in progress, if any.

        Only the owner of the first slot passes `publish`, so that the duration is published once.
        """
        output = self._output
        bypassed_workers = self._membership.bypassed
        if self._stalled_since is None:
            return

        seconds = output.now - self._stalled_since
        self._stalled_since = None
        if not publish:
            return

        worker = self._worker
        generation = commit.generation
        step = commit.step
        if bypassed_workers:
            output.publish(
                RingRepaired(
                    worker=worker,
                    generation=generation,
                    without=bypassed_workers,
                    step=step,
                    seconds=seconds,
                )
            )
        else:
            recovered = RingRecovered(
                worker=worker,
                generation=generation,
                step=step,
                seconds=seconds,
                computed_again=commit.computed_again,
            )
            output.publish(recovered, self._ring_trace)
