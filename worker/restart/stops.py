"""Completes the saves before the ranks stop, restart or end a training.

A *final save* is the last one that the ranks plan to make. While it runs, the agents do not write a
snapshot to storage themselves. ``stopping.py`` describes the messages and signals of a stop.
"""

from __future__ import annotations

import dataclasses
import math
import signal
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

from reknit.config.child_process_env import RunContext
from reknit.worker.process import agent_channel
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.group import Group

from .checks.recorder import StepRecorder
from .schedule import Measurements, SavePlan, Schedule
from .snapshots.replicated import ReplicatedSnapshots
from .stopping import AgentLink

# A stop waits for its further step for this time plus two usual steps.
_FURTHER_STEP_SECONDS = 5.0


@dataclasses.dataclass
class Stops:
    """A rank's waits for storage, and what it records for the resume. The methods are collective.

    Attributes:
        saving: Counts a block's time as saving.
        next_batch_digest: Loads and hashes the batch after the current step. The loops set this.
    """

    group: Group
    context: RunContext
    agent: AgentLink
    checkpoints: Checkpoints
    memory: ReplicatedSnapshots
    schedule: Schedule
    saving: Callable[[], AbstractContextManager[None]]
    next_batch_digest: Callable[[], int] = lambda: 0

    def start_final_save(self, measured: Measurements) -> None:
        """Keep the agent from saving an older snapshot, and cancel a checkpoint that is too slow.

        The grace period may suffice for only one checkpoint. The earliest node's deadline applies.
        """
        agent_channel.send(self.agent.socket, agent_channel.FinalSaveStarted())
        if not measured.stop_requested or not self.checkpoints.has_pending:
            return
        if self.checkpoints.hurry():
            # The pending checkpoint is writing the frozen base. If it were canceled, the final
            # checkpoint would have to write that base again.
            return
        timeout = self.group.minimum(self.agent.checkpoint_timeout(measured.since_checkpoint))
        with self.saving():
            if math.isfinite(timeout) and not self.checkpoints.wait_for_writes(timeout):
                self.checkpoints.cancel()
                self.group.report(
                    f"cancelled the checkpoint of step {self.schedule.checkpoint_step} to save a "
                    "later step"
                )

    def wait_for_saves(self, success_message: str | None = None) -> bool:
        """Wait for all replicas and checkpoints, and return whether the latest was committed."""
        with self.saving():
            self.memory.wait_for_replication()
            is_committed = self.checkpoints.commit_and_wait()
            if is_committed and success_message is not None:
                self.group.report(success_message)
            self.group.exit_barrier()  # No rank may exit before all have the result of the commit.
        return is_committed

    def end_final_save(self, *, is_saved: bool) -> None:
        """Report whether the latest snapshot has a checkpoint. If not, the agent may write one."""
        snapshot = self.memory.latest if is_saved else None
        agent_channel.send(self.agent.socket, agent_channel.FinalSaveEnded(snapshot))

    def finish(self, measured: Measurements, plan: SavePlan, recorder: StepRecorder) -> None:
        """Wait for the commit of a stop's checkpoint, and let the stop signal reach the script.

        The ranks stop even if the commit fails. The agents then try to save the snapshot.
        """
        message = f"saved step {measured.step} before stopping" if plan.checkpoint else None
        is_saved = self.wait_for_saves(message) and plan.checkpoint
        self.end_final_save(is_saved=is_saved)
        if is_saved:
            # Record the digest of the next batch, so that the resume can be verified. Loading that
            # batch can fail or take long, so it must follow the commit. The loss of a rank during
            # the load must not turn the stop into a failure.
            with suppress(RuntimeError):
                # The batch is loaded only if no rank's script handles SIGTERM. Such a handler would
                # run late, and could save the loader's position after the extra batch.
                has_no_handler = signal.SIGTERM in self.agent.signals.replaced_defaults
                if self.group.is_true_on_all(has_no_handler):
                    recorder.record_next_batch(measured.step, self.next_batch_digest())
                self.group.barrier()
                if seconds := self._time_for_further_step(measured):
                    self.agent.postpone_signal(seconds)
                    return
        # Stop recording digests. If the script handles the signal and continues, its further steps
        # may differ from those after a resume.
        recorder.record = None
        if measured.stop_requested:
            self.agent.wait_for_signal()
        else:
            self.agent.signals.deliver()  # The signal was sent directly to some of the ranks.

    def _time_for_further_step(self, measured: Measurements) -> float:
        """Return the seconds for a step that the resume can compare, or 0 to omit that step.

        After a resize or `reknit restart`, other sizes or code would prevent the comparison.
        """
        agent = self.agent
        agent.poll()
        needed = 2 * measured.step_seconds
        # Only an agent's signal can end a step that takes too long.
        has_request = measured.stop_requested or agent.stop is not None
        timeout = self.group.minimum(
            agent.accumulation_timeout(time.monotonic()) if has_request else 0
        )
        if self.context.min_nodes < self.context.max_nodes:
            keeps_size = self.group.is_true_on_all(agent.is_leaving)
        else:
            keeps_size = self.group.is_true_on_any(agent.is_leaving)
        return (
            min(timeout, _FURTHER_STEP_SECONDS + needed) if keeps_size and needed < timeout else 0
        )
