"""Selects the parent of a checkpoint, and drafts the manifest that links to it."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.latest import RunSelection, candidates
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.manifest import Manifest, draft_manifest
from reknit.checkpoint.policy import latest_regular
from reknit.checkpoint.reports import Report
from reknit.config.child_process_env import RunContext

from .pending import PendingCheckpoint

_NO_PARENT = ""  # How a manifest stores that it is the first of its lineage.


class CheckpointLineage:
    """Links the checkpoints of one process to those that precede them.

    For example, run B resumes from checkpoint A3 of run A. The parent of B1 is then A3, and the
    parent of B2 is B1. Each manifest also inherits the earlier runs from its parent.

    ``CheckpointFinder`` sets ``parent`` during a resume, and ``SaveProcedure`` after each commit.
    In ring mode, a ``CheckpointRestored`` event sets ``resumed_from``.

    There is no lock. Each attribute holds an immutable value that is replaced as a whole, and a
    process commits its checkpoints in order.

    Attributes:
        parent: The latest checkpoint that this process has committed or restored.
        resumed_from: The ID of the checkpoint that another process has restored for this run.
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self.parent: Manifest | None = None
        self.resumed_from: str | None = None

    def draft(self, pending: PendingCheckpoint, reports: Sequence[Report]) -> Manifest:
        """Return a checkpoint's manifest without writing it. This lists the storage.

        Args:
            pending: The checkpoint.
            reports: Each writer's list of the files that it has stored.

        Raises:
            CheckpointError: If the states of the writers differ, or if a resumed run cannot
                determine the parent because the listing fails.
        """
        return self._draft(pending, reports, self._find_parent(pending))

    def draft_locally(self, pending: PendingCheckpoint, reports: Sequence[Report]) -> Manifest:
        """Return the manifest of the copy on this node's disk that precedes an upload.

        Unlike :meth:`draft`, this relies on ``self.parent``, so it works while the object store is
        unavailable.
        """
        draft = self._draft(pending, reports, self.parent)
        if self.parent is None and self._context.resume:
            # Only the store has the parent's manifest. Without it, the draft can link to the
            # parent's ID, but cannot claim that the steps before the resume were verified.
            parent_id = self.resumed_from or _NO_PARENT
            draft = msgspec.structs.replace(draft, parent=parent_id, verified_steps=0)
        return draft

    def _find_parent(self, pending: PendingCheckpoint) -> Manifest | None:
        """Return the first of these checkpoints that exists, or None.

        1. The latest stored one that belongs to this run or is ``resumed_from``. It takes
           precedence because another worker may have committed it after ``self.parent``.
        2. ``self.parent``.
        3. The latest one that this run is allowed to resume from.
        """
        context = self._context
        try:
            listed = list_checkpoints(context.checkpoint_dir, context.job)
        except CheckpointError:
            if self.parent is None and context.resume:
                raise  # Retention needs the link to the resumed run.
            return self.parent  # One unreadable checkpoint must not prevent all commits.

        # The candidates are ordered latest first. They may include this checkpoint, from a local
        # commit or an earlier attempt, and it must not become its own parent.
        usable = candidates(listed, RunSelection.of(context))
        manifests = [
            item.manifest
            for item in usable
            if item.manifest and item.path.name != pending.directory
        ]
        for manifest in manifests:
            if manifest.run == context.run or manifest.checkpoint == self.resumed_from:
                return manifest
        if self.parent is not None:
            return self.parent
        return manifests[0] if manifests else None

    def _draft(
        self, pending: PendingCheckpoint, reports: Sequence[Report], parent: Manifest | None
    ) -> Manifest:
        """Return the manifest for the reports of all writers.

        Raises:
            CheckpointError: If the states of the writers differ.
        """
        spec = pending.spec
        fields = pending.manifest_fields
        run = self._context.run
        _check_fingerprints(reports, spec.fingerprint)

        verified_steps = 0
        if (count_verified_steps := fields.verified_steps) is not None:
            verified_steps = count_verified_steps(parent)

        # Retention reads these links to decide which earlier checkpoints it must keep.
        parent_id = _NO_PARENT
        regular_ancestor = None
        earlier_runs: set[str] = set()
        if parent is not None:
            parent_id = parent.checkpoint
            regular_ancestor = latest_regular(parent)
            earlier_runs = {*parent.earlier_runs, parent.run} - {run}

        return draft_manifest(
            [file for report in reports for file in report.files],
            checkpoint=spec.checkpoint,
            job=self._context.job,
            run=run,
            step=spec.step,
            generation=spec.generation,
            parent=parent_id,
            workers=fields.workers,
            finite=all(report.finite for report in reports),
            terms=fields.terms,
            chain=fields.chain,
            verified_steps=verified_steps,
            steps_before_spikes=fields.steps_before_spikes,
            normal_loss_step=fields.normal_loss_step,
            has_parts=fields.has_parts,
            after_failure=fields.after_failure,
            requires=fields.requires,
            ends_training=fields.ends_training,
            regular_ancestor=regular_ancestor,
            earlier_runs=earlier_runs,
        )


def _check_fingerprints(reports: Sequence[Report], expected: int) -> None:
    """Raise ``CheckpointError`` unless all writers have stored pieces of the same state."""
    for report in reports:
        if report.fingerprint != expected:
            raise CheckpointError(
                f"the steps or tensor sizes on {report.writer} differ from those on the other "
                "workers",
                hint="do not store per-worker data in the State",
            )
