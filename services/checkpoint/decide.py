"""Decides when the checkpoint service cleans up a job's checkpoints. Its state is derived from the event log."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.manifest import generation_of, is_final_checkpoint, run_of
from reknit.events import CheckpointCommitted, CheckpointDeleted, CheckpointFailed, JobFinished, JobSubmitted
from reknit.run import lifecycle
from reknit.service_runner.reducer_types import Decision, ReducerInput


@dataclasses.dataclass(frozen=True, slots=True)
class Catalog:
    """What the event log records about the checkpoints of a run."""

    kept: tuple[str, ...] = ()  # The IDs of the committed checkpoints that have not been deleted.
    committed: CheckpointCommitted | None = None  # The latest commit.
    failed: CheckpointFailed | None = None  # The latest failure since then.

    def is_abandoned(self, checkpoint: str, step: int) -> bool:
        """Return whether a checkpoint of this run that has no manifest is no longer needed."""
        if self.committed is not None and checkpoint == self.committed.checkpoint:
            return False  # Its manifest may not be visible on this machine yet.
        generation = generation_of(checkpoint)
        if self.failed is not None and generation < generation_of(self.failed.checkpoint):
            return True  # The files of lost writers may be the reason why the disk is full.
        if self.committed is None or generation > generation_of(self.committed.checkpoint):
            return False
        if is_final_checkpoint(self.committed.checkpoint):
            return step <= self.committed.step
        return step < self.committed.step


@dataclasses.dataclass(frozen=True, slots=True)
class CheckpointState:
    """The checkpoint service's state for one job."""

    job: str
    spec: JobSubmitted | None = None  # The submission of the current run.
    over: bool = False  # Whether that run has finished.
    catalog: Catalog = Catalog()
    needs_cleanup: bool = True


@dataclasses.dataclass(frozen=True, slots=True)
class Cleanup:
    """An action that deletes the files of interrupted saves and applies the retention policy."""

    directory: str  # Path or URL of the checkpoint directory of all jobs.
    run: str
    keep: int  # Number of latest checkpoints to keep.
    best: str  # The `--keep-best` metric, whose best checkpoint is also kept.
    catalog: Catalog


def decide(state: CheckpointState, input_: ReducerInput) -> Decision[CheckpointState]:
    """Update a job's state, and request a cleanup after the replay of the event log and after each checkpoint."""
    state = _apply(state, input_.event)
    spec = state.spec
    if not input_.live or not state.needs_cleanup or spec is None or not spec.checkpoint_dir:
        return Decision(state)
    cleanup = Cleanup(spec.checkpoint_dir, spec.run, spec.checkpoint_keep, spec.keep_best, state.catalog)
    return Decision(dataclasses.replace(state, needs_cleanup=False), do=(cleanup,))


def _apply(state: CheckpointState, event: object) -> CheckpointState:
    run = "" if state.spec is None else state.spec.run
    catalog = state.catalog
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, run, over=state.over):
            return CheckpointState(state.job, event)
        case JobFinished() if lifecycle.is_run_end(event, run, over=state.over):
            return dataclasses.replace(state, over=True)
        case CheckpointCommitted() if run_of(event.checkpoint) == run and event.checkpoint not in catalog.kept:
            catalog = Catalog((*catalog.kept, event.checkpoint), event)
            return dataclasses.replace(state, catalog=catalog, needs_cleanup=True)
        case CheckpointFailed() if run_of(event.checkpoint) == run:
            # Each writer reports its own failure.
            if catalog.failed is None or catalog.failed.checkpoint != event.checkpoint:
                catalog = dataclasses.replace(catalog, failed=event)
                return dataclasses.replace(state, catalog=catalog, needs_cleanup=True)
        case CheckpointDeleted():
            kept = tuple(checkpoint for checkpoint in catalog.kept if checkpoint != event.checkpoint)
            return dataclasses.replace(state, catalog=dataclasses.replace(catalog, kept=kept))
    return state
