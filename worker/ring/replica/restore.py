"""Restores the training state when no member has it.

The sources are, in order of preference: this node's snapshots, the checkpoints, and the state that
the script has created. One member restores the state, and the others receive it through the ring.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import asdict
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import (
    NEW_RUN_HINT,
    CheckpointError,
    ControlPlaneUnreachable,
    StateError,
    StoreUnreachable,
    UsageError,
)
from reknit.checkpoint.chunks import verify
from reknit.checkpoint.description import Condition
from reknit.checkpoint.directory import append_change, read_changes
from reknit.checkpoint.lineage import RunSelection
from reknit.checkpoint.lookup import read_latest
from reknit.checkpoint.manifest import Manifest, directory_name
from reknit.checkpoint.storage import call_with_retries, in_background, storage_path
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    CheckpointRestored,
    ControlPlaneHosted,
    HistoryChanged,
    HistoryRequest,
    RestoreFailed,
    RunConfiguration,
    StepRanges,
    WorkerRolledBack,
    WorldChanged,
)
from reknit.events.job import GENERATIONS_PER_LOG
from reknit.job.run.history import RecordedChange
from reknit.job.sampling.sample_order import schedule_of
from reknit.worker.process.script_misuse import print_notice, warn_once
from reknit.worker.ring.tracked import Contents
from reknit.worker.state.checkpoints.finder import CheckpointSource, list_resumable
from reknit.worker.state.checkpoints.frozen_base import live_weights
from reknit.worker.state.checkpoints.step_record import read_traces
from reknit.worker.state.checks.conditions import command_digest, describe_hardware
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots.journal import parse_journal
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import Part, PartCopy, Trace, position_in, restore_order
from reknit.worker.state.snapshots.protocol import DATA_OFFSET, read_header
from reknit.worker.state.snapshots.saved import CACHE_BYTES, SavedState
from reknit.worker.state.snapshots.sources import MemorySource

from .resume_check import ResumeCheck, StepRecord

if TYPE_CHECKING:
    from reknit.worker.ring.data.batches import Batches
    from reknit.worker.ring.job.job import Job
    from reknit.worker.ring.job.ledger import Ledger

    from .replica import Replica

T = TypeVar("T")

_STORE_TIMEOUT = 3.0  # Seconds to wait for the storage while other sources may have the state.
_LOOKUP_TIMEOUT = 10.0  # Seconds to wait for the broker before the snapshots are skipped.
_RETRY_PAUSE = 10.0

_log = log.get("checkpoint")


class PartlyLoaded(Exception):
    """A state has proved unreadable while it overwrote the script's, so this worker restarts."""


