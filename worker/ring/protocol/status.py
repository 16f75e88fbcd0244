"""The read-only view of the ring protocol that the rest of the worker uses."""

from __future__ import annotations

from collections.abc import Mapping

from reknit.events import Member, Range, WorldChanged
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction.flat_layout import Shape

from .config import Config
from .events import Phase
from .state_machine import RingProtocol
from .tasks import Result, StateCopy


class ProtocolStatus:
    """The current state of a `RingProtocol`. To change it, send an event.

    The protocol changes under `RingDriver.lock`. A caller must hold that lock for the queries in
    the last section, to iterate over a mapping, or to obtain consistent values from several reads.

    A request to leave sets `leave_reason`, and also `stopping` if it concerns the whole run. The
    worker trains on until it has left (`exit_reason`), or until the ring ends the run early
    (`run_interrupted`) and agrees on the final state (`finished`). `closed` follows in both cases.
    In contrast, `interrupted` concerns only the current ring, which a recovery may replace.
    """

    __slots__ = ("_protocol",)

    def __init__(self, protocol: RingProtocol) -> None:
        self._protocol = protocol

    @property
    def config(self) -> Config:
        """The settings of the protocol."""
        return self._protocol.config

    # ----------------------------------------------------------------------------------- Membership

    @property
    def incarnation(self) -> int:
        """This worker's incarnation, which increases when it registers again after an eviction."""
        return self._protocol.membership.incarnation

    @property
    def world(self) -> WorldChanged | None:
        """The latest generation that has taken effect, of any status."""
        return self._protocol.membership.world

    @property
    def generation(self) -> int:
        """The generation of the current ring."""
        return self._protocol.membership.generation

    @property
    def ring(self) -> tuple[str, ...]:
        """The workers of the current ring, in order."""
        return self._protocol.membership.ring

    @property
    def bypassed(self) -> tuple[str, ...]:
        """The failed members of `generation`, which the current ring excludes."""
        return self._protocol.membership.bypassed

    @property
    def interrupted(self) -> bool:
        """Whether a membership change or a shutdown has interrupted the current ring."""
        return self._protocol.membership.interrupted

    @property
    def closed(self) -> bool:
        """Whether the training session has been closed."""
        return self._protocol.membership.closed

    # ------------------------------------------------------------------------------------ Reporting

    @property
    def trace(self) -> str:
        """The trace context of the latest membership change, to which recovery spans are added."""
        return self._protocol.reporter.latest_trace

    @property
    def phase(self) -> Phase:
        """The activity that heartbeats report."""
        return self._protocol.output.phase

    @property
    def phase_since(self) -> float:
        """The monotonic time at which `phase` started."""
        return self._protocol.output.phase_since

    @property
    def error(self) -> BaseException | None:
        """The fatal error that the training thread raises when it requests its next task."""
        return self._protocol.output.error

    # ------------------------------------------------------------------------ Steps and their slots

    @property
    def step(self) -> int:
        """The step in progress."""
        return self._protocol.log.step

    @property
    def training_step(self) -> int | None:
        """The training thread's step, or None before it has a state."""
        return self._protocol.log.training_step

    @property
    def total(self) -> int:
        """The run ends with the state before this step."""
        return self._protocol.log.total

    @property
    def chain(self) -> int:
        """The rolling hash of all results before `step`."""
        return self._protocol.log.chain

    @property
    def owners(self) -> tuple[Range, ...]:
        """The slot assignment of `step`."""
        return self._protocol.log.owners

    @property
    def shape(self) -> Shape:
        """The shape of the latest result."""
        return self._protocol.log.shape

    @property
    def slot_shape(self) -> Shape:
        """The shape of the slots that the training thread computes."""
        return self._protocol.log.slot_shape

    @property
    def computed(self) -> Mapping[int, SlotSum]:
        """This worker's finished slots of `step`, and the sum that contains each."""
        return self._protocol.log.slots.computed

    @property
    def results(self) -> Mapping[int, Result]:
        """The results that are not applied yet, and always the latest one."""
        return self._protocol.log.results

    def used_slots(self, step: int) -> int:
        """Return the number of slots of a step that contain samples."""
        return self._protocol.log.data.used_slots(step)

    def slots_of(self, step: int) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in `step`."""
        return self._protocol.log.slots_of(step)

    # ------------------------------------------------------------------------ This worker's weights

    @property
    def up_to_date(self) -> bool:
        """Whether this worker's state is known to be the state of the run."""
        return self._protocol.joining.has_confirmed_state

    @property
    def syncing(self) -> bool:
        """Whether the weights are invalid until a copy of the state is loaded."""
        return self._protocol.joining.awaits_weights

    @property
    def weights_corrupted(self) -> bool:
        """Whether the weights are known to be wrong."""
        return self._protocol.weights.corrupted

    @property
    def mismatches_toward_eviction(self) -> int:
        """How often a mismatch of the weights was attributed to this worker's script."""
        return self._protocol.weights.mismatches_toward_eviction

    def digests(self, step: int) -> tuple[int, int]:
        """Return the digests of the weights and of the optimizer state in `step`.

        A missing digest is 0. Only the latest digests are kept, so `step` must be the training
        thread's current step.
        """
        return self._protocol.weights.digest_of(step), self._protocol.weights.optimizer_digest

    # --------------------------------------------------------------------------- The end of the run

    @property
    def leave_reason(self) -> str | None:
        """Why this worker is leaving, or None."""
        return self._protocol.leaving.reason

    @property
    def stopping(self) -> bool:
        """Whether the whole run was asked to stop."""
        return self._protocol.leaving.stopping

    @property
    def exit_reason(self) -> str | None:
        """Why this worker has permanently left the run, or None."""
        return self._protocol.leaving.exit_reason

    @property
    def ended_by(self) -> frozenset[str]:
        """The workers whose scripts have ended the run early."""
        return self._protocol.log.end.ended_by

    @property
    def run_interrupted(self) -> bool:
        """Whether the ring ends at `total` only because its workers were asked to leave."""
        return self._protocol.log.end.interrupted

    @property
    def must_resume(self) -> bool:
        """Whether the run was interrupted although this worker was not asked to leave.

        The training thread reads this after the run has ended.
        """
        return self.run_interrupted and self.leave_reason is None and not self.stopping

    @property
    def data_exhausted(self) -> bool:
        """Whether the run ends because its data stream has ended."""
        return self._protocol.log.end.data_exhausted

    @property
    def finished(self) -> bool:
        """Whether all members have agreed on the final state."""
        return self._protocol.finishing.finished

    # ---------------------------------------------------------------------------------- Checkpoints

    @property
    def saved_step(self) -> int:
        """The number of steps in the latest checkpoint that is known to be on disk."""
        return self._protocol.checkpoints.saved_steps

    def seconds_left_to_save(self, now: float) -> float:
        """Return the seconds left for checkpoints, or infinity unless this worker is leaving."""
        return self._protocol.checkpoints.seconds_left_to_save(now)

    # ------------------------------------------------------- Queries that require the driver's lock

    @property
    def can_serve_catch_up(self) -> bool:
        """Whether this worker may stream results to a joining worker.

        A worker that is catching up itself may not, because two such workers could wait for each
        other forever.
        """
        joining = self._protocol.joining
        if joining.awaits_weights or self._protocol.catch_up.is_active:
            return False
        return joining.has_state and not self.closed

    def surviving_members(self) -> list[Member]:
        """Return the members of the current ring that have neither failed nor been removed."""
        membership = self._protocol.membership
        world = membership.world
        if world is None or world.status == "finished":
            world = membership.ring_world

        present = {
            (member.worker, member.incarnation)
            for member in world.members
            if member.worker not in membership.dead
        }
        return [
            member
            for member in membership.ring_world.members
            if (member.worker, member.incarnation) in present
        ]

    @property
    def has_slots(self) -> bool:
        """Whether this worker has a nonempty micro-batch in the current step."""
        return bool(self._protocol.log.own_slots())

    @property
    def has_free_slot(self) -> bool:
        """Whether this worker has an unstarted micro-batch in the current step."""
        return self._protocol.log.next_free_slot() is not None

    @property
    def is_ready_to_reduce(self) -> bool:
        """Whether the all-reduce needs no further work from the training thread."""
        contribution = self._protocol.contribution
        return contribution.computed_slots() is not None and contribution.requests_ready()

    def computed_sums(self) -> list[SlotSum] | None:
        """Return the sums of this worker's slots in order, or None until all are computed."""
        return self._protocol.contribution.computed_slots()

    def idle_weights_digest(self) -> int | None:
        """Return the digest that a member without slots reports, or None while it is pending."""
        return self._protocol.contribution.idle_weights_digest()

    def is_audited(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is compared between workers."""
        return self._protocol.audit.covers(step, slot)

    def is_load_pending(self, copy: StateCopy) -> bool:
        """Return whether a peer's state waits to be loaded by the training thread."""
        return self._protocol.joining.is_pending(copy)
