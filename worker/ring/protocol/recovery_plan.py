"""Pure functions for the recovery decisions that all workers in a ring compute from the same inputs.

`plan_recovery` computes a recovery plan from the workers' progress reports. It relies on two
invariants: an up-to-date worker is at most one all-reduce result behind any other worker, and a
surviving worker keeps its micro-batches for the current step.

`decide_step` handles training scripts that exit the training loop early.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Sequence

from reknit.events import Range
from reknit.job.sampling import micro_batch_assignment
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.collective.step_agreement import Plan, StepDecision, StepRequests

from . import verification
from .verification import Mismatch


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """One worker's progress, as shared in the recovery handshake.

    The field names are part of the wire format.
    """

    worker: str
    incarnation: int
    role: str  # "active" or "spare".
    held: int  # The latest step whose result the member has, or -1.
    current: bool  # It is up to date: it has the run's state, and all results up to `held`.
    result: bool = False  # It still has the bytes of that result, and can resend them.
    owners: tuple[Range, ...] = ()  # The assignment of step `held + 1`, if the member knows it.
    computed: tuple[int, ...] = ()  # The slots of that step that it has computed.
    plan: Plan | None = None  # The latest plan that it has received for this generation.
    chain: int = 0  # The rolling hash after step `held`.
    # The digest of its untrained state, or 0. Equal untrained states need no transfer.
    digest: int = 0
    # The latest step in its memory, even if it was evicted, or -1 if it has no trained state.
    memory: int = -1
    restorable: int = -1  # The number of steps in the latest checkpoint that it can restore, or -1.
    leaving: bool = False  # The worker is leaving.
    finished: bool = False  # Its script has finished the last step.
    weights: int = 0  # The digest of its weights for step `held + 1`, or 0 if it has not taken one.
    sketch: int = 0  # The sketch of those weights.
    state: int = 0  # The digest of its optimizer state, or 0 if it has not taken one.
    verified: bool = True  # See `Ballot.verified`.
    total: int = 0  # See `StepLog.total`.
    # The workers whose scripts have ended the run before step `total`, if the ring has agreed on
    # that.
    ended_by: tuple[str, ...] = ()
    interrupted: bool = False  # See `StepLog.interrupted`.


@dataclasses.dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """Describes how a rebuilt ring resumes: at which step, with which assignment, and which workers must sync."""

    step: int  # The step in progress, which follows `furthest`.
    description: str  # A summary for logs and traces.
    furthest: int = -1  # The furthest step whose result an up-to-date member has.
    chain: int = 0  # The rolling hash after that step.
    donor: str = ""  # The member that resends that result, if any member lacks it.
    lacking: tuple[str, ...] = ()  # The members that lack it.
    owners: tuple[Range, ...] = ()  # The assignment of `step`, in ring order.
    orphans: int = 0  # The number of slots that have changed owners, and must be recomputed.
    kept: int = 0  # The number of computed slots that are kept.
    # Each member that needs the state, and a source for it.
    syncing: tuple[tuple[str, str], ...] = ()
    # If no member is up to date, the member that provides the state. The handshake is then
    # repeated.
    leader: str = ""
    up_to_date: frozenset[str] = frozenset()
    # The members with a wrong result or wrong weights. They have to resync.
    diverged: tuple[Mismatch, ...] = ()
    # The members whose digests are needed to decide a vote. The handshake is then repeated.
    need_digest: tuple[str, ...] = ()


def plan_recovery(reports: Sequence[Report], slots: int, generation: int) -> RecoveryPlan:
    """Decide how a rebuilt ring resumes training, from the progress reports of all workers in ring order.

    Raises:
        Diverged: The results or the weights differ, and there is no majority.
    """
    ring = [e.worker for e in reports]
    fresh = {e.digest for e in reports if e.current and e.digest}
    reports = [dataclasses.replace(e, current=e.current or e.digest in fresh) for e in reports]
    current = [e for e in reports if e.current]
    if not current:
        return _cold_start(reports)
    furthest = max(e.held for e in current)
    holders = [e for e in current if e.held == furthest]
    diverged, need_digest = _find_diverged(holders)
    if need_digest:
        description = (
            f"the weights for step {furthest + 1} differ; waiting for the digest of "
            f"{', '.join(need_digest)}"
        )
        return RecoveryPlan(furthest + 1, description, furthest, need_digest=need_digest)
    wrong = {d.worker for d in diverged}
    if wrong:
        reports = [
            dataclasses.replace(e, current=False) if e.worker in wrong else e for e in reports
        ]
        holders = [e for e in holders if e.worker not in wrong]
    # A member that lacks more than the furthest result resyncs. This can happen after a plan has
    # replaced all owners. It also resyncs if no member can resend that result, because its holders
    # only have it as part of a copied state.
    senders = [e.worker for e in holders if e.result]
    oldest = furthest - 1 if senders else furthest
    reports = [e if e.held >= oldest else dataclasses.replace(e, current=False) for e in reports]
    current = [e for e in reports if e.current]
    lacking = tuple(e.worker for e in current if e.held == furthest - 1)
    known = next((e.owners for e in holders if e.owners), ())
    eligible = [e.worker for e in current if e.role == "active" and not e.leaving]
    # No owner has started this step, so all active members take part, even syncing ones.
    if not known:
        starters = (
            [e.worker for e in reports if e.role == "active" and not e.leaving] or eligible or ring
        )
        owners = _initial_assignment(reports, slots, generation, starters)
        orphans = 0
    else:
        owners, orphans = reassign_slots(
            known, ring, [e.worker for e in current], slots, spares=_spares(current, known)
        )
    owned = {r.worker: r for r in owners}
    kept = sum(
        1
        for e in holders
        if e.worker in owned
        for s in e.computed
        if owned[e.worker].first <= s < owned[e.worker].end
    )
    syncing = tuple(
        (e.worker, _state_source(ring, e.worker, holders)) for e in reports if not e.current
    )
    description = (
        f"step {furthest + 1} continues with {len(owners)} of {len(ring)} workers computing"
    )
    description += "".join(
        f"; {d.describe(furthest if d.what == 'result' else furthest + 1)} and resyncs"
        for d in diverged
    )
    if lacking:
        description += (
            f"; {senders[0]} resends the result of step {furthest} to {', '.join(lacking)}"
        )
    if orphans:
        description += f"; {orphans} slots are recomputed, {kept} are kept"
    if syncing:
        description += "; " + ", ".join(f"{a} syncs from {b}" for a, b in syncing)
    return RecoveryPlan(
        furthest=furthest,
        chain=holders[0].chain,
        step=furthest + 1,
        donor=senders[0] if lacking else "",
        lacking=lacking,
        owners=owners,
        orphans=orphans,
        kept=kept,
        syncing=syncing,
        up_to_date=frozenset(e.worker for e in current),
        diverged=diverged,
        description=description,
    )


def _find_diverged(holders: Sequence[Report]) -> tuple[tuple[Mismatch, ...], tuple[str, ...]]:
    """Return the workers whose digests differ from the majority, and the workers whose digests are missing.

    Results are compared first, because a different result is enough to explain different weights.
    """
    furthest = holders[0].held
    results = verification.majority_vote(
        "result",
        f"of step {furthest}",
        [verification.Ballot(e.worker, e.chain, e.verified) for e in holders],
    )
    wrong = {w.worker for w in results.wrong}
    rest = [e for e in holders if e.worker not in wrong]
    ballots = [verification.Ballot(e.worker, e.weights, e.verified, e.sketch) for e in rest]
    weights = verification.majority_vote("weights", f"in step {furthest + 1}", ballots)
    if weights.need_digest:
        return (), weights.need_digest
    found = (*results.wrong, *weights.wrong)
    wrong = {w.worker for w in found}
    states = [
        verification.Ballot(e.worker, e.state, e.verified)
        for e in rest
        if e.worker not in wrong and e.state
    ]
    # After the last step, a tie between optimizer states cannot be repaired, but the weights are
    # still valid.
    vote = verification.find_minority if all(e.finished for e in holders) else _outvoted
    return (*found, *vote("state", f"in step {furthest + 1}", states)), ()


def _outvoted(
    what: verification.Subject, where: str, ballots: Sequence[verification.Ballot]
) -> tuple[Mismatch, ...]:
    return verification.majority_vote(what, where, ballots).wrong


def final_states_agree(ends: Sequence[tuple[int, int]]) -> bool:
    """Return whether a run may end, given each worker's digests of the weights and of the optimizer state.

    If only the optimizer states differ and there is no majority, the run still ends: the correct
    optimizer state cannot be identified, and the weights are valid.
    """
    if len({weights for weights, _ in ends}) > 1:
        return False
    states = [
        verification.Ballot(str(number), state) for number, (_, state) in enumerate(ends) if state
    ]
    return not verification.find_minority("state", "", states)


def reassign_slots(
    known: Sequence[Range],
    ring: Sequence[str],
    current: Sequence[str],
    slots: int,
    spares: Sequence[str] = (),
) -> tuple[tuple[Range, ...], int]:
    """Assign the micro-batch slots of failed workers to their ring neighbors.

    Other workers keep their slots.

    If idle members are located between the owners on both sides of a gap, they take the gap.
    Otherwise the owner before the gap takes its first half, and the owner after it takes the second
    half. If the ring was reordered, all slots are split evenly among the surviving owners.

    Args:
        known: The previous assignment, in slot order.
        ring: The members of the new ring, in ring order.
        current: The members that are up to date.
        spares: The up-to-date members that have no slots and may take some.

    Returns:
        The new assignment, and the number of slots that have changed owners.
    """
    place = {w: i for i, w in enumerate(ring)}
    alive = [r for r in known if r.worker in place and r.worker in current and r.end > r.first]
    if not alive:
        able = [w for w in ring if w in current]
        return micro_batch_assignment.split(slots, able), slots
    if [place[r.worker] for r in alive] != sorted(place[r.worker] for r in alive):
        fresh = micro_batch_assignment.split(
            slots, [w for w in ring if w in {r.worker for r in alive}]
        )
        before = {s: r.worker for r in alive for s in range(r.first, r.end)}
        moved = sum(before.get(s) != r.worker for r in fresh for s in range(r.first, r.end))
        return tuple(r for r in fresh if r.end > r.first), moved
    spans = {r.worker: [r.first, r.end] for r in alive}
    order: list[str] = [r.worker for r in alive]
    orphans = slots - sum(r.end - r.first for r in alive)
    for index in range(len(alive) + 1):
        left = alive[index - 1] if index > 0 else None
        right = alive[index] if index < len(alive) else None
        low = left.end if left else 0
        high = right.first if right else slots
        if low >= high:
            continue
        between = [
            s
            for s in spares
            if (left is None or place[s] > place[left.worker])
            and (right is None or place[s] < place[right.worker])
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
    owners = tuple(
        Range(worker=w, first=spans[w][0], end=spans[w][1])
        for w in order
        if spans[w][1] > spans[w][0]
    )
    return owners, orphans


def _cold_start(reports: Sequence[Report]) -> RecoveryPlan:
    ring = [e.worker for e in reports]
    leader = max(
        reports, key=lambda e: (max(e.memory + 1, e.restorable), e.memory, -ring.index(e.worker))
    )
    if leader.memory >= 0 and leader.memory + 1 >= leader.restorable:
        found = f"has a snapshot of step {leader.memory} in memory"
    elif leader.restorable >= 0:
        found = f"restores the checkpoint of step {leader.restorable}"
    else:
        found = "starts from scratch"
    description = (
        f"no worker has the current state: {leader.worker} {found}, and the other workers sync "
        "from it"
    )
    return RecoveryPlan(0, description, leader=leader.worker)


def _initial_assignment(
    reports: Sequence[Report], slots: int, generation: int, starters: Sequence[str]
) -> tuple[Range, ...]:
    ring = [e.worker for e in reports]
    plans = [
        e.plan
        for e in reports
        if e.plan is not None
        and step_agreement.is_applicable(e.plan, slots, generation, ring, starters)
    ]
    latest = max(plans, key=lambda p: p.version, default=None)
    ranges = latest.ranges if latest is not None else micro_batch_assignment.split(slots, starters)
    return tuple(r for r in ranges if r.end > r.first)


def _spares(current: Sequence[Report], known: Sequence[Range]) -> list[str]:
    owning = {r.worker for r in known}
    return [
        e.worker for e in current if e.worker not in owning and e.role == "active" and not e.leaving
    ]


def _state_source(ring: Sequence[str], worker: str, holders: Sequence[Report]) -> str:
    # Spread the syncing members over the sources, so that no single source becomes a bottleneck.
    index = ring.index(worker)
    return holders[index % len(holders)].worker


def decide_step(
    requests: StepRequests,
    owners: Sequence[Range],
    slots: int,
    *,
    generation: int,
    ring: Sequence[str],
    current: Collection[str],
    used: int | None = None,
    too_few: Callable[[Collection[str]], bool] = lambda _staying: False,
) -> StepDecision:
    """Make the end-of-step decision like `step_agreement.decide`, also handling early exits from the loop.

    A worker whose script has exited the training loop contributes no gradients, so the step is not
    committed. If the script that has run the most steps has exited the loop, the run ends on all
    workers.

    A script that started later, for example on a replacement worker, may exit at a different step,
    because its untracked variables have different values. Such a script cannot end the run or
    continue it alone. If it exits the loop first, the remaining workers repeat the step without it.
    """
    if not requests.left_loop:
        return step_agreement.decide(
            requests,
            owners,
            slots,
            generation=generation,
            ring=ring,
            current=current,
            used=used,
            too_few=too_few,
        )
    gone = requests.left_loop | requests.leaving
    staying = [
        w for w in ring if w not in gone and (w in current or any(r.worker == w for r in owners))
    ]
    ends_run = requests.left_since <= requests.runs_since or not staying
    return StepDecision(
        owners=() if ends_run else reassign_slots(owners, ring, staying, slots)[0],
        leaving=requests.leaving,
        ledger=requests.ledger,
        chain=requests.chain,
        weights=requests.weights,
        state=requests.state,
        left_loop=requests.left_loop,
        ends_run=ends_run,
    )
