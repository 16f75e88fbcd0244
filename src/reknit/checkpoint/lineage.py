"""Decides which checkpoints of a listing a run may start from. Listings have the latest first.

A job that was restarted from scratch has several lineages, and the last one written is not
necessarily the one to resume. The lineage is therefore chosen once and recorded in the job
submission. Checkpoints of other lineages are never used in its place.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from reknit._utils.errors import CheckpointError, UnsupportedFormat, UsageError
from reknit._utils.formats import NewerFormat

from .manifest import DirectoryName, Manifest, parse_directory, run_of

if TYPE_CHECKING:
    from .storage import StoragePath


class CheckpointStatus(enum.Enum):
    """Whether a checkpoint is part of its job's history, or why it is not."""

    INCLUDED = enum.auto()
    FOREIGN = enum.auto()  # It belongs to a different job.
    LATE = enum.auto()  # It was committed after its term.
    ABANDONED = enum.auto()  # A rollback has returned to an earlier checkpoint.
    FOR_EXPORT = enum.auto()  # The script has left its loop with this state, maybe within a step.


@dataclasses.dataclass(frozen=True)
class Listed:
    """An entry in the listing of a job's checkpoints."""

    path: StoragePath
    manifest: Manifest | None  # None if it cannot be read.
    problem: str = ""  # Why the checkpoint is unusable, if it is.
    status: CheckpointStatus = CheckpointStatus.INCLUDED
    pinned: bool = False
    format_error: UnsupportedFormat | None = None  # To be raised if a run needs the checkpoint.

    @property
    def name(self) -> DirectoryName:
        """The step and the ID, which are known even if the manifest is unreadable."""
        name = parse_directory(self.path.name)
        if name is None:
            raise CheckpointError(f"{self.path} is not a checkpoint directory")
        return name

    @property
    def is_excluded(self) -> bool:
        """Whether a resume ignores the checkpoint, instead of using it or reporting its damage."""
        return self.status is not CheckpointStatus.INCLUDED

    @property
    def is_abandoned(self) -> bool:
        """Whether a rollback has returned to an earlier checkpoint."""
        return self.status is CheckpointStatus.ABANDONED

    @property
    def is_for_export(self) -> bool:
        """Whether the checkpoint has the final weights of a script that has left its loop early."""
        return self.status is CheckpointStatus.FOR_EXPORT

    @property
    def is_visible(self) -> bool:
        """Whether users can list and name the checkpoint, even if no run resumes from it."""
        return self.is_abandoned or self.is_for_export or not self.is_excluded


def run_of_listed(listed: Listed) -> str:
    """Return the run that wrote a checkpoint, according to its manifest or else its directory."""
    return listed.manifest.run if listed.manifest else run_of(listed.name.checkpoint)


def readable_manifests(listed: Iterable[Listed]) -> list[Manifest]:
    """Return all manifests of a listing that could be read."""
    return [item.manifest for item in listed if item.manifest]


def usable_manifests(listed: Iterable[Listed]) -> list[Manifest]:
    """Return the manifests of the checkpoints from which a run could resume."""
    return readable_manifests(item for item in listed if not item.problem and not item.is_excluded)


def final_weights(listed: Sequence[Listed]) -> Listed | None:
    """Return the latest checkpoint for export, unless the job has trained since then."""
    item = next((item for item in listed if item.is_for_export and item.manifest), None)
    if item is None or (final := item.manifest) is None:
        return None
    for other in usable_manifests(listed):
        # The agents save the attempt's latest snapshot after its ranks have exited.
        is_same_attempt = other.run == final.run and other.generation <= final.generation
        if other.number > final.number and not is_same_attempt:
            return None
    return item


def highest_number(listed: Iterable[Listed]) -> int:
    """Return the number of the latest commit in a listing, or 0 if there is none."""
    return max((manifest.number for manifest in readable_manifests(listed)), default=0)


def recency_key(listed: Listed) -> tuple[int, int, int, int, str]:
    """Return a sort key that orders checkpoints latest first, with unreadable ones last."""
    manifest = listed.manifest
    if manifest is None:
        return 1, 0, 0, 0, listed.path.name
    return 0, -manifest.number, -manifest.generation, -manifest.step, manifest.checkpoint


def check_formats(listed: Iterable[Listed]) -> None:
    """Raise `UnsupportedFormat` if one of these checkpoints has another format."""
    for item in listed:
        if item.format_error is not None:
            raise item.format_error


def check_not_newer(listed: Iterable[Listed]) -> None:
    """Raise `NewerFormat` if a later release has written one of these checkpoints."""
    check_formats(item for item in listed if isinstance(item.format_error, NewerFormat))


def ancestry(manifests: Iterable[Manifest], *runs: str) -> frozenset[str]:
    """Return the IDs of the runs and of their ancestors."""
    parents: dict[str, list[str]] = {}
    for manifest in manifests:
        if manifest.parent:
            earlier = parents.setdefault(manifest.run, [])
            earlier += (run_of(manifest.parent), *manifest.earlier_runs)
    return _reachable(parents, runs)


def linked_checkpoints(manifests: Sequence[Manifest], run: str) -> frozenset[str]:
    """Return the IDs of a run's checkpoints and of those from which they descend."""
    # `regular_ancestor` bridges a parent that is already deleted.
    parents = {
        manifest.checkpoint: [manifest.parent, manifest.regular_ancestor or ""]
        for manifest in manifests
    }
    own = [manifest.checkpoint for manifest in manifests if manifest.run == run]
    return _reachable(parents, own)


