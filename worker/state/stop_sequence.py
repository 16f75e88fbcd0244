"""Stops the ranks gracefully at a coordination point."""

from __future__ import annotations

import dataclasses

from . import schedule
from .checks.step_recorder import StepRecorder
from .final_save import FinalSave
from .group import Group
from .measurements import Measurements
from .snapshotter import RankSnapshotter
from .stop_handshake import StopHandshake


@dataclasses.dataclass(frozen=True, kw_only=True)
class StopSequence:
    """The actions before and after the last snapshot of a stop.

    If a plan has ``stop`` set, all ranks call :meth:`prepare`, take the snapshot if the plan has
    one, and call :meth:`complete`. Both methods are collective, and take the same plan and the same
    all-reduced measurements.

    Attributes:
        group: Prints the warning.
        snapshotter: Provides the step of the previous checkpoint, which a stop may cancel.
        step_recorder: Adds hashes of the following steps to a checkpoint, to verify a resume.
        final_save: Waits for the storage, and reports the outcome to the agent.
        stop_handshake: Holds back the stop signal until the save has ended.
    """

    group: Group
    snapshotter: RankSnapshotter
    step_recorder: StepRecorder
    final_save: FinalSave
    stop_handshake: StopHandshake

    def prepare(self, plan: schedule.SavePlan, measured: Measurements) -> None:
        """Announce the final save to the agent, and warn if it omits the current step."""
        if not plan.snapshot:
            self.group.report(
                f"warning: step {measured.step} is not saved before stopping, because its "
                "accumulated gradients are not finite or not complete; a resume continues from "
                "the previous saved state"
            )
        self.final_save.start(measured, checkpoint_step=self.snapshotter.last_checkpoint.step)

    def complete(self, plan: schedule.SavePlan, measured: Measurements) -> None:
        """Wait for the final save, and then let the stop signal reach the script.

        The signal ends the process unless the script handles it. The ranks stop even if the
        checkpoint was not committed.
        """
        # A script that handles the signal may run further steps differently than a resumed script
        # would, so their hashes must not be added to the checkpoint.
        self.step_recorder.detach_checkpoint()
        message = f"saved step {measured.step} before stopping" if plan.checkpoint else None
        is_committed = self.final_save.wait(success_message=message)
        # Without a checkpoint in this plan, `is_committed` refers to an earlier one.
        self.final_save.end(is_saved=plan.checkpoint and is_committed)
        if measured.stop_requested:
            self.stop_handshake.wait_for_signal()
        else:
            # A SIGTERM that bypassed the agent has caused the stop. This call has no effect on
            # the ranks that did not receive it.
            self.stop_handshake.sigterm.deliver()
