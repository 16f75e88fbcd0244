"""How a worker obtains the training state: by a restore, or as a copy from a peer.

A step's *result* contains its reduced gradients, which the training thread applies to the weights.
In the *handshake*, the members of a new ring compare their progress to find the outdated workers.
During a *catch-up*, a worker is outside the ring, and a member streams the results to it.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from reknit.events import Range

from . import events as ev
from . import instructions as op
from . import tasks
from .audit_state import AuditState
from .output import ProtocolOutput
from .step_log import StepLog
from .tasks import StateCopy
from .weights_check import WeightsCheck


class _Validity(enum.Enum):
    """Whether the weights, together with the queued results, give the state of the run."""

    MISSING = enum.auto()  # The worker has no state yet, or has discarded a corrupted state.
    # The worker has a state, but the run may have continued differently, as after an eviction.
    UNCONFIRMED = enum.auto()
    UP_TO_DATE = enum.auto()


class _Sync(NamedTuple):
    """The progress in replacing the weights with a peer's copy."""

    # The first result that was queued, or None until a handshake or a catch-up has determined it.
    first_step: int | None = None
    copy: StateCopy | None = None  # The copy that has arrived, which the training thread must load.

    def accepts(self, copy: StateCopy) -> bool:
        """Return whether the queued results continue a copy."""
        return self.first_step is not None and copy.step >= self.first_step


class _ReceivedState(NamedTuple):
    step: int
    chain: int  # The rolling hash before that step.


