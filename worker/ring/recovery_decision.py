"""The roll call's decision: a pure function of everybody's entry, computed alike by every member of a new ring.

Facts it rests on (docs/design/ring-worker.md): live members that are *current* hold the result of step F, the
furthest anywhere, or lack exactly that one; slots that a survivor owned in the step in flight stay with it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from reknit.events import Range
from reknit.sampling import micro_batch_assignment
from reknit.worker.collective import step_agreement
from reknit.worker.collective.step_agreement import Plan

from . import majority_vote
from .majority_vote import Diverged, Wrong

__all__ = ["Decision", "Diverged", "Entry", "agreed", "decide", "heal"]


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """What one member says of itself when it is called: its component of the ring's vector clock."""

    # worker, incarnation: who.
    worker: str
    incarnation: int
    role: str  # "active" or "spare", from the world
    held: int  # last step whose result it holds without a gap; -1 before the first
    current: bool  # it has the run's state and has applied, or will apply by itself, everything up to `held`
    result: bool = False  # it has the bytes of that result and could send them again
    owners: tuple[Range, ...] = ()  # owners of step `held + 1` as it knows them, () if unknown
    computed: tuple[int, ...] = ()  # slots of that step it has computed
    plan: Plan | None = None  # newest plan heard for this generation
    chain: int = 0  # result chain at `held`
    digest: int = 0  # of its fresh, untrained state (0 otherwise): equal fresh states need no transfer
    # last step in its memory, also of an evicted member that is not current; -1: untrained or broken off.
    memory: int = -1
    restorable: int = -1  # step count of the newest checkpoint it can reach, -1 if none
    leaving: bool = False  # it wants out
    finished: bool = False  # its script has left the step loop
    weights: int = 0  # digest of the weights that it has for step `held + 1`, 0 if it has not taken one
    sketch: int = 0  # of the same
    state: int = 0  # digest of its whole state after the last step of the run, 0 before
    vouched: bool = True  # See `majority_vote.Ballot`.
    # workers whose scripts have ended the run with the state after `held`, as it was agreed; () if not.
    ended_by: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Decision:
    """What the ring does next."""

    step: int  # F + 1, the step in flight
    words: str  # the decision in words
    furthest: int = -1  # F, the furthest result held by a current member
    chain: int = 0  # result chain at F
    donor: str = ""  # who sends result F again, "" if nobody lacks it
    lacking: tuple[str, ...] = ()  # who lacks it
    owners: tuple[Range, ...] = ()  # owners of `step`, contiguous in ring order
    orphans: int = 0  # slots that changed hands: computed again
    kept: int = 0  # slots already computed that stay
    learners: tuple[tuple[str, str], ...] = ()  # (learner, donor of its state), for those that are not current
    # in a cold start, the member that restores or keeps its state for all, and then the roll is called again.
    leader: str = ""
    current: frozenset[str] = frozenset()  # members that have the state
    # members whose result of F, or whose weights for F + 1, are not the right ones: they learn anew.
    diverged: tuple[Wrong, ...] = ()
    # members that must take a digest of their weights before anything can be decided; then the roll is called again, as
    # with a leader.
    ask: tuple[str, ...] = ()


