"""The engine thread: follows the world, links the ring, calls the roll, reduces step after step, mends what breaks.

One loop: wait for a newer world that has us in it; serve it until it moves or a link breaks; again. Nothing here knows
torch: a slot is a flat byte buffer, and the main thread computes and applies through `Exchange`.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Sequence

from reknit.events import WorkerDiverged, WorldChanged
from reknit.runtime.errors import ReknitError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective import reduction
from reknit.worker.collective.reduction import route
from reknit.worker.collective.resend_result import Committed
from reknit.worker.collective.step_agreement import Plan, Settled
from reknit.worker.collective.transport import Tcp, Transport
from reknit.worker.data.file_cache.peer_files import FileServer
from reknit.worker.links.connect_neighbours import Neighbours, WorldMoved
from reknit.worker.links.link import LinkBroken
from reknit.worker.links.listener import Listener
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.process import cpu_priority

from . import early_stop
from .agreement_input import StepRequestBuilder
from .audit_consequences import Auditor
from .death_notices import notice_server
from .graceful_leave import GracefulLeave
from .joining.candidate import Candidate
from .joining.result_stream import CatchUpServer
from .joining.state_fetch import Fetcher
from .joining.state_server import StateServer
from .ledger_queue import Pending, Record
from .majority_vote import Wrong
from .own_membership import Standing
from .recovery_decision import Decision
from .recovery_protocol import Caller
from .recovery_report import RecoveryReport
from .tasks import Result
from .thread_exchange import Exchange

_route = functools.lru_cache(maxsize=16)(route)


class Engine:
    """Runs the ring for one session.

    Attributes:
        listener: where peers connect, None in a world of one.
        standing: member, candidate or left out.
    """

    def __init__(
        self,
        shared: Exchange,
        *,
        register: Callable[[int], None],  # announces us anew after a world left us out; gets the last step that we hold
        loss_of: Callable[[Result], float | None],  # reads the global mean loss out of a result buffer, for the ledger
        ready: Callable[[], object] = lambda: None,  # see `StateServer`
        transport: Transport | None = None,  # adds up; None: the ring's own links
        chance: Callable[[], Sequence[str]] = tuple,  # names generators that the script keeps for itself
    ) -> None:
        context = shared.context
        self.shared = shared
        self.ledger = Pending(shared)
        self.report = RecoveryReport(shared)
        self.links_made = 0  # how many rings this worker was linked into
        self.feeder = CatchUpServer(shared)
        self._teacher = StateServer(shared, ready)
        self.listener = (
            None
            if context.alone
            else Listener(
                context.job,
                context.worker,
                context.secret,
                context.host,
                self._arrived,
                share_memory=context.lanes,
                tls=MutualTls.of(context),
            )
        )
        self._files = FileServer(context) if context.data_dir and not context.alone else None
        self._transport = transport or Tcp()
        self._loss_of = loss_of
        self.neighbours = Neighbours(context, listener=self.listener, wait=shared.wait, moved=shared.moved)
        self._notices = notice_server(shared, self.neighbours, self.report)
        self._orphans = 0
        self._scrap: list[Buffer] = []
        self._learner = Fetcher(shared)
        self.parting = GracefulLeave(shared, self.neighbours, self.ledger)
        self.caller = Caller(
            shared,
            self.neighbours,
            self.ledger,
            parting=self.parting,
            learner=self._learner,
            commit=lambda result: self._commit(result, publish=False),
        )
        self.voice = StepRequestBuilder(shared, self.ledger, parting=self.parting, feeder=self.feeder)
        self._auditor = Auditor(shared, chance)
        self.standing = Standing(shared, Candidate(shared, anew=self._anew, fed=self._fed), register)
        shared.on_stray = self._stray
        shared.early.on_spoilt = lambda generation: self.neighbours.abort(before=generation + 1)
        self._thread = threading.Thread(target=self._run, name="ring-engine", daemon=True)

    # ------------------------------------------------------------------------------------ from other threads

    def start(self) -> None:
        """Start the engine thread."""
        self._thread.start()

    def on_world(self, world: WorldChanged, trace: str = "") -> None:
        """A world was heard (bus thread): what belongs to an older one is aborted at once, unless it was planned."""
        if world.run != self.shared.context.run:
            return
        if self._files is not None and world.status == "running":
            self._files.serving(world.members)
        shared = self.shared
        with shared.cv:
            now = shared.hear(world)
            if world in (shared.world, shared.upcoming):
                self.report.trace = trace
            if not now:
                return
            if shared.generation:
                self.report.stopped()
        self.neighbours.abort(before=world.generation)

    def on_plan(self, plan: Plan) -> None:
        """A plan was heard (bus thread)."""
        with self.shared.cv:
            have = self.shared.plan
            if have is None or (plan.generation, plan.version) > (have.generation, have.version):
                self.shared.plan = plan

    def close(self) -> None:
        """End the engine and free everything; safe to call twice."""
        with self.shared.cv:
            self.shared.closed = True
            self.shared.cv.notify_all()
        self.neighbours.abort()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join()
        self.standing.close()
        self.feeder.close()
        self._learner.stop()
        self._transport.close()
        self._unlink()
        self.shared.early.close()
        self._teacher.close()
        self._notices.close()
        if self._files is not None:
            self._files.close()
        if self.listener is not None:
            self.listener.close()

    def _arrived(self) -> None:
        """Somebody has connected (a thread of the listener's)."""
        if self.listener is not None:
            self._teacher.arrived(self.listener)
            self.feeder.arrived(self.listener)
            self._notices.arrived(self.listener)
            if self._files is not None:
                self._files.arrived(self.listener)
        self.shared.notify()

    # ------------------------------------------------------------------------------------------ engine thread

    def _run(self) -> None:
        try:
            while not self.shared.closed and not self.shared.finished:
                world = self.standing.next_world()
                if world is None:
                    return
                try:
                    self._serve(world)
                except WorldMoved:
                    pass
                except LinkBroken as broken:
                    self._lost(world, broken)
                self.shared.switch()
        except Exception as error:  # noqa: BLE001 - whatever it is, the main thread must end with it rather than wait for ever
            self.shared.fail(error)
        finally:
            self.neighbours.abort()

    def come_back(self) -> None:
        """Register again after a world went on without us (main thread)."""
        self.standing.come_back()

    # ------------------------------------------------------------------------------------------------ serving

    def _serve(self, world: WorldChanged) -> None:
        ring = [m.worker for m in world.members]
        self.report.serves()
        cpu_priority.end()
        self.standing.enter(world)
        self.feeder.serving(world)
        began = time.monotonic()
        self._link(world)
        linked = time.monotonic()
        decision = self.caller.call(world)
        self._orphans = decision.orphans
        self.report.linked(world, decision, began, linked)
        self.parting.serving(world)
        if self.links_made == 1 and not world.planned:  # all begin here together
            self.shared.auditing.began = decision.step
        self.shared.reducing = True
        while self.shared.step < self.shared.total:
            settled = self._reduce(world, ring, decision)
            if settled.audit.commits and settled.switch:
                self._part_for(settled.switch)
                return
        self.shared.switch()
        self.parting.finish(ring)

    def _part_for(self, generation: int) -> None:
        """A planned world follows: what we owe the next worker of this ring is sent before the links are closed."""
        self.report.stopped()
        self.neighbours.drain()
        with self.shared.cv:
            while not self.shared.moved():
                heard = self.shared.upcoming or self.shared.world
                if heard is not None and heard.generation >= generation:
                    return
                self.shared.cv.wait()

    def _link(self, world: WorldChanged) -> None:
        self._unlink()
        self.links_made += 1
        self.neighbours.link(world.members, self.shared.incarnation, world.generation, self.shared.without)

    def _reduce(self, world: WorldChanged, ring: list[str], decision: Decision) -> Settled:
        shared = self.shared
        owners = shared.owners
        step = shared.step
        where = _route(tuple(ring), owners, shared.worker)
        following = self.neighbours.following
        began = time.monotonic()
        shared.early.anew(world.generation)
        work = reduction.Reduction(
            step=step,
            slots=shared.slots,
            shape=shared.shape,
            where=where,
            previous=self.neighbours.previous,
            following=following,
            result=shared.pool.take(shared.shape),
            chain=shared.chain,
            own=shared.own_buffers,
            arrivals=shared.early,
            samples=lambda slot: shared.samples(step, slot),
            wishes=self.voice.wishes,
            settle=lambda wishes: early_stop.settle(
                wishes,
                owners,
                shared.slots,
                generation=world.generation,
                ring=ring,
                current=decision.current,
                used=shared.used(step),
                short=self.parting.short,
            ),
            witness=lambda: shared.own_weights() if shared.current else 0,
            own_shape=lambda: shared.own_shape,
            take=shared.pool.take,
            tells=self.report.fresh,
        )
        try:
            settled, chain = self._transport.reduce(work)
        except ReknitError:
            self._scrap.append(work.result)  # a sender may still read it: it is free once the links are closed
            raise
        if not settled.audit.commits:
            self._scrap.append(work.result)  # as above
            self._auditor.stop(world, step, settled.audit)
            return settled
        if settled.away:
            self._scrap.append(work.result)  # as above
            self._without(settled, step)
            return settled
        self._auditor.committed(world, step, settled.audit)
        ticket = following.issued if following is not None else 0
        again, self._orphans = self._orphans, 0
        committed = Committed(step, world.generation, owners, settled, chain, again, len(shared.without))
        self._commit(Result(work.result, committed, work.shape, following, ticket), publish=where.place == 0)
        self.report.committed(committed, began, first=where.place == 0)
        return settled

    def _without(self, settled: Settled, step: int) -> None:
        """Scripts have left the loop: nothing is committed; the run is over, or the step is done without them."""
        shared = self.shared
        if settled.over:
            shared.end_before(step, settled.away)
            return
        self.parting.leavers |= settled.away  # they have no voice any more
        shared.adopt(step, settled.owners)
        if shared.worker in settled.away:
            self.parting.left_alone()

    def _anew(self, step: int, chain: int) -> None:
        """A candidate begins (again) with a fresh copy of the state (its own thread)."""
        self.shared.start_learning(step, (), chain)
        self.ledger.rewind(step)

    def _fed(self, result: Result) -> None:
        """A candidate's next result (its own thread)."""
        self._commit(result, publish=False)
        with self.shared.cv:  # it followed on ours, chain and all: what we have is the run's
            self.shared.current = self.shared.whole and not self.shared.learning

    def _commit(self, result: Result, *, publish: bool) -> None:
        shared = self.shared
        settled = result.of.settled
        record = Record(result.of, self._loss_of(result))
        with shared.cv:
            if settled.checkpoint:
                shared.checkpoint_settled(settled.checkpoint)
                if settled.offline:
                    shared.offline.restart(time.monotonic(), result.of.step + 1, leaving=bool(shared.leaving))
            if settled.stop:
                shared.total = min(shared.total, result.of.step + 1)
            if sum(note.ended and note.last for _, note in settled.lanes) == shared.slots:
                shared.run_out(result.of.step + 1)
            shared.complete(result)
        self.feeder.committed(result)
        self.ledger.known(settled.ledger)
        self.ledger.add(record, publish=publish)
        if publish and settled.checkpoint:
            self.ledger.flush()  # a checkpoint counts only once the ledger reaches its step
        self.parting.committed(settled, result.of.owners)

    # ------------------------------------------------------------------------------------- when it breaks

    def _stray(self, step: int, wrong: Wrong) -> None:
        """This worker has other bits than the ring agreed on (any thread)."""
        self.shared.outlet.post(
            WorkerDiverged(
                worker=wrong.worker,
                incarnation=self.shared.incarnation,
                node=self.shared.context.node,
                generation=self.shared.generation,
                step=step,
                what=wrong.what,
                digest=wrong.digest,
                right=wrong.right,
                by=wrong.by,
                observer=wrong.worker,
            )
        )
        self.standing.note_unfit()
        self.neighbours.abort()

    def _lost(self, world: WorldChanged, broken: LinkBroken) -> None:
        shared = self.shared
        if broken.orderly and shared.main_step is not None and shared.main_step >= shared.total:
            self.parting.bye()
            return
        with shared.cv:
            self.report.stopped()
            shared.enter("wait")
            if shared.moved() or shared.upcoming is not None:
                return
        following = self.neighbours.following
        if shared.weights.why or shared.early.spoilt:
            broken = LinkBroken(
                broken.side, shared.weights.why or shared.early.spoilt, diverged=bool(shared.weights.why)
            )
        elif following is not None and following.failure:
            broken = LinkBroken("next", following.failure)
        self.report.broke(world, broken)

    def _unlink(self) -> None:
        self.neighbours.close()
        while self._scrap:
            self.shared.pool.give(self._scrap.pop())
