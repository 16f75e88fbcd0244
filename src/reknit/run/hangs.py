"""Diagnosis of hangs in restart mode: which ranks wait in a collective, and which ranks they wait for.

The monitor raises an alert from this diagnosis, and the membership service restarts the job if ``--stuck-after`` is
set.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence

from reknit.events import Stall
from reknit.runtime.formatting import format_names

FIRST_STEP_FACTOR = 5.0  # The first step of a loop can include compilation, or skipping the batches before a resume.


@dataclasses.dataclass(frozen=True, slots=True)
class Hang:
    """The diagnosis of a collective operation that does not complete, including the rank that probably blocks it."""

    rank: int  # The first suspect.
    description: str  # Names all suspects and the evidence.
    stack: str  # Python stack of `rank`; empty if it has not reported one.


def find_hang(stalls: Sequence[Stall | None], timeout: float) -> Hang | None:
    """Detect whether ranks are stuck in a collective operation, and identify the rank that is probably at fault.

    The suspects are the ranks that do not wait in any collective. If all ranks wait, the suspects are the ranks whose
    collective differs from the most common one. If no rank waits, the job hangs if all ranks are idle in
    ``state.loop()``.

    Args:
        stalls: The latest report of each rank, indexed by rank. ``None`` means that the rank is not stalled, has
            exited, or has not reported.
        timeout: Seconds that a rank must have waited in a collective.
    """
    waiting = {rank: stall for rank, stall in enumerate(stalls) if stall is not None and stall.collective}
    longest = max(waiting.values(), key=lambda stall: stall.seconds, default=None)
    if longest is None:
        return _idle_ranks(stalls, timeout)
    if longest.seconds < timeout:
        return None
    suspects = [rank for rank in range(len(stalls)) if rank not in waiting]
    if suspects:
        description = (
            f"{_ranks(suspects)} did not reach {longest.collective}, "
            f"which {_ranks(list(waiting))} entered {longest.seconds:.0f} s ago"
        )
    else:
        suspects, description = _mismatch(waiting, longest.seconds)
    stall = stalls[suspects[0]]
    return Hang(suspects[0], description, stall.stack if stall is not None else "")


def _idle_ranks(stalls: Sequence[Stall | None], timeout: float) -> Hang | None:
    """Return a hang if every rank is in its training loop, but has neither completed a step nor run a collective."""
    stacks = []
    for stall in stalls:
        if stall is None or stall.idle_seconds is None:
            return None
        limit = timeout * FIRST_STEP_FACTOR if stall.first_step else timeout
        if stall.idle_seconds < limit:
            return None
        stacks.append(stall.stack)
    if not stacks:
        return None
    return Hang(0, f"no rank has completed a step or entered a collective for more than {timeout:g} s", stacks[0])


def _mismatch(waiting: dict[int, Stall], seconds: float) -> tuple[list[int], str]:
    """Return the ranks that probably cause a hang in which every rank waits in a collective, and a description."""
    calls = {rank: stall.collective for rank, stall in waiting.items()}
    # Some collectives take different shapes on each rank, so shapes only count if nothing else differs.
    if len(set(calls.values())) == 1:
        calls = {rank: f"{stall.collective} {stall.shapes}".strip() for rank, stall in waiting.items()}
    (common, count), *others = Counter(calls.values()).most_common()
    if not others:
        return list(calls), f"all ranks have waited in {common} for {seconds:.0f} s, so the network may have failed"
    if count == others[0][1]:
        listed = format_names([f"rank {rank} waits in {call}" for rank, call in calls.items()], 4)
        return list(calls), f"the ranks have waited in different collectives for {seconds:.0f} s: {listed}"
    suspects = [rank for rank, call in calls.items() if call != common]
    majority = [rank for rank, call in calls.items() if call == common]
    return suspects, (
        f"{_ranks(suspects)} called {calls[suspects[0]]} instead of {common}, "
        f"which {_ranks(majority)} entered {seconds:.0f} s ago"
    )


def _ranks(ranks: Sequence[int]) -> str:
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {format_names([str(rank) for rank in ranks], 8)}"
