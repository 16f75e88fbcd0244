"""The ring protocol, which the training thread runs: recover, compute, sum, vote and commit.

A member votes only when it has the whole sum. If any member has committed a step, all members
therefore hold its result, and a recovery resends nothing.

The script waits for its peers in the methods from `start` to `finish`. Each of them starts its
exchange by passing a proposal around the ring. Unless all members propose the same step with the
same digests, or wait with the same key, a handshake follows. Each handshake repairs one kind of
difference. When no difference remains, the ring is *settled*.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, NoReturn

from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import RefusedByJob, ReknitError, StateError, UsageError
from reknit.events import CheckpointRestored, JobInexact, WorkerDiverged, WorkerRefused
from reknit.job.sampling.micro_batch_assignment import split
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice

from . import agreement, audits
from .agreement import (
    Activity,
    Commit,
    Contribution,
    Digests,
    Diverged,
    Mismatch,
    Position,
    Proposal,
    Report,
    Rollback,
    SlotNote,
)
from .audits import Audit, Cause
from .transfer import Transfer

if TYPE_CHECKING:
    from .data.batches import Batches
    from .gradients.layout import Sum
    from .gradients.step_gradients import StepGradients
    from .job import Job
    from .ledger import Ledger
    from .membership import Membership
    from .replica import Replica
    from .saving import Saving
    from .transports import Transport

Compute = Callable[[int, bool], Generator[Any]]
"""Lets the script compute a slot. The flag is set if the gradient only serves an audit."""

_MAX_DIFFERENCES_SHOWN = 3
_DIVERGENCE_HINT = (
    "code after the loop over the micro-batches may depend only on values that all workers share "
    "(step.loss, step.metrics and tracked state), not on untracked variables, the time, a file, "
    "ring.id or a local loss; " + agreement.UPDATE_HINT
)
_FLIP_HINT = (
    "under `reknit run --ring`, such steps are repeated; if the script edits that tensor, do so "
    "under torch.no_grad() instead of through .data or NumPy"
)


@dataclasses.dataclass
class RingCore:
    """One worker's part in the protocol.

    These are its Boolean flags. Those with an asterisk are initially true.

    Flag and meaning                    Set by                         Cleared by
    ---------------------------------   ----------------------------   -----------------------------
    is_exact                            The constructor's argument.    Never changes.
      Healthy workers compute bitwise
      identical gradients.

    is_main                             `_handshake`, if it chooses    `_handshake`, if it chooses
      This worker is a Trainer's main   this worker.                   another worker.
      process.

    _is_settled                         `_repair`, if no difference    The start of each
      All members agree on the state    remains.                       `_handshake`, a broken link,
      and on the owners of the slots,                                  and a `_commit` that switches
      so they may compute or save.                                     to the next generation.

    _negotiates *                       `_connect`, for each new       `_sum_and_vote`, after a sum.
      The next sum must select the      ring.
      transport.

    _has_retried                        `_propose`, at the step's      `begin_step`.
      This step was computed again      first non-finite result.
      because of NaN or Inf.

    _is_intact *                        `_adopt`, after a restore or   `_discard_state`, if this
      The state in memory belongs to    a transfer.                    worker is outvoted, receives
      `position`, even if the run has                                  a state, or finds that its
      advanced further.                                                script has changed a received
                                                                       state.

    _is_verified *                      `_propose`, if all digests     `_transfer_state`, on a
      The weights are not an            agree, including that of any   receiver.
      unchecked copy, so they count     frozen base.
      as an independent vote.

    _is_proven *                        `_commit`, if this worker      `_transfer_state`, on a
      This worker has started with      took part in the step's        receiver, if any source is
      the run or passed an audit, so    audit. `_transfer_state`, on   past `start`.
      a later audit prefers its         a receiver, if all sources
      result.                           are in `start`.

    _has_script_diverged                `_blame_script`.               Never.
      The script has updated the
      weights differently once, so a
      repetition evicts the worker.

    _has_reported_kernels               `_judge_audit`, when it        Never.
      This worker has published a       publishes that event.
      `JobInexact`, and omits further
      ones about kernels.

    Attributes:
        notes, audit: The outputs of this step's slots, and the digests of its audited slots. The
            caller's `Compute` function adds to both, and to `gradients`.
        reassigned: The slots of this step that a recovery has given to new owners.
        main: The worker that the latest handshake has chosen as a Trainer's main process.
        save_error: Why the final state is not saved, once the run has finished.
    """

    job: Job
    membership: Membership
    transport: Transport
    gradients: StepGradients
    replica: Replica
    batches: Batches
    saving: Saving
    ledger: Ledger
    is_exact: bool

    def __post_init__(self) -> None:
        self.position = Position(total=self.batches.schedule.steps)
        self.main = ""
        self.notes: dict[int, SlotNote] = {}
        self.audit = Audit()
        self.reassigned: set[int] = set()
        self.save_error: str | None = None
        self.is_main = False
        self.claims_main = False  # See `Report`. It ends with `start`.

        self._is_settled = False
        self._negotiates = True
        self._voted: tuple[Commit, Sum] | None = None
        self._used_slots = 0
        self._has_retried = False
        # The results of evaluations and decisions since the latest commit, by key.
        self._results: dict[str, dict[str, Any]] = {}

        # What this worker knows about its own state. It shares most of this in its `Report`.
        self._is_intact = True
        self._is_verified = True
        self._is_proven = True
        self._entry_step = 0
        self._latest_contribution = -1
        self._state_generation = 0  # In which the state was last committed, received or restored.
        self._initial_digest = self.replica.state_digest()
        self._restorable_steps = self.saving.restorable_step()
        # The digest of a state that was just received, until `begin_step` has compared it.
        self._loaded_digest: int | None = None
        self._has_script_diverged = False
        self._has_reported_kernels = False
        self._rollback: Rollback | None = None
        # The error with which this worker ends after that rollback, if it is to blame.
        self._fault: ReknitError | None = None

    # ------------------------------------------------------------- Where the script waits for peers

    def start(self) -> None:
        """Wait until this worker has the state of the run."""
        while not self.job.is_up_to_date:
            with self._surviving_failures():
                self._recover("start")
        self.claims_main = False
        self._initial_digest = 0

    def begin_step(self) -> None:
        """Prepare for the first micro-batch of `position.step`."""
        self._used_slots = self.batches.used_slots(self.position.step)
        self.gradients.begin_step(self.position.step, self._used_slots)
        self.audit.attempts.clear()
        self.reassigned.clear()
        self._has_retried = False
        # The peer has sent its state after the script's lines before the micro-batch loop, and this
        # worker has run them again. If they change the state, it needs a second transfer.
        if self._loaded_digest is not None and self._loaded_digest != self.replica.state_digest():
            self._discard_state()
        self._loaded_digest = None

    def run_step(self, compute: Compute) -> Generator[Any, None, tuple[Commit, Sum] | None]:
        """Yield from `compute` until the step is committed. Return None if the run ends first."""
        while not self.position.is_at_end:
            if self._is_settled:
                yield from self._compute_missing_slots(compute)
            with self._surviving_failures():
                if not self._is_settled:
                    reports = self._recover("step")
                    if self.job.worker in agreement.missed_commit(reports):
                        return self._commit()
                elif commit := self._propose():
                    self._sum_and_vote(commit)
                    return self._commit()
        return None

    def share(
        self, key: str, count: int, compute: Callable[[int], Any], own: Sequence[int] = ()
    ) -> list[Any]:
        """Divide `count` calls among the members that use this key, and return all results.

        This worker starts with the numbers in `own`. A member that misses the last exchange takes
        the results from a peer's next report, so they must be small.
        """
        parts: dict[int, Any] = {}
        while key not in self._results:
            parts |= {number: compute(number) for number in own}
            own = ()
            with self._surviving_failures():
                if self._connect("evaluate"):
                    reports = self._wait_at(key, parts=parts)
                else:  # Without a ring, this worker computes the rest alone.
                    reports = [self._report("evaluate", evaluation=key, parts=parts)]
                peers = [report for report in reports if report.evaluation == key]
                parts = {number: part for peer in peers for number, part in peer.parts.items()}
                missing = [number for number in range(count) if number not in parts]
                if known := [report.results[key] for report in reports if key in report.results]:
                    self._results[key] = known[0]
                elif not missing:
                    self._results[key] = {"parts": [parts[number] for number in range(count)]}
                elif not agreement.missed_commit(reports):
                    # Members that have missed the commit will follow, so the division waits.
                    workers = [peer.worker for peer in peers]
                    mine = split(len(missing), workers)[workers.index(self.job.worker)]
                    own = missing[mine.first : mine.end]
        return list(self._results[key]["parts"])

    def meet(self, key: str, **details: Any) -> list[Report]:
        """Return the reports of the members that use this key, of which this worker keeps none."""
        while True:
            with self._surviving_failures():
                self._require_ring()
                reports = self._wait_at(key, **details)
                if not agreement.missed_commit(reports):
                    return [report for report in reports if report.evaluation == key]

    def follow_main(self, key: str, decide: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Call `decide` on the main process, and return its result on all members.

        If the main process fails before any peer has the result, its successor calls `decide`. The
        result is empty if the script of the main process has not made a call with this key.
        """
        while True:
            if self.is_main and key not in self._results:
                self._results[key] = decide()
            with self._surviving_failures():
                self._require_ring()
                reports = self._wait_at(key)
                # A member that has missed an exchange may become the main process. It must not
                # decide again what its peers have already acted on.
                for report in reports:
                    if report.is_up_to_date:
                        self._results |= report.results
                has_passed = not agreement.main_process(reports).evaluation
                if key in self._results or (has_passed and not agreement.missed_commit(reports)):
                    return self._results.get(key, {})

    def ensure_written(self, key: str, write: Callable[[], None], *, has_written: bool) -> None:
        """Wait until a member that makes this call has written a file, and else call `write`.

        If the ring breaks after the last step, each survivor writes, since no other ring follows.
        """
        if has_written:
            self._results[key] = {}
        while True:
            is_next = False
            with self._surviving_failures():
                if not self._connect("evaluate"):  # The state of an evicted worker may be outdated.
                    is_next = self.membership.has_finished and key not in self._results
                    break
                reports = self._wait_at(key)
                if any(key in report.results for report in reports):
                    self._results[key] = {}
                    break
                first = next(report for report in reports if report.evaluation == key)
                is_next = first.worker == self.job.worker and not agreement.missed_commit(reports)
            if is_next:
                write()
                self._results[key] = {}
        if is_next:
            write()

    def finish(self, *, can_continue: bool) -> None:
        """Agree on the final state and save it, which sets `membership.has_finished`.

        With `can_continue`, this also returns if further steps remain after a rollback.

        With `membership.ends_with_main`, only the main process returns from a run that was not
        interrupted. The other members wait in a further handshake, in which one of them succeeds
        the main process if that fails.

        Raises:
            Left: If the script has broken out of its loop, and the run continues without this
                worker. Also raised when the main process has ended the run.
        """
        # Forget any vote. The script is past its loop, so it could not apply that step's sum.
        self._voted = None
        while not self.membership.has_finished and (self.position.is_at_end or not can_continue):
            with self._surviving_failures():
                self.gradients.begin_step(self.position.step, 0)
                digests, _ = self._hash_state(with_optimizer=True, with_base=True)
                reports = self._recover("end", digests=digests)
                if self._is_settled:
                    self._save_final_state(reports)
                    waits_for_main = self.membership.ends_with_main and not self.is_main
                    self.membership.has_finished = (
                        self.position.is_interrupted or not waits_for_main
                    )

    def request_leave(self, reason: str) -> None:
        """Leave gracefully, so that a later call raises `Left`. Any thread may call this."""
        if self.membership.leave_reason is None:
            self.saving.request_leave(self.position.step)
            self.membership.request_leave(reason, is_unsaved=self._has_unsaved_steps())

    def expected_slots(self, step: int, used: int) -> set[int]:
        """Return the slots that this worker will compute or audit, unless their owners change."""
        position = replace(self.position, step=step, contested_slot=None)
        audit = Audit()
        audit.select(position, self.job.worker, used, is_due=self._is_audited(position))
        return {*position.slots_of(self.job.worker, used), *audit.required}

    def _require_ring(self) -> None:
        if not self._connect("evaluate"):
            self.membership.leave_now("it was evicted between two steps", restarts=True)

    def _wait_at(self, key: str, **details: Any) -> list[Report]:
        """Return all reports. A settled ring stays settled if all members use this key."""
        links = self.membership.check()
        self.job.on_waiting()
        own = [self._report("evaluate", evaluation=key, **details)] if self._is_settled else []
        reports = self._exchange(Contribution(Proposal(waiting=own))).waiting
        if [report.evaluation for report in reports] == [key] * links.size:
            return reports
        return self._handshake("evaluate", evaluation=key, **details)

    def _exchange(self, own: Contribution) -> Proposal:
        """Merge the contributions of all members, in their order."""
        links = self.membership.check()
        if not self.membership.ends_with_main:
            return links.fold(Proposal, own.add_to)
        # A Trainer's step has three of these exchanges. Gathering takes half the hops of a fold.
        first, *later = links.all_gather(Contribution, own)
        proposal = first.add_to(None)
        for contribution in later:
            proposal = contribution.add_to(proposal)
        return proposal

    def _has_unsaved_steps(self) -> bool:
        return self._is_intact and self.saving.waits_for_ring(self.position.step)

    @contextlib.contextmanager
    def _surviving_failures(self) -> Iterator[None]:
        """Skip the rest of the block if the ring breaks. The computed slots and the vote remain."""
        membership = self.membership
        try:
            yield
        except LinkBroken as error:
            self._is_settled = False
            membership.disconnect(error)
        except (ReknitError, Left) as error:
            # Store the error, so that later calls raise it again if the script catches it.
            membership.error = error
            raise
        except BaseException:
            # A signal handler of the script may have raised in the middle of a message, after which
            # the links cannot be used.
            if membership.links is not None and membership.links.size > 1:
                membership.abort()
            raise

    # ---------------------------------------------------------------------------- An ordinary step

    def _compute_missing_slots(self, compute: Compute) -> Generator[Any]:
        position = self.position
        links = self.membership.links
        assert links is not None
        own = position.slots_of(self.job.worker, self._used_slots)
        self.job.slots = len(own)
        is_due = self._is_audited(position)
        self.audit.select(position, self.job.worker, self._used_slots, is_due=is_due)

        # Skip the remaining slots if the links are aborted, because the peers await the recovery.
        for slot in own:
            if slot not in self.gradients.computed and not links.is_aborted:
                yield from compute(slot, False)
        for slot in self.audit.missing_slots():
            if not links.is_aborted:
                yield from compute(slot, True)

    def _is_audited(self, position: Position) -> bool:
        context = self.job.context
        return (
            self.audit.is_scheduled(position)
            and position.is_deterministic
            and context.verify_weights
            and not context.alone
            and self.batches.auditable(position.step)
        )

    def _hash_state(self, *, with_optimizer: bool, with_base: bool) -> tuple[Digests, list[int]]:
        """Wait for the device, and return the digests and the slots that are not finite."""
        verifies = self.job.context.verify_weights
        if verifies:
            self.replica.start_digest()
        nonfinite = self.gradients.finish()
        weights, sketch, spread = self.replica.weights_digest() if verifies else (0, 0, 0)
        optimizer = self.replica.optimizer_digest() if verifies and with_optimizer else 0
        objects = self.replica.object_digests() if verifies and with_optimizer else ()
        base = self.replica.base_digest() if verifies and with_base else 0
        if self.replica.flipped and self.membership.repeats_flip(self.position):
            self.replica.accept_flip()  # It has recurred after a rollback, so it is no accident.
        return Digests(
            weights ^ base, sketch, optimizer, self.gradients.shape.digest, base, spread, objects
        ), nonfinite

    def _propose(self) -> Commit | None:
        """Compare the members' digests, and decide their requests. Return None to skip the sum."""
        position = self.position
        membership = self.membership
        links = membership.check()
        world = links.world
        slots = sorted(self.gradients.computed)
        # Hashing after the last slot also detects weights that have changed between two slots.
        digests, nonfinite = self._hash_state(
            with_optimizer=position.is_checkpointed,
            with_base=self.audit.compares_base(position) or self.replica.has_trained_base,
        )
        is_finite = not nonfinite and all(attempt.is_finite for attempt in self.audit.attempts)
        if not is_finite and not self._has_retried:
            # Compute the step once more. A transient fault then disappears, whereas an overflow or
            # a bad sample recurs and reaches the script. The finite slots are dropped too, because
            # their gradients were added to the same sums.
            self._has_retried = True
            self.gradients.keep(range(0))
            self.audit.attempts.clear()
            return None
        self.job.on_computed()

        sample_order = self.batches.order_digest(position.step) if slots else 0
        checksum = self.audit.checksum(position)
        plan = membership.plan
        is_new_plan = plan.generation == world.generation and plan.owners != position.owners
        # Searching all weights for NaN is too expensive for ordinary steps.
        checks_for_nan = position.is_checkpointed or position.was_nonfinite
        own = Proposal(
            digests=None if checksum is None or self.replica.flipped else digests,
            sample_order=sample_order,
            audit_checksum=checksum or 0,
            has_nan=checks_for_nan and bool(self.replica.find_nonfinite_parameter(position)),
            plan=plan.digest if is_new_plan else 0,
            switches=membership.is_outdated,
            negotiates=self._negotiates or self.transport.needs_negotiation,
            is_stopping=membership.is_stopping,
            leaving=(self.job.worker,) if membership.leave_reason else (),
            saving=self.saving.status(position.step),
            ledger_stored=self.ledger.last_stored_step,
        )
        outputs = [(slot, self.notes[slot], slot not in nonfinite) for slot in slots]
        proposal = self._exchange(Contribution(own, outputs))
        if not proposal.is_agreed:
            self._handshake("step", digests=digests, sample_order=sample_order)
            return None
        if proposal.has_nan:  # The run ends before this step, and fails because of its weights.
            self.gradients.restore_buffers()
            position.total = position.step
            return None

        # A received frozen base stays unverified until a step has compared its digest.
        if digests.base or not self.replica.base:
            self._is_verified = True
        commit = agreement.decide(
            proposal,
            position,
            plan.owners,
            world.members,
            generation=world.generation,
            min_nodes=self.job.context.min_nodes,
        )
        commit.compared = self.audit.compared
        commit.computed_again = len(self.reassigned)
        return commit

    def _sum_and_vote(self, commit: Commit) -> None:
        links = self.membership.check()
        used = range(self._used_slots)
        owned = {owner.worker: used[owner.first : owner.end] for owner in commit.owners}
        ranges = [owned.get(member.worker, range(0)) for member in links.world.members]
        work = self.gradients.prepare_sum(self.position.chain, ranges)
        chain = self.transport.ordered_sum(links, work, negotiate=commit.proposal.negotiates)
        self._negotiates = False

        commit.chain = chain
        self._voted = commit, work
        agreed_chain = links.fold(int, lambda earlier: chain if earlier in (None, chain) else 0)
        if not agreed_chain:
            reason = f"diverged: the workers have different results of step {commit.step}"
            raise LinkBroken("previous", reason, diverged=True)

    def _commit(self) -> tuple[Commit, Sum]:
        assert self._voted is not None
        commit, work = self._voted
        self._voted = None
        self._results.clear()
        self._state_generation = commit.generation
        if commit.compared and self.audit.attempts:
            self._is_proven = True
        if any(owner.worker == self.job.worker for owner in commit.owners):
            self._latest_contribution = commit.step
        self.replica.shrink_base(was_compared=commit.has_compared_base)
        self.saving.commit(commit)
        self.batches.advance_after_commit(commit.step, commit.proposal.lanes)
        self.position.advance(commit, is_data_exhausted=self.batches.is_exhausted())
        may_fail_audit = (
            len(commit.owners) > 1
            and self.position.is_deterministic
            and self.job.context.verify_weights
        )
        self.saving.good_step = self.position.unverified_since if may_fail_audit else None
        self.job.on_committed(commit)
        # Switch to the next generation. A member that commits late, during a handshake, is not
        # settled, and has already switched.
        if commit.proposal.switches and self._is_settled and not commit.stops:
            self._is_settled = False
            self.membership.disconnect()
        if self.job.worker in commit.released:
            self.membership.release(self.membership.leave_reason or "")
        return commit, work

    # ------------------------------------------------------------------------------------ Recovery

    def _connect(self, activity: Activity) -> bool:
        """Connect to the next ring if necessary. Only an evaluation continues without one."""
        membership = self.membership
        while not membership.is_connected:
            if membership.has_finished:
                return False
            if membership.enter_next_generation(
                is_at_end=self.position.is_at_end, has_unsaved=self._has_unsaved_steps
            ):
                self._negotiates = True
                # Send the ledger's records again, because their publishing member may have failed.
                self.ledger.mark_unsent()
                self.job.on_waiting()
                membership.check().connect()
                self.job.on_connected()
            elif activity == "evaluate":
                return False  # The state cannot be replaced here, so this worker rejoins later.
            else:
                # The run may have continued differently without this worker.
                self.job.is_up_to_date = False
                self._voted = None
                membership.rejoin(self.position.step - 1 if self._is_intact else -1)
        return True

    def _recover(self, activity: Activity, **details: Any) -> list[Report]:
        """Call all members to a handshake, and return their reports."""
        self._connect(activity)
        self.job.on_waiting()
        # Peers may be proposing a step. An empty proposal makes them start the handshake too.
        self._exchange(Contribution(Proposal()))
        return self._handshake(activity, **details)

    def _report(self, activity: Activity, **details: Any) -> Report:
        links = self.membership.links
        assert links is not None
        return Report(
            worker=self.job.worker,
            activity=activity,
            position=self.position,
            is_up_to_date=self.job.is_up_to_date,
            is_leaving=self.membership.leave_reason is not None,
            is_spare=links.world.members[links.rank].role == "spare",
            is_main=self.is_main,
            claims_main=self.claims_main,
            entry_step=self._entry_step,
            latest_contribution=self._latest_contribution,
            rollback=self._rollback,
            voted_chain=None if self._voted is None else self._voted[0].chain,
            has_computed=bool(self.gradients.computed),
            steps_in_memory=self.position.step if self._is_intact else 0,
            restorable_steps=self._restorable_steps,
            saved_steps=self.saving.saved_steps,
            can_write_base=self.saving.can_write_base,
            initial_digest=self._initial_digest,
            flipped=", ".join(self.replica.flipped),
            is_verified=self._is_verified,
            is_proven=self._is_proven,
            is_exact=self.is_exact,
            attempts=self.audit.attempts,
            results=self._results,
            **details,
        )

    def _handshake(self, activity: Activity, **details: Any) -> list[Report]:
        """Exchange reports, repair the first difference that they show, and return them."""
        membership = self.membership
        links = membership.check()
        self._is_settled = False
        if activity == "step":
            self.gradients.restore_buffers()  # A forward pass changes them on this worker only.

        reports = links.all_gather(Report, self._report(activity, **details))
        membership.is_established = True
        for report in reports:
            if report.rollback and report.is_up_to_date:
                self._roll_back(links, report.rollback)
        if self._rollback:  # The peers have rolled back while this worker was evicted.
            self._leave_after(self._rollback)
        if not any(report.is_up_to_date for report in reports):
            if agreement.restorer(reports).worker == self.job.worker:
                self._restore(links, activity)
            reports = links.all_gather(Report, self._report(activity))
        membership.up_to_date = tuple(
            member
            for member, report in zip(links.world.members, reports, strict=True)
            if report.is_up_to_date
        )
        self.main = agreement.main_process(reports).worker
        self.is_main = self.main == self.job.worker

        # A member that has missed a commit or runs an evaluation must return to its script first.
        # The repair is postponed until that script calls the ring again.
        if agreement.is_repair_postponed(reports):
            return reports
        self._voted = None
        try:
            self._repair(links, reports)
        except Diverged:
            if self._rollback:
                raise
            self.saving.delete_snapshots()  # Unlike checkpoints, they were not compared in full.
            # Wait until all peers have the reports, and thus raise the same error. A peer without
            # them would only see a broken link, and would continue without this worker.
            with contextlib.suppress(LinkBroken):
                links.all_gather(bool, True)
            raise
        return reports

    def _repair(self, links: RingLinks, reports: list[Report]) -> None:
        """Repair the first difference. After an early return, another handshake follows."""
        own = reports[links.rank]
        position = agreement.leader(reports).position
        holders = {report.worker: report for report in agreement.holders(reports)}
        self.job.is_up_to_date = own.worker in holders
        if own.worker in holders:
            self.position = position
        if not position.is_at_end and any(report.has_left_loop for report in reports):
            self._end_or_leave(own, position, agreement.enders(list(holders.values())))
            return
        if stale := agreement.in_wrong_step(reports):
            if own.worker in stale:
                reason = f"the run continued while this worker was inside step {own.position.step}"
                self.membership.leave_now(reason, restarts=True)
            return

        mismatches = agreement.outvoted(list(holders.values()))
        sources = [worker for worker in holders if worker not in mismatches]
        mismatch = mismatches.get(own.worker)
        if mismatch is not None:
            self._report_diverged(mismatch, observer=sources[0])
        self._judge_base(links, list(holders.values()), mismatches)
        if mismatch is not None:
            self._discard_state()
        self.membership.up_to_date = links.world.members
        if len(sources) < len(reports):
            by_script = mismatch is not None and mismatch.attribution == "script"
            self._transfer_state(links, reports, sources, by_script=by_script)
            return

        expected_activity = "end" if position.is_at_end else "step"
        if any(report.activity != expected_activity for report in reports):
            return  # For example, a joining worker's script has yet to reach its micro-batch loop.
        have_all_hashed = all(report.digests is not None for report in reports)
        if position.is_at_end:
            self._is_settled = have_all_hashed
        elif have_all_hashed:  # All members have proposed this step, and the proposals differed.
            self._agree_on_layout(links, reports)
            self._is_settled = self._judge_audit(links, reports)
        else:
            self._reassign_slots(reports)
            self._is_settled = True
        self.job.on_settled(position, len(self.reassigned))

    def _reassign_slots(self, reports: Sequence[Report]) -> None:
        position = self.position
        before = agreement.owner_of_each_slot(position.owners)
        owners = agreement.reassign(position.owners, reports, self.batches.schedule.slots)
        after = agreement.owner_of_each_slot(owners)
        ring = {report.worker for report in reports}
        if any(report.has_computed for report in reports) or not ring.issuperset(before):
            self.reassigned |= {slot for slot, worker in enumerate(before) if worker != after[slot]}
        position.assign(owners, [report.worker for report in reports if not report.is_proven])
        self.gradients.keep(position.slots_of(self.job.worker, self._used_slots))

    def _agree_on_layout(self, links: RingLinks, reports: Sequence[Report]) -> None:
        """Adopt the first owner's layout. Only a micro-batch shows which parameters are trained."""
        if len({report.digests.layout for report in reports if report.digests}) > 1:
            own = self.gradients.shape.schema if self.gradients.computed else b""
            try:
                self.gradients.adopt_layout(links.fold(bytes, lambda earlier: earlier or own))
            except StateError as error:
                self.refuse(f"result of step {self.position.step}: {error}", error.hint)

    # -------------------------------------------------------------------------- Obtaining the state

    def _restore(self, links: RingLinks, activity: Activity) -> None:
        """Provide the state for a ring in which no member is up to date."""
        step = self.position.step
        fault = self.membership.latest_fault
        if fault and fault.generation >= self._state_generation and self._is_intact:
            # The peers have rolled back while this worker was evicted.
            rollback = Rollback(fault.step - fault.unverified_steps, f"{fault.worker} was faulty")
            if step > rollback.good_step:
                self.saving.abandon_after(rollback.good_step, fault.generation)
                self._leave_after(rollback)
        # While this worker was evicted, its peers may have saved further steps.
        if self._is_intact and step > 0 and step >= self.saving.restorable_step():
            restored = CheckpointRestored(
                run=links.world.run,
                checkpoint="",
                step=step,
                worker=self.job.worker,
                generation=links.world.generation,
                chain=self.position.chain,
                memory=True,
            )
            self.job.post(restored)
        else:
            step, chain = self.saving.restore(
                links.world,
                has_initial_weights=self._is_intact and step == 0,
                inside_step=step if activity == "step" else None,
            )
            total = step if self.batches.is_exhausted() else self.batches.schedule.steps
            self._adopt(
                Position(total, step, chain, unverified_since=step, base_unverified_since=step),
                activity,
            )
            if step > 0:
                self._initial_digest = 0
        self.ledger.rewind(step)
        self.job.is_up_to_date = True

    def _transfer_state(
        self, links: RingLinks, reports: list[Report], sources: list[str], *, by_script: bool
    ) -> None:
        """Pass the state to each member that lacks it, from its predecessor in the ring."""
        own = reports[links.rank]
        sending = {report.activity for report in reports if report.worker in sources}
        receiving = {report.activity for report in reports if report.worker not in sources}
        if "start" in sending and "step" in receiving:
            # A source has not yet run the script's lines before the micro-batch loop, which may
            # change the state. A receiver that is already past those lines would miss the changes.
            return

        transfer = Transfer(self.job, links, sources)
        held = {} if transfer.is_source else self.replica.held_tensors()
        omitted = transfer.agree_on_omitted(held)
        if transfer.is_source:
            if transfer.forwards:
                transfer.send(msgpack_codec.pack([self.ledger.export(), self.batches.export()]))
                self.replica.send_state(transfer.send, omitted)
            return

        position = agreement.leader(reports).position
        records, data_position = msgpack_codec.unpack(transfer.receive())
        try:
            own_copies = {key: held[key] for key in omitted}
            differences = self.replica.load_state(transfer.receive, own_copies, compare=by_script)
        except StateError as error:
            subject = f"the run's state before step {position.step}"
            self.refuse(f"this worker cannot load {subject}: {error}", error.hint)
        # The old state is discarded only now, so that it and its snapshots survive a broken link.
        self._discard_state()
        if by_script:
            self._blame_script(differences)

        self.ledger.merge(records)
        self.batches.restore(data_position, position.step)
        self._adopt(position, own.activity)
        self._is_verified = False
        # If all sources are still in `start`, as after a restore, no script has run longer than
        # this one, so this worker does not count as a joining worker.
        self._is_proven = sending == {"start"}
        if own.activity != "step" and "step" in sending and not self.replica.keeps_received:
            self._loaded_digest = self.replica.state_digest()

    def _discard_state(self) -> None:
        self.saving.discard()
        self.job.on_state_discarded()
        self._is_intact = False
        self._initial_digest = 0
        self._results = {}

    def _adopt(self, position: Position, activity: Activity) -> None:
        """Continue from a state that was restored or received."""
        if position.step != self.position.step:
            self._entry_step = position.step
        self.position = position
        self._is_intact = True
        self._state_generation = self.job.generation
        self.job.on_state_loaded(position.step)
        if activity == "step" and not position.is_at_end:
            self.begin_step()

    # ---------------------------------------------------------------------------------- Divergence

    def _judge_base(
        self, links: RingLinks, holders: Sequence[Report], mismatches: dict[str, Mismatch]
    ) -> None:
        """Roll back if a wrong frozen base has reached a committed step, or has no intact copy."""
        position = holders[0].position
        if suspects := [name for name, each in mismatches.items() if each.unverified_steps]:
            reason = f"the frozen weights of {', '.join(suspects)} differ from the other workers'"
            if self.job.worker in suspects:  # Repeated failures end the run.
                self._fault = Diverged(reason, hint=_DIVERGENCE_HINT)
            steps = max(each.unverified_steps for each in mismatches.values())
            self._roll_back(links, Rollback(position.step - steps, reason))

        if not mismatches and (witness := agreement.unconfirmed_flip(holders)):
            good_step = position.base_unverified_since
            reason = f"a bit of the frozen {witness.flipped} has flipped on {witness.worker}"
            if self.job.bus is None:
                raise Diverged(f"{reason} since step {good_step}", hint=_FLIP_HINT)
            if witness.worker == self.job.worker:
                mismatch = Mismatch("weights", 0, 0, "checksum", position.step - good_step)
                self._report_diverged(mismatch, observer=witness.worker)
            self._roll_back(links, Rollback(good_step, reason))
        if not mismatches and all(report.digests for report in holders):
            self.replica.accept_flip()

    def _judge_audit(self, links: RingLinks, reports: Sequence[Report]) -> bool:
        """Compare the audit results of all owners, and return False if a faulty peer is evicted."""
        position = self.position
        job = self.job
        owners = [report for report in reports if report.has_computed]
        verdict = audits.judge(owners, functools.partial(self.batches.samples, position.step))
        cause, reason, faulty, contested_slot, unverified_steps = verdict
        position.contested_slot = contested_slot
        correct = [owner.worker for owner in owners if owner.worker not in faulty]

        rollback = Rollback(position.step - unverified_steps, reason)
        if cause is Cause.NO_MAJORITY:
            self._fault = Diverged(
                reason,
                hint="use at least three workers so that a majority can identify the faulty one; "
                "the run resumes from its latest verified state",
            )
            self._roll_back(links, rollback)
        if job.worker in faulty and cause is Cause.SKIPPED:
            raise UsageError(
                reason,
                hint="do not catch the exception; reknit then replaces this worker and recomputes "
                "the micro-batch on a different one",
            )
        if job.worker in faulty:
            quantity: Final = "data" if cause is Cause.DATA else "gradient"
            mismatch = Mismatch(quantity, 0, 0, unverified_steps=unverified_steps)
            self._report_diverged(mismatch, observer=correct[0])
            self._fault = RefusedByJob(reason)
        if unverified_steps:
            self._roll_back(links, rollback)
        if job.worker in faulty:
            self.refuse(reason)
        if faulty:
            return False
        if cause is Cause.CONTESTED:
            return True

        position.has_passed_audit = True
        position.is_deterministic &= cause is not Cause.NONDETERMINISTIC
        self.audit.accepted_errors.update(attempt.error for attempt in self.audit.attempts)
        is_repeated = cause is Cause.KERNELS and self._has_reported_kernels
        if reason and job.worker == correct[0] and not is_repeated:
            self._has_reported_kernels = True
            context = job.context
            # The finding concerns the whole run, so it names no worker.
            job.announce(
                JobInexact, worker="", run=context.run, node=context.node, difference=reason
            )
        return True

    def _roll_back(self, links: RingLinks, rollback: Rollback) -> NoReturn:
        """Abandon the suspect saved states, and restart, because the script's loop cannot go back.

        If the ring breaks before all members know the decision, the next handshake repeats it.
        """
        self._rollback = rollback
        # No member restarts before all have got here, so none can restore a suspect state.
        self.job.set_phase("finish")
        self.saving.abandon_after(rollback.good_step, links.world.generation)
        links.all_gather(bool, True)
        self._leave_after(rollback)

    def _leave_after(self, rollback: Rollback) -> NoReturn:
        if isinstance(self._fault, RefusedByJob):
            self.refuse(rollback.reason)
        if self._fault:
            raise self._fault
        reason = f"returning to a state with at most {rollback.good_step} steps: {rollback.reason}"
        self.membership.leave_now(reason, restarts=True)

    def _report_diverged(self, mismatch: Mismatch, *, observer: str) -> None:
        """Publish this worker's own mismatch, so that the event precedes its `WorkerCaughtUp`."""
        self.job.announce(
            WorkerDiverged,
            node=self.job.context.node,
            generation=self.job.generation,
            step=self.position.step,
            quantity=mismatch.quantity,
            digest=mismatch.digest,
            expected_digest=mismatch.expected,
            attribution=mismatch.attribution,
            observer=observer,
            unverified_steps=mismatch.unverified_steps,
        )

    def _blame_script(self, differences: list[str]) -> None:
        """Warn when this worker's script first updates the weights differently, and then evict."""
        summary = (
            f"the script on {self.job.worker} updated the weights differently than the other "
            f"workers in step {self.position.step - 1}"
        )
        reason = "; ".join([summary, *differences[:_MAX_DIFFERENCES_SHOWN]])
        if self._has_script_diverged:
            self.refuse(f"{reason}, and this has happened before", _DIVERGENCE_HINT)
        self._has_script_diverged = True
        print_notice(f"{reason}. If this happens again, the worker is evicted; {_DIVERGENCE_HINT}")

    def refuse(self, reason: str, hint: str = "") -> NoReturn:
        """End this worker without a replacement, and let the run continue."""
        self.job.announce(WorkerRefused, reason=f"{reason} ({hint})" if hint else reason)
        raise RefusedByJob(reason, hint=hint)

    # --------------------------------------------------------------------------- The end of the run

    def _end_or_leave(self, own: Report, position: Position, enders: Sequence[Report]) -> None:
        """End the run after a `break`, or let it continue without the workers that ran it."""
        if enders:
            position.total = position.step
            position.ended_by = tuple(report.worker for report in enders)
            position.is_interrupted = all(report.is_leaving for report in enders)
        elif own.has_left_loop:
            reason = self.membership.leave_reason
            if reason is None:
                reason = (
                    f"the script left its training loop after step {own.position.step - 1} on this "
                    "worker, but continues on other workers"
                )
                print_notice(reason)
            self.membership.leave_now(reason)

    def _save_final_state(self, reports: Sequence[Report]) -> None:
        """Write the final checkpoint together. If a writer fails, the next ring starts again."""
        position = self.position
        membership = self.membership
        links = membership.check()
        self.job.set_phase("finish")
        if links.rank == 0:
            self.ledger.flush()

        error = None
        if all(report.saved_steps < position.step for report in reports):
            # After a `break`, only the workers that ran it may write. The scripts of the other
            # workers have started a further step, and may have changed their values.
            ended = [report for report in reports if report.worker in position.ended_by] or reports
            equal = [report for report in ended if report.digests == ended[0].digests]
            equal.sort(key=lambda report: not report.can_write_base)
            # The grace period of a leaving writer could end before the checkpoint is committed.
            staying = [report for report in equal if not report.is_leaving]
            writers = [report.worker for report in staying or equal]
            error = self.saving.save_final(
                position.step,
                position.chain,
                links.world.generation,
                writers,
                # The save must notice a failed writer through the links, because no further
                # generation aborts them if a planned one is already known.
                links.check,
                can_retry=membership.ends_with_main and not position.is_interrupted,
            )
        if links.rank == 0:
            self.ledger.wait_until_stored(membership)

        outcomes = links.all_gather(tuple[int, str | None], (self.saving.saved_steps, error))
        is_unsaved = all(saved < position.step for saved, _ in outcomes)
        self.save_error = next((error for _, error in outcomes if error and is_unsaved), None)