@dataclasses.dataclass
class SavedStates:
    """The snapshots and checkpoints from which this worker can resume the run."""

    job: Job
    replica: Replica
    batches: Batches
    ledger: Ledger
    files: Sequence[SnapshotFile]
    preloaded_steps: int

    def __post_init__(self) -> None:
        self._verifies_first = True
        if self.job.bus:  # The hash is slow on purpose, and must not delay the first snapshot.
            in_background(lambda: self._command)

    @functools.cached_property
    def _command(self) -> str:
        return command_digest(self.job.context.job)

    def latest_step(self) -> int:
        """Return the step of the latest saved state, or -1 if there is none."""
        manifest, store_error = _latest_manifest(self.job.context)
        for part, _ in self._snapshots(manifest, store_error):
            return part.step
        if store_error:
            return 0  # The run then waits for the storage instead of starting from scratch.
        return manifest.step if manifest else -1

    def restore(
        self, world: WorldChanged, *, has_initial_weights: bool, inside_step: int | None
    ) -> tuple[CheckpointRestored, float, ResumeCheck]:
        """Load the latest intact state with its data position, and publish which one it was.

        Returns that event, the uptime that a planned stop has passed on, and the check of the steps
        that had followed the state.

        Raises:
            PartlyLoaded: If a large state is damaged. The next restore then finds that beforehand.
        """
        context = self.job.context
        if inside_step is not None and self.latest_step() >= 0:
            raise StateError(
                "no worker has the latest state, and this worker cannot load a saved state in "
                f"the middle of step {inside_step}",
                hint="this worker restarts, and the run resumes from the latest saved state",
            )
        # A script that loads its own checkpoint and passes `done=500` takes precedence over saved
        # states with fewer steps, until training or corruption has changed those weights.
        preloaded_steps = self.preloaded_steps if has_initial_weights else 0
        skipped: list[str] = []

        def resume(
            step: int, position: Any, checkpoint: str = "", **fields: Any
        ) -> CheckpointRestored:
            event = CheckpointRestored(
                run=context.run,
                worker=context.worker,
                generation=world.generation,
                checkpoint=checkpoint,
                step=step,
                skipped=tuple(skipped),
                **fields,
            )
            if checkpoint or event.memory:
                has_new_code = bool(checkpoint) and self._has_new_code(manifest)
                self.replica.tracked.settings.restored(context, has_new_code=has_new_code)
            # A restart from step 0 is published too, because it voids the committed steps.
            if step or world.generation > world.first_generation:
                self.job.post(event)
            if self.batches.export() is not None:
                self.batches.restore(position, step)
            return event

        manifest, store_error = _latest_manifest(context)
        self._verifies_first = self._must_verify_first()
        for part, file in self._snapshots(manifest, store_error):
            if part.step >= preloaded_steps and (saved := self._load_snapshot(part, file, skipped)):
                assert part.ring
                position, records = msgpack_codec.unpack(saved.description.position)
                self.ledger.merge(records)  # The previous workers may not have published them.
                self._delete_later_snapshots(part)
                check = self._prepare_check(saved, _read_journal(file), context.run)
                return resume(part.step, position, chain=part.ring.chain, memory=True), 0.0, check

        if context.checkpoint_dir:
            self.job.store_error = store_error  # The next attempt can take minutes to fail.
            opened, damaged = self._through_outages(
                lambda: read_latest(
                    context.checkpoint_dir,
                    context.job,
                    lambda path: open_checkpoint(
                        path, self.replica.tracked.items, verifies_first=self._verifies_first
                    ),
                    RunSelection.of(context),
                )
            )
            skipped += damaged
            if opened and (step := self._resume_step(opened[0])) >= preloaded_steps:
                manifest, state = opened
                self._through_outages(lambda: self._load(state))
                self._check_schedulers(manifest, step)
                self._warn_about_rounding(manifest)
                position, _ = msgpack_codec.unpack(state.description.position)
                event = resume(
                    step,
                    position,
                    manifest.checkpoint,
                    chain=manifest.chain,
                    verified_steps=manifest.verified_steps_for(self.job.terms),
                    # The checkpoint may have counted steps of a different batch size.
                    counted=manifest.step if manifest.step != step else -1,
                )
                directory = directory_name(manifest.step, manifest.checkpoint)
                (trace,) = read_traces(context, directory, size=1)
                return event, state.header.uptime, self._prepare_check(state, trace, manifest.run)

        if not has_initial_weights:
            raise StateError(
                "no worker has the state of the run, and this worker no longer has its initial "
                "weights",
                hint="this worker restarts, and the run starts again at step 0; enable "
                "checkpoints to avoid this",
            )
        return resume(preloaded_steps, None), 0.0, ResumeCheck()

    def _must_verify_first(self) -> bool:
        """Return whether no new process could fall back, or one of this run already had to."""
        if not self.job.bus:
            return True
        try:
            failed = self.job.latest(RestoreFailed, _LOOKUP_TIMEOUT)
        except ControlPlaneUnreachable:
            return True
        return failed is not None and failed.run == self.job.context.run

    def _load(self, saved: SavedState) -> None:
        try:
            self.replica.load(saved)
        except CheckpointError as error:
            if self._verifies_first:
                raise
            reason = f"failed to load step {saved.step}: {error}"
            self.job.post(RestoreFailed(self.job.context.run, self.job.generation, reason))
            raise PartlyLoaded(reason) from error

    @property
    def conditions(self) -> dict[str, str]:
        """What determines the result of a step, apart from the state and the run's terms."""
        return {
            **self.job.input_versions,
            Condition.ARGUMENTS.value: self._command,
            Condition.HARDWARE.value: describe_hardware(self.replica.tracked.items.device()),
        }

    def _prepare_check(self, saved: SavedState, trace: Trace, run: str) -> ResumeCheck:
        context, terms = self.job.context, self.job.terms
        recorded = saved.header.ring.terms if saved.header.ring else None
        if not (trace and terms and recorded):
            return ResumeCheck()
        conditions, generation = saved.description.conditions, saved.header.generation
        device = self.replica.tracked.items.device()
        is_exact = (
            context.numerics == "strict"
            and terms.deterministic_kernels
            and conditions.get(Condition.HARDWARE.value) == describe_hardware(device)
            and _rounding_terms(terms) == _rounding_terms(recorded)
        )

        def is_explained() -> bool:
            versions = self.job.input_versions.items()
            return (
                _script_terms(terms) != _script_terms(recorded)
                or any(conditions.get(name, version) != version for name, version in versions)
                or conditions.get(Condition.ARGUMENTS.value) != self._command
                or self.replica.tracked.settings.has_edits
                or self._has_rolled_back(run, generation)
            )

        return ResumeCheck(
            {step: StepRecord.decode(digests) for step, digests in trace.items()},
            is_exact=is_exact,
            is_explained=is_explained,
            warn=print_notice if context.on_resume_mismatch == "alert" else None,
        )

    def _has_rolled_back(self, run: str, generation: int) -> bool:
        """Return whether a run has abandoned faulty steps in this generation or in a later one."""
        return any(
            event.run == run and event.generation > generation for event in self._stored_rollbacks()
        )

    def _stored_rollbacks(self) -> list[HistoryChanged]:
        context = self.job.context
        root = context.checkpoint_dir
        if not root:
            return []
        directory = storage_path(root) / context.job
        changes = self._through_outages(
            lambda: call_with_retries(lambda: read_changes(directory), root)
        )
        return [change.event for change in changes if change.event.request.rollback_to is not None]

    def abandon_checkpoints(self, good_step: int, generation: int) -> None:
        """Exclude the later checkpoints up to this generation, even if they are still unfinished.

        All members store the same record, so it is enough that one of them succeeds.
        """
        root, run = self.job.context.checkpoint_dir, self.job.context.run
        if not root:
            return
        request = HistoryRequest(f"{run}-{generation}", rollback_to=good_step)
        event = HistoryChanged(run, generation + 1, request, StepRanges(), good_step)
        change = RecordedChange(event, (run,), target_number=sys.maxsize)  # Only the step counts.
        directory = storage_path(root) / self.job.context.job
        self._through_outages(
            lambda: call_with_retries(lambda: append_change(directory, change), root)
        )

    def rollbacks_before_takeover(self, generation: int) -> list[WorkerRolledBack]:
        """Return the stored rollbacks, if the event log of this generation has been lost."""
        if generation // GENERATIONS_PER_LOG >= self.job.generation // GENERATIONS_PER_LOG:
            return []
        return [
            WorkerRolledBack("", 0, event.generation - 1, event.request.rollback_to)
            for event in self._stored_rollbacks()
            if event.run == self.job.context.run and event.request.rollback_to is not None
        ]

    def _takeover_precedes_rollbacks(self) -> bool:
        with suppress(ControlPlaneUnreachable):
            hosted = self.job.latest(ControlPlaneHosted, _LOOKUP_TIMEOUT) if self.job.bus else None
            return hosted is not None and hosted.precedes_rollbacks
        return False

    def _snapshots(
        self, manifest: Manifest | None, store_error: str | None
    ) -> list[tuple[Part, SnapshotFile]]:
        """Return the snapshots that take precedence over a checkpoint, best first."""
        parts = [read_header(file.descriptor) for file in self.files]
        run = self.job.context.run
        usable = [part for part in parts if part]
        if not usable:
            return []
        restored = None
        rollbacks = []
        if not (store_error and self._takeover_precedes_rollbacks()):
            self.job.store_error = store_error  # The next attempt can take minutes to fail.
            rollbacks = self.rollbacks_before_takeover(min(part.generation for part in usable))
            self.job.store_error = None
        if self.job.bus:
            try:
                restored = position_in(run, self.job.latest(CheckpointRestored, _LOOKUP_TIMEOUT))
                if announced := self.job.latest(WorkerRolledBack, _LOOKUP_TIMEOUT):
                    rollbacks.append(announced)
            except ControlPlaneUnreachable:
                return []  # The run may have resumed from another state since they were taken.
        # A rollback deletes the suspect snapshots only on the nodes of its members.
        for rollback in rollbacks:
            usable = [each for each in usable if not rollback.abandons(each.generation, each.step)]
        order = restore_order(usable, position_in(run, manifest), restored=restored)
        snapshots = [(part, self.files[parts.index(part)]) for part in order]
        # If no step has ended after the latest one, only the previous one can reveal lost state.
        return sorted(snapshots, key=lambda snapshot: not _read_journal(snapshot[1]))

    def _delete_later_snapshots(self, restored: Part) -> None:
        """Make the restored snapshot the latest, which an agent saves and a writer keeps."""
        for file in self.files:
            if (part := read_header(file.descriptor)) and part.snapshot > restored.snapshot:
                file.invalidate()

    def _load_snapshot(
        self, part: Part, file: SnapshotFile, skipped: list[str]
    ) -> SavedState | None:
        """Load a snapshot, or if its verification fails, change no object and record why."""
        context = self.job.context
        copy = PartCopy(part, "shared", context.node, address="", last_step=part.step)
        with closing(MemorySource([copy], {copy.name: file.descriptor}, context)) as source:
            try:
                saved = SavedState(source, rank=0, current_world_size=1)
                saved.verify(templates=dict, only_cached=not self._verifies_first)
                if not saved.description.is_finite:
                    raise CheckpointError("it contains NaN or Inf weights")
            except CheckpointError as error:
                skipped.append(f"the snapshot of step {part.step} in the node's memory: {error}")
                file.invalidate()  # The next snapshot must not overwrite the only intact one.
                return None
            try:
                self._load(saved)
            except StateError:  # The next worker then resumes from a checkpoint.
                for other in self.files:
                    other.invalidate()
                raise
        return saved

    def _through_outages(self, read: Callable[[], T]) -> T:
        """Retry without a limit, because an exception would count as a failure of the script."""
        try:
            while True:
                try:
                    return read()
                except StoreUnreachable as error:
                    _log.warning(
                        "failed to restore the latest checkpoint; retrying",
                        error=str(error),
                        hint=error.hint,
                    )
                    self.job.store_error = str(error)
                time.sleep(_RETRY_PAUSE)
        finally:
            self.job.store_error = None

    def _resume_step(self, manifest: Manifest) -> int:
        """Return the step of this run's schedule at which a checkpoint resumes."""
        if manifest.terms is None:
            raise StateError("the checkpoint was written in restart mode", hint=NEW_RUN_HINT)
        schedule = self.batches.schedule
        try:
            step = schedule.resume_step(schedule_of(manifest.terms), manifest.step)
        except UsageError as error:
            raise CheckpointError(
                f"cannot resume from checkpoint {manifest.checkpoint} (step {manifest.step}): "
                f"{error}",
                hint=error.hint,
            ) from error
        if step > schedule.steps:
            raise CheckpointError(
                f"checkpoint {manifest.checkpoint} is at step {manifest.step}, but this run has "
                f"only {schedule.steps} steps in {schedule.epochs} epochs",
                hint="pass the total number of epochs to ring.steps, including the completed ones",
            )
        return step

    def _has_new_code(self, manifest: Manifest | None) -> bool:
        assert self.job.terms
        saved = manifest.terms.source_digests if manifest and manifest.terms else {}
        current = self.job.terms.source_digests
        return any(saved.get(path, digest) != digest for path, digest in current.items())

    def _warn_about_rounding(self, manifest: Manifest) -> None:
        saved, current = manifest.terms, self.job.terms
        assert saved
        assert current
        if saved.block_size != current.block_size:
            warn_once(
                "block size",
                f"warning: the checkpoint was trained with a block size of {saved.block_size}, and "
                f"this run uses {current.block_size}, so later steps are rounded differently. To "
                f"continue with bitwise identical results, pass --block-size {saved.block_size}",
            )
        if saved.gradient_dtype != current.gradient_dtype:
            warn_once(
                "gradient dtype",
                f"warning: the checkpoint was trained with {saved.gradient_dtype} gradients, and "
                f"this run uses {current.gradient_dtype}. To continue with bitwise "
                f"identical results, pass --gradient-dtype {saved.gradient_dtype}",
            )

    def _check_schedulers(self, manifest: Manifest, step: int) -> None:
        """Reject a scheduler that has counted steps of another size. `EditWatch` finds edits."""
        assert manifest.terms
        if manifest.step == step:
            return
        started_epochs = manifest.step // schedule_of(manifest.terms).steps_per_epoch + 1
        for name, item in self.replica.tracked.settings.schedulers.named.items():
            if not isinstance(item, LRScheduler) or isinstance(item, ReduceLROnPlateau):
                continue
            # A `ChainedScheduler` has only the counters of its members.
            values = Contents({name: item}).values
            counts = [count for path, count in values.items() if path.endswith(".last_epoch")]
            if not any(isinstance(count, int) and count > started_epochs for count in counts):
                continue  # It counts epochs.
            problem = (
                f"the global batch size has changed, so step {manifest.step} of the checkpoint is "
                f"step {step} of this run, but {name} would continue to count from the former"
            )
            if self.job.context.on_resume_mismatch == "stop":
                raise UsageError(
                    f"{problem}; no state was lost",
                    hint="restore the batch size, or add `--on-resume-mismatch alert` to `reknit "
                    f"run` to keep that count, or {NEW_RUN_HINT}",
                )
            print_notice(f"warning: {problem}")


