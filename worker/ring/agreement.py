"""The messages of the ring protocol, and the decisions that every member derives from them.

Nothing here uses I/O or a clock. In an ordinary step, the members merge a `Proposal`, and `decide`
turns it into a `Commit`. All other functions interpret the `Report` objects of a handshake.
"""

from __future__ import annotations

import collections
import enum
import itertools
import math
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from reknit._utils.errors import ReknitError, UsageError
from reknit.events import Member, Range
from reknit.job.sampling.micro_batch_assignment import covers, split
from reknit.job.sampling.stream_position import LaneNote
from reknit.worker.state.tensors.rounding import MARGIN

Owners = tuple[Range, ...]
"""The nonempty ranges of a step's slots, in ring order."""

Sums = dict[str, tuple[float, float]]
"""The sum and the weight of each metric."""

Activity = Literal["start", "step", "evaluate", "end"]
"""Where a script waits: for its first step or a micro-batch, in an evaluation, or at the end.

A wait for a decision of the main process counts as an evaluation.
"""

_UPDATE_HINT = (
    "the optimizer step and gradient clipping must give bitwise identical results on all "
    "workers; if the weights differ repeatedly, use a single GPU or CPU model and call "
    "torch.use_deterministic_algorithms(True)"
)
DIVERGENCE_HINT = (
    "code after the loop over the micro-batches may depend only on values that all workers share "
    "(step.loss, step.metrics and tracked state), not on untracked variables, the time, a file, "
    "ring.id or a local loss; " + _UPDATE_HINT
)

# The number of differing sketch bytes, out of eight, from which the script is blamed. A bit flip
# changes at most one byte, whereas a different optimizer update changes nearly all of them.
_SCRIPT_THRESHOLD = 5
# In this many steps after a join, missing state is far more likely than a flipped bit.
_PROBATION_STEPS = 10


class Diverged(ReknitError):
    """Raised when the workers' training states differ and no majority shows which is correct."""


class Position(msgspec.Struct):
    """The progress of the run, which is equal on all members of a settled ring."""

    total: int  # The run ends with the state before this step. An early end lowers it.
    step: int = 0
    chain: int = 0
    owners: Owners = ()
    is_checkpointed: bool = False  # The state before `step` is being saved.
    is_snapshotted: bool = False  # The nodes may have copied that state to their memory.
    was_nonfinite: bool = False  # The previous step had a non-finite loss or gradient.
    ended_by: tuple[str, ...] = ()  # The workers whose scripts have ended the run with `break`.
    is_interrupted: bool = False  # The run ends only because its workers must leave.

    audits_since: int = 0  # The step from which the intervals between audits count.
    unverified_since: int = 0  # The step after the latest audit.
    base_unverified_since: int = 0  # The step after the latest comparison of the frozen base.
    contested_slot: int | None = None  # All owners repeat this slot, to find the faulty worker.
    has_passed_audit: bool = False  # A handshake has accepted the differences in this step.
    is_deterministic: bool = True  # If the script is not, audits are meaningless.
    margin: float = MARGIN  # For rounding. An audit raises it if the model is more sensitive.

    @property
    def is_at_end(self) -> bool:
        """Whether no step remains."""
        return self.step >= self.total

    def slots_of(self, worker: str, used: int) -> range:
        """Return a worker's slots among the first `used`, which are those that have samples."""
        for owner in self.owners:
            if owner.worker == worker:
                return range(used)[owner.first : owner.end]
        return range(0)

    def assign(self, owners: Owners, unproven: Collection[str] = ()) -> None:
        """Change the assignment. The first gradient of a new owner is always audited."""
        if unproven or owners != self.owners:
            audited = {owner.worker for owner in self.owners}.difference(unproven)
            if any(owner.worker not in audited for owner in owners):
                self.audits_since = self.step
                self.margin = MARGIN
        self.owners = owners
        self.has_passed_audit = False

    def advance(self, commit: Commit, *, is_data_exhausted: bool) -> None:
        """Move to the step after a commit."""
        self.step += 1
        self.chain = commit.chain
        self.is_checkpointed = commit.checkpoint
        self.is_snapshotted = not commit.proposal.saving.delays_snapshot
        self.was_nonfinite = bool(commit.proposal.nonfinite)
        self.contested_slot = None
        self.assign(commit.next_owners)
        if commit.compared:
            self.unverified_since = self.step
        if commit.has_compared_base:
            self.base_unverified_since = self.step
        if is_data_exhausted:
            self.total = self.step
        elif commit.stops and not self.is_at_end:
            self.total = self.step
            self.is_interrupted = True


