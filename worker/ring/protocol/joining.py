"""How a worker obtains the training state: by a restore, a copy from a peer, or catching up."""

from __future__ import annotations

import enum
from typing import NamedTuple

from reknit.events import Range, WorldChanged

from . import events as ev
from . import instructions as op
from . import tasks
from .audit_state import AuditState
from .output import ProtocolOutput
from .step_log import StepLog
from .tasks import StateCopy
from .verification import NO_DIGEST
from .weights_check import WeightsCheck


class _Validity(enum.Enum):
    """Whether the weights, together with the queued results, give the state of the run."""

    MISSING = enum.auto()  # They do not lead to the step in progress.
    UNCONFIRMED = enum.auto()  # They do, but the run may have continued differently.
    UP_TO_DATE = enum.auto()


class _ReceivedState(NamedTuple):
    step: int
    chain: int  # The rolling hash before that step.


class Joining:
    """Tracks whether this worker has the state of the run, and its progress in obtaining it.

    A worker starts without the state, and obtains it in one of two ways:

    - Restore: if no member is up to date, one of them calls `provide_state`. Unless the state in
      its memory is the latest, its training thread restores one, and `accept_restored` follows.
    - Sync: it fetches a peer's copy, and queues the results of the steps that commit meanwhile.

    The main transitions are:

        method             validity                     syncing
        start_syncing      MISSING                      True
        on_state_received  UP_TO_DATE                   stays True
        on_state_loaded    unchanged                    False
        accept_restored    UP_TO_DATE                   False
        doubt_state        UNCONFIRMED, unless MISSING  unchanged

    `catching_up` is independent: results then arrive from a stream instead of the ring.
    """

    def __init__(
        self, output: ProtocolOutput, log: StepLog, weights: WeightsCheck, audit: AuditState
    ) -> None:
        self._validity = _Validity.MISSING
        # The weights are invalid until a copy of the state is loaded.
        self.syncing = False
        # This worker follows the run from outside the ring.
        self.catching_up = False
        # A received copy that the training thread has not loaded yet.
        self.pending_load: StateCopy | None = None
        # The digest of the untrained state, until a received state replaces it.
        self.initial_digest = NO_DIGEST
        # The number of steps in the latest saved state that this worker can restore, or -1.
        self.restorable = -1

        self._output = output
        self._log = log
        self._weights = weights
        self._audit = audit
        # The step at which the training thread starts.
        self._first_step = 0

        self._restore_requested = False
        # The first result that was queued while syncing.
        self._sync_from = 0
        # Identifies a copy that was received since the last handshake.
        self._received: _ReceivedState | None = None

    @property
    def has_state(self) -> bool:
        """Whether applying the queued results gives weights for the step in progress."""
        return self._validity is not _Validity.MISSING

    @property
    def up_to_date(self) -> bool:
        """Whether those weights are known to be the weights of the run."""
        return self._validity is _Validity.UP_TO_DATE

    @property
    def last_step(self) -> int:
        """The latest step whose result this worker's state contains or can reach, or -1."""
        return self._log.step - 1 if self.has_state else -1

    @property
    def training_at_step(self) -> bool:
        """Whether the training thread has valid weights for the step in progress."""
        return self._log.training_step == self._log.step and not self.syncing

    def weights_digest(self) -> int | None:
        """Return the digest of the weights for the step in progress, or None if it is pending.

        The result is `NO_DIGEST` if the run does not compare weights.
        """
        weights = self._weights
        if not weights.enabled:
            return NO_DIGEST
        if self.training_at_step and weights.step == self._log.step:
            return weights.digest
        return None

    def idle_weights_digest(self) -> int | None:
        """Return `weights_digest` for a member without slots, or `NO_DIGEST` if it cannot vote."""
        # A peer that is earlier in the ring may have provided a state that already contains the
        # step in progress.
        is_ahead = not self.syncing and self._log.applied_steps > self._log.step
        if is_ahead or not self.up_to_date:
            return NO_DIGEST
        return self.weights_digest()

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
        """Return the task that starts training, once the state is valid."""
        if self.syncing or not self.up_to_date:
            return None
        # The ring may already be past `_first_step`. The training thread then applies the queued
        # results.
        return tasks.Begin(self._first_step)

    def confirm_state(self) -> None:
        """Record that the handshake has found this worker's state to be the state of the run."""
        self._validity = _Validity.UP_TO_DATE

    def doubt_state(self) -> None:
        """Record that the run may have continued differently without this worker."""
        if self.has_state:
            self._validity = _Validity.UNCONFIRMED

    def discard_state(self) -> None:
        """Record that the weights are invalid."""
        self._validity = _Validity.MISSING
        self.syncing = True

    # ------------------------------------------------------------------------------------ Restoring

    def on_initialized(self, event: ev.Initialized) -> None:
        """Record the initial state that the script has built."""
        self.initial_digest = event.digest
        self.restorable = event.restorable_step

    def add_restorable(self, step: int) -> None:
        """Record that this worker can restore a state with `step` steps."""
        self.restorable = max(self.restorable, step)

    def provide_state(self) -> bool:
        """Provide the state for a ring without one.

        Returns True if it is in memory, and else requests a restore.
        """
        # An untrained state always goes through a restore, which applies `--init-from`.
        is_trained = self.has_state and self._log.step > 0
        if is_trained and self._log.step >= self.restorable:
            self.confirm_state()
            return True
        self.doubt_state()
        self._restore_requested = True
        return False

    def cancel_restore(self) -> None:
        """Withdraw the request for a restore."""
        self._restore_requested = False

    def accept_restored(self, event: ev.StateRestored) -> bool:
        """Continue from a restored state, and return whether it was still needed."""
        if self.syncing and not self._restore_requested:
            return False  # During the restore, a later handshake chose a different worker's state.
        if event.announcement is not None:
            self._output.publish(event.announcement)

        self._restore_requested = False
        self.syncing = False
        self._discard_received_copy()
        self._weights.invalidate()
        self._first_step = event.step
        self._log.move_to(event.step, event.chain)
        self.confirm_state()
        return True

    # -------------------------------------------------------------------------------------- Syncing

    def start_syncing(self, step: int, owners: tuple[Range, ...], chain: int) -> None:
        """Discard everything that depends on the weights, and queue the results from `step` on."""
        self.discard_state()
        self._weights.reset_for_sync()
        self._audit.reset_for_sync()
        self._sync_from = step
        self._discard_received_copy()
        self._log.restart_at(step, owners, chain)
        self._output.report_phase("sync")
        self._output.emit(op.RewindLedger(step))

    def _discard_received_copy(self) -> None:
        self.pending_load = None
        self._received = None

    def on_state_received(self, event: ev.StateReceived) -> None:
        """Accept a peer's copy of the state if the queued results continue it."""
        copy = event.copy
        if not self.syncing or copy.step < self._sync_from:
            return
        self.pending_load = copy
        self._received = _ReceivedState(copy.step, copy.chain)
        self.confirm_state()
        self.initial_digest = NO_DIGEST
        self._weights.record_replacement()

    def on_state_loaded(self, event: ev.StateLoaded) -> None:
        """End the sync, unless it has restarted during the load and another copy follows."""
        is_awaited = self.pending_load is not None and self.pending_load.step == event.step
        self._log.move_training_to(event.step, abandons_slots=is_awaited)
        if is_awaited:
            self.pending_load = None
            self.syncing = False
            self._weights.invalidate()
            self._log.release_results_before(event.step)

    def skip_to_received_state(self) -> None:
        """Before a handshake, advance to a received state that is ahead of the stored results."""
        received = self._received
        self._received = None
        if received is None or not self.up_to_date:
            return
        if received.step > self._log.step:
            self._log.release_slots()
            self._log.clear_assignment()
            self._log.move_to(received.step, received.chain)

    # ---------------------------------------------------------------------------------- Catching up

    def start_catching_up(self, world: WorldChanged) -> op.StartCatchUp:
        """Follow the members of a generation that does not include this worker."""
        self.catching_up = True
        last_step = self.last_step if self.has_state else None
        return op.StartCatchUp(world.members, world.generation, last_step)

    def on_catch_up_restarted(self, event: ev.CatchUpRestarted) -> None:
        """Wait for a new copy of the state."""
        self.start_syncing(event.step, (), event.chain)

    def followed_result(self) -> None:
        """Record that a result has continued the rolling hash, which proves the state valid."""
        if self.has_state and not self.syncing:
            self.confirm_state()
        else:
            # A copy that is not loaded yet is confirmed by a later result or by the end of the
            # stream. Without either, the handshake makes this worker sync again.
            self.doubt_state()

    def finish_catching_up(self, *, complete: bool) -> None:
        """Stop following the run.

        `complete` means that all results of the earlier generations have arrived.
        """
        self.catching_up = False
        if complete and self.has_state:
            self.confirm_state()