class Joining:
    """Tracks whether this worker has the state of the run, and its progress in obtaining it.

    A worker starts without the state, and obtains it in one of two ways:

    - Restore: if no member is up to date, one of them calls `provide_state`. Unless the state in
      its memory is the latest, its training thread restores one, and `accept_restored` follows.
    - Sync: it fetches a peer's copy, and queues the results of the steps that commit meanwhile.

    For example, a sync starts at step 100, and the peer copies its state before step 102. The copy
    arrives when the ring is at step 105. This worker then `has_confirmed_state`, but
    `awaits_weights` until its training thread has loaded the copy. That thread then applies the
    queued results of steps 102 to 104.

    `_validity` describes the state that this worker can reach, and `_sync` describes what its
    training thread is waiting for. `_received` lets the next handshake skip to a copy that is ahead
    of the queued results. Only the following methods assign them, where "-" means no change:

        method                  _validity                    _sync             _received
        discard_state           MISSING                      empty, if None    -
        start_syncing           MISSING                      only first_step   None
        on_state_received       UP_TO_DATE                   gains the copy    set
        on_state_loaded         -                            None              -
        skip_to_received_state  -                            -                 None
        accept_restored         UP_TO_DATE                   None              None
        confirm_state           UP_TO_DATE                   -                 -
        doubt_state             UNCONFIRMED, unless MISSING  -                 -

    A restore (`_restore_requested`) can overlap with a sync in two ways:

    - All up-to-date peers fail during a sync, and this worker must provide the state. The restore
      takes precedence, and ends the sync.
    - The ring ends during a restore (`cancel_restore`), and the next handshake starts a sync. The
      sync takes precedence, so `accept_restored` rejects the state that arrives late.

    `provide_state` and `CatchUpProgress` change the validity only through the methods in the table.
    """

    def __init__(
        self, output: ProtocolOutput, log: StepLog, weights: WeightsCheck, audit: AuditState
    ) -> None:
        # The digest of the untrained state. It is None before the script has built that state, and
        # after a peer's copy has arrived.
        self.initial_digest: int | None = None
        # The number of steps in the latest saved state that this worker can restore, if any.
        self.restorable_step: int | None = None

        self._output = output
        self._log = log
        self._weights = weights
        self._audit = audit
        # The step of the latest state that `accept_restored` has accepted.
        self._restored_step = 0

        self._validity = _Validity.MISSING
        self._sync: _Sync | None = None
        self._restore_requested = False
        # Identifies a copy that was received since the last handshake, even after its load.
        self._received: _ReceivedState | None = None

    @property
    def awaits_weights(self) -> bool:
        """Whether the weights are invalid until a copy of the state is loaded."""
        return self._sync is not None

    @property
    def pending_load(self) -> StateCopy | None:
        """The received copy that the training thread has not loaded yet, if any."""
        return None if self._sync is None else self._sync.copy

    @property
    def has_state(self) -> bool:
        """Whether the current weights or a received copy can reach the step in progress."""
        return self._validity is not _Validity.MISSING

    @property
    def has_confirmed_state(self) -> bool:
        """Whether this worker `has_state`, and that state is known to be the state of the run."""
        return self._validity is _Validity.UP_TO_DATE

    @property
    def last_step(self) -> int:
        """The latest step whose result this worker's state contains or can reach, or -1."""
        return self._log.step - 1 if self.has_state else -1

    @property
    def training_at_step(self) -> bool:
        """Whether the training thread has valid weights for the step in progress."""
        return self._log.training_step == self._log.step and not self.awaits_weights

    @property
    def can_vote(self) -> bool:
        """Whether this worker can contribute a digest to this step's comparison of weights."""
        # A peer that is earlier in the ring may have provided a state that already contains the
        # step in progress.
        is_ahead = not self.awaits_weights and self._log.applied_steps > self._log.step
        return self.has_confirmed_state and not is_ahead

    def is_pending(self, copy: StateCopy) -> bool:
        """Return whether a copy was accepted, and waits to be loaded."""
        return self.pending_load is copy

    def load_task(self) -> tasks.Restore | tasks.Load | None:
        """Return the task that replaces the training thread's state, if one is due."""
        if self._restore_requested:
            return tasks.Restore()
        if self.pending_load is not None:
            return tasks.Load(self.pending_load)
        return None

    def begin_task(self) -> tasks.Begin | None:
        """Return the task that starts training after a restore, once the state is valid.

        A sync does not need this task, because `Load` starts training at the step of the copy.
        """
        if self.awaits_weights or not self.has_confirmed_state:
            return None
        # The ring may already be past `_restored_step`. The training thread then applies the queued
        # results.
        return tasks.Begin(self._restored_step)

    def confirm_state(self) -> None:
        """Record that this worker's state is known to be the state of the run."""
        self._validity = _Validity.UP_TO_DATE

    def doubt_state(self) -> None:
        """Record that the run may have continued differently without this worker."""
        if self.has_state:
            self._validity = _Validity.UNCONFIRMED

    def discard_state(self) -> None:
        """Record that the weights are invalid, which suspends training.

        A sync in progress keeps its step and its copy. The caller must force a handshake or
        restart the catch-up, because only these determine the step for `start_syncing`.
        """
        self._validity = _Validity.MISSING
        if self._sync is None:
            self._sync = _Sync()

    # ------------------------------------------------------------------------------------ Restoring

    def on_initialized(self, event: ev.Initialized) -> None:
        """Record the initial state that the script has built."""
        self.initial_digest = event.digest
        self.restorable_step = event.restorable_step if event.restorable_step >= 0 else None

    def add_restorable(self, step: int) -> None:
        """Record that this worker can restore a state with `step` steps, unless it is negative."""
        if step >= 0:
            self.restorable_step = max(self.restorable_step or 0, step)

    def provide_state(self) -> bool:
        """Provide the state for a ring in which no member is up to date.

        Returns:
            True if the ring can continue from this worker's current weights. False if the training
            thread must first restore a state, which this method requests.
        """
        # An untrained state always goes through a restore, which looks for a saved state.
        is_trained = self.has_state and self._log.step > 0
        has_later_save = self.restorable_step is not None and self.restorable_step > self._log.step
        if is_trained and not has_later_save:
            self.confirm_state()
            return True
        self.doubt_state()
        self._restore_requested = True
        return False

    def cancel_restore(self) -> None:
        """Withdraw the request for a restore. A restore that is already running still completes."""
        self._restore_requested = False

    def accept_restored(self, event: ev.StateRestored) -> bool:
        """Continue from a restored state, and return whether it was still needed."""
        is_superseded_by_sync = self.awaits_weights and not self._restore_requested
        if is_superseded_by_sync:
            return False
        if event.announcement is not None:
            self._output.publish(event.announcement)

        self._restore_requested = False
        self._sync = None
        self._received = None
        self._weights.invalidate()
        self._restored_step = event.step
        self._log.set_step_and_chain(event.step, event.chain)
        self.confirm_state()
        return True

    # -------------------------------------------------------------------------------------- Syncing

    def start_syncing(self, step: int, owners: tuple[Range, ...], chain: int) -> None:
        """Discard everything that depends on the weights, and queue the results from `step` on."""
        self._validity = _Validity.MISSING
        self._sync = _Sync(first_step=step)
        self._received = None
        self._weights.reset_for_sync()
        self._audit.reset_for_sync()
        self._log.clear_and_restart_at(step, owners, chain)
        self._output.report_phase("sync")
        self._output.emit(op.RewindLedger(step))

    def on_state_received(self, event: ev.StateReceived) -> None:
        """Accept a peer's copy of the state if the queued results continue it."""
        copy = event.copy
        if self._sync is None or not self._sync.accepts(copy):
            return
        self._sync = self._sync._replace(copy=copy)
        self._received = _ReceivedState(copy.step, copy.chain)
        self.confirm_state()
        self.initial_digest = None
        self._weights.record_replacement()

    def on_state_loaded(self, event: ev.StateLoaded) -> None:
        """End the sync, unless it has restarted during the load and another copy follows."""
        is_awaited = self.pending_load is not None and self.pending_load.step == event.step
        self._log.move_training_to(event.step, abandons_slots=is_awaited)
        if is_awaited:
            self._sync = None
            self._weights.invalidate()
            self._log.release_results_before(event.step)

    def skip_to_received_state(self) -> None:
        """Before a handshake, advance to a received state that is ahead of the stored results."""
        received = self._received
        self._received = None
        if received is None or not self.has_confirmed_state:
            return
        if received.step > self._log.step:
            self._log.release_slots()
            self._log.clear_assignment()
            self._log.set_step_and_chain(received.step, received.chain)
