"""Detects that the length of a dataset has changed since a state was saved."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reknit._utils.errors import StateError
from reknit.worker.state.verification.verdict import Condition

from .loop_site import DatasetLengths

if TYPE_CHECKING:
    from reknit.worker.state.coordinator import Coordinator


def find(
    current: DatasetLengths, *, at_start: DatasetLengths, at_snapshot: DatasetLengths
) -> tuple[int, int] | None:
    """Return the saved and the current length of the first dataset whose length has changed.

    A dataset may grow during an epoch, so its lengths at the start of the saved loop and at the
    snapshot both count as unchanged.
    """
    for path, now in current.items():
        recorded = at_start.get(path), at_snapshot.get(path)
        if now is None or now in recorded:
            continue
        for before in recorded:
            if before is not None:
                return before, now
    return None


def accept_on_all_ranks(
    change: tuple[int, int] | None, step: int, coordinator: Coordinator
) -> bool:
    """Warn about the result of :func:`find` on any rank, and return whether there was one.

    This is collective. ``step`` is that of the saved state.

    Raises:
        StateError: If a length has changed, and the job has no ``--allow-dataset-change``.
    """
    group = coordinator.group
    change = group.first(change, tuple[int, int])
    if change is None:
        return False

    before, now = change
    problem = f"the dataset has {now} samples, but it had {before} when step {step} was saved"
    consequence = "the rest of this epoch may repeat some samples and omit others"
    if not coordinator.allows_dataset_change:
        raise StateError(
            f"{problem}, so {consequence}; no state was lost",
            hint=(
                "to accept that and continue from this step, add --allow-dataset-change to "
                "`reknit run` (with --resume latest if the job has no --job); to keep the "
                "order, restore the previous length, for example by replacing a damaged "
                "sample instead of deleting it"
            ),
        )
    group.report(f"warning: {problem}, so {consequence}")
    coordinator.note_change(Condition.DATASET)
    return True
