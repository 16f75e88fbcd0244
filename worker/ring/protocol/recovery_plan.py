"""Pure functions for the recovery decisions that all workers compute from the same inputs.

`plan_recovery` computes a recovery plan from the workers' progress reports. A worker that lacks
only the latest all-reduce result receives it from a peer. A worker that is further behind, or has
diverged, must *sync*: it fetches the whole state. Unless the ring was reordered, the other workers
keep their micro-batches for the current step.

For example, workers A, B and C each compute two micro-batches (*slots*), and B fails while the
result of step 7 passes around the ring. A has received that result, but C has not. In the plan, A
resends the result to C, and the ring continues with step 8, in which A and C each take one of B's
slots. If neither survivor has the result, they recompute only B's slots, and finish step 7.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import msgspec

from reknit.events import Range
from reknit.job.sampling import micro_batch_assignment
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.collective.step_agreement import (
    SlotPlan,
    nonempty_ranges,
)

from . import verification
from .slot_reassignment import reassign_slots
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
        plan: The latest assignment for future steps that it has received for this generation.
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
        sketch: Short hashes of a few regions of those weights, which show how widely they differ.
        optimizer_digest: The digest of its optimizer state, or 0 if it has not taken one.
        verified: False if it has received its weights from a peer, and has not compared them since.
        total: The number of steps after which the run ends. An early end lowers it.
        ended_by: The workers whose scripts have ended the run before step `total`, if the ring has
            agreed on that.
        interrupted: The run ends at `total` only because its workers were asked to leave.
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
    at_furthest = [report for report in with_state if report.last_result_step == furthest]
    diverged, need_digest = _find_diverged(at_furthest)
    if need_digest:
        return UndecidedVote(furthest + 1, need_digest)

    # The *holders* have reached step `furthest` with a correct state.
    holders = _without_outvoted(at_furthest, diverged)

    # Only the result of step `furthest` can be resent, so a member that is further behind must
    # fetch the whole state. A holder that has reached that step by loading a peer's state has no
    # result to resend. If all holders are of this kind, every member behind them fetches the state.
    senders = [report.worker for report in holders if report.can_resend]
    oldest = furthest - 1 if senders else furthest
    without_sync = [
        report
        for report in _without_outvoted(with_state, diverged)
        if report.last_result_step >= oldest
    ]
    receivers = tuple(
        report.worker for report in without_sync if report.last_result_step < furthest
    )

    ring = [report.worker for report in reports]
    up_to_date = frozenset(report.worker for report in without_sync)
    assignments = [report.owners for report in holders if report.owners]
    if assignments:
        # All members must choose the same assignment, so the first in ring order applies.
        idle = _idle_active_members(without_sync, assignments[0])
        owners, reassigned = reassign_slots(assignments[0], ring, up_to_date, slots, idle)
    else:
        owners = _initial_assignment(reports, slots, generation)
        reassigned = 0

    must_sync = [worker for worker in ring if worker not in up_to_date]
    plan = RecoveryPlan(
        furthest_step=furthest,
        chain=holders[0].chain,
        step=furthest + 1,
        result_sender=senders[0] if receivers else None,
        result_receivers=receivers,
        owners=owners,
        reassigned_slots=reassigned,
        kept_slots=_count_kept_slots(holders, owners),
        syncing=tuple((worker, _state_source(ring, worker, holders)) for worker in must_sync),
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
        wrong_states = verification.find_minority(where, ballots)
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
    return not verification.find_minority("", states)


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
