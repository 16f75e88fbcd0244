"""Handles the control messages that rank processes send to their agent."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from reknit.worker.process import agent_channel

from .decision.inputs import (
    Blocked,
    Input,
    RankConnecting,
    RestartRequested,
    SnapshotsChanged,
)
from .rank_attachment import AttachmentState
from .rank_group import RankGroup
from .rank_output import RankOutput
from .rank_stop import StopPhase
from .snapshot_store import SnapshotStore

# With `--attach`, a rank without a Trainer causes a warning after this time. The rank itself cannot
# notice that it has started the training in a subprocess.
_UNATTACHED_MINUTES = 5


class RankMessageHandler:
    """Turns each message into an update of a `RankProcess`, a reducer input or an event.

    The agent's event loop calls `receive` when a rank's socket is readable. `Ranks` also calls
    `receive_all` before it stops a rank or reports its exit, so that it acts on current
    information. `agent_channel` documents the messages. A message without a case in `_handle` is
    ignored, so each new message from a rank needs a case there.

    Args:
        group: The rank processes of this node.
        attachment: Builds the reply to a rank that starts to use `reknit.State`.
        snapshots: Keeps the ranks' in-memory snapshot files open across restarts.
        output: Prints warnings.
        dispatch: Passes an input to the agent's reducer, `decision.decide`.
    """

    def __init__(
        self,
        group: RankGroup,
        attachment: AttachmentState,
        snapshots: SnapshotStore,
        output: RankOutput,
        dispatch: Callable[[Input], None],
    ) -> None:
        self._group = group
        self._attachment = attachment
        self._snapshots = snapshots
        self._output = output
        self._dispatch = dispatch

    def receive_all(self, worker: str) -> None:
        """Handle all waiting messages of a rank process."""
        while self.receive(worker):
            pass

    def receive(self, worker: str) -> bool:
        """Handle one control message from a rank process.

        Returns False if no message was available.
        """
        process = self._group.processes[worker]
        try:
            message, descriptors = agent_channel.receive(process.channel)
        except BlockingIOError:
            return False
        except EOFError:
            asyncio.get_running_loop().remove_reader(process.channel)
            return False
        self._handle(worker, message, descriptors)
        return True

    def _handle(self, worker: str, message: agent_channel.Message, descriptors: list[int]) -> None:  # noqa: C901, PLR0912 - There is one case for each message.
        process = self._group.processes[worker]
        match message:
            case agent_channel.Progress():
                self._on_progress(worker, message)
            case agent_channel.FeatureDisabled(warning=warning):
                self._output.warn_once(warning)
            case agent_channel.Raised():
                process.observe_error(message.error)
            case agent_channel.Connecting():
                self._dispatch_soon(RankConnecting(worker, time.monotonic()))
            case agent_channel.Attach():
                self._attach(worker, step_counter_fd=descriptors[0])
            case agent_channel.HoldFile(name=name):
                self._snapshots.hold(name, descriptors[0])
            case agent_channel.Peers():
                self._snapshots.set_peers(message)
                self.report_snapshots()
            case agent_channel.FinalSaveStarted():
                process.start_final_save()
                self.report_snapshots()
            case agent_channel.FinalSaveEnded(saved=saved):
                process.end_final_save()
                self._snapshots.mark_saved(saved)
                self.report_snapshots()
            case agent_channel.ReleaseFile(name=name):
                self._snapshots.release(name)
            case agent_channel.ReplicationChanged():
                process.observe_replication(message)
            case agent_channel.ResultChanged():
                process.observe_result(message)
            case agent_channel.TrainingChanged():
                process.is_training_unfinished = message.is_unfinished
            case agent_channel.ResizeAllowed():
                self._dispatch_soon(
                    RestartRequested("the world size can now change", time.monotonic())
                )
            case agent_channel.Looping():
                process.observe_loop(message)
                if not message.looping:
                    # Outside `state.loop()`, the rank cannot save, so the signal need not wait.
                    self._group.send_deferred_signal(worker)
            case agent_channel.ReadyToStop():
                process.stop.mark_saved()
                process.end_loop()
                self._group.send_deferred_signal(worker)
            case agent_channel.ResumeTestProgress():
                self._on_resume_test(worker, message)
            case agent_channel.SizesRestricted():
                self._on_sizes_restricted(worker, message)
            case agent_channel.FaultFound():
                self._on_fault(message)
            case (
                agent_channel.CheckpointEnded()
                | agent_channel.SpikesChanged()
                | agent_channel.ResumeCompared()
                | agent_channel.MilestonePassed()
                | agent_channel.HistoryDecided()
            ):
                self._group.started_attempt.events.forward(message)

    def _on_progress(self, worker: str, message: agent_channel.Progress) -> None:
        process = self._group.processes[worker]
        process.observe_progress(message, time.monotonic())
        if self._group.started_attempt.spec.attach and not process.attached:
            assert process.started_at is not None
            if time.monotonic() - process.started_at > _UNATTACHED_MINUTES * 60:
                situation = f"the script has run for {_UNATTACHED_MINUTES} minutes"
                self._output.warn_once(agent_channel.unattached_warning(situation))
        # Only a report after the signal counts, because the rank may have left the
        # collective since its previous report.
        if message.blocked and process.stop.phase is StopPhase.SIGNALED:
            self._dispatch_soon(Blocked(worker, time.monotonic()))

    def _attach(self, worker: str, step_counter_fd: int) -> None:
        process = self._group.processes[worker]
        attempt = self._group.started_attempt
        process.attach(step_counter_fd)
        address = self._snapshots.listen()
        attached = self._attachment.for_rank(worker, attempt, address)
        with suppress(ConnectionError):
            agent_channel.send(process.channel, attached)
            if attempt.is_resize_deferred:
                agent_channel.send(process.channel, agent_channel.ResizeDeferred(is_deferred=True))

    def _on_resume_test(self, worker: str, message: agent_channel.ResumeTestProgress) -> None:
        process = self._group.processes[worker]
        self._attachment.record_resume_tests(worker, message)
        if message.running is not None:
            # `--test-resume` simulates a crash, so the script's signal handler must not run.
            process.stop.use_sigkill()
            process.end_loop()
            self._group.send_deferred_signal(worker)
            self._dispatch_soon(
                RestartRequested("--test-resume repeats some steps", time.monotonic())
            )

    def _on_sizes_restricted(self, worker: str, message: agent_channel.SizesRestricted) -> None:
        attempt = self._group.started_attempt
        attempt.events.publish_sizes(message, is_rank_zero=worker == attempt.rank_zero_worker)
        if message.ends_attempt:
            self._group.use_sigkill_for_stop()

    def _on_fault(self, message: agent_channel.FaultFound) -> None:
        attempt = self._group.started_attempt
        report = attempt.events.publish_fault(message, attempt.node_of_rank)
        if report is not None:
            self._group.prepare_rollback(report)

    def report_snapshots(self) -> None:
        """Notify the reducer that the snapshots may have changed, and whether a rank is saving."""
        are_saving = any(process.is_saving for process in self._group.processes.values())
        self._dispatch_soon(SnapshotsChanged(time.monotonic(), are_saving))

    def _dispatch_soon(self, trigger: Input) -> None:
        # The agent calls `receive_all` while it performs a `RequestExit` action. A direct call
        # would start a new decision before all actions of the current decision were performed.
        asyncio.get_running_loop().call_soon(self._dispatch, trigger)