def _reachable(parents: dict[str, list[str]], starts: Iterable[str]) -> frozenset[str]:
    """Follow the links in `parents`, and remove each one, so that a cycle ends the search."""
    found = list(starts)
    for name in found:  # The loop also visits the names that it appends.
        found += parents.pop(name, [])
    return frozenset(found)


class Lineage(NamedTuple):
    """A run and its ancestors."""

    run: str
    latest: Manifest  # The last committed checkpoint of `run`.
    runs: frozenset[str]

    @property
    def position(self) -> tuple[int, int]:
        """The epoch and step of the latest checkpoint."""
        return self.latest.epoch, self.latest.step

    def __str__(self) -> str:
        return f"run {self.run} at step {self.latest.step}"


def _lineages_by_run(manifests: Sequence[Manifest]) -> dict[str, Lineage]:
    in_commit_order = sorted(manifests, key=lambda manifest: manifest.number)
    latest = {manifest.run: manifest for manifest in in_commit_order}
    return {run: Lineage(run, latest[run], ancestry(manifests, run)) for run in latest}


def group_lineages(manifests: Sequence[Manifest]) -> list[Lineage]:
    """Return the lineages of the runs that no other run has resumed, most recently saved first."""
    lineages = _lineages_by_run(manifests).values()
    resumed = {run for lineage in lineages for run in lineage.runs if run != lineage.run}
    heads = [lineage for lineage in lineages if lineage.run not in resumed]
    return sorted(heads, key=lambda lineage: -lineage.latest.number)


def latest_lineages(manifests: Sequence[Manifest]) -> list[Lineage]:
    """Return what `latest` can mean: the last lineage saved, and any that has trained further."""
    lineages = group_lineages(manifests)
    further = [lineage for lineage in lineages if lineage.position > lineages[0].position]
    return lineages[:1] + further


def select_lineage(job: str, manifests: Sequence[Manifest], requested: str) -> Lineage | None:
    """Return the lineage of the run `requested`, or by default the latest one, if there is any."""
    if requested:
        if lineage := _lineages_by_run(manifests).get(requested):
            return lineage
        choices = "; ".join(map(str, group_lineages(manifests))) or "none"
        raise UsageError(
            f"job {job!r} has no checkpoint of run {requested!r}",
            hint=f"runs with checkpoints: {choices}",
        )
    lineages = latest_lineages(manifests)
    if len(lineages) > 1:
        raise UsageError(
            f"--resume latest is ambiguous for job {job!r}: an earlier run has trained further "
            "than the latest run",
            hint=f"select a run with --resume RUN: {'; '.join(map(str, lineages))}",
        )
    return lineages[0] if lineages else None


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


class RunSelection(NamedTuple):
    """The runs whose checkpoints may be loaded. With `resume_from`, ancestors are included."""

    run: str | None = None  # The caller's run, if it has one.
    resume_from: str | Resume | None = None  # None if the caller starts from scratch.

    @classmethod
    def of(cls, submission: _Submission) -> RunSelection:
        """Return the selection with which a run was submitted."""
        if not submission.resume:
            return cls(submission.run)
        return cls(submission.run, resume_from=submission.resume_run or Resume.LATEST)


LATEST_RUN = RunSelection(resume_from=Resume.LATEST)


def candidates(listed: Sequence[Listed], selection: RunSelection = LATEST_RUN) -> list[Listed]:
    """Return the checkpoints that a run may start from, finite or not, in order of preference.

    Raises:
        UnsupportedFormat: If one of the selected runs has a checkpoint of another format.
    """
    eligible = [item for item in listed if not item.is_excluded]
    # An abandoned checkpoint may be the only one that names the ancestors of its run.
    manifests = readable_manifests(eligible + [item for item in listed if item.is_abandoned])
    run, resume_from = selection
    runs = frozenset([] if run is None else [run])
    if isinstance(resume_from, str):
        runs = ancestry(manifests, resume_from, *runs)
    elif resume_from is Resume.LATEST and manifests:
        runs = ancestry(manifests, manifests[0].run, *runs)
    check_formats(item for item in eligible if run_of_listed(item) in runs)

    owners = set(map(run_of_listed, eligible))
    # If run c resumed b, which resumed a, then b has more ancestors than a, and is preferred.
    depths = {owner: len(ancestry(manifests, owner)) for owner in owners & runs}
    if resume_from is Resume.LATEST:
        # A run whose manifests are all unreadable may be the latest. Include it, so that the
        # problem is reported. An older format is an error only if no checkpoint is readable.
        check_not_newer(eligible)
        runs |= owners - {manifest.run for manifest in manifests}
        if not manifests:
            check_formats(eligible)

    def preference(item: Listed) -> tuple[bool, bool, int]:
        # An ancestor may still be training under another launcher, and its later checkpoints must
        # not replace this run's progress. The sort is stable, so each run's latest stays first.
        owner = run_of_listed(item)
        return item.manifest is None, owner != run, -depths.get(owner, 0)

    return sorted((item for item in eligible if run_of_listed(item) in runs), key=preference)


def rollback_target(usable: Sequence[Listed], step: int) -> Manifest:
    """Return the checkpoint of a step among a result of `candidates`, or raise `UsageError`."""
    manifests = readable_manifests(reversed(usable))  # The preferred one of a step is added last.
    by_step = {manifest.step: manifest for manifest in manifests if manifest.finite}
    if step not in by_step:
        steps = ", ".join(map(str, sorted(by_step)))
        raise UsageError(
            f"the run has no usable checkpoint of step {step}",
            hint=f"steps with a usable checkpoint: {steps or 'none'}",
        )
    return by_step[step]
