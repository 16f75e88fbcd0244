"""Finds the latest usable checkpoint of a run, or of the earlier runs from which it resumes.

The *ancestors* of a run are the runs that it was resumed from, directly or indirectly. A
`RunSelection` determines whose checkpoints are considered:

    RunSelection("b")                             Only b, which has started from scratch.
    RunSelection("b", resume_from="a")            b, a and their ancestors.
    RunSelection("b", resume_from=Resume.LATEST)  b, the latest run, and their ancestors.
    RunSelection(resume_from="a")                 a and its ancestors.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from reknit._utils.errors import CheckpointError, ReknitError, StoreUnreachable, UsageError

from .deadline import call_with_retries
from .lineage import ancestry
from .listing import Listed, readable_manifests
from .local_cache import fetch, list_checkpoints
from .manifest import Manifest
from .naming import parse_directory, run_of
from .storage import StoragePath, is_outage

T = TypeVar("T")
_NO_CHECKPOINT = ""  # The name that a rank contributes if it has found no checkpoint.


class Resume(enum.Enum):
    """Identifies the run to resume without its ID."""

    LATEST = enum.auto()  # The run that wrote the job's latest checkpoint.


class _Submission(Protocol):
    """The fields of `JobSubmitted` that a worker's context also has."""

    @property
    def run(self) -> str: ...
    @property
    def resume(self) -> bool: ...
    @property
    def resume_run(self) -> str: ...


@dataclasses.dataclass(frozen=True, slots=True)
class RunSelection:
    """The runs whose checkpoints may be loaded.

    Attributes:
        run: The ID of the caller's run, or None if the caller has none.
        resume_from: The earlier run that the caller resumes, or None if it starts from scratch.
    """

    run: str | None = None
    resume_from: str | Resume | None = None

    @classmethod
    def of(cls, submission: _Submission) -> RunSelection:
        """Return the selection with which a run was submitted."""
        if not submission.resume:
            return cls(submission.run)
        return cls(submission.run, resume_from=submission.resume_run or Resume.LATEST)


LATEST_RUN = RunSelection(resume_from=Resume.LATEST)


def candidates(listed: Sequence[Listed], selection: RunSelection = LATEST_RUN) -> list[Listed]:
    """Return the checkpoints that a run may start from, in order of preference.

    Within each run, the latest checkpoint is first. Unreadable checkpoints are last. The order
    ignores whether the weights are finite, which `_reading_order` considers.

    A run's own checkpoints always precede those of the runs that it was resumed from. An earlier
    run may still be training under another launcher, and its later checkpoints must not replace
    this run's progress.

    Args:
        listed: All checkpoints of the job, latest first, as `list_checkpoints` returns them.
        selection: The runs whose checkpoints are considered.

    Raises:
        UnsupportedFormat: If one of those runs has a checkpoint of another format.
    """
    eligible = [item for item in listed if not item.is_excluded]
    # A checkpoint that a rollback has abandoned is not eligible. Its manifest is still needed,
    # because it may be the only one that names the ancestors of its run.
    abandoned = [item for item in listed if item.is_abandoned]
    manifests = readable_manifests(eligible + abandoned)

    lineage = _selected_runs(selection, manifests)
    check_formats(_written_by(eligible, lineage))

    reported_runs = lineage
    if selection.resume_from is Resume.LATEST:
        # A run whose manifests are all unreadable may be the latest. Include it, so that the
        # problem is reported. Its format is an error only if the job has no readable checkpoint.
        reported_runs = lineage | _unreadable_runs(eligible, manifests)
        if not manifests:
            check_formats(eligible)
    return _sort_by_preference(
        _written_by(eligible, reported_runs), manifests, selection.run, lineage
    )


def _selected_runs(selection: RunSelection, manifests: Sequence[Manifest]) -> frozenset[str]:
    """Return the IDs of the selected runs, given the job's manifests with the latest first."""
    runs = [] if selection.run is None else [selection.run]
    if selection.resume_from is None:
        return frozenset(runs)
    if selection.resume_from is not Resume.LATEST:
        runs.append(selection.resume_from)
    elif manifests:
        runs.append(manifests[0].run)
    return frozenset(ancestor for run in runs for ancestor in ancestry(manifests, run))


def _written_by(listed: Sequence[Listed], runs: frozenset[str]) -> list[Listed]:
    return [item for item in listed if run_of_listed(item) in runs]


def _unreadable_runs(listed: Sequence[Listed], manifests: Sequence[Manifest]) -> set[str]:
    """Return the runs that have checkpoints, but none of the readable `manifests`."""
    return {run_of_listed(item) for item in listed} - {manifest.run for manifest in manifests}


def _sort_by_preference(
    listed: Sequence[Listed],
    manifests: Sequence[Manifest],
    run: str | None,
    lineage: frozenset[str],
) -> list[Listed]:
    """Order checkpoints by their run. The sort is stable, so each run's latest one stays first."""
    owners = lineage & {run_of_listed(item) for item in listed}
    # If run c resumed b, which resumed a, then b has more ancestors than a, and is preferred.
    depth = {owner: len(ancestry(manifests, owner)) for owner in owners}

    def preference(item: Listed) -> tuple[bool, bool, int]:
        """Sort readable checkpoints first, then this run's, then those of its nearest ancestor."""
        owner = run_of_listed(item)
        return item.manifest is None, owner != run, -depth.get(owner, 0)

    return sorted(listed, key=preference)


def rollback_target(usable: Sequence[Listed], step: int) -> Manifest:
    """Return the checkpoint of a step among a result of `candidates`.

    Raise `UsageError` if there is none.
    """
    manifests = [manifest for manifest in readable_manifests(usable) if manifest.finite]
    for manifest in manifests:
        if manifest.step == step:
            return manifest

    steps = ", ".join(map(str, sorted({manifest.step for manifest in manifests})))
    raise UsageError(
        f"the run has no usable checkpoint of step {step}",
        hint=f"steps with a usable checkpoint: {steps or 'none'}",
    )


