"""Counts the steps of a checkpoint that the sample ledger accounts for."""

from __future__ import annotations

from reknit.checkpoint.manifest import Manifest
from reknit.events import RunConfiguration
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue


def verified_steps(
    step: int,
    terms: RunConfiguration | None,
    ledger: LedgerQueue,
    preloaded_steps: int,
    parent: Manifest | None,
) -> int:
    """Extend the verified steps of the previous checkpoint with the sample ledger's records.

    Returns how many leading steps of a checkpoint at ``step`` the ledger accounts for. The count
    grows only if there is no gap since ``parent``. It is 0 if the script has loaded a later state
    itself (``preloaded_steps``), because those steps have no records.
    """
    first = 0
    verified = 0
    if parent is not None:
        first = parent.step
        verified = parent.verified_steps_for(terms)

    if preloaded_steps > first:
        return 0
    if verified == first and ledger.covers(first, step):
        return step
    return min(verified, step)
