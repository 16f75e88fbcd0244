"""Decides when the checkpoint service cleans up or repeats a request.

Its state is derived from the event log. Checkpoints are written by the workers, or by a *saver*: a
process that stores an in-memory snapshot without running the script.
"""

from __future__ import annotations

import dataclasses

from reknit.bus.service_runner.reducer_types import Decision, Publication, ReducerInput
from reknit.checkpoint.naming import generation_of, is_final_checkpoint, is_saver_checkpoint, run_of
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
class CheckpointState:
    """The checkpoint service's state for one job.

    Attributes:
        spec: The submission of the current run.
        over: Whether that run has finished.
        needs_cleanup: Whether the next input after the replay triggers a cleanup.
        request: The latest request, until a commit fulfills it.
        pending_republication: A copy of `request` that must still be published for workers that
            have restarted.
    """

    job: str
    spec: JobSubmitted | None = None
    over: bool = False
    catalog: Catalog = Catalog()
    needs_cleanup: bool = True
    request: CheckpointRequested | None = None
    pending_republication: Publication | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Cleanup:
    """An action that deletes the files of interrupted saves and applies the retention policy."""

    directory: str  # Path or URL of the checkpoint directory of all jobs.
    run: str
    keep: int  # Number of latest checkpoints to keep.
    catalog: Catalog
    keep_every: float  # The seconds of `--keep-every`.


def decide(state: CheckpointState, input_: ReducerInput) -> Decision[CheckpointState]:
    """Apply one input to a job's state, and repeat a request that restarted workers have lost.

    A cleanup follows the replay of the event log, and each checkpoint.
    """
    state = _apply(state, input_.event)
    spec = state.spec
    if spec is None or not spec.checkpoint_dir:
        return Decision(state)

    state = _track_request(state, spec.run, input_)
    if isinstance(input_.event, Event):
        changed = history.with_event(state.catalog.history, spec.run, input_.event)
        state = dataclasses.replace(
            state, catalog=dataclasses.replace(state.catalog, history=changed)
        )
    if not input_.live:
        return Decision(state)

    publications: tuple[Publication, ...] = ()
    if state.pending_republication is not None and not state.over:
        publications = (state.pending_republication,)
    actions = (_cleanup_of(spec, state.catalog),) if state.needs_cleanup else ()
    state = dataclasses.replace(state, needs_cleanup=False, pending_republication=None)
    return Decision(state, publications=publications, actions=actions)


def _cleanup_of(spec: JobSubmitted, catalog: Catalog) -> Cleanup:
    return Cleanup(
        directory=spec.checkpoint_dir,
        run=spec.run,
        keep=spec.checkpoint_keep,
        catalog=catalog,
        keep_every=spec.keep_every,
    )


def _track_request(state: CheckpointState, run: str, input_: ReducerInput) -> CheckpointState:
    """Remember a checkpoint request until a commit fulfills it, and repeat it after a restart.

    For example, a user requests a checkpoint, and a rank crashes before it is written. The new
    workers do not know about the request. When they report that they have restored step 40, the
    service publishes the request again, for step 41 or the requested step, whichever is later.
    """
    event = input_.event
    if isinstance(event, CheckpointRequested):
        return dataclasses.replace(state, request=event, pending_republication=None)
    if (request := state.request) is None:
        return state
    match event:
        case CheckpointCommitted() if run_of(event.checkpoint) == run:
            if event.step >= request.at_step:
                return dataclasses.replace(state, request=None, pending_republication=None)
        case CheckpointRestored() | MilestoneReached(milestone="restore") if event.run == run:
            repeated = CheckpointRequested(
                at_step=max(request.at_step, event.step + 1), reason=request.reason
            )
            return dataclasses.replace(
                state, pending_republication=Publication(repeated, id=f"request/{run}/{input_.seq}")
            )
    return state


def _apply(state: CheckpointState, event: object) -> CheckpointState:
    """Track the start and end of runs, and update the catalog with a checkpoint event."""
    run = "" if state.spec is None else state.spec.run
    catalog = state.catalog
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, run, over=state.over):
            return CheckpointState(state.job, event)
        case JobFinished() if lifecycle.is_run_end(event, run, over=state.over):
            return dataclasses.replace(state, over=True)
        case CheckpointCommitted() if run_of(event.checkpoint) == run:
            if event.checkpoint not in catalog.kept:
                kept = (*catalog.kept, event.checkpoint)
                catalog = dataclasses.replace(catalog, kept=kept, committed=event, failed=None)
                return dataclasses.replace(state, catalog=catalog, needs_cleanup=True)
        case CheckpointFailed() if run_of(event.checkpoint) == run:
            # Each writer reports its own failure.
            if catalog.failed is None or catalog.failed.checkpoint != event.checkpoint:
                catalog = dataclasses.replace(catalog, failed=event)
                return dataclasses.replace(state, catalog=catalog, needs_cleanup=True)
        case CheckpointDeleted():
            kept = tuple(
                checkpoint for checkpoint in catalog.kept if checkpoint != event.checkpoint
            )
            return dataclasses.replace(state, catalog=dataclasses.replace(catalog, kept=kept))
    return state
