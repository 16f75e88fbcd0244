"""The calls in which a script waits for its peers between two steps.

All members identify a call by the same key. Its result stays in `LocalState.results` until the next
commit, so a member that has missed the last exchange takes it from a peer's next report.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from reknit.job.sampling.micro_batch_assignment import split

from . import agreement
from .agreement import Report
from .core import RingCore


def share(
    core: RingCore, key: str, count: int, compute: Callable[[int], Any], own: Sequence[int] = ()
) -> list[Any]:
    """Divide `count` calls among the members that use this key, and return all results.

    This worker starts with the numbers in `own`, and computes the rest alone if it has no ring. The
    results must be small, because they are part of its reports.
    """
    results = core.state.results
    parts: dict[int, Any] = {}
    while key not in results:
        parts |= {number: compute(number) for number in own}
        own = ()
        reports = core.wait_at(key, needs_ring=False, parts=parts)
        peers = [report for report in reports if report.evaluation == key]
        parts = {number: part for peer in peers for number, part in peer.parts.items()}
        missing = [number for number in range(count) if number not in parts]
        if known := [report.results[key] for report in reports if key in report.results]:
            results[key] = known[0]
        elif not missing:
            results[key] = {"parts": [parts[number] for number in range(count)]}
        elif not agreement.missed_commit(reports):
            # Members that have missed the commit will follow, so the division waits.
            workers = [peer.worker for peer in peers]
            mine = split(len(missing), workers)[workers.index(core.job.worker)]
            own = missing[mine.first : mine.end]
    return list(results[key]["parts"])


def meet(core: RingCore, key: str, **details: Any) -> list[Report]:
    """Return the reports of the members that use this key, of which this worker keeps none."""
    while True:
        reports = core.wait_at(key, **details)
        if not agreement.missed_commit(reports):
            return [report for report in reports if report.evaluation == key]


def follow_main(core: RingCore, key: str, decide: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Call `decide` on the main process, and return its result on all members.

    If the main process fails before any peer has the result, its successor calls `decide`. The
    result is empty if the script of the main process has not made a call with this key.
    """
    results = core.state.results
    while True:
        if core.membership.is_main and key not in results:
            results[key] = decide()
        reports = core.wait_at(key)
        # A member that has missed an exchange may become the main process. It must not decide again
        # what its peers have already acted on.
        for report in reports:
            if report.is_up_to_date:
                results |= report.results
        if key in results:
            return results[key]
        if not (agreement.succession(reports)[0].evaluation or agreement.missed_commit(reports)):
            return {}


def ensure_written(
    core: RingCore, key: str, write: Callable[[], bool], *, has_written: bool
) -> None:
    """Wait until a member that makes this call has written a file, and else call `write`.

    `write` returns False if it has found the ring broken, and has left the file unchanged.
    If the ring breaks after the last step, each survivor writes, since no other ring follows.
    """
    membership = core.membership
    results = core.state.results
    if has_written:
        results[key] = {}
    while True:
        reports = core.wait_at(key, needs_ring=False)
        if any(key in report.results for report in reports):
            results[key] = {}
            return
        if not (membership.is_connected or membership.has_finished):
            return  # The state of an evicted worker may be outdated.
        first = next(report for report in reports if report.evaluation == key)
        if first.worker == core.job.worker and not agreement.missed_commit(reports) and write():
            results[key] = {}