def _read_journal(file: SnapshotFile) -> Trace:
    return parse_journal(os.pread(file.descriptor, DATA_OFFSET, 0))[1]


def _rounding_terms(terms: RunConfiguration) -> dict[str, Any]:
    """Return the terms whose change only affects the rounding, or the digest of the weights."""
    names = "numerics", "deterministic_kernels", "block_size", "gradient_dtype", "transport"
    return {name: getattr(terms, name) for name in names}


def _script_terms(terms: RunConfiguration) -> dict[str, Any]:
    """Return the terms that change with the code or the schedule, but not with the data."""
    omitted = {*_rounding_terms(terms), "dataset_fingerprint", "sampler_order_digest", "verify"}
    return {name: value for name, value in asdict(terms).items() if name not in omitted}


def is_state_available(job: Job) -> bool:
    """Return whether a peer, a snapshot on this node or a checkpoint has a state of the run."""
    context = job.context
    match job.latest(WorldChanged):
        case WorldChanged(run=context.run, members=members) if members:
            return True
    for path in context.memory:
        with Path(path).open("rb") as file:
            if read_header(file.fileno()):
                return True
    return _latest_manifest(context)[0] is not None


def saved_slots(context: WorkerContext) -> int:
    """Return the number of slots of the run's latest checkpoint, or 0 if there is none."""
    manifest, _ = _latest_manifest(context)
    return manifest.terms.slots if manifest and manifest.terms else 0


