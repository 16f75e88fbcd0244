"""Provides the training state for a ring in which no member is up to date."""

from __future__ import annotations

from reknit.events import CheckpointRestored

from . import events as ev
from . import instructions as op
from .config import Config
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .stages import RingStage, Stages
from .step_log import StepLog


class ColdStartLeader:
    """Handles the stages of the member that the handshake has chosen to provide the state.

    `PREPARING_RESTORE` calls `prepare_restore`, and ends in `on_restore_prepared`. `RESTORING` then
    calls `repeat_if_restored` until the state is available or the membership changes.
    """

    def __init__(
        self,
        config: Config,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
    ) -> None:
        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining

    def prepare_restore(self) -> op.PrepareRestore:
        """Find the latest state that this worker can provide."""
        # While this worker was evicted, other workers may have saved more steps than it has in
        # memory.
        return op.PrepareRestore(list_checkpoints=self._joining.has_state)

    def on_restore_prepared(self, event: ev.RestorePrepared) -> None:
        """Continue from the state in memory, or make the training thread restore a later one."""
        log = self._log
        if event.restorable_step is not None:
            self._joining.add_restorable(event.restorable_step)
        # Otherwise the training thread would compute slots of the old assignment in vain.
        log.clear_assignment()
        continues_from_memory = self._joining.provide_state()
        if continues_from_memory:
            self._output.publish(
                CheckpointRestored(
                    run=self._config.run,
                    checkpoint="",
                    step=log.step,
                    worker=log.worker,
                    generation=log.generation,
                    chain=log.chain,
                    memory=True,
                )
            )
        self._stages.enter(RingStage.RESTORING)

    def repeat_if_restored(self) -> None:
        """Repeat the handshake once this worker has a state."""
        if self._joining.has_confirmed_state:
            # The steps after the restored state are repeated, so their queued records are obsolete.
            self._output.emit(op.RewindLedger(self._log.step))
            self._stages.enter(RingStage.HANDSHAKE)
        elif self._membership.interrupted:
            self._joining.cancel_restore()
            self._stages.end_ring()
