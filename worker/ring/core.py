"""The ring protocol, which the training thread runs: recover, compute, sum, vote and commit.

A member votes only when it has the whole sum. If any member has committed a step, all members
therefore hold its result, and a recovery resends nothing.

The script waits for its peers in the methods from `start` to `finish`. Each of them starts its
exchange by passing a proposal around the ring. Unless all members propose the same step with the
same digests, or wait with the same key, a handshake follows. Each handshake repairs one kind of
difference. When no difference remains, the ring is *settled*.

`replica` restores and transfers the state, and `divergence` responds to wrong results.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from reknit._utils.errors import ReknitError, StateError
from reknit.events import WorldChanged
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice

from . import agreement
from .agreement import Activity, Commit, Contribution, Digests, Position, Proposal, Report, SlotNote
from .audits import Audit
from .divergence import Judge
from .replica.final_save import save_final_state
from .replica.local_state import LocalState
from .replica.restore import PartlyLoaded
from .replica.resume_check import mismatch_error

if TYPE_CHECKING:
    from .gradients.layout import Sum
    from .gradients.step_gradients import StepGradients
    from .transports import Transport

Compute = Callable[[int, bool], Generator[Any]]
"""Lets the script compute a slot. The flag is set if the gradient only serves an audit."""


@dataclasses.dataclass
class RingCore:
    """One worker's part in the protocol.

    Attributes:
        claims_main, compares_objects, gathers_proposals: See `LoopOptions`.
        notes, audit: The outputs of this step's slots, and the digests of its audited slots. The
            caller's `Compute` function adds to both, and to `gradients`.
        reassigned: The slots of this step that a recovery has given to new owners.
        is_repeating: Whether the ring computes this step again, to see whether its sum varies.
        save_error: Why the final state is not saved, once the run has finished.
    """

    state: LocalState
    transport: Transport
    gradients: StepGradients
    audit: Audit
    claims_main: bool = False
    compares_objects: bool = True
    gathers_proposals: bool = False

    def __post_init__(self) -> None:
        self.job = self.state.job
        self.membership = self.state.membership
        self.notes: dict[int, SlotNote] = {}
        self.reassigned: set[int] = set()
        self.is_repeating = False
        self.save_error: str | None = None

        self._judge = Judge(self.state)
        # All members agree on the state and on the owners of the slots, and may compute or save.
        self._is_settled = False
        self._negotiates = True  # The first sum of each ring must select the transport.
        self._voted: tuple[Commit, Sum] | None = None
        self._used_slots = 0
        self._has_retried = False  # This step was computed again because of NaN or Inf.

    @property
    def position(self) -> Position:
        """The progress of the run, as far as this worker knows it."""
        return self.state.position

    # ------------------------------------------------------------- Where the script waits for peers

    def start(self) -> None:
        """Wait until this worker has the state of the run."""
        while not self.job.is_up_to_date:
            with self._surviving_failures():
                self._recover("start")
        self.state.initial_digest = 0

    def begin_step(self) -> None:
        """Prepare for the first micro-batch of `position.step`."""
        state = self.state
        self._used_slots = state.batches.used_slots(state.position.step)
        self.gradients.begin_step(state.position.step, self._used_slots)
        self.audit.attempts.clear()
        self.reassigned.clear()
        self._has_retried = self.is_repeating = False
        if state.received_digest:
            state.check_received()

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
                    if not commit.proposal.repeats:
                        return self._commit()
                    self._voted = None
                    self.is_repeating = True
                    self.state.saving.resume_check.add_sum(commit.chain)
                    self._drop_slots()
        return None

    def wait_at(self, key: str, *, needs_ring: bool = True, **details: Any) -> list[Report]:
        """Between two steps, return all reports. The ring stays settled if all use this key.

        A worker that has lost its ring restarts if it `needs_ring`, and else gets its own report.
        """
        while True:
            with self._surviving_failures():
                is_connected = self._connect("evaluate")
                own = [self._report("evaluate", evaluation=key, **details)]
                if not is_connected:
                    if needs_ring:
                        self.membership.leave_now("it was evicted between two steps", restarts=True)
                    return own
                size = self.membership.check().size
                self.job.on_waiting()
                proposal = Proposal(waiting=own if self._is_settled else [])
                reports = self._exchange(Contribution(proposal)).waiting
                if [report.evaluation for report in reports] == [key] * size:
                    return reports
                return self._handshake("evaluate", evaluation=key, **details)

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
        membership = self.membership
        while not membership.has_finished and (self.position.is_at_end or not can_continue):
            with self._surviving_failures():
                self.gradients.begin_step(self.position.step, 0)
                self.state.replica.wait_for_devices()
                digests, _ = self._hash_state(with_optimizer=True, with_base=True)
                reports = self._recover("end", digests=digests)
                if self._is_settled:
                    self.save_error = save_final_state(self.state, reports)
                    waits_for_main = membership.ends_with_main and not membership.is_main
                    membership.has_finished = self.position.is_interrupted or not waits_for_main

    def request_leave(self, reason: str) -> None:
        """Leave gracefully, so that a later call raises `Left`. Any thread may call this."""
        if self.membership.leave_reason is None:
            self.state.saving.request_leave(self.position.step)
            self.membership.request_leave(reason, is_unsaved=self.state.has_unsaved_steps())

    def expected_slots(self, step: int) -> set[int]:
        """Return the slots that this worker will compute or audit, unless their owners change."""
        position = replace(self.position, step=step, contested_slot=None)
        used = self.state.batches.used_slots(step)
        audit = Audit()
        audit.select(position, self.job.worker, used, is_due=self._is_audited(position))
        return {*position.slots_of(self.job.worker, used), *audit.required}

    def _exchange(self, own: Contribution) -> Proposal:
        """Merge the contributions of all members, in their order."""
        links = self.membership.check()
        if not self.gathers_proposals:
            return links.fold(Proposal, own.add_to)
        first, *later = links.all_gather(Contribution, own)
        proposal = first.add_to(None)
        for contribution in later:
            proposal = contribution.add_to(proposal)
        return proposal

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
            and self.state.batches.auditable(position.step)
        )

    def _drop_slots(self) -> None:
        self.gradients.keep(range(0))
        self.audit.attempts.clear()

    def _hash_state(self, *, with_optimizer: bool, with_base: bool) -> tuple[Digests, list[int]]:
        """Wait for the device, and return the digests and the slots that are not finite."""
        replica = self.state.replica
        verifies = self.job.context.verify_weights
        if verifies:
            replica.start_digest()
        nonfinite = self.gradients.finish()
        weights, sketch, spread = replica.weights_digest() if verifies else (0, 0, 0)
        optimizer = replica.optimizer_digest() if verifies and with_optimizer else 0
        with_objects = with_optimizer and self.compares_objects
        objects = replica.object_digests() if verifies and with_objects else ()
        base = replica.base_digest() if verifies and with_base else 0
        if replica.flipped and self.membership.repeats_flip(self.position):
            replica.accept_flip()  # It has recurred after a rollback, so it is no accident.
        return Digests(
            weights ^ base, sketch, optimizer, self.gradients.shape.digest, base, spread, objects
        ), nonfinite

    def _propose(self) -> Commit | None:
        """Compare the members' digests, and decide their requests. Return None to skip the sum."""
        state = self.state
        position = state.position
        membership = self.membership
        world = membership.check().world
        slots = sorted(self.gradients.computed)
        # Hashing after the last slot also detects weights that have changed between two slots.
        digests, nonfinite = self._hash_state(
            with_optimizer=position.is_checkpointed,
            with_base=self.audit.compares_base(position) or state.replica.has_trained_base,
        )
        is_finite = not nonfinite and all(attempt.is_finite for attempt in self.audit.attempts)
        if not is_finite and not self._has_retried:
            # Compute the step once more. A transient fault then disappears, whereas an overflow or
            # a bad sample recurs and reaches the script. The finite slots are dropped too, because
            # their gradients were added to the same sums.
            self._has_retried = True
            self._drop_slots()
            return None
        self.job.on_computed()
        check = state.saving.resume_check
        if check.is_open:
            can_repeat = position.is_deterministic and state.batches.can_reload()
            check.before_sum(position.step, digests.weights ^ digests.base, can_repeat=can_repeat)

        sample_order = state.batches.order_digest(position.step) if slots else 0
        checksum = self.audit.checksum(position)
        plan = membership.plan
        is_new_plan = plan.generation == world.generation and plan.owners != position.owners
        # Searching all weights for NaN is too expensive for ordinary steps.
        checks_for_nan = position.is_checkpointed or position.was_nonfinite
        own = Proposal(
            digests=None if checksum is None or state.replica.flipped else digests,
            sample_order=sample_order,
            audit_checksum=checksum or 0,
            has_nan=checks_for_nan and bool(state.replica.find_nonfinite_parameter(position)),
            plan=plan.digest if is_new_plan else 0,
            switches=membership.is_outdated,
            negotiates=self._negotiates or self.transport.needs_negotiation,
            is_stopping=membership.is_stopping,
            leaving=(self.job.worker,) if membership.leave_reason else (),
            saving=state.saving.status(position.step),
            ledger_stored=state.ledger.last_stored_step,
            repeats=check.needs_repetition,
            resume_difference=check.difference,
            has_suspect=state.script_diverged_at == position.step,
        )
        outputs = [(slot, self.notes[slot], slot not in nonfinite) for slot in slots]
        proposal = self._exchange(Contribution(own, outputs))
        if not proposal.is_agreed:
            self._handshake("step", digests=digests, sample_order=sample_order)
            return None
        if proposal.resume_difference:
            self._judge.stop_together(mismatch_error(proposal.resume_difference))
        if proposal.has_nan:  # The run ends before this step, and fails because of its weights.
            self.gradients.restore_buffers()
            position.total = position.step
            return None

        # A received frozen base stays unverified until a step has compared its digest.
        if digests.base or not state.replica.base:
            state.trust.is_verified = True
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
        work = self.gradients.prepare_sum(self.state.position.chain, ranges)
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
        if commit.compared and self.audit.attempts:
            self.state.trust.is_proven = True
        self.state.advance(commit)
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
                is_at_end=self.position.is_at_end, has_unsaved=self.state.has_unsaved_steps
            ):
                self._negotiates = True
                # Send the ledger's records again, because their publishing member may have failed.
                self.state.ledger.mark_unsent()
                self.job.on_waiting()
                membership.check().connect()
                self.job.on_connected()
            elif activity == "evaluate":
                return False  # The state cannot be replaced here, so this worker rejoins later.
            else:
                # The run may have continued differently without this worker.
                self.job.is_up_to_date = False
                self._voted = None
                membership.rejoin(self.position.step - 1 if self.state.trust.is_intact else -1)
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
        state = self.state
        return Report(
            worker=self.job.worker,
            activity=activity,
            position=state.position,
            is_up_to_date=self.job.is_up_to_date,
            is_leaving=self.membership.leave_reason is not None,
            is_spare=links.world.members[links.rank].role == "spare",
            is_main=self.membership.is_main,
            claims_main=self.claims_main and activity == "start",
            entry_step=state.entry_step,
            latest_contribution=state.latest_contribution,
            rollback=self._judge.rollback,
            voted_chain=None if self._voted is None else self._voted[0].chain,
            has_computed=bool(self.gradients.computed),
            restorable_steps=state.restorable_steps,
            saved_steps=state.saving.saved_steps,
            can_write_base=state.saving.can_write_base,
            initial_digest=state.initial_digest,
            flipped=", ".join(state.replica.flipped),
            trust=state.trust,
            is_exact=self.audit.is_exact,
            numerics=self.audit.numerics,
            attempts=self.audit.attempts,
            results=state.results,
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
        self._judge.resume_rollback(reports)
        if not any(report.is_up_to_date for report in reports):
            if agreement.restorer(reports).worker == self.job.worker:
                self._judge.check_missed_rollback()
                self._restore(links.world, activity)
            reports = links.all_gather(Report, self._report(activity))
        membership.on_handshake(agreement.succession(reports))

        # A member that has missed a commit or runs an evaluation must return to its script first.
        # The repair is postponed until that script calls the ring again.
        if not agreement.is_repair_postponed(reports):
            self._voted = None
            self._repair(links, reports)
        return reports

    def _restore(self, world: WorldChanged, activity: Activity) -> None:
        try:
            if self.state.restore(world, activity):
                self._on_state_replaced(activity)
        except PartlyLoaded as error:
            print_notice(f"warning: {error}; this worker restarts, and looks for an intact state")
            self.membership.leave_now(str(error), restarts=True)

    def _repair(self, links: RingLinks, reports: list[Report]) -> None:
        """Repair the first difference. After an early return, another handshake follows."""
        own = reports[links.rank]
        position = agreement.leader(reports).position
        holders = agreement.holders(reports)
        self.job.is_up_to_date = own in holders
        if self.job.is_up_to_date:
            self.state.position = position
        if not position.is_at_end and any(report.has_left_loop for report in reports):
            self._end_or_leave(own, position, agreement.enders(holders))
            return
        if stale := agreement.in_wrong_step(reports):
            if own.worker in stale:
                reason = f"the run continued while this worker was inside step {own.position.step}"
                self.membership.leave_now(reason, restarts=True)
            return

        mismatches = self._judge.compare_states(holders)
        sources = [holder.worker for holder in holders if holder.worker not in mismatches]
        self.membership.up_to_date = self.membership.succession
        if len(sources) < len(reports):
            by_script = own.worker in mismatches and mismatches[own.worker].attribution == "script"
            if self.state.transfer(links, reports, sources, by_script=by_script):
                self._on_state_replaced(own.activity)
            return

        expected_activity = "end" if position.is_at_end else "step"
        if any(report.activity != expected_activity for report in reports):
            return  # For example, a joining worker's script has yet to reach its micro-batch loop.
        have_all_hashed = agreement.have_all_hashed(reports)
        if position.is_at_end:
            self._is_settled = have_all_hashed
        elif have_all_hashed:  # All members have proposed this step, and the proposals differed.
            self._agree_on_layout(links, reports)
            self._is_settled = self._judge.compare_attempts(self.audit, reports)
        else:
            self._reassign_slots(reports)
            self._is_settled = True
        self.job.on_settled(position, len(self.reassigned))

    def _reassign_slots(self, reports: Sequence[Report]) -> None:
        position = self.position
        before = agreement.owner_of_each_slot(position.owners)
        owners = agreement.reassign(position.owners, reports, self.state.batches.schedule.slots)
        after = agreement.owner_of_each_slot(owners)
        ring = {report.worker for report in reports}
        if any(report.has_computed for report in reports) or not ring.issuperset(before):
            self.reassigned |= {slot for slot, worker in enumerate(before) if worker != after[slot]}
        position.assign(owners, [each.worker for each in reports if not each.trust.is_proven])
        self.gradients.keep(position.slots_of(self.job.worker, self._used_slots))

    def _agree_on_layout(self, links: RingLinks, reports: Sequence[Report]) -> None:
        """Adopt the first owner's layout. Only a micro-batch shows which parameters are trained."""
        if len({report.digests.layout for report in reports if report.digests}) > 1:
            own = self.gradients.shape.schema if self.gradients.computed else b""
            try:
                self.gradients.adopt_layout(links.fold(bytes, lambda earlier: earlier or own))
            except StateError as error:
                self.job.refuse(f"result of step {self.position.step}: {error}", error.hint)

    def _on_state_replaced(self, activity: Activity) -> None:
        if activity == "step" and not self.position.is_at_end:
            self.begin_step()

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