# -------------------------------------------------------------------------------- An ordinary step


class SaveActivity(enum.IntEnum):
    """What a worker is doing for the checkpoints in progress. That of a ring is the maximum."""

    IDLE = 0
    COMMITTING = 1
    WRITING = 2


class SaveStatus(msgspec.Struct, frozen=True, array_like=True):
    """What some workers know about the run's checkpoints, identified by their step counts."""

    taken: int = 0  # The latest checkpoint that was started.
    saved: int = 0  # The latest checkpoint that was committed.
    awaited: int = 0  # A leaving worker waits for this many steps if too few nodes remain.
    is_due: bool = False
    activity: SaveActivity = SaveActivity.IDLE
    delays_snapshot: bool = False  # All nodes pause for a snapshot together, when none delays it.
    uptime: float = 0.0  # Seconds since the latest failure that needed a restore.
    base_writer: str = ""  # The first worker whose snapshots contain a frozen base, if any.
    is_wanted: bool = False  # Like `is_due`, but it waits until no writer `lacks_memory`.
    lacks_memory: bool = False

    def merge(self, other: SaveStatus) -> SaveStatus:
        """Combine two statuses. A worker that has missed a checkpoint cannot make the next due."""
        taken, is_due, is_wanted = max(
            (self.taken, self.is_due, self.is_wanted), (other.taken, other.is_due, other.is_wanted)
        )
        return SaveStatus(
            taken,
            max(self.saved, other.saved),
            max(self.awaited, other.awaited),
            is_due,
            max(self.activity, other.activity),
            self.delays_snapshot or other.delays_snapshot,
            max(self.uptime, other.uptime),
            self.base_writer or other.base_writer,
            is_wanted,
            self.lacks_memory or other.lacks_memory,
        )


class Digests(NamedTuple):
    """The hashes of a member's state. One that was not computed is 0."""

    weights: int = 0
    sketch: int = 0  # One byte for each of eight regions, to show how widely weights differ.
    optimizer: int = 0
    layout: int = 0  # Of the buffer that is summed.
    base: int = 0  # Of the frozen base. `weights` covers it too, but only if it was computed.
    spread: int = 0  # One byte for each of a few parts that cover all weights. A flip changes one.
    objects: tuple[tuple[str, int], ...] = ()  # By name. See `hash_shared_objects`.


class SlotNote(msgspec.Struct, array_like=True):
    """The outputs of a micro-batch other than its gradient."""

    samples: tuple[int, ...]
    metrics: Sums
    lane: LaneNote | None
    accumulates: bool = False  # A further round follows before the optimizer steps.
    effect: bytes = b""  # What it has changed in the script's objects.


class Proposal(msgspec.Struct, array_like=True):
    """The digests, requests and outputs of the members that this message has passed.

    In a step, its size does not depend on their number. The default value requests a handshake.
    """

    digests: Digests | None = None  # None unless all members have the same.
    sample_order: int = 0  # The digest of a custom sampler's epoch, or 0.
    audit_checksum: int = 0  # The XOR of all attempts, in which equal pairs cancel.
    has_nan: bool = False  # All members have found NaN in their weights.

    plan: int = 0  # The digest of a new assignment that all members have received, or 0.
    switches: bool = False  # All members have received a further generation.
    negotiates: bool = False  # See `Transport.needs_negotiation`.
    is_stopping: bool = False
    leaving: tuple[str, ...] = ()
    saving: SaveStatus = SaveStatus()
    ledger_stored: int = -1

    accumulates: bool = False
    metrics: Sums = {}
    nonfinite: list[tuple[int, tuple[int, ...]]] = []
    lanes: list[tuple[int, LaneNote]] = []
    effects: list[tuple[int, bytes]] = []

    waiting: list[Report] = []  # The members that wait in an evaluation, instead of in a step.

    repeats: bool = False  # The members compute the step again after its sum. See `ResumeCheck`.
    resume_difference: str = ""  # The members stop, because the restore has lost some state.
    has_suspect: bool = False  # The script of a member has updated the previous step wrongly.

    @property
    def is_agreed(self) -> bool:
        """Whether the members may sum their gradients."""
        return self.digests is not None and not self.audit_checksum

    def merge(self, later: Proposal) -> Proposal:
        """Add the next member's digests and requests to this proposal, and return it."""
        orders = {self.sample_order, later.sample_order} - {0}
        if later.digests != self.digests or len(orders) > 1:
            self.digests = None
        self.sample_order = max(orders, default=0)
        self.audit_checksum ^= later.audit_checksum
        self.has_nan &= later.has_nan
        if later.plan != self.plan:
            self.plan = 0
        self.switches &= later.switches
        self.negotiates |= later.negotiates
        self.is_stopping |= later.is_stopping
        self.leaving += later.leaving
        self.saving = self.saving.merge(later.saving)
        self.ledger_stored = max(self.ledger_stored, later.ledger_stored)
        self.waiting += later.waiting
        self.repeats |= later.repeats
        self.resume_difference = self.resume_difference or later.resume_difference
        self.has_suspect |= later.has_suspect
        return self

    def add_slot(self, slot: int, note: SlotNote, *, is_finite: bool) -> None:
        """Add the outputs of the next slot. In that order, no sum depends on the assignment."""
        add_metrics(self.metrics, note.metrics)
        self.accumulates |= note.accumulates
        if note.lane is not None:
            self.lanes.append((slot, note.lane))
        if note.effect:
            self.effects.append((slot, note.effect))
        if not is_finite:
            self.nonfinite.append((slot, note.samples))


