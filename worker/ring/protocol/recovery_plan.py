"""Pure functions for the recovery decisions that all workers compute from the same inputs.

`plan_recovery` computes a recovery plan from the workers' progress reports. It relies on two
invariants: an up-to-date worker is at most one all-reduce result behind any other worker, and a
surviving worker keeps its micro-batches for the current step.

For example, workers A, B and C each compute two micro-batches (*slots*), and B fails while the
result of step 7 passes around the ring. A has received that result, but C has not. In the plan, A
resends the result to C, and the ring continues with step 8, in which A and C each take one of B's
slots. If neither survivor has the result, they recompute only B's slots, and finish step 7.

`decide_step` handles training scripts that exit the training loop early.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from reknit.events import Range
from reknit.job.sampling import micro_batch_assignment
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.collective.step_agreement import (
    SlotPlan,
    StepDecision,
    StepRequests,
    nonempty_ranges,
)

from . import verification
from .verification import Ballot, Mismatch

_WIRE_NAMES = {
    "last_result_step": "held",
    "up_to_date": "current",
    "can_resend": "result",
    "initial_digest": "digest",
    "last_step_in_memory": "memory",
    "weights_digest": "weights",
    "optimizer_digest": "state",
}


class HandshakeReport(msgspec.Struct, frozen=True, rename=_WIRE_NAMES):
    """One worker's progress, as shared in the recovery handshake.

    Attributes:
        role: "active" or "spare".
        last_result_step: The latest step whose result the member has, or -1.
        up_to_date: It has the run's state, and all results up to `last_result_step`.
        can_resend: It still has the bytes of that result, and can resend them.
        owners: The assignment of step `last_result_step + 1`, if the member knows it.
        computed: The slots of that step that it has computed.
        plan: The latest plan that it has received for this generation.
        chain: The rolling hash after step `last_result_step`.
        initial_digest: The digest of its untrained state, or 0. Equal untrained states need no
            transfer.
        last_step_in_memory: The latest step in its memory, even if it was evicted, or -1 if it has
            no trained state.
        restorable: The number of steps in the latest checkpoint that it can restore, or -1.
        leaving: The worker is leaving.
        finished: Its script has finished the last step.
        weights_digest: The digest of its weights for step `last_result_step + 1`, or 0 if it has
            not taken one.
        sketch: The sketch of those weights.
        optimizer_digest: The digest of its optimizer state, or 0 if it has not taken one.
        verified: See `Ballot.verified`.
        total: See `StepLog.total`.
        ended_by: The workers whose scripts have ended the run before step `total`, if the ring has
            agreed on that.
        interrupted: See `StepLog.end.interrupted`.
    """

    worker: str
    incarnation: int
    role: str
    last_result_step: int
    up_to_date: bool
    can_resend: bool = False
    owners: tuple[Range, ...] = ()
    computed: tuple[int, ...] = ()
    plan: SlotPlan | None = None
    chain: int = 0
    initial_digest: int = 0
    last_step_in_memory: int = -1
    restorable: int = -1
    leaving: bool = False
    finished: bool = False
    weights_digest: int = 0
    sketch: int = 0
    optimizer_digest: int = 0
    verified: bool = True
    total: int = 0
    ended_by: tuple[str, ...] = ()
    interrupted: bool = False

    @property
    def accepts_slots(self) -> bool:
        """Whether the worker may be assigned micro-batches."""
        return self.role == "active" and not self.leaving


@dataclasses.dataclass(frozen=True, slots=True)
class ColdStart:
    """No member is up to date. The handshake is repeated once `leader` has provided a state."""

    leader: str


@dataclasses.dataclass(frozen=True, slots=True)
class UndecidedVote:
    """The weights for `step` differ. The handshake is repeated once more members have voted."""

    step: int
    missing_voters: tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """How a rebuilt ring resumes: its step, its assignment, and the workers that must sync.

    Attributes:
        step: The step in progress, which follows `furthest_step`.
        description: A summary for logs and traces.
        furthest_step: The furthest step whose result an up-to-date member has.
        chain: The rolling hash after that step.
        result_sender: The member that resends that result, if any member lacks it.
        result_receivers: The members that lack it.
        owners: The assignment of `step`, in ring order.
        reassigned_slots: The number of slots that have changed owners, and must be recomputed.
        kept_slots: The number of computed slots that are kept.
        syncing: Each member that needs the state, and a source for it.
        up_to_date: The members that need no sync. A member that has reported itself as up to date
            is excluded if it has diverged, or lacks a result that cannot be resent.
        diverged: The members with a wrong result or wrong weights. They have to resync.
    """

    step: int
    description: str = ""
    furthest_step: int = -1
    chain: int = 0
    result_sender: str | None = None
    result_receivers: tuple[str, ...] = ()
    owners: tuple[Range, ...] = ()
    reassigned_slots: int = 0
    kept_slots: int = 0
    syncing: tuple[tuple[str, str], ...] = ()
    up_to_date: frozenset[str] = frozenset()
    diverged: tuple[Mismatch, ...] = ()

    def step_of(self, mismatch: Mismatch) -> int:
        """Return the step in which one of the plan's mismatches was found."""
        return self.furthest_step if mismatch.what == "result" else self.step


