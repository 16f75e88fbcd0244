"""What makes a world *planned*: nobody of the world before is lost, so its links hold until the new one is linked.

Workers finish the step in flight on the old links and go over at a step boundary; any other world breaks the links at
once. So the question is not why the world comes but whether each member of the one before still keeps its place in the
ring. docs/membership.md has the rule as a table.
"""

from __future__ import annotations

from reknit.services.membership.detection.failure_detector import Verdict
from reknit.services.membership.state.view import Record


def is_planned(record: Record, verdict: Verdict, status: str) -> bool:
    """True if the next world, of this status, is planned."""
    if not record.knit or record.world is None or record.world.status != "running" or status != "running":
        return False  # there is no step in flight, or nobody shall take another one
    if verdict.dead or record.breaks or record.completed():
        return False  # the step cannot go round, or it is the last one
    done = [m for m in record.members if m.worker in verdict.done]
    return len(done) < len(record.members) and all(_by_its_own_word(record, m.worker, m.incarnation) for m in done)


def _by_its_own_word(record: Record, worker: str, incarnation: int) -> bool:
    """True if it left after it had handed its slots over; one that was ended before has taken its links along."""
    ending = record.endings[worker, incarnation]
    return ending.evidence.source == "leave" and ending.evidence.observer == worker