class Contribution(msgspec.Struct, array_like=True):
    """A member's part of a `Proposal`, with the number, note and finiteness of its slots."""

    proposal: Proposal
    slots: list[tuple[int, SlotNote, bool]] = []

    def add_to(self, earlier: Proposal | None) -> Proposal:
        """Return the proposal of this member and of those before it."""
        merged = self.proposal if earlier is None else earlier.merge(self.proposal)
        for slot, note, is_finite in self.slots:
            merged.add_slot(slot, note, is_finite=is_finite)
        return merged


class Commit(msgspec.Struct):
    """The outcome of a step. Every member knows it before it votes."""

    step: int
    generation: int
    owners: Owners
    next_owners: Owners
    proposal: Proposal
    accumulates: bool = False
    checkpoint: bool = False  # The owners save the state after this step.
    stops: bool = False  # All members leave after this step.
    released: tuple[str, ...] = ()  # The leaving members that the ring no longer needs.
    chain: int = 0
    compared: int = 0  # The number of audited slots.
    computed_again: int = 0  # The number of slots that a recovery has reassigned.

    @property
    def has_compared_base(self) -> bool:
        """Whether all members have shown in this step that they have the same frozen base."""
        return bool(self.proposal.digests and self.proposal.digests.base)


def decide(
    proposal: Proposal,
    position: Position,
    plan: Owners,
    members: Sequence[Member],
    *,
    generation: int,
    min_nodes: int,
) -> Commit:
    """Assign the next step's slots, and grant or defer the members' requests."""
    commit = Commit(position.step, generation, position.owners, position.owners, proposal)
    slots = position.owners[-1].end
    if proposal.plan and _is_applicable(plan, slots, members):
        commit.next_owners = plan
    if proposal.accumulates:  # The end of a stream's epoch also ends the accumulation.
        commit.accumulates = sum(lane.ended for _, lane in proposal.lanes) < slots

    saving = proposal.saving
    is_due = saving.is_due or (saving.is_wanted and not saving.lacks_memory)
    if proposal.leaving:
        staying = [member for member in members if member.worker not in proposal.leaving]
        will_pause = len({member.node for member in staying}) < min_nodes
        if not staying:
            # The next generation may bring a successor, which needs the state.
            awaits_successor = proposal.switches and not proposal.is_stopping
            commit.stops = not (commit.accumulates or awaits_successor)
        elif will_pause and saving.awaited > saving.saved:
            is_due |= saving.awaited > saving.taken
        # Only the leaving members may be able to show that the suspect's next update is wrong too.
        elif not (proposal.is_stopping or proposal.has_suspect):
            _hand_over(commit, [member.worker for member in members], slots)

    # A run that stops saves its final state in any case.
    is_postponed = commit.accumulates or commit.stops or proposal.is_stopping
    commit.checkpoint = is_due and not is_postponed and saving.activity is SaveActivity.IDLE
    return commit