def plan_recovery(
    reports: Sequence[HandshakeReport], slots: int, generation: int
) -> RecoveryPlan | ColdStart | UndecidedVote:
    """Decide how a rebuilt ring resumes, from the progress reports of its workers in ring order.

    Raises:
        Diverged: The results or the weights differ, and there is no majority.
    """
    with_state = _reports_with_state(reports)
    if not with_state:
        return _cold_start(reports)

    furthest = max(report.last_result_step for report in with_state)
    voters = [report for report in with_state if report.last_result_step == furthest]
    diverged, need_digest = _find_diverged(voters)
    if need_digest:
        return UndecidedVote(furthest + 1, need_digest)

    # The *holders* have reached step `furthest` with a correct state.
    holders = _without_outvoted(voters, diverged)

    # Only the result of step `furthest` can be resent, so a member that is further behind must
    # fetch the whole state. A holder that has reached that step by loading a peer's state has no
    # result to resend. If all holders are of this kind, every member behind them fetches the state.
    senders = [report.worker for report in holders if report.can_resend]
    oldest = furthest - 1 if senders else furthest
    current = [
        report
        for report in _without_outvoted(with_state, diverged)
        if report.last_result_step >= oldest
    ]
    receivers = tuple(report.worker for report in current if report.last_result_step < furthest)

    ring = [report.worker for report in reports]
    up_to_date = frozenset(report.worker for report in current)
    assignments = [report.owners for report in holders if report.owners]
    if assignments:
        idle = _idle_active_members(current, assignments[0])
        owners, reassigned = reassign_slots(assignments[0], ring, up_to_date, slots, idle)
    else:
        owners = _initial_assignment(reports, slots, generation)
        reassigned = 0

    outdated = [worker for worker in ring if worker not in up_to_date]
    plan = RecoveryPlan(
        furthest_step=furthest,
        chain=holders[0].chain,
        step=furthest + 1,
        result_sender=senders[0] if receivers else None,
        result_receivers=receivers,
        owners=owners,
        reassigned_slots=reassigned,
        kept_slots=_count_kept_slots(holders, owners),
        syncing=tuple((worker, _state_source(ring, worker, holders)) for worker in outdated),
        up_to_date=up_to_date,
        diverged=diverged,
    )
    return dataclasses.replace(plan, description=_describe(plan, len(ring)))


def _reports_with_state(reports: Sequence[HandshakeReport]) -> list[HandshakeReport]:
    """Return the reports of the up-to-date members, and of those with the same untrained state."""
    untrained = {
        report.initial_digest for report in reports if report.up_to_date and report.initial_digest
    }
    return [report for report in reports if report.up_to_date or report.initial_digest in untrained]


def _count_kept_slots(holders: Sequence[HandshakeReport], owners: Sequence[Range]) -> int:
    owned = {owner.worker: range(owner.first, owner.end) for owner in owners}
    kept = 0
    for report in holders:
        if report.worker in owned:
            kept += len(set(report.computed).intersection(owned[report.worker]))
    return kept


def _describe(plan: RecoveryPlan, size: int) -> str:
    parts = [f"step {plan.step} continues with {len(plan.owners)} of {size} workers computing"]
    for mismatch in plan.diverged:
        step = plan.step_of(mismatch)
        parts.append(f"{mismatch.describe(step)} and resyncs")

    if plan.result_receivers:
        receivers = ", ".join(plan.result_receivers)
        parts.append(
            f"{plan.result_sender} resends the result of step {plan.furthest_step} to {receivers}"
        )
    if plan.reassigned_slots:
        parts.append(f"{plan.reassigned_slots} slots are recomputed, {plan.kept_slots} are kept")
    if plan.syncing:
        parts.append(", ".join(f"{worker} syncs from {source}" for worker, source in plan.syncing))
    return "; ".join(parts)


