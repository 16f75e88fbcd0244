"""Groups checkpoints into lineages.

A lineage is a run together with the runs that it was resumed from.

A job that was restarted from scratch has several lineages, and the last one written is not
necessarily the one to resume. The lineage is therefore chosen once and recorded in the job
submission. Checkpoints of other lineages are never used in its place.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence

from reknit._utils.errors import UsageError

from .manifest import Manifest
from .naming import run_of


@dataclasses.dataclass(frozen=True, slots=True)
class Lineage:
    """A sequence of runs in which each run resumed from a checkpoint of the previous one."""

    run: str  # The last run of the lineage.
    latest: Manifest  # The last committed checkpoint of that run.
    runs: frozenset[str]  # IDs of all runs in the lineage.

    @property
    def position(self) -> tuple[int, int]:
        """The epoch and step of the latest checkpoint in this sequence of resumed runs."""
        return self.latest.epoch, self.latest.step

    def __str__(self) -> str:
        """Return a description such as `run <ID> at step 120` for the latest checkpoint."""
        return f"run {self.run} at step {self.latest.step}"


def ancestry(manifests: Iterable[Manifest], run: str) -> frozenset[str]:
    """Return the IDs of a run and of all earlier runs that it was resumed from."""
    parents: dict[str, set[str]] = {}
    for manifest in manifests:
        if manifest.parent:
            parents.setdefault(manifest.run, set()).update(
                [run_of(manifest.parent), *manifest.earlier_runs]
            )

    ancestors = {run}
    pending = [run]
    while pending:
        new = parents.get(pending.pop(), set()) - ancestors
        ancestors |= new
        pending += new
    return frozenset(ancestors)


def group_lineages(manifests: Sequence[Manifest]) -> list[Lineage]:
    """Group a job's checkpoints into lineages, most recently saved first."""
    latest: dict[str, Manifest] = {}
    for manifest in sorted(manifests, key=lambda manifest: manifest.number):
        latest[manifest.run] = manifest

    lineages = [
        Lineage(run, manifest, ancestry(manifests, run)) for run, manifest in latest.items()
    ]
    resumed_runs: set[str] = set()
    for lineage in lineages:
        resumed_runs |= lineage.runs - {lineage.run}
    heads = [lineage for lineage in lineages if lineage.run not in resumed_runs]
    return sorted(heads, key=lambda lineage: -lineage.latest.number)


def latest_lineages(manifests: Sequence[Manifest]) -> list[Lineage]:
    """Return what `latest` can mean: the last lineage saved, and any that has trained further."""
    lineages = group_lineages(manifests)
    further = [lineage for lineage in lineages if lineage.position > lineages[0].position]
    return lineages[:1] + further


def select_lineage(job: str, manifests: Sequence[Manifest], requested: str) -> Lineage | None:
    """Return the lineage to resume from, or None if there are no checkpoints.

    The lineage ends with the run `requested`, or by default with the run that saved the latest
    checkpoint.

    Raises:
        UsageError: If the requested run has no checkpoint. Also raised if no run was requested and
            an older lineage has trained further than the latest one.
    """
    if requested:
        return _lineage_of(job, manifests, requested)
    lineages = latest_lineages(manifests)
    if len(lineages) > 1:
        choices = "; ".join(str(lineage) for lineage in lineages)
        raise UsageError(
            f"--resume latest is ambiguous for job {job!r}: an earlier run has trained further "
            "than the latest run",
            hint=f"select a run with --resume RUN: {choices}",
        )
    return lineages[0] if lineages else None


def _lineage_of(job: str, manifests: Sequence[Manifest], requested: str) -> Lineage:
    own = [manifest for manifest in manifests if manifest.run == requested]
    if not own:
        choices = "; ".join(str(lineage) for lineage in group_lineages(manifests)) or "none"
        raise UsageError(
            f"job {job!r} has no checkpoint of run {requested!r}",
            hint=f"runs with checkpoints: {choices}",
        )
    latest = max(own, key=lambda manifest: manifest.number)
    return Lineage(requested, latest, ancestry(manifests, requested))