def _hand_over(commit: Commit, ring: Sequence[str], slots: int) -> None:
    """Give the slots of the leaving members to the remaining ones, and release them."""
    leaving = commit.proposal.leaving
    busy = [owner.worker for owner in commit.next_owners]
    successors = [worker for worker in busy if worker not in leaving]
    successors = successors or [worker for worker in ring if worker not in leaving]
    if slots > 1 and all(owner.worker in leaving for owner in commit.owners):
        # One owner stays for a further step, to audit its successors.
        successors = sorted([commit.owners[0].worker, *successors[: slots - 1]], key=ring.index)
    else:
        commit.released = leaving
    if successors != busy:
        commit.next_owners = nonempty(split(slots, successors))


def _is_applicable(plan: Owners, slots: int, members: Sequence[Member]) -> bool:
    busy = [owner.worker for owner in plan]
    in_ring_order = [member.worker for member in members if member.worker in busy]
    return busy == in_ring_order and covers(plan, slots)


def nonempty(ranges: Iterable[Range]) -> Owners:
    """Return the ranges that contain slots."""
    return tuple(owner for owner in ranges if owner.first < owner.end)


def add_metrics(totals: Sums, sums: Sums) -> None:
    """Add the metrics of a micro-batch to `totals`."""
    for name, (value, weight) in sums.items():
        total, total_weight = totals.get(name, (0.0, 0.0))
        totals[name] = total + value, total_weight + weight


COUNTED = "slots_with_a_counted_loss"  # A Trainer's own metric, which is not published.


def ordered_means(batches: Iterable[Sums]) -> dict[str, float]:
    """Add the metrics of micro-batches in order, and return their means, or NaN for no weight."""
    totals: Sums = {}
    for sums in batches:
        add_metrics(totals, sums)
    return {
        name: total / weight if weight else math.nan
        for name, (total, weight) in sorted(totals.items())
    }


# ------------------------------------------------------------------------------------- A handshake


class Attempt(NamedTuple):
    """The digests from one computation of an audited slot."""

    slot: int
    batch: int
    gradient: int | None
    error: str | None = None  # What the script has caught instead of producing a gradient.
    is_finite: bool = True
    projection: bytes = b""  # Of a finite gradient, if the kernels are nondeterministic.


class Rollback(NamedTuple):
    """The decision that all members restart from a saved state, because theirs is suspect."""

    good_step: int  # The state has at most this many steps.
    reason: str


class Trust(msgspec.Struct, array_like=True):
    """How far the peers can rely on a member's state. A worker starts with full trust."""

    # The state in memory belongs to the member's position, even if the run has advanced further.
    # It is lost if the member is outvoted, or if its script has changed a received state.
    is_intact: bool = True
    # The weights count as an independent vote. Those of a transfer do so only once all digests have
    # agreed in a step, including that of any frozen base.
    is_verified: bool = True
    # An audit prefers the member's result. A worker that has joined must first pass an audit.
    is_proven: bool = True


