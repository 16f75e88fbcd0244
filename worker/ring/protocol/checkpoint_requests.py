"""Decides which checkpoint a worker proposes in the control message of a step."""

from __future__ import annotations

import collections

from reknit.checkpoint.manifest import offline_checkpoint_id
from reknit.events import CheckpointCommitted, CheckpointRequested, CheckpointWritten
from reknit.worker.ring.collective.step_agreement import Committed

from . import events as ev
from .checkpoint_timing import LeaveCheckpoint, OfflineSchedule
from .config import Config
from .output import Output
from .step_log import StepLog


class CheckpointRequests:
    """The checkpoints that the checkpoint service has requested, and those that this worker needs itself."""

    def __init__(self, config: Config, output: Output, log: StepLog) -> None:
        self.before_leaving = LeaveCheckpoint(config.checkpoints)
        self.offline = OfflineSchedule(config.checkpoints, config.min_nodes, output.now)
        self._config = config
        self._output = output
        self._log = log
        self._requested = ""  # The requested checkpoint, which must contain at least `_requested_step` steps.
        self._requested_step = 0
        self._closed: collections.deque[str] = collections.deque(maxlen=16)

    def due(self) -> str:
        """Return the ID of the requested checkpoint if it is due after the step in progress, or else ""."""
        return self._requested if self._log.step + 1 >= self._requested_step else ""

    def due_offline(self, *, leaving: bool) -> str:
        """Return the ID of the checkpoint that is due after this step if the broker is unreachable, or ""."""
        log = self._log
        writer = bool(log.owners) and log.owners[0].worker == log.worker
        due = self.offline.is_due(self._output.now, log.step + 1, writer=writer, leaving=leaving)
        return offline_checkpoint_id(self._config.run, log.step + 1, log.generation) if due else ""

    def follow(self, commit: Committed, *, leaving: bool) -> None:
        """Record the checkpoint that the ring has agreed on in a step, if any."""
        if commit.decision.checkpoint:
            self._close(commit.decision.checkpoint)
            if commit.decision.offline:
                self.offline.restart(self._output.now, commit.step + 1, leaving=leaving)

    def restored(self, step: int) -> None:
        """Record that the run continues from a checkpoint of `step` steps."""
        self.before_leaving.saved = step
        self.offline.restart(self._output.now, step)

    def on_checkpoint_event_received(self, received: ev.CheckpointEventReceived) -> None:
        """Open or close a request, or record the progress of a checkpoint."""
        event = received.event
        self.before_leaving.observe(event)
        if isinstance(event, CheckpointRequested):
            # The ring may have agreed on the checkpoint before this worker received the request.
            if self._config.checkpoints.enabled and event.checkpoint not in self._closed:
                self._requested, self._requested_step = event.checkpoint, event.at_step
        elif isinstance(event, CheckpointWritten):
            self.before_leaving.file_written(self._output.now)
        else:
            self._close(event.checkpoint)
            if isinstance(event, CheckpointCommitted):
                self.offline.restart(self._output.now, event.step)

    def on_final_checkpoint_taken(self, event: ev.FinalCheckpointTaken) -> None:
        """Start to wait for the final checkpoint."""
        self.before_leaving.run_finished(self._output.now, event.checkpoint)

    def on_offline_checkpoint_started(self, event: ev.OfflineCheckpointStarted) -> None:
        """Record that this worker is writing a checkpoint without the checkpoint service."""
        self.offline.writing.add(event.checkpoint)

    def on_offline_checkpoint_committed(self, event: ev.OfflineCheckpointCommitted) -> None:
        """Record the step and the cost of such a checkpoint."""
        self.before_leaving.saved = max(self.before_leaving.saved, event.step)
        self.offline.cost = event.cost

    def on_offline_checkpoint_ended(self, event: ev.OfflineCheckpointEnded) -> None:
        """Allow the next such checkpoint."""
        self.offline.writing.discard(event.checkpoint)

    def _close(self, checkpoint: str) -> None:
        self._closed.append(checkpoint)
        if self._requested == checkpoint:
            self._requested = ""
