"""Detects that the length of a dataset has changed since a state was saved.

A different length changes the shuffle, so a resume would skip other samples than it had consumed.
Each rank calls :func:`find`, and passes the result to :func:`check_on_all_ranks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from reknit._utils.errors import StateError
from reknit.worker.state.checks.verdict import Condition

from .loop_site import DatasetLengths

if TYPE_CHECKING:
    from reknit.worker.state.session import Session


def find(
    current: DatasetLengths, *, at_start: DatasetLengths, at_snapshot: DatasetLengths
) -> tuple[int, int] | None:
    """Return the saved and the current length of the first dataset whose length has changed.

    A dataset may grow during an epoch, so its lengths at the start of the saved loop and at the
    snapshot both count as unchanged.

    Each argument maps the attribute path of a loader to the length of its dataset, or to ``None``
    if it has no length. A dataset without a current or a saved length cannot be compared, and is
    ignored. The result is ``None`` if no dataset has changed.
    """
    for path, now in current.items():
        recorded = at_start.get(path), at_snapshot.get(path)
        if now is None or now in recorded:
            continue
        for before in recorded:
            if before is not None:
                return before, now
    return None


def check_on_all_ranks(change: tuple[int, int] | None, step: int, session: Session) -> bool:
    """Reject or accept a changed length. All ranks must call this, and get the same result.

    An accepted change prints a warning, and is recorded for the verdict of the resume check. If
    several ranks have found a change, the message describes that of the lowest rank.

    Args:
        change: This rank's result of :func:`find`.
        step: The step of the saved state.
        session: The session of this rank.

    Returns:
        True if a change was accepted, and false if no rank has found one.

    Raises:
        StateError: If a length has changed, and the job has no ``--allow-dataset-change``.
    """
    group = session.group
    change = group.first(change, tuple[int, int])
    if change is None:
        return False

    before, now = change
    problem = f"the dataset has {now} samples, but it had {before} when step {step} was saved"
    consequence = "the rest of this epoch may repeat some samples and omit others"
    if not session.attached.allow_dataset_change:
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
    session.resume_check.note_change(Condition.DATASET)
    return True