def check_formats(listed: Iterable[Listed]) -> None:
    """Raise `UnsupportedFormat` if one of these checkpoints has another format."""
    for item in listed:
        if item.format_error is not None:
            raise item.format_error


def read_latest(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[Path], T],
    selection: RunSelection = LATEST_RUN,
) -> tuple[T | None, tuple[str, ...]]:
    """Load a job's latest usable checkpoint with `read`, falling back to older ones on errors.

    `read` receives a local directory. Checkpoints in an object store are downloaded first.

    Returns:
        The result of `read` (None if there are no checkpoints), and the reasons why newer
        checkpoints were skipped.

    Raises:
        CheckpointError: If checkpoints exist but none is usable, so that a run never silently
            starts from scratch. Also raised if `selection` names a run to resume, but there is no
            checkpoint.
        StoreUnreachable: If an outage of the directory or object store prevents listing or reading.
    """
    return _read_latest(checkpoint_dir, job, lambda path: read(fetch(path)), selection)


def _reading_order(preferred: Sequence[Listed]) -> tuple[list[Listed], list[str]]:
    """Return the `candidates` to try in order, and the reasons why others are passed over.

    A checkpoint with NaN or Inf weights is used only as a last resort.
    """
    # An unreadable checkpoint may be newer than the one that is loaded, so all are reported.
    skipped = [item.problem for item in preferred if item.problem]
    readable = [item for item in preferred if not item.problem]
    finite = [item for item in readable if not _is_non_finite(item)]
    non_finite = [item for item in readable if _is_non_finite(item)]
    if finite:
        newer = filter(_is_non_finite, preferred[: preferred.index(finite[0])])
        skipped += [f"{item.path.name}: the weights contain NaN or Inf" for item in newer]
    return finite + non_finite, skipped


def _is_non_finite(item: Listed) -> bool:
    return item.manifest is not None and not item.manifest.finite


def _read_latest(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[StoragePath], T],
    selection: RunSelection,
) -> tuple[T | None, tuple[str, ...]]:
    """Implement `read_latest`, but pass the stored path to `read` without downloading it."""
    stored = call_with_retries(lambda: list_checkpoints(checkpoint_dir, job), checkpoint_dir)
    ordered, skipped = _reading_order(candidates(stored, selection))
    for item in ordered:
        try:
            return read(item.path), tuple(skipped)
        except StoreUnreachable:
            raise  # The checkpoint is not damaged, so falling back to an older one would be wrong.
        except ReknitError as error:
            if is_outage(error):
                raise StoreUnreachable(
                    str(error), hint="check that the checkpoint storage is available"
                ) from error
            skipped.append(str(error))

    if skipped:
        raise CheckpointError(
            f"job {job} has no usable checkpoint: " + "; ".join(skipped),
            hint=(
                "repair or remove the damaged checkpoints, resume another run with --resume RUN, "
                "or use a different job name"
            ),
        )
    if isinstance(selection.resume_from, str):
        raise CheckpointError(
            f"failed to resume run {selection.resume_from}: it has no checkpoint in "
            f"{checkpoint_dir}",
            hint=(
                "check that all nodes share that directory; if another launch of this job has "
                "deleted the checkpoints, pass --resume latest"
            ),
        )
    return None, ()


def read_latest_on_all_ranks(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[StoragePath], T],
    all_gather: Callable[[str], Sequence[str]],
    selection: RunSelection,
) -> tuple[T | None, tuple[str, ...]]:
    """Like `read_latest`, but load the latest checkpoint that every rank can read.

    All ranks must call this function. A rank that raises skips `all_gather`, so the caller must let
    the error fail that rank. The agents then stop the ranks that are waiting for it.

    Nothing is downloaded in advance, so that `read` can restrict itself to the files that its rank
    needs.

    If a file is damaged in an object store, the node that wrote it may still have an intact copy in
    its local cache. The ranks therefore compare their choices with `all_gather`, which returns the
    argument of each rank.

    Raises:
        CheckpointError: If only some ranks find a checkpoint, and in the same cases as
            `read_latest`.
    """
    rejected: set[str] = set()

    def read_unless_rejected(path: StoragePath) -> tuple[str, T]:
        if path.name in rejected:
            raise CheckpointError(f"{path.name}: some ranks cannot read it")
        return path.name, read(path)

    while True:
        loaded, skipped = _read_latest(checkpoint_dir, job, read_unless_rejected, selection)
        name, result = loaded or (_NO_CHECKPOINT, None)
        names = set(all_gather(name))
        if len(names) == 1:
            return result, skipped
        if _NO_CHECKPOINT in names:
            raise CheckpointError(
                f"the ranks found different checkpoints in {checkpoint_dir}",
                hint="use a --checkpoint-dir that all nodes share, or an object store",
            )
        # If rank 0 has loaded step 200, and rank 1 has fallen back to step 100, all ranks retry
        # without step 200. Directory names sort by step. If the checkpoints belong to different
        # runs, the highest step may not be the damaged one. The loop still ends, because all ranks
        # reject the same new name in each round.
        rejected.add(max(names))
        del loaded, result  # The next read needs their memory.


def run_of_listed(listed: Listed) -> str:
    """Return the run that wrote a checkpoint, according to its manifest or else its directory."""
    if listed.manifest is not None and not listed.problem:
        return listed.manifest.run
    parsed = parse_directory(listed.path.name)
    return run_of(parsed.checkpoint) if parsed is not None else ""
