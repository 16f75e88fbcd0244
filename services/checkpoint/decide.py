"""Decides from the event log when the checkpoint service cleans up or repeats a request."""

from __future__ import annotations

import dataclasses
from dataclasses import replace

from reknit.bus.reducer_types import Decision, Publication, ReducerInput
from reknit.checkpoint.manifest import (
    generation_of,
    is_final_checkpoint,
    is_saver_checkpoint,
    run_of,
)
from reknit.events import (
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    History,
    JobFinished,
    JobSubmitted,
    MilestoneReached,
)
from reknit.job.run import history, lifecycle


@dataclasses.dataclass(frozen=True, slots=True)
class Catalog:
    """What the event log records about the checkpoints of a run.

    Attributes:
        kept: The IDs of the committed checkpoints that have not been deleted.
        committed: The latest commit.
        failed: The latest failure since then.
        history: The run's history, whose pending rollbacks need their checkpoints.
    """

    kept: tuple[str, ...] = ()
    committed: CheckpointCommitted | None = None
    failed: CheckpointFailed | None = None
    history: History = dataclasses.field(default_factory=History)

    def is_abandoned(self, checkpoint: str, step: int) -> bool:
        """Return whether a checkpoint of this run that has no manifest is no longer needed.

        Such a checkpoint may still be being written. It is abandoned only if a failure shows that
        its writers have exited, or if a committed checkpoint supersedes it.

        For example, after the workers have committed step 200, an uncommitted step 100 of the same
        generation (the same worker group) is abandoned. Step 300 may be in progress. So may step
        100 of a later generation, whose workers can have resumed from an older checkpoint.
        """
        if self.committed is not None and checkpoint == self.committed.checkpoint:
            return False  # Its manifest may not be visible on this machine yet.

        is_from_saver = is_saver_checkpoint(checkpoint)
        generation = generation_of(checkpoint)
        if self.failed is not None:
            if is_from_saver and checkpoint == self.failed.checkpoint:
                return True  # The saver has exited, and its next attempt has another ID.
            if generation < generation_of(self.failed.checkpoint):
                # A later worker group has tried to save, so these writers have been replaced. Do
                # not wait for a commit: their files may be the reason why the disk is full.
                return True

        if self.committed is None or generation > generation_of(self.committed.checkpoint):
            return False
        # Each retry of a saver or of a final checkpoint has a new ID, so its commit also supersedes
        # the earlier tries at the same step. Otherwise, that step may still have active writers.
        both_from_saver = is_from_saver and is_saver_checkpoint(self.committed.checkpoint)
        if both_from_saver or is_final_checkpoint(self.committed.checkpoint):
            return step <= self.committed.step
        return step < self.committed.step


@dataclasses.dataclass(frozen=True, slots=True)
class Cleanup:
    """An action that deletes the files of interrupted saves and applies the retention policy."""

    directory: str  # Path or URL of the checkpoint directory of all jobs.
    run: str
    keep: int  # Number of latest checkpoints to keep.
    catalog: Catalog
    keep_every: float  # The seconds of `--keep-every`.
    trace: str = dataclasses.field(default="", compare=False)  # The traceparent of its cause.


@dataclasses.dataclass
class CheckpointState:
    """The checkpoint service's state for the current run of one job."""

    job: str
    spec: JobSubmitted | None = None
    over: bool = False
    catalog: Catalog = dataclasses.field(default_factory=Catalog)
    needs_cleanup: bool = True  # A cleanup follows the replay of the log, and each checkpoint.
    request: CheckpointRequested | None = None  # The latest request, until a commit fulfills it.
    unpublished: tuple[Publication, ...] = ()  # The repetition of that request, if one is due.

    def apply(self, run: str, event: Event, seq: int) -> None:
        """Update the state with an event of the log."""
        catalog = self.catalog
        match event:
            case JobFinished() if lifecycle.is_run_end(event, run, over=self.over):
                self.over = True
            case CheckpointRequested():
                self.request = event
                self.unpublished = ()
            case CheckpointRestored() | MilestoneReached(milestone="restore") if (
                self.request and event.run == run
            ):
                # The workers have restarted, so they do not know about the request.
                at_step = max(self.request.at_step, event.step + 1)
                repeated = CheckpointRequested(at_step=at_step, reason=self.request.reason)
                self.unpublished = (Publication(repeated, id=f"request/{run}/{seq}"),)
            case CheckpointCommitted(checkpoint=checkpoint) if run_of(checkpoint) == run:
                if self.request and event.step >= self.request.at_step:
                    self.request = None
                    self.unpublished = ()
                if checkpoint not in catalog.kept:
                    kept = (*catalog.kept, checkpoint)
                    catalog = replace(catalog, kept=kept, committed=event, failed=None)
                    self.needs_cleanup = True
            case CheckpointFailed(checkpoint=checkpoint) if run_of(checkpoint) == run:
                # Each writer reports its own failure.
                if catalog.failed is None or catalog.failed.checkpoint != checkpoint:
                    catalog = replace(catalog, failed=event)
                    self.needs_cleanup = True
            case CheckpointDeleted():
                kept = tuple(other for other in catalog.kept if other != event.checkpoint)
                catalog = replace(catalog, kept=kept)
        self.catalog = replace(catalog, history=history.with_event(catalog.history, run, event))


def decide(state: CheckpointState, input_: ReducerInput) -> Decision[CheckpointState]:
    """Apply one input to a job's state. What is due during the replay waits for its end."""
    event = input_.event
    run = state.spec.run if state.spec else ""
    if isinstance(event, JobSubmitted) and lifecycle.is_run_start(event, run, over=state.over):
        state = CheckpointState(state.job, event)
    spec = state.spec
    if spec and isinstance(event, Event):
        state.apply(spec.run, event, input_.seq)
    if not (spec and spec.checkpoint_dir and input_.live):
        return Decision(state)

    cleanup = Cleanup(
        spec.checkpoint_dir,
        spec.run,
        spec.checkpoint_keep,
        state.catalog,
        spec.keep_every,
        input_.trace,
    )
    actions = (cleanup,) if state.needs_cleanup else ()
    publications = () if state.over else state.unpublished
    state.needs_cleanup = False
    state.unpublished = ()
    return Decision(state, publications, actions=actions)