def decide(entries: Sequence[Entry], slots: int, generation: int) -> Decision:
    """Decide from all entries in ring order; `Diverged`: results or weights differ, and no majority agrees."""
    ring = [e.worker for e in entries]
    fresh = {e.digest for e in entries if e.current and e.digest}
    entries = [dataclasses.replace(e, current=e.current or e.digest in fresh) for e in entries]
    current = [e for e in entries if e.current]
    if not current:
        return _cold(entries)
    furthest = max(e.held for e in current)
    holders = [e for e in current if e.held == furthest]
    diverged, ask = _diverged(holders)
    if ask:
        said = f"the weights for step {furthest + 1} differ: {', '.join(ask)} must say which it has"
        return Decision(furthest + 1, said, furthest, ask=ask)
    wrong = {d.worker for d in diverged}
    if wrong:
        entries = [dataclasses.replace(e, current=False) if e.worker in wrong else e for e in entries]
        holders = [e for e in holders if e.worker not in wrong]
    # who lacks more than the furthest result learns anew (possible after a plan that changed all owners at once), and
    # so does who lacks it while its only holders have it inside their weights (they learned, their teacher is dead)
    senders = [e.worker for e in holders if e.result]
    oldest = furthest - 1 if senders else furthest
    entries = [e if e.held >= oldest else dataclasses.replace(e, current=False) for e in entries]
    current = [e for e in entries if e.current]
    lacking = tuple(e.worker for e in current if e.held == furthest - 1)
    known = next((e.owners for e in holders if e.owners), ())
    eligible = [e.worker for e in current if e.role == "active" and not e.leaving]
    if not known:  # nobody has begun this step as an owner: everybody who may compute takes part, learners included
        starters = [e.worker for e in entries if e.role == "active" and not e.leaving] or eligible or ring
        owners, orphans = _fresh(entries, slots, generation, starters), 0
    else:
        owners, orphans = heal(known, ring, [e.worker for e in current], slots, spares=_spares(current, known))
    owned = {r.worker: r for r in owners}
    kept = sum(
        1 for e in holders if e.worker in owned for s in e.computed if owned[e.worker].first <= s < owned[e.worker].end
    )
    learners = tuple((e.worker, _nearest(ring, e.worker, holders)) for e in entries if not e.current)
    words = f"step {furthest + 1} goes on with {len(owners)} of {len(ring)} workers computing"
    words += "".join(f"; {d.words(furthest if d.what == 'result' else furthest + 1)} and learns anew" for d in diverged)
    if lacking:
        words += f"; {senders[0]} sends the result of step {furthest} again to {', '.join(lacking)}"
    if orphans:
        words += f"; {orphans} orphaned slots are computed again, {kept} computed ones kept"
    if learners:
        words += "; " + ", ".join(f"{a} learns from {b}" for a, b in learners)
    return Decision(
        furthest=furthest,
        chain=holders[0].chain,
        step=furthest + 1,
        donor=senders[0] if lacking else "",
        lacking=lacking,
        owners=owners,
        orphans=orphans,
        kept=kept,
        learners=learners,
        current=frozenset(e.worker for e in current),
        diverged=diverged,
        words=words,
    )


def _diverged(holders: Sequence[Entry]) -> tuple[tuple[Wrong, ...], tuple[str, ...]]:
    """Holders of the furthest result that have other bits than the right ones; whom to ask first.

    Results come first: who has another one has other weights for that reason alone.
    """
    furthest = holders[0].held
    results = majority_vote.weigh(
        "result", f"of step {furthest}", [majority_vote.Ballot(e.worker, e.chain, e.vouched) for e in holders]
    )
    wrong = {w.worker for w in results.wrong}
    rest = [e for e in holders if e.worker not in wrong]
    ballots = [majority_vote.Ballot(e.worker, e.weights, e.vouched, e.sketch) for e in rest]
    weights = majority_vote.weigh("weights", f"in step {furthest + 1}", ballots)
    if weights.ask:
        return (), weights.ask
    found = (*results.wrong, *weights.wrong)
    wrong = {w.worker for w in found}
    states = [majority_vote.Ballot(e.worker, e.state, e.vouched) for e in rest if e.worker not in wrong and e.state]
    # after the last step there is nothing to mend it with if no majority tells who is right: the weights are
    weigh = majority_vote.minority if all(e.finished for e in holders) else _weigh
    return (*found, *weigh("state", f"in step {furthest + 1}", states)), ()


def _weigh(what: majority_vote.What, where: str, ballots: Sequence[majority_vote.Ballot]) -> tuple[Wrong, ...]:
    return majority_vote.weigh(what, where, ballots).wrong


def agreed(ends: Sequence[tuple[int, int]]) -> bool:
    """True if a run may end with what its workers have: (digest of the weights, of the whole state), one each.

    Where only states differ and no majority says which is right, there is nothing to mend it with: the weights are.
    """
    if len({weights for weights, _ in ends}) > 1:
        return False
    states = [majority_vote.Ballot(str(number), state) for number, (_, state) in enumerate(ends) if state]
    return not majority_vote.minority("state", "", states)


