"""The roll call as one worker takes part in it: what it says of itself, and what it does of what was decided."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from reknit.events import CheckpointRestored, Member, WorkerDiverged, WorldChanged
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import ReknitError
from reknit.worker.collective import resend_result
from reknit.worker.collective.all_gather import circulate
from reknit.worker.links.connect_neighbours import Neighbours, WorldMoved
from reknit.worker.links.link import LinkBroken

from . import hash_chain, recovery_decision
from .graceful_leave import GracefulLeave
from .joining.state_fetch import Fetcher
from .ledger_queue import Pending
from .majority_vote import Wrong
from .recovery_decision import Decision, Entry
from .tasks import Result
from .thread_exchange import Exchange


class Caller:
    """Calls the roll in a freshly linked ring until it is agreed how the run goes on, and brings this worker there."""

    def __init__(
        self,
        shared: Exchange,
        links: Neighbours,
        ledger: Pending,
        *,
        parting: GracefulLeave,
        learner: Fetcher,
        commit: Callable[[Result], None],  # takes in a result that was sent again
    ) -> None:
        self.fresh_digest = 0  # digest of the untrained state: equal ones need no transfer
        self.restorable = -1  # step count of the newest checkpoint that this worker can reach, -1 if none
        self.look_for_saved: Callable[[], int] = lambda: -1  # finds out what that is now
        self._shared = shared
        self._links = links
        self._ledger = ledger
        self._parting = parting
        self._learner = learner
        self._commit = commit

    def call(self, world: WorldChanged) -> Decision:
        """Call the roll and do our part of what is decided; `Diverged`: nobody can say whose bits are right."""
        decision = self._roll(world)
        together = False
        try:
            while decision.leader or decision.ask:
                if decision.leader and self._shared.without:  # only a new generation fences the steps that are lost
                    raise WorldMoved("nobody who is left has the state: a newer world must come")
                together |= bool(decision.leader)
                if decision.leader == self._shared.worker:
                    self._lead()
                if self._shared.worker in decision.ask:
                    self._shared.ask(wanted=True)
                    self._shared.own_weights()
                decision = self._roll(world)
        finally:
            self._shared.ask(wanted=False)
        self._adopt(world, decision)
        if together:  # whoever learns now has come no later than the one that it learns from
            with self._shared.cv:
                self._shared.auditing.new = False
        self._name_diverged(world, decision)
        if decision.donor:
            self._send_again([m.worker for m in world.members], decision)
        return decision

    def _roll(self, world: WorldChanged) -> Decision:
        place = [m.worker for m in world.members].index(self._shared.worker)
        self._shared.reach_loaded()
        links = self._links
        mine = msgpack_codec.encode(self._entry(world))
        token = circulate(place, len(world.members), links.previous, links.following, mine)
        entries: list[recovery_decision.Entry] = [msgpack_codec.decode(item, recovery_decision.Entry) for item in token]
        self._parting.leavers = frozenset(e.worker for e in entries if e.leaving)
        for entry in entries:
            if entry.ended_by and not self._shared.ended_by:  # we were not there, or the ring broke too early
                self._shared.end_before(entry.held + 1, frozenset(entry.ended_by))
        return recovery_decision.decide(entries, self._shared.slots, world.generation)

    def _entry(self, world: WorldChanged) -> Entry:
        shared = self._shared
        member = member_of(world, shared)
        assert member is not None
        with shared.cv:
            plan = shared.plan if shared.plan and shared.plan.generation == world.generation else None
            return Entry(
                worker=self._shared.worker,
                incarnation=shared.incarnation,
                role=member.role,
                held=shared.step - 1,
                current=shared.current,
                result=shared.step - 1 in shared.results,
                owners=shared.owners,
                computed=tuple(sorted(shared.computed)),
                plan=plan,
                chain=shared.chain,
                digest=self._fresh(),
                memory=shared.step - 1 if shared.whole else -1,
                restorable=self.restorable,
                leaving=bool(shared.leaving),
                finished=shared.main_step is not None and shared.main_step >= shared.total,
                weights=shared.weights.of(shared.step),
                sketch=shared.weights.sketch if shared.weights.of(shared.step) else 0,
                state=shared.weights.state if shared.weights.of(shared.step) else 0,
                vouched=shared.weights.vouched,
                ended_by=tuple(sorted(shared.ended_by)),
            )

    def _fresh(self) -> int:
        """Digest of the state that this worker was built with, as long as nothing has happened to it."""
        shared = self._shared
        return self.fresh_digest if shared.step == 0 and not shared.taught and shared.weights.vouched else 0

    def _lead(self) -> None:
        """Nobody has the run's state: what this worker has, or restores, is the run's from now on."""
        shared = self._shared
        self._learner.forget()
        if shared.whole:  # while it was left out others may have gone on, and saved more than it has
            with contextlib.suppress(ReknitError):  # what cannot be listed is no reason to lose what is here
                self.restorable = max(self.restorable, self.look_for_saved())
        with shared.cv:
            if shared.whole and shared.step >= max(1, self.restorable):
                shared.current = True
                shared.owners = ()
                self._ledger.rewind(shared.step)
                self._shared.outlet.post(
                    CheckpointRestored(
                        run=self._shared.context.run,
                        checkpoint="",
                        step=shared.step,
                        worker=self._shared.worker,
                        generation=shared.generation,
                        chain=shared.chain,
                        memory=True,
                    )
                )
                return
            shared.current = False
            shared.owners = ()  # else the main thread begins with slots of the plan before, and they are dropped
            shared.restore_wanted = True
            shared.cv.notify_all()
            while not shared.current:
                if shared.moved():
                    shared.restore_wanted = False
                    raise WorldMoved("a newer world arrived while restoring")
                shared.cv.wait()
        self._ledger.rewind(shared.step)

    def _adopt(self, world: WorldChanged, decision: Decision) -> None:
        shared = self._shared
        me = self._shared.worker
        self._ledger.resend()
        with shared.cv:
            if me in decision.current:
                shared.current = shared.whole = True
                shared.heard()
                # who waits for the furthest result keeps what it has computed of that step: its holder may die too
                if me not in decision.lacking:
                    shared.adopt(decision.step, decision.owners)
            else:
                mine = [found.by for found in decision.diverged if found.worker == me]
                shared.weights.spoilt |= bool(mine)
                shared.weights.otherwise += mine.count("script")
                shared.start_learning(decision.step, decision.owners, decision.chain)
                self._ledger.rewind(decision.step)
        if dict(decision.learners).get(me):
            teachers = [m for m in world.members if m.worker in decision.current]
            self._learner.teachers(teachers, world.generation)
            self._learner.fetch(decision.step)

    def _name_diverged(self, world: WorldChanged, decision: Decision) -> None:
        """Whoever had other bits than the right ones is told to the job, once: by the first of the others."""
        right = [m.worker for m in world.members if m.worker in decision.current]
        if right[:1] != [self._shared.worker]:
            return
        members = {m.worker: m for m in world.members}
        for found in decision.diverged:
            self._shared.outlet.post(
                WorkerDiverged(
                    worker=found.worker,
                    incarnation=members[found.worker].incarnation,
                    node=members[found.worker].node,
                    generation=world.generation,
                    step=decision.furthest if found.what == "result" else decision.step,
                    what=found.what,
                    digest=found.digest,
                    right=found.right,
                    by=found.by,
                    observer=self._shared.worker,
                )
            )

    def _send_again(self, ring: list[str], decision: Decision) -> None:
        """The furthest result goes round once more, for those that lack it."""
        shared = self._shared
        me = self._shared.worker
        links = self._links
        if me == decision.donor:
            assert links.following is not None
            held = shared.results[decision.furthest]
            self._check_kept(held)
            held.ticket = resend_result.send(links.following, held.of, held.buffer, held.shape)
            held.link = links.following
            return
        assert links.previous is not None
        onward = links.following if ring[(ring.index(me) + 1) % len(ring)] != decision.donor else None
        committed, ticket, buffer, shape = resend_result.receive(
            links.previous, onward, decision.furthest, shared.pool.take
        )
        if hash_chain.follow(committed.settled.chain, buffer) != committed.chain:
            raise LinkBroken(
                "previous", f"diverged: the result of step {decision.furthest} arrived other than it was", diverged=True
            )
        if me in decision.lacking:
            self._commit(Result(buffer, committed, shape, onward, ticket))
            shared.adopt(decision.step, decision.owners)

    def _check_kept(self, held: Result) -> None:
        """A result that has changed while it was kept is not sent; it is lost, and so is who has yet to apply it."""
        found = hash_chain.follow(held.of.settled.chain, held.buffer)
        if found == held.of.chain:
            return
        shared, step = self._shared, held.of.step
        why = f"diverged: the result of step {step} has changed while it was kept"
        with shared.cv:
            if shared.main_step is not None and shared.main_step > step:
                shared.results.pop(step)
            else:
                shared.stray(why, Wrong(self._shared.worker, "result", found, held.of.chain, "own"))
        raise LinkBroken("next", why, diverged=True)


def member_of(world: WorldChanged, shared: Exchange) -> Member | None:
    """Our own entry in a world, None if we are not in it."""
    return next((m for m in world.members if m.worker == shared.worker and m.incarnation == shared.incarnation), None)
