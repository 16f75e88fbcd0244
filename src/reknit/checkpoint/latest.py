"""The newest checkpoint that can be used: of the run itself or of the line that it was resumed from, of no other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from reknit.runtime.errors import CheckpointError, ReknitError, StoreUnreachable

from .lineage import ancestry
from .local_cache import fetch, list_checkpoints
from .manifest import Listed, parse_directory, run_of

T = TypeVar("T")


def candidates(listed: Sequence[Listed], *, run: str = "", resume: bool = False, after: str = "") -> list[Listed]:
    """Return the checkpoints that a run may begin from, the newest first, unreadable ones last.

    Without a `run` it is a new one, that resumes. With `resume` those of the line that it was resumed from count too:
    `after` is the newest run of that line, by default that of the newest checkpoint.

    A run's checkpoints precede those of the runs that it was resumed from, whenever they were committed. An earlier run
    may still be training under another launcher, and its later checkpoints must not replace this run's progress.
    """
    known = [item for item in listed if not item.foreign]
    manifests = [item.manifest for item in known if item.manifest is not None]
    written = {manifest.run for manifest in manifests}
    runs, strangers = frozenset({run}), False
    if resume or not run:
        # what cannot be read, of a run of which nothing can be, may be newer than all: it is named, not passed over
        strangers = not after
        after = after or (manifests[0].run if manifests else run)
        runs = ancestry(manifests, run) | ancestry(manifests, after)
    usable = [item for item in known if (of := run_of_listed(item)) in runs or (strangers and of not in written)]
    depth = {one: len(ancestry(manifests, one)) for one in runs}
    return sorted(
        usable, key=lambda item: (item.manifest is None, (of := run_of_listed(item)) != run, -depth.get(of, 0))
    )


def newest(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[Path], T],
    *,
    run: str = "",
    resume: bool = False,
    after: str = "",
) -> tuple[T | None, tuple[str, ...]]:
    """Return what `read` makes of the newest checkpoint that it does not reject, and why newer ones were skipped.

    `read` gets a folder on this machine: what lies in an object store is fetched.

    Raises:
        CheckpointError: there are checkpoints, and all are bad: never a silent start from zero, nor from those of
            another line. Or the run resumes `after`, and no checkpoint is left.
        StoreUnreachable: what lies in the object store is not known, or cannot be had now.
    """
    listed = candidates(list_checkpoints(checkpoint_dir, job), run=run, resume=resume, after=after)
    skipped = [item.problem for item in listed if item.problem]  # whether they are newer, only they could tell
    spoilt = [item for item in listed if item.manifest is not None and not item.manifest.finite]
    if sound := [item for item in listed if item not in spoilt and not item.problem]:
        # what is full of NaN trains nothing any more: it is only begun from if there is nothing else
        newer = [item for item in spoilt if listed.index(item) < listed.index(sound[0])]
        skipped += [f"{item.path.name}: weights in it are NaN or Inf" for item in newer]
        listed = sound + spoilt
    for item in listed:
        if item.problem:
            continue
        try:
            return read(fetch(item.path)), tuple(skipped)
        except StoreUnreachable:
            raise  # it is not damaged, only out of reach: an older one would be the wrong one
        except ReknitError as error:
            skipped.append(str(error))
    if skipped:
        raise CheckpointError(
            f"no checkpoint of job {job} can be used: " + "; ".join(skipped),
            hint="mend or remove the damaged checkpoints, resume another run with --resume RUN, "
            "or start under another job name",
        )
    if resume and after:
        raise CheckpointError(
            f"failed to resume run {after}: it has no checkpoint in {checkpoint_dir}",
            hint="check that all nodes share that directory; if another launch of this job has deleted the "
            "checkpoints, pass --resume latest",
        )
    return None, ()


def run_of_listed(listed: Listed) -> str:
    """The run that took it; where the manifest cannot be read, its id tells (`checkpoint_id`)."""
    if listed.manifest is not None and not listed.problem:
        return listed.manifest.run
    parsed = parse_directory(listed.path.name)
    return run_of(parsed[1]) if parsed is not None else ""