class Report(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What a member states about itself in a handshake."""

    worker: str
    activity: Activity
    position: Position
    is_up_to_date: bool = False
    is_leaving: bool = False
    is_spare: bool = False
    is_main: bool = False  # See `Membership.is_main`.
    claims_main: bool = False  # It is joining, and was the main process in its script's setup.
    entry_step: int = 0  # The step since which its script has run every step.
    latest_contribution: int = -1  # The latest committed step that includes its gradients.
    rollback: Rollback | None = None  # One that a broken link has interrupted.

    voted_chain: int | None = None  # The chain after `position.step`, if it holds that sum.
    has_computed: bool = False
    restorable_steps: int = -1
    saved_steps: int = 0
    can_write_base: bool = False  # Its snapshots contain a frozen base.
    initial_digest: int = 0  # Of its untrained state, until its script starts a step.

    digests: Digests | None = None  # Set after a proposal, and at the end.
    flipped: str = ""  # The frozen parameters whose changes resemble a flipped bit.
    trust: Trust = msgspec.field(default_factory=Trust)
    is_exact: bool = True  # It expects the gradients of all workers to be bitwise identical.
    numerics: int = 0  # A digest of its hardware and its numerical settings.
    sample_order: int = 0
    attempts: list[Attempt] = []

    evaluation: str | None = None
    parts: dict[int, Any] = {}  # Its results in that evaluation, by micro-batch.
    next_part: int = 0  # The first one that it needs, if it receives them in order.
    results: dict[str, dict[str, Any]] = {}  # Of evaluations and decisions since the latest commit.

    @property
    def has_left_loop(self) -> bool:
        """Whether its script has left the training loop although steps remain."""
        return self.activity == "end" and not self.position.is_at_end

    def suspect_steps(self, unverified_since: int) -> int:
        """Return how many of the latest committed steps a fault of this member may have reached."""
        if self.latest_contribution < unverified_since:
            return 0
        return self.position.step - max(unverified_since, self.entry_step)


def restorer(reports: Sequence[Report]) -> Report:
    """Return the member that provides the state if none is up to date. Memory is preferred."""

    def progress(report: Report) -> tuple[int, int, bool]:
        in_memory = report.position.step if report.trust.is_intact else 0
        return max(in_memory, report.restorable_steps), in_memory, report.claims_main

    return max(reports, key=progress)


def leader(reports: Sequence[Report]) -> Report:
    """Return the up-to-date member that is furthest, and that knows of any early end."""
    candidates = (report for report in reports if report.is_up_to_date)
    return max(candidates, key=lambda report: (report.position.step, -report.position.total))


def succession(reports: Sequence[Report]) -> list[Report]:
    """Return the main process, and then the members that would succeed it, in that order.

    A member keeps this role for as long as it has the state, because each change starts a Trainer's
    trackers again. The member whose script has run the most steps succeeds it. A member that claims
    the role takes it in the handshake that gives it the state. After a ``break``, only the members
    that ran it continue with the rest of the script.
    """
    ended_by = leader(reports).position.ended_by
    grants_claim = not is_repair_postponed(reports)

    def priority(report: Report) -> tuple[int, ...]:
        return (
            report.claims_main and grants_claim,
            report.is_up_to_date,
            report.worker in ended_by,
            report.is_main,
            not report.is_spare,
            -report.entry_step,
        )

    return sorted(reports, key=priority, reverse=True)  # Equal members stay in ring order.


def missed_commit(reports: Sequence[Report]) -> list[str]:
    """Return the members that have voted for a step without learning that it was committed."""
    chain = leader(reports).position.chain
    return [report.worker for report in reports if report.voted_chain == chain]


def is_repair_postponed(reports: Sequence[Report]) -> bool:
    """Return whether a member must return to its script before a handshake can repair anything."""
    return bool(missed_commit(reports)) or any(report.evaluation for report in reports)


def have_all_hashed(reports: Sequence[Report]) -> bool:
    """Return whether each member has proposed the step, or has reached the end."""
    return all(report.digests for report in reports)


def holders(reports: Sequence[Report]) -> list[Report]:
    """Return the members that have the leader's state, and thus need no transfer."""
    first = leader(reports)

    def has_state(report: Report) -> bool:
        if report.is_up_to_date:
            return report.position.chain == first.position.chain
        return report.initial_digest == first.initial_digest != 0

    return list(filter(has_state, reports))


def in_wrong_step(reports: Sequence[Report]) -> list[str]:
    """Return the members whose scripts are inside another step than the run.

    Their local variables belong to that step, and no transfer can replace them.
    """
    position = leader(reports).position
    inside = [report for report in reports if report.activity == "step" and not position.is_at_end]
    return [report.worker for report in inside if report.position.step != position.step]


def enders(reports: Sequence[Report]) -> list[Report]:
    """Return the holders whose `break` ends the run. If there is none, the others continue.

    A script that has started later has different untracked variables, such as a counter for early
    stopping. It can therefore neither end the run, nor continue it without the oldest script.
    """
    left = [report for report in reports if report.has_left_loop]
    # A request to leave may have caused a `break`, which then implies nothing about the run.
    staying = [report for report in reports if not report.is_leaving]
    if not staying:
        return left
    oldest = min(staying, key=lambda report: (report.entry_step, not report.has_left_loop))
    return left if oldest.has_left_loop else []


class Mismatch(NamedTuple):
    """How a member differs from the majority, in the fields of `WorkerDiverged`."""

    quantity: Literal["weights", "state", "data", "gradient"]
    digest: int
    expected_digest: int
    attribution: Literal["majority", "script", "checksum"] = "majority"
    unverified_steps: int = 0  # How many of the latest committed steps it may have affected.


def outvoted(reports: Sequence[Report]) -> dict[str, Mismatch]:
    """Return the holders whose state differs from the majority's, once all have hashed theirs.

    Raises:
        Diverged: If the states differ, and there is no majority.
        UsageError: If another declared object differs between the oldest workers.
    """
    digests = {report.worker: report.digests for report in reports if report.digests is not None}
    if len(digests) < len(reports):
        return {}

    mismatches = {}
    own_weights = {name: own.weights for name, own in digests.items()}
    weights, by_seniority = _prevailing("weights", own_weights, reports)
    correct = next(own for own in digests.values() if own.weights == weights)
    independent = [digests[report.worker].weights for report in reports if report.trust.is_verified]
    for report, (worker, own) in zip(reports, digests.items(), strict=True):
        if own.weights != weights:
            is_widespread = _differing_bytes(own.sketch, correct.sketch) >= _SCRIPT_THRESHOLD
            # Faulty memory does not flip the same bit in two workers.
            by_script = by_seniority or is_widespread or independent.count(own.weights) > 1
            # Unlike the other weights, the frozen base may have differed in earlier steps too.
            suspect_steps = report.suspect_steps(report.position.base_unverified_since)
            mismatches[worker] = Mismatch(
                "weights",
                own.weights,
                weights,
                "script" if by_script else "majority",
                0 if own.base == correct.base else suspect_steps,
            )

    states = {name: own.optimizer for name, own in digests.items() if name not in mismatches}
    try:
        expected, by_seniority = _prevailing("states", states, reports)
    except Diverged:
        if reports[0].activity != "end":
            raise
        states = {}  # The final weights are valid even so.
    for worker, state in states.items():
        if state != expected:
            mismatches[worker] = Mismatch(
                "state", state, expected, "script" if by_seniority else "majority"
            )
    return mismatches | _with_other_objects([r for r in reports if r.worker not in mismatches])


def _with_other_objects(reports: Sequence[Report]) -> dict[str, Mismatch]:
    """Return the newcomers whose other declared objects differ from those of the oldest workers.

    A majority proves nothing: if only the main process updates an average, it alone is right.
    """
    # After a `break`, the remaining workers have run the first lines of a further step.
    voters = [each for each in reports if each.worker in each.position.ended_by]
    voters = voters or [each for each in reports if not each.position.ended_by]
    if not voters:
        return {}
    hashes = {each.worker: dict(each.digests.objects) for each in voters if each.digests}
    oldest = min(voters, key=lambda voter: voter.entry_step)
    mismatches = {}
    for voter in voters:
        own, expected = hashes[voter.worker], hashes[oldest.worker]
        if own == expected:
            continue
        name, _ = min(own.items() ^ expected.items())
        if voter.entry_step == oldest.entry_step:
            raise UsageError(
                f"{name} of the State differs between {oldest.worker} and {voter.worker} after "
                f"{oldest.position.step} steps, so the result would depend on the worker",
                hint=f"update {name} on all workers, outside the loop over the micro-batches, and "
                "only from shared values such as step.loss; if the script already does so, a "
                "worker's memory is faulty; the same command resumes the run",
            )
        mismatches[voter.worker] = Mismatch(
            "state", own.get(name, 0), expected.get(name, 0), "script"
        )
    return mismatches


def unconfirmed_flip(reports: Sequence[Report]) -> Report | None:
    """Return a holder that has seen a flip in the common base, which its peers have only copied.

    If two members have made the same change independently, the script is the cause.
    """
    if not have_all_hashed(reports) or sum(report.trust.is_verified for report in reports) > 1:
        return None
    return next((report for report in reports if report.flipped), None)


def _prevailing(
    subject: str, digests: dict[str, int], reports: Sequence[Report]
) -> tuple[int, bool]:
    """Return the correct digest, and whether it has won without a majority, as that of the oldest.

    The oldest workers win if all that differ are newcomers that probably lack some state.
    """
    voters = [report for report in reports if report.worker in digests]
    if (winner := _majority(digests, voters)) is not None:
        return winner, False
    oldest = min(voters, key=lambda voter: voter.entry_step)
    expected = digests[oldest.worker]
    if all(_lacks_state(each, oldest) for each in voters if digests[each.worker] != expected):
        return expected, True
    listing = ", ".join(f"{worker} {digest:016x}" for worker, digest in digests.items())
    raise Diverged(
        f"the workers have different {subject} in step {reports[0].position.step}, and there is "
        f"no majority ({listing})",
        hint="the step was not committed, and the run resumes from its latest checkpoint; if a "
        "worker has joined, check that the State declares all state, such as schedulers; "
        + _UPDATE_HINT,
    )


def _lacks_state(report: Report, oldest: Report) -> bool:
    """Return whether a later start explains a difference better than a flipped bit of `oldest`."""
    if report.entry_step == oldest.entry_step:
        return False
    assert report.digests is not None
    assert oldest.digests is not None
    is_recent = report.position.step - report.entry_step <= _PROBATION_STEPS
    return is_recent or _differing_bytes(report.digests.spread, oldest.digests.spread) > 1


def _differing_bytes(first: int, second: int) -> int:
    return sum(map(bool, (first ^ second).to_bytes(8)))


def _majority(digests: dict[str, int], voters: Sequence[Report]) -> int | None:
    """Return the digest of the most senior majority, if there is one.

    Scripts that have started later may all lack the same undeclared state. They therefore vote
    only while the older ones are undecided, and cannot win without one of the oldest. A single
    worker is no majority, because it may have a flipped bit.
    """
    entry_steps = sorted({voter.entry_step for voter in voters})
    oldest = {digests[voter.worker] for voter in voters if voter.entry_step == entry_steps[0]}
    if len(set(digests.values())) == 1:
        return oldest.pop()
    for entry_step in entry_steps:
        seniors = [voter for voter in voters if voter.entry_step <= entry_step]
        # An unverified copy is no independent voter. A digest that only copies have gets one vote.
        votes = collections.Counter(
            digests[each.worker] for each in seniors if each.trust.is_verified
        )
        votes |= collections.Counter({digests[each.worker] for each in seniors})
        winner, count = votes.most_common(1)[0]
        if count > 1 and 2 * count > votes.total() and winner in oldest:
            return winner
    return None


def reassign(previous: Owners, reports: Sequence[Report], slots: int) -> Owners:
    """Assign the slots of lost owners, so that the survivors keep what they have computed.

    Each gap goes to the idle members inside it, or else to the owners on both of its sides. If that
    takes longer than to repeat the step, as after the loss of a node, all slots are divided evenly.
    That also happens if a worker has joined before the step's first slot, so that it is not idle.
    """
    ring = [report.worker for report in reports]
    willing = [report.worker for report in reports if not (report.is_spare or report.is_leaving)]
    survivors = [owner for owner in previous if owner.worker in ring]
    ranks = [ring.index(owner.worker) for owner in survivors]
    if not survivors or ranks != sorted(ranks) or _can_employ_joiner(previous, reports, slots):
        return nonempty(split(slots, willing or ring))

    counts = collections.Counter({owner.worker: owner.end - owner.first for owner in survivors})
    for left, right in itertools.pairwise([None, *survivors, None]):
        first, start = (0, 0) if left is None else (left.end, ring.index(left.worker) + 1)
        end, stop = (slots, None) if right is None else (right.first, ring.index(right.worker))
        idle = [worker for worker in ring[start:stop] if worker in willing]
        neighbors = [owner.worker for owner in (left, right) if owner is not None]
        for share in split(end - first, idle or neighbors):
            counts[share.worker] += share.end - share.first

    most_before = max(owner.end - owner.first for owner in previous)
    if willing and max(counts.values()) > most_before + math.ceil(slots / len(willing)):
        return nonempty(split(slots, willing))

    ends = itertools.accumulate(counts[worker] for worker in ring)
    return nonempty(
        Range(worker=worker, first=end - counts[worker], end=end)
        for worker, end in zip(ring, ends, strict=True)
    )


def _can_employ_joiner(previous: Owners, reports: Sequence[Report], slots: int) -> bool:
    """Return whether an even division wastes no work, and keeps the owners to audit the joiner."""
    owners = {owner.worker for owner in previous}
    entries = [report.entry_step for report in reports if report.worker not in owners]
    is_undisturbed = not any(
        each.has_computed or each.is_leaving or each.is_spare for each in reports
    )
    return reports[0].position.step in entries and is_undisturbed and len(reports) <= slots


def owner_of_each_slot(owners: Owners) -> list[str]:
    """Expand an assignment to one name per slot."""
    return [owner.worker for owner in owners for _ in range(owner.first, owner.end)]