def heal(
    known: Sequence[Range], ring: Sequence[str], current: Sequence[str], slots: int, spares: Sequence[str] = ()
) -> tuple[tuple[Range, ...], int]:
    """Give the slots of dead owners to their ring neighbours; survivors keep theirs.

    A spare that stands between two surviving owners takes the gap there; else the left half goes to the owner before it
    and the right half to the one after. If survivors no longer stand in slot order (the ring was re-ordered), the whole
    step is split anew.

    Args:
        known: owners of the step before the break, in slot order.
        ring: live members in ring order.
        spares: current members that hold no slots and may take some.

    Returns:
        The new owners, and how many slots changed hands.
    """
    place = {w: i for i, w in enumerate(ring)}
    alive = [r for r in known if r.worker in place and r.worker in current and r.end > r.first]
    if not alive:
        able = [w for w in ring if w in current]
        return micro_batch_assignment.split(slots, able), slots
    if [place[r.worker] for r in alive] != sorted(place[r.worker] for r in alive):
        fresh = micro_batch_assignment.split(slots, [w for w in ring if w in {r.worker for r in alive}])
        before = {s: r.worker for r in alive for s in range(r.first, r.end)}
        moved = sum(before.get(s) != r.worker for r in fresh for s in range(r.first, r.end))
        return tuple(r for r in fresh if r.end > r.first), moved
    spans = {r.worker: [r.first, r.end] for r in alive}
    order: list[str] = [r.worker for r in alive]
    orphans = slots - sum(r.end - r.first for r in alive)
    for index in range(len(alive) + 1):
        left = alive[index - 1] if index > 0 else None
        right = alive[index] if index < len(alive) else None
        low, high = (left.end if left else 0), (right.first if right else slots)
        if low >= high:
            continue
        between = [
            s
            for s in spares
            if (left is None or place[s] > place[left.worker]) and (right is None or place[s] < place[right.worker])
        ]
        if between:
            for r in micro_batch_assignment.split(high - low, between):
                spans[r.worker] = [low + r.first, low + r.end]
            at = order.index(right.worker) if right else len(order)
            order[at:at] = between
        elif left is None:
            assert right is not None
            spans[right.worker][0] = low
        elif right is None:
            spans[left.worker][1] = high
        else:
            middle = low + (high - low + 1) // 2
            spans[left.worker][1] = middle
            spans[right.worker][0] = middle
    owners = tuple(Range(worker=w, first=spans[w][0], end=spans[w][1]) for w in order if spans[w][1] > spans[w][0])
    return owners, orphans


def _cold(entries: Sequence[Entry]) -> Decision:
    ring = [e.worker for e in entries]
    leader = max(entries, key=lambda e: (max(e.memory + 1, e.restorable), e.memory, -ring.index(e.worker)))
    if leader.memory >= 0 and leader.memory + 1 >= leader.restorable:
        found = f"still holds step {leader.memory}"
    elif leader.restorable >= 0:
        found = f"restores the checkpoint of {leader.restorable} steps"
    else:
        found = "begins afresh"
    words = f"nobody has the state of the run: {leader.worker} {found}, the others learn from it"
    return Decision(0, words, leader=leader.worker)


def _fresh(entries: Sequence[Entry], slots: int, generation: int, starters: Sequence[str]) -> tuple[Range, ...]:
    ring = [e.worker for e in entries]
    heard = [
        e.plan for e in entries if e.plan is not None and step_agreement.fits(e.plan, slots, generation, ring, starters)
    ]
    newest = max(heard, key=lambda p: p.version, default=None)
    ranges = newest.ranges if newest is not None else micro_batch_assignment.split(slots, starters)
    return tuple(r for r in ranges if r.end > r.first)


def _spares(current: Sequence[Entry], known: Sequence[Range]) -> list[str]:
    owning = {r.worker for r in known}
    return [e.worker for e in current if e.worker not in owning and e.role == "active" and not e.leaving]


def _nearest(ring: Sequence[str], learner: str, holders: Sequence[Entry]) -> str:
    # learners spread over the holders by their place, so that several at once do not choke one donor
    index = ring.index(learner)
    return holders[index % len(holders)].worker
