"""Finds the latest usable checkpoint of a run, or of the earlier runs from which it resumes.

The *ancestors* of a run are the runs that it was resumed from, directly or indirectly. The
arguments `run`, `resume` and `after` mirror the run's submission, and select these runs:

    run="b"                           Only b, which has started from scratch.
    run="b", resume=True, after="a"   b, a and their ancestors.
    run="b", resume=True              b, the run with the latest checkpoint, and their ancestors.

A caller that has no run yet omits `run`. It can only look for earlier runs, so `resume` is implied.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import TypeVar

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


def candidates(
    listed: Sequence[Listed], *, run: str = "", resume: bool = False, after: str = ""
) -> list[Listed]:
    """Return the checkpoints that a run may start from, latest first and unreadable ones last.

    A run's own checkpoints always precede those of the runs that it was resumed from. An earlier
    run may still be training under another launcher, and its later checkpoints must not replace
    this run's progress.

    Args:
        listed: All checkpoints of the job, latest first, as `list_checkpoints` returns them.
        run: The ID of the run, or an empty string for a new run that resumes an earlier one.
        resume: Whether to include the checkpoints of the run `after` and of the runs that it was
            resumed from.
        after: The ID of the run to resume. Default: the run that wrote the latest checkpoint.

    Raises:
        UnsupportedFormat: If one of those runs has a checkpoint of another format.
    """
    eligible = [item for item in listed if not item.is_excluded]
    # An abandoned checkpoint may be the only link from a run to the runs that it was resumed from.
    abandoned = [item for item in listed if item.is_abandoned]
    manifests = readable_manifests(eligible + abandoned)

    is_resuming = resume or not run
    if not is_resuming:
        runs = frozenset({run})
    elif after:
        runs = ancestry(manifests, run) | ancestry(manifests, after)
    else:
        latest_run = manifests[0].run if manifests else run
        runs = ancestry(manifests, run) | ancestry(manifests, latest_run)

    # A run whose manifests are all unreadable may be the latest. Include it, so that the problem is
    # reported.
    may_be_latest = _unreadable_runs(eligible, manifests) if is_resuming and not after else set()
    included_runs = runs | may_be_latest
    selected = [item for item in eligible if run_of_listed(item) in included_runs]
    # The format of such a run is an error only if the job has no readable checkpoint at all.
    check_formats(selected, runs if manifests else None)
    return _sort_by_preference(selected, manifests, run, runs)


def _unreadable_runs(listed: Sequence[Listed], manifests: Sequence[Manifest]) -> set[str]:
    """Return the runs that have checkpoints, but none of the readable `manifests`."""
    return {run_of_listed(item) for item in listed} - {manifest.run for manifest in manifests}


def _sort_by_preference(
    listed: Sequence[Listed], manifests: Sequence[Manifest], run: str, lineage: frozenset[str]
) -> list[Listed]:
    """Order checkpoints by their run. The sort is stable, so each run's latest one stays first."""
    owners = lineage & {run_of_listed(item) for item in listed}
    # The nearer an ancestor is, the more ancestors it has itself.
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


def check_formats(listed: Sequence[Listed], runs: Container[str] | None) -> None:
    """Raise `UnsupportedFormat` if one of `runs` has a checkpoint of another format.

    None stands for all runs.
    """
    for item in listed:
        if item.format_error is None:
            continue
        if runs is None or run_of_listed(item) in runs:
            raise item.format_error


def read_latest(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[Path], T],
    *,
    run: str = "",
    resume: bool = False,
    after: str = "",
) -> tuple[T | None, tuple[str, ...]]:
    """Load a job's latest usable checkpoint with `read`, falling back to older ones on errors.

    `read` receives a local directory. Checkpoints in an object store are downloaded first.

    Returns:
        The result of `read` (None if there are no checkpoints), and the reasons why newer
        checkpoints were skipped.

    Raises:
        CheckpointError: If checkpoints exist but none is usable, so that a run never silently
            starts from scratch. Also raised if the run `after` is to be resumed but has no
            checkpoint.
        StoreUnreachable: If an outage of the directory or object store prevents listing or reading.
    """
    return _read_latest(
        checkpoint_dir, job, lambda path: read(fetch(path)), run=run, resume=resume, after=after
    )


def _read_latest(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[StoragePath], T],
    *,
    run: str,
    resume: bool,
    after: str,
) -> tuple[T | None, tuple[str, ...]]:
    """Implement `read_latest`, but pass the stored path to `read` without downloading it."""
    stored = call_with_retries(lambda: list_checkpoints(checkpoint_dir, job), checkpoint_dir)
    listed = candidates(stored, run=run, resume=resume, after=after)

    # An unreadable checkpoint may be newer than the one that is loaded, so all are reported.
    skipped = [item.problem for item in listed if item.problem]
    non_finite = [item for item in listed if item.manifest is not None and not item.manifest.finite]
    valid = [item for item in listed if item not in non_finite and not item.problem]
    if valid:
        # A checkpoint with NaN or Inf weights is used only as a last resort.
        newer = [item for item in non_finite if listed.index(item) < listed.index(valid[0])]
        skipped += [f"{item.path.name}: the weights contain NaN or Inf" for item in newer]
        listed = valid + non_finite

    for item in listed:
        if item.problem:
            continue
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
    if resume and after:
        raise CheckpointError(
            f"failed to resume run {after}: it has no checkpoint in {checkpoint_dir}",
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
    *,
    run: str,
    resume: bool = False,
    after: str = "",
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
        loaded, skipped = _read_latest(
            checkpoint_dir, job, read_unless_rejected, run=run, resume=resume, after=after
        )
        name, result = loaded or (_NO_CHECKPOINT, None)
        names = set(all_gather(name))
        if len(names) == 1:
            return result, skipped
        if _NO_CHECKPOINT in names:
            raise CheckpointError(
                f"the ranks found different checkpoints in {checkpoint_dir}",
                hint="use a --checkpoint-dir that all nodes share, or an object store",
            )
        # Retry without the choice with the highest step, with which the names start. Across runs,
        # that may not be the preferred choice. However, all ranks reject the same name, and each
        # round rejects a new one, so the loop ends.
        rejected.add(max(names))


def run_of_listed(listed: Listed) -> str:
    """Return the run that wrote a checkpoint, according to its manifest or else its directory."""
    if listed.manifest is not None and not listed.problem:
        return listed.manifest.run
    parsed = parse_directory(listed.path.name)
    return run_of(parsed.checkpoint) if parsed is not None else ""
