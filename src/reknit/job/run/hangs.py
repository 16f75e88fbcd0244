"""Diagnoses hangs in restart mode: which ranks wait in a collective, and for which ranks.

A rank that makes no progress reports a `Stall`. The reports determine the *suspects*:

* Ranks 0 to 2 wait in `all_reduce`, and rank 3 is in no collective. Rank 3 is the suspect.
* Ranks 0 to 2 wait in `all_reduce`, and rank 3 has called `broadcast` instead. The minority, rank
  3, is the suspect.
* All ranks wait in the same call, or all are idle. All ranks are suspects, so no node is blamed.

The monitor raises an alert from this diagnosis. The membership service uses it for
``--stuck-after``, and to find the root cause after a collective has timed out. See
docs/design/restart-mode.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from reknit._utils.formatting import format_names
from reknit.events import JobSubmitted, Stall

# Multiplies the timeout for the first step of a loop, which can include compilation, or skipping
# the batches before a resume. It also applies while NCCL creates a communicator.
FIRST_STEP_FACTOR = 5.0
NO_SUSPECT_TEXT = "no node was identified as the cause"
# The input shapes of these collectives may differ between healthy ranks, so they are not compared.
_UNEVEN_COLLECTIVES = ("all_to_all", "gather", "scatter")


class Hang(Struct, frozen=True):
    """The diagnosis of a job whose ranks make no progress."""

    rank: int | None  # The first suspect, or None if the evidence does not identify one node.
    description: str  # Names all suspects and the evidence.
    stack: str  # Python stack of the first suspect; empty if it has not reported one.


def limit_for_hangs(spec: JobSubmitted, factor: int, stalls: Iterable[Stall | None]) -> float:
    """Return the seconds after which a hang ends the ranks, or 0 if nothing limits it now."""
    # An evaluation or an upload may follow a training, so the default limit is suspended then.
    # An exception also ends the training, but only on its own rank.
    if spec.resumable_stuck_after and all(stall.after_training for stall in stalls if stall):
        return 0.0
    return spec.stuck_after * factor


def find_hang(stalls: Sequence[Stall | None], nodes: Sequence[str], timeout: float) -> Hang | None:
    """Diagnose a rank that is stuck in a collective, or a job that is idle in ``state.loop()``.

    Args:
        stalls: The latest report of each rank, indexed by rank. ``None`` means that the rank is not
            stalled, has exited, or has not reported.
        nodes: The node of each rank.
        timeout: Seconds that a rank must have waited in a collective.
    """
    # A call such as `recv` is open-ended: it may wait for any time in a healthy job.
    waiting = {rank: stall for rank, stall in _waiting(stalls).items() if not stall.open_ended}
    if not waiting:
        return _find_idle_hang(stalls, nodes, timeout)
    # A `connecting` rank waits for NCCL to create a communicator. That is slow in a large job, and
    # includes waiting for ranks that still import packages, so the timeout is longer. The normal
    # timeout applies if some rank has finished starting and has been inactive for that long.
    has_inactive_rank = any(_is_inactive(stall, timeout) for stall in stalls)
    connect_timeout = timeout if has_inactive_rank else timeout * FIRST_STEP_FACTOR
    overdue = []
    for rank, stall in waiting.items():
        limit = connect_timeout if stall.connecting else timeout
        if stall.seconds >= limit:
            overdue.append(rank)
    return diagnose(stalls, nodes, overdue) if overdue else None


def diagnose(stalls: Sequence[Stall | None], nodes: Sequence[str], overdue: Sequence[int]) -> Hang:
    """Find the ranks for which the ``overdue`` ranks wait, directly or through other ranks."""
    all_waiting = _waiting(stalls)
    involved = _involved_ranks(all_waiting, overdue, len(stalls))
    waiting = {rank: stall for rank, stall in all_waiting.items() if rank in involved}
    if absent := sorted(involved - waiting.keys()):
        return _verdict(absent, _describe_absence(absent, waiting), stalls, nodes)
    suspects, description = _compare_calls(_blocking_ranks(waiting, len(stalls)), len(stalls))
    return _verdict(suspects, description, stalls, nodes)


def _waiting(stalls: Sequence[Stall | None]) -> dict[int, Stall]:
    return {
        rank: stall for rank, stall in enumerate(stalls) if stall is not None and stall.collective
    }


def _is_inactive(stall: Stall | None, timeout: float) -> bool:
    """Return whether a rank has a process group, but has not used it for ``timeout`` seconds."""
    if stall is None or stall.collective or stall.starting:
        return False
    return stall.seconds >= timeout


def _verdict(
    suspects: Sequence[int], description: str, stalls: Sequence[Stall | None], nodes: Sequence[str]
) -> Hang:
    """Blame the first suspect, unless the suspects span several nodes or are all ranks."""
    first = stalls[suspects[0]]
    stack = first.stack if first is not None else ""
    is_every_rank = 1 < len(suspects) == len(nodes)
    if is_every_rank or len({nodes[rank] for rank in suspects}) > 1:
        return Hang(None, f"{description}; {NO_SUSPECT_TEXT}", stack)
    return Hang(suspects[0], f"{description}; the cause is on node {nodes[suspects[0]]}", stack)


def _group_ranks(members: tuple[int, ...] | None, size: int) -> Sequence[int]:
    """Return the ranks of a process group, or all ranks if its members are unknown."""
    return members or range(size)


def _involved_ranks(waiting: Mapping[int, Stall], overdue: Iterable[int], size: int) -> set[int]:
    """Return the overdue ranks and, transitively, the members of the groups in which they wait."""
    involved: set[int] = set()
    added = set(overdue)
    while added:
        involved |= added
        groups = {waiting[rank].members for rank in added if rank in waiting}
        peers = {rank for members in groups for rank in _group_ranks(members, size)}
        added = {rank for rank in peers - involved if rank < size}
    return involved


def _describe_absence(absent: Sequence[int], waiting: Mapping[int, Stall]) -> str:
    direct = [
        stall for stall in waiting.values() if stall.members is None or absent[0] in stall.members
    ]
    longest = max(direct, key=lambda stall: stall.seconds)
    entered = [rank for rank, stall in waiting.items() if stall.collective == longest.collective]
    return (
        f"{_format_ranks(absent)} did not reach {longest.collective}, "
        f"which {_format_ranks(entered)} entered {longest.seconds:.0f} s ago"
    )


def _blocking_ranks(waiting: dict[int, Stall], size: int) -> dict[int, Stall]:
    """Return the ranks of the groups in which all members wait, or else all waiting ranks.

    Suppose that ranks 0 and 1 are stuck in their tensor-parallel group, and rank 2 waits for rank 0
    in a data-parallel group. Rank 2 is only a victim, so the result has the ranks 0 and 1.
    """
    counts = Counter((stall.group, stall.members) for stall in waiting.values())
    blocking = {
        rank: stall
        for rank, stall in waiting.items()
        if counts[stall.group, stall.members] == len(_group_ranks(stall.members, size))
    }
    return blocking or waiting


def _find_idle_hang(
    stalls: Sequence[Stall | None], nodes: Sequence[str], timeout: float
) -> Hang | None:
    """Return a hang if every rank is in its loop, but runs neither a step nor a collective."""
    if not stalls:
        return None
    for stall in stalls:
        if stall is None or stall.idle_seconds is None:
            return None
        limit = timeout * FIRST_STEP_FACTOR if stall.first_step else timeout
        if stall.idle_seconds < limit:
            return None
    description = (
        f"no rank has completed a step or entered a collective for more than {timeout:g} s"
    )
    return _verdict(range(len(stalls)), description, stalls, nodes)


def _compare_calls(waiting: dict[int, Stall], size: int) -> tuple[list[int], str]:
    """Return the suspects and a description of a hang in which no rank is absent."""
    seconds = max(stall.seconds for stall in waiting.values())
    calls = {rank: stall.collective for rank, stall in waiting.items()}
    first_call = next(iter(calls.values()))
    is_same_collective = all(call == first_call for call in calls.values())
    if is_same_collective and not first_call.startswith(_UNEVEN_COLLECTIVES):
        calls = {
            rank: f"{stall.collective} {stall.shapes}".strip() for rank, stall in waiting.items()
        }
    (common, count), *other_calls = Counter(calls.values()).most_common()
    if not other_calls:
        subject = "all ranks" if len(calls) == size else _format_ranks(list(calls))
        text = (
            f"{subject} waited in {common} for {seconds:.0f} s, so a device or the network may "
            "have failed"
        )
        return list(calls), text

    _, runner_up_count = other_calls[0]
    if runner_up_count == count:
        listed = format_names([f"rank {rank} waits in {call}" for rank, call in calls.items()], 4)
        text = f"the ranks have waited in different collectives for {seconds:.0f} s: {listed}"
        return list(calls), text

    minority = [rank for rank, call in calls.items() if call != common]
    majority = [rank for rank, call in calls.items() if call == common]
    text = (
        f"{_format_ranks(minority)} called {calls[minority[0]]} instead of {common}, "
        f"which {_format_ranks(majority)} entered {seconds:.0f} s ago"
    )
    suspects = minority if _are_at_same_position(waiting) else minority + majority
    return suspects, text


def _are_at_same_position(waiting: Mapping[int, Stall]) -> bool:
    """Return whether all ranks are known to be at the same call number of the same group.

    Only then can a minority be blamed. A rank in collective #13 may be healthy, and wait for a
    majority that is stuck in collective #12.
    """
    positions = {(stall.group, stall.members, stall.sequence) for stall in waiting.values()}
    has_unknown_position = any(stall.open_ended or stall.connecting for stall in waiting.values())
    return len(positions) == 1 and not has_unknown_position


def _format_ranks(ranks: Sequence[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    return f"ranks {format_names([str(rank) for rank in ranks], 8)}"