def _find_diverged(
    reports: Sequence[HandshakeReport],
) -> tuple[tuple[Mismatch, ...], tuple[str, ...]]:
    """Return the mismatches with the majority, and the workers whose digests are missing.

    All reports must be of the same step. Results are compared first, because a different result is
    enough to explain different weights.
    """
    furthest = reports[0].last_result_step
    ballots = [Ballot(report.worker, report.chain, report.verified) for report in reports]
    results = verification.majority_vote("result", f"of step {furthest}", ballots)

    where = f"in step {furthest + 1}"
    voters = _without_outvoted(reports, results.wrong)
    ballots = [
        Ballot(voter.worker, voter.weights_digest, voter.verified, voter.sketch) for voter in voters
    ]
    weights = verification.majority_vote("weights", where, ballots)
    if weights.need_digest:
        return (), weights.need_digest

    voters = _without_outvoted(voters, weights.wrong)
    ballots = [
        Ballot(voter.worker, voter.optimizer_digest, voter.verified)
        for voter in voters
        if voter.optimizer_digest
    ]
    if all(report.finished for report in reports):
        # After the last step, a tie between optimizer states cannot be repaired, but the weights
        # are still valid.
        wrong_states = verification.find_minority("state", where, ballots)
    else:
        wrong_states = verification.majority_vote("state", where, ballots).wrong
    return results.wrong + weights.wrong + wrong_states, ()


def _without_outvoted(
    reports: Sequence[HandshakeReport], mismatches: Sequence[Mismatch]
) -> list[HandshakeReport]:
    outvoted = {mismatch.worker for mismatch in mismatches}
    return [report for report in reports if report.worker not in outvoted]


def final_states_agree(digests: Sequence[tuple[int, int]]) -> bool:
    """Return whether a run may end, given each worker's weight and optimizer digests.

    If only the optimizer states differ and there is no majority, the run still ends: the correct
    optimizer state cannot be identified, and the weights are valid.
    """
    if len({weights for weights, _ in digests}) > 1:
        return False
    states = [Ballot(str(rank), state) for rank, (_, state) in enumerate(digests) if state]
    return not verification.find_minority("state", "", states)


def reassign_slots(
    previous: Sequence[Range],
    ring: Sequence[str],
    current: Collection[str],
    slots: int,
    idle: Sequence[str] = (),
) -> tuple[tuple[Range, ...], int]:
    """Assign the micro-batch slots of failed workers to their ring neighbors.

    Other workers keep their slots.

    If idle members are located between the owners on both sides of a gap, they take the gap.
    Otherwise the owner before the gap takes its first half, and the owner after it takes the second
    half. If the ring was reordered, all slots are split evenly among the surviving owners.

    Args:
        previous: The previous assignment, in slot order.
        ring: The members of the new ring, in ring order.
        current: The members that are up to date.
        idle: The up-to-date members that have no slots and may take some.

    Returns:
        The new assignment, and the number of slots that have changed owners.
    """
    candidates = [worker for worker in ring if worker in current]
    survivors = [owner for owner in nonempty_ranges(previous) if owner.worker in candidates]
    if not survivors:
        return nonempty_ranges(micro_batch_assignment.split(slots, candidates)), slots

    ranks = {worker: rank for rank, worker in enumerate(ring)}
    in_slot_order = [owner.worker for owner in survivors]
    in_ring_order = sorted(in_slot_order, key=lambda worker: ranks[worker])
    if in_slot_order == in_ring_order:
        owners = _fill_gaps(survivors, idle, ranks, slots)
    else:
        owners = nonempty_ranges(micro_batch_assignment.split(slots, in_ring_order))
    moved = _assigned_slots(owners) - _assigned_slots(survivors)
    return owners, len(moved)


def _assigned_slots(owners: Sequence[Range]) -> set[tuple[str, int]]:
    return {(owner.worker, slot) for owner in owners for slot in range(owner.first, owner.end)}


