"""Which state of the run a worker has, and how it obtains one: by a restore, or from a peer."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit.events import CheckpointRestored
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring import agreement
from reknit.worker.ring.agreement import DIVERGENCE_HINT, Activity, Commit, Position, Report, Trust

from .transfer import Transfer

if TYPE_CHECKING:
    from reknit.events import WorldChanged
    from reknit.network.links.ring_links import RingLinks
    from reknit.worker.ring.data.batches import Batches
    from reknit.worker.ring.job.job import Job
    from reknit.worker.ring.job.ledger import Ledger
    from reknit.worker.ring.job.membership import Membership

    from .replica import Replica
    from .saving import Saving

_MAX_DIFFERENCES_SHOWN = 3


@dataclasses.dataclass
class LocalState:
    """Keeps the replica, the data, the saves and the ledger of a worker at the same `position`.

    Most attributes are part of the worker's `Report`, which describes them.

    Attributes:
        reloads_after_start: Whether the script loads its first state again before its first
            micro-batch, as a Trainer does after its callbacks. It then needs no second transfer.
        generation: The one in which the state was last committed, received or restored.
        received_digest: That of a state which was just received, until `check_received`.
        script_diverged_at: The step before which the script has updated the weights differently.
    """

    job: Job
    membership: Membership
    replica: Replica
    batches: Batches
    saving: Saving
    ledger: Ledger
    reloads_after_start: bool = False

    def __post_init__(self) -> None:
        self.position = Position(total=self.batches.schedule.steps)
        self.trust = Trust()
        self.entry_step = 0
        self.latest_contribution = -1
        self.generation = 0
        self.initial_digest = self.replica.state_digest()
        self.restorable_steps = self.saving.restorable_step()
        self.results: dict[str, dict[str, Any]] = {}
        self.received_digest = 0
        self.script_diverged_at: int | None = None

    def has_unsaved_steps(self) -> bool:
        """Return whether this worker should wait for a ring that can save, before it leaves."""
        return self.trust.is_intact and self.saving.waits_for_ring(self.position.step)

    def advance(self, commit: Commit) -> None:
        """Move to the step after a commit."""
        position = self.position
        job = self.job
        self.results.clear()
        self.generation = commit.generation
        if any(owner.worker == job.worker for owner in commit.owners):
            self.latest_contribution = commit.step
        self.replica.shrink_base(was_compared=commit.has_compared_base)
        self.saving.commit(commit)
        self.batches.advance_after_commit(commit.step, commit.proposal.lanes)
        position.advance(commit, is_data_exhausted=self.batches.is_exhausted())
        may_fail_audit = (
            len(commit.owners) > 1 and position.is_deterministic and job.context.verify_weights
        )
        self.saving.good_step = position.unverified_since if may_fail_audit else None
        job.on_committed(commit)

    def discard(self) -> None:
        """Give up the state in memory, so that a later handshake replaces it."""
        self.saving.discard()
        self.job.on_state_discarded()
        self.trust.is_intact = False
        self.initial_digest = 0
        self.results.clear()

    def restore(self, world: WorldChanged, activity: Activity) -> bool:
        """Provide the state for a ring in which no member is up to date.

        Returns whether a saved state has replaced the one in memory.
        """
        job = self.job
        step = self.position.step
        is_intact = self.trust.is_intact
        # While this worker was evicted, its peers may have saved further steps.
        if is_intact and step > 0 and step >= self.saving.restorable_step():
            restored = CheckpointRestored(
                run=world.run,
                checkpoint="",
                step=step,
                worker=job.worker,
                generation=world.generation,
                chain=self.position.chain,
                memory=True,
            )
            job.post(restored)
            self.ledger.rewind(step)
            job.is_up_to_date = True
            return False

        step, chain = self.saving.restore(
            world,
            has_initial_weights=is_intact and step == 0,
            inside_step=step if activity == "step" else None,
        )
        total = step if self.batches.is_exhausted() else self.batches.schedule.steps
        self._adopt(Position(total, step, chain, unverified_since=step, base_unverified_since=step))
        self.ledger.rewind(step)
        if step > 0:
            self.initial_digest = 0
        return True

    def transfer(
        self, links: RingLinks, reports: list[Report], sources: list[str], *, by_script: bool
    ) -> bool:
        """Pass the state to each member that lacks it. Return whether this worker has received it.

        Args:
            by_script: Whether this worker needs the state because its script has diverged.
        """
        sending = {report.activity for report in reports if report.worker in sources}
        receiving = {report.activity for report in reports if report.worker not in sources}
        if "start" in sending and "step" in receiving:
            # A source has not yet run the script's lines before the micro-batch loop, which may
            # change the state. A receiver that is already past those lines would miss the changes.
            return False

        replica = self.replica
        transfer = Transfer(self.job, links, sources)
        held = {} if transfer.is_source else replica.held_tensors()
        omitted = transfer.agree_on_omitted(held)
        if transfer.is_source:
            if transfer.forwards:
                transfer.send(msgpack_codec.pack([self.ledger.export(), self.batches.export()]))
                replica.send_state(transfer.send, omitted)
            return False

        activity = reports[links.rank].activity
        position = agreement.leader(reports).position
        loads_again = self.reloads_after_start and activity == "start"
        records, data_position = msgpack_codec.unpack(transfer.receive())
        try:
            own_copies = {key: held[key] for key in omitted}
            differences = replica.load_state(
                transfer.receive, own_copies, compare=by_script, keep=loads_again
            )
        except StateError as error:
            subject = f"the run's state before step {position.step}"
            self.job.refuse(f"this worker cannot load {subject}: {error}", error.hint)
        # The old state is discarded only now, so that it and its snapshots survive a broken link.
        self.discard()
        if by_script:
            self._blame_script(differences)

        self.ledger.merge(records)
        self.batches.restore(data_position, position.step)
        self._adopt(position)
        # If all sources are still in `start`, as after a restore, no script has run longer than
        # this one, so this worker does not count as a joining worker.
        self.trust = Trust(is_verified=False, is_proven=sending == {"start"})
        if activity != "step" and "step" in sending and not loads_again:
            self.received_digest = replica.state_digest()
        return True

    def check_received(self) -> None:
        """Discard a received state if the script has changed it before its micro-batch loop.

        The peer has sent its state after these lines of the script, and this worker has run them
        again. If they change the state, it needs a second transfer.
        """
        if self.received_digest != self.replica.state_digest():
            self.discard()
        self.received_digest = 0

    def _adopt(self, position: Position) -> None:
        """Continue from a state that was restored or received."""
        if position.step != self.position.step:
            self.entry_step = position.step
        self.position = position
        self.trust.is_intact = True
        self.generation = self.job.generation
        self.job.on_state_loaded(position.step)

    def _blame_script(self, differences: list[str]) -> None:
        """Warn when this worker's script first updates the weights differently, and then evict."""
        summary = (
            f"the script on {self.job.worker} updated the weights differently than the other "
            f"workers in step {self.position.step - 1}"
        )
        reason = "; ".join([summary, *differences[:_MAX_DIFFERENCES_SHOWN]])
        if self.script_diverged_at is not None:
            self.job.refuse(f"{reason}, and this has happened before", DIVERGENCE_HINT)
        self.script_diverged_at = self.position.step
        print_notice(f"{reason}. If this happens again, the worker is evicted; {DIVERGENCE_HINT}")