def saved_micro_batch(context: WorkerContext) -> int | None:
    """Return the micro-batch size of the checkpoint from which the run would resume, if any."""
    manifest, _ = _latest_manifest(context)
    return manifest.terms.micro_batch if manifest and manifest.terms else None


def _latest_manifest(context: WorkerContext) -> tuple[Manifest | None, str | None]:
    """Return the latest manifest, and the error if the storage does not respond promptly."""
    if not context.checkpoint_dir:
        return None, None
    try:
        return next(iter(list_resumable(context, _STORE_TIMEOUT)), None), None
    except StoreUnreachable as error:
        return None, str(error)


def open_checkpoint(
    path: Path, items: Items | None = None, *, verifies_first: bool = True
) -> tuple[Manifest, SavedState]:
    """Open a checkpoint. Without ``verifies_first``, only its load reveals damage in a large one.

    All checkpoints share their frozen base, so the weights of ``items`` can replace a damaged one.
    """
    source = CheckpointSource(path)
    saved = SavedState(source, rank=0, current_world_size=1)
    if not verifies_first and source.manifest.bytes > CACHE_BYTES:
        return source.manifest, saved
    if items is None or not source.manifest.base_files:
        return verify(path), saved
    saved.verify(dict, lambda: live_weights(items))
    return source.manifest, saved