def _fill_gaps(
    survivors: Sequence[Range], idle: Sequence[str], ranks: Mapping[str, int], slots: int
) -> tuple[Range, ...]:
    """Divide each gap between the survivors' ranges among its idle members, or its neighbors."""
    counts = collections.Counter({owner.worker: owner.end - owner.first for owner in survivors})
    for left, right in itertools.pairwise([None, *survivors, None]):
        gap_start = 0
        gap_end = slots
        takers = list(idle)
        if left is not None:
            gap_start = left.end
            takers = [worker for worker in takers if ranks[worker] > ranks[left.worker]]
        if right is not None:
            gap_end = right.first
            takers = [worker for worker in takers if ranks[worker] < ranks[right.worker]]
        if gap_start >= gap_end:
            continue

        if not takers:
            takers = [neighbor.worker for neighbor in (left, right) if neighbor is not None]
        for share in micro_batch_assignment.split(gap_end - gap_start, takers):
            counts[share.worker] += share.end - share.first

    owners = []
    first = 0
    for worker in ranks:
        owners.append(Range(worker=worker, first=first, end=first + counts[worker]))
        first += counts[worker]
    return nonempty_ranges(owners)


def _cold_start(reports: Sequence[HandshakeReport]) -> ColdStart:
    """Choose the member with the latest state, preferring memory and then the lowest rank."""

    def progress(report: HandshakeReport) -> tuple[int, int]:
        available_steps = max(report.last_step_in_memory + 1, report.restorable)
        return available_steps, report.last_step_in_memory

    return ColdStart(leader=max(reports, key=progress).worker)


def _initial_assignment(
    reports: Sequence[HandshakeReport], slots: int, generation: int
) -> tuple[Range, ...]:
    """Assign a step that no owner has started. All active members take part, even syncing ones."""
    ring = [report.worker for report in reports]
    starters = [report.worker for report in reports if report.accepts_slots]
    if not starters:
        starters = ring

    plans = [report.plan for report in reports if report.plan is not None]
    for plan in sorted(plans, key=lambda plan: plan.version, reverse=True):
        if step_agreement.is_applicable(plan, slots, generation, ring, starters):
            return nonempty_ranges(plan.ranges)
    return nonempty_ranges(micro_batch_assignment.split(slots, starters))


def _idle_active_members(current: Sequence[HandshakeReport], owners: Sequence[Range]) -> list[str]:
    owning = {owner.worker for owner in owners}
    idle = [report for report in current if report.worker not in owning]
    return [report.worker for report in idle if report.accepts_slots]


def _state_source(ring: Sequence[str], worker: str, holders: Sequence[HandshakeReport]) -> str:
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
    up_to_date_workers: Collection[str],
    used: int | None = None,
    too_few: Callable[[Collection[str]], bool] = lambda _staying: False,
) -> StepDecision:
    """Decide like `step_agreement.decide`, but also handle early exits from the training loop.

    A worker whose script has exited the training loop contributes no gradients, so the step is not
    committed. If the script that has run the most steps has exited the loop, the run ends on all
    workers.

    A script that started later, for example on a replacement worker, may exit at a different step,
    because its untracked variables have different values. Such a script cannot end the run or
    continue it alone. If it exits the loop first, the remaining workers repeat the step without it.
    For example, a `break` in a script that has run since step 0 ends the run, but one in a script
    that has joined it at step 50 does not.

    Args:
        up_to_date_workers: The members that are up to date.
        used: The number of slots that contain samples, or None if all do.
        too_few: Returns whether the given members are on too few nodes to continue.
    """
    if not requests.left_loop:
        return step_agreement.decide(
            requests,
            owners,
            slots,
            generation=generation,
            ring=ring,
            up_to_date_workers=up_to_date_workers,
            used=used,
            too_few=too_few,
        )

    with_state = set(up_to_date_workers) | {owner.worker for owner in owners}
    staying = with_state.intersection(ring) - requests.left_loop - requests.leaving
    # `left_since` is the earliest step at which one of the exited scripts entered its loop, and
    # `runs_since` is the same for the scripts that are still in the loop.
    has_oldest_script_left = requests.left_since <= requests.runs_since
    ends_run = has_oldest_script_left or not staying
    next_owners: tuple[Range, ...] = ()
    if not ends_run:
        next_owners, _ = reassign_slots(owners, ring, staying, slots)

    return StepDecision(
        owners=next_owners,
        leaving=requests.leaving,
        ledger_stored=requests.ledger_stored,
        chain=requests.chain,
        weights_digest=requests.weights_digest,
        optimizer_digest=requests.optimizer_digest,
        left_loop=requests.left_loop,
        ends_run=ends_run,
    )
