"""Runs several real `RingProtocol` machines against a simulated network, membership service and
training script.

Each thread of a worker is a generator, and a seeded scheduler picks the next one, so a seed
reproduces a history. A thread that waits for the protocol only runs again after a `Wake` effect, so
a missing wakeup appears as a deadlock. A gradient is the tuple (step, slot, weights), and a result
is the tuple of all gradients that were added.
"""

from __future__ import annotations

import collections
import dataclasses
import random
from collections.abc import Callable, Generator, Iterator
from typing import Any

from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.all_reduce import route
from reknit.worker.ring.collective.step_agreement import SlotPlan, merge
from reknit.worker.ring.protocol.audit_selection import DataQueries
from reknit.worker.ring.protocol.config import Config
from reknit.worker.ring.protocol.events import Observations
from reknit.worker.ring.protocol.state_machine import RingProtocol
from reknit.worker.ring.protocol.status import ProtocolStatus

from reknit._utils.errors import ReknitError, StaleGeneration
from reknit.events import Member, RingBroken, WorkerLeaving, WorldChanged
from reknit.job.sampling.micro_batch_assignment import split
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol import instructions as op
from reknit.worker.ring.protocol import tasks

SLOTS, STEPS = 8, 10
SHAPE = Shape(())
INITIAL_WEIGHTS = 1

Condition = Callable[[], object]
Thread = Generator[Condition, None, Any]
"""A simulated thread. It yields the condition under which it can continue."""
Tamper = Callable[[str, ev.SlotAudited], ev.SlotAudited]


def _always() -> bool:
    return True


def _digest(value: object) -> int:
    # The hash of a tuple of integers is the same in every process.
    return hash(value) % (1 << 61) + 1


def _reference() -> list[int]:
    weights = [INITIAL_WEIGHTS]
    for step in range(STEPS):
        weights.append(_digest(tuple((step, slot, weights[-1]) for slot in range(SLOTS))))
    return weights


WEIGHTS = _reference()
"""The weights before each step, as a plain loop computes them."""


class _Reply(Exception):
    """Ends an operation early with this event."""


@dataclasses.dataclass
class _Endpoint:
    """One worker's links in one ring."""

    generation: int
    outgoing: collections.deque[Any] = dataclasses.field(default_factory=collections.deque)
    closed: bool = False


@dataclasses.dataclass
class _Stream:
    """A catch-up stream."""

    results: collections.deque[tasks.Result] = dataclasses.field(default_factory=collections.deque)
    end: int = 0  # The generation that has admitted the client.


class Worker:
    """One worker process: a real protocol with a simulated training thread and ring thread."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        config = Config(
            run="run", worker=name, node=name, slots=SLOTS, exact_gradients=cluster.exact_gradients
        )
        self.state = RingProtocol(
            config, DataQueries(lambda _: SLOTS), SHAPE, incarnation=1, total=STEPS, now=0
        )
        self.weights, self.chain = INITIAL_WEIGHTS, 0
        self.outcome = ""
        self.operation: op.Operation | None = None
        self.inbox: collections.deque[ev.ProtocolEvent] = collections.deque()
        # The step, the incarnation and the links.
        self.last_commit: tuple[int, int, _Endpoint] | None = None
        self.loads = self.wakes = 0
        self.streams: dict[str, _Stream] = {}
        self.served: WorldChanged | None = None
        self.links = _Endpoint(0, closed=True)
        self.threads: dict[str, tuple[Thread, Condition]] = {}
        self._stream_end = 0
        self._ring: list[str] = []
        self._previous = self.links
        self.send(ev.Initialized(INITIAL_WEIGHTS))
        for kind, thread in (
            ("training", self._train()),
            ("ring", self._run_ring()),
            ("bus", self._receive_events()),
        ):
            self._start(kind, thread)

    @property
    def member(self) -> Member:
        return Member(
            worker=self.name,
            incarnation=self.state.membership.incarnation,
            node=self.name,
            pid=0,
            address="",
        )

    def exit(self, outcome: str) -> None:
        self.outcome, self.links.closed = outcome, True
        self.threads.clear()

    def send(self, event: ev.ProtocolEvent) -> None:
        self.state.handle(event, 0)
        self._perform_effects()

    def _start(self, kind: str, thread: Thread) -> None:
        self.threads[kind] = thread, _always

    def _perform_effects(self) -> None:
        for effect in self.state.take_effects():
            match effect:
                case op.Wake():
                    self.wakes += 1
                case op.AbortLinks(before) if before is None or self.links.generation < before:
                    self.links.closed = True
                case op.Publish(event):
                    self.cluster.log.append(event)
                case op.ReleaseResult(result):
                    result.release_deferred = True
                case op.RewindLedger():
                    self.last_commit = None
                case op.Commit(result):
                    in_ring = not self.state.catch_up.is_active
                    self.last_commit = (
                        (result.commit.step, self.state.membership.incarnation, self.links)
                        if in_ring
                        else None
                    )
                    self.cluster.check_commit(self, result)
                    for stream in self.streams.values():
                        if not stream.end:
                            stream.results.append(dataclasses.replace(result))

    def _wait(self, poll: Callable[[], Any], *, in_ring: bool = False) -> Thread:
        """Wait for a value as the driver does: poll again only after a wakeup."""
        while True:
            if in_ring and self.state.membership.interrupted:
                raise _Reply(ev.OperationCancelled())
            value = poll()
            self._perform_effects()
            if self.state.output.error is not None:
                raise self.state.output.error
            if value is not None:
                return value
            yield lambda seen=self.wakes: self.wakes > seen

    def _receive_events(self) -> Thread:
        while True:
            yield lambda: self.inbox
            self.send(self.inbox.popleft())

    # Training thread

    def _train(self) -> Thread:
        while True:
            task = yield from self._wait(lambda: self.state.next_task(0))
            yield _always  # Other threads run while the task is performed.
            self._perform_task(task)
            yield _always

    def _perform_task(self, task: tasks.Task) -> None:  # noqa: C901
        match task:
            case tasks.Begin(step):
                self.send(ev.StepStarted(step))
            case tasks.Compute(step, slot) | tasks.Audit(step, slot):
                gradient = step, slot, self.weights
                if self.state.audit.covers(step, slot):
                    self.send(
                        self.cluster.tamper(
                            self.name, ev.SlotAudited(step, slot, 1, _digest(gradient))
                        )
                    )
                if isinstance(task, tasks.Compute):
                    self.cluster.check_compute(self, step, slot)
                    self.send(
                        ev.SlotsComputed(step, SlotSum(slot, slot + 1, gradient), urgent=False)
                    )
            case tasks.Verify(step):
                self.send(ev.DigestComputed(step, self.weights))
            case tasks.Apply(step, result):
                assert not result.release_deferred or self.state.joining.awaits_weights, (
                    "a result was released before it was applied"
                )
                assert self.weights == WEIGHTS[step], "a result was applied to the wrong weights"
                self.weights, self.chain = _digest(result.buffer), result.commit.chain
                self.send(ev.StepStarted(step + 1))
            case tasks.Copy(step):
                self.send(ev.CopyStarted(step))
                self.send(
                    ev.CopyFinished(tasks.StateCopy(step, self.chain, b"", self.weights, b""))
                )
            case tasks.Load(copy):
                self.weights, self.chain, self.loads = copy.memory, copy.chain, self.loads + 1
                self.send(ev.StateLoaded(copy.step))
                self.send(ev.StepStarted(copy.step))
            case tasks.Restore() if self.cluster.all_drained:
                self.exit("needs a checkpoint")
            case tasks.Restore():
                assert not self.cluster.committed, "committed steps were lost"
                self.send(ev.StateRestored(0, 0))
            case tasks.Rejoin():
                self.cluster.joining.append(self.name)
            case tasks.Leave():
                self.exit("left")
            case tasks.Done():
                assert self.weights == WEIGHTS[self.state.log.total], "the final weights are wrong"
                self.exit("interrupted" if self.state.log.end.interrupted else "done")

    # Ring thread

    def _run_ring(self) -> Thread:
        while True:
            self.operation = yield from self._wait(lambda: self.state.next_operation(0))
            if isinstance(self.operation, op.Stop):
                self.links.closed = True
                return
            yield _always
            try:
                reply = yield from self._perform(self.operation)
            except _Reply as early:
                (reply,) = early.args
            yield _always
            self.operation = None
            if reply is not None:
                self.send(reply)

    def _perform(self, operation: op.Operation) -> Thread:  # noqa: C901
        match operation:
            case op.StartCatchUp(_, _, last_step) if "stream" not in self.threads:
                self._start("stream", self._catch_up(needs_copy=last_step is None))
            case op.FinishCatchUp(_, generation, wait):
                if wait:
                    yield lambda: "stream" not in self.threads or self.state.membership.interrupted
                self.threads.pop("stream", None)
                self.threads.pop("fetch", None)
                return ev.CatchUpFinished(wait and self._stream_end >= generation)
            case op.Connect():
                return (yield from self._connect(operation))
            case op.Handshake(rank, size, report):
                return ev.ReportsReceived((yield from self._all_gather(rank, size, report)))
            case op.PrepareRestore():
                return ev.RestorePrepared(-1)
            case op.FetchState(_, _, min_step):
                self._start("fetch", self._fetch(min_step))
            case op.SendResult(result):
                assert not result.release_deferred, "a released result was sent"
                self.cluster.resent += 1
                self._transmit(result)
                return ev.ResultSent()
            case op.ReceiveResult(_, forward):
                result = yield from self._receive()
                if forward:
                    self._transmit(result)
                return ev.ResultReceived(tasks.Result(result.buffer, result.commit, SHAPE))
            case op.AllReduce():
                return (yield from self._all_reduce(operation))
            case op.StoreLedger():
                return ev.LedgerWaitEnded()
            case op.GatherFinalDigests(rank, size, weights, state):
                return ev.FinalDigestsReceived(
                    (yield from self._all_gather(rank, size, (weights, state)))
                )
            case op.SendGoodbye():
                self._transmit("goodbye")
                if not self.state.log.end.interrupted:
                    self.cluster.final_ring = self.cluster.final_ring or self._ring
                return ev.GoodbyeSent()
        return None

    def _connect(self, operation: op.Connect) -> Thread:
        world, endpoints = operation.world, self.cluster.endpoints
        self.served, self.links.closed = world, True
        for member in world.members:
            if (stream := self.streams.get(member.worker)) is not None:
                stream.end = stream.end or world.generation
        self._ring = [member.worker for member in world.members]
        rank, key = self._ring.index(self.name), (world.generation, operation.bypassed)
        self.links = endpoints[key, self.name] = _Endpoint(world.generation)
        if self.cluster.workers[self._ring[(rank + 1) % len(self._ring)]].outcome:
            raise _Reply(ev.LinkFailed("next", "connection refused", unmade=True))
        yield lambda: (key, self._ring[rank - 1]) in endpoints or self.state.membership.interrupted
        if self.state.membership.interrupted:
            raise _Reply(ev.OperationCancelled())
        self._previous = endpoints[key, self._ring[rank - 1]]
        return ev.Connected()

    def _transmit(self, message: object) -> None:
        if not self.links.closed and len(self._ring) > 1:
            self.links.outgoing.append(message)

    def _receive(self) -> Thread:
        previous = self._previous
        yield lambda: previous.outgoing or previous.closed or self.links.closed
        if self.links.closed or not previous.outgoing:
            raise _Reply(ev.LinkFailed("previous", "closed"))
        message = previous.outgoing.popleft()
        if message == "goodbye":
            raise _Reply(ev.LinkFailed("previous", "closed", orderly=True))
        return message

    def _all_gather(self, rank: int, size: int, item: object) -> Thread:
        if size == 1:
            return (item,)
        earlier = (yield from self._receive()) if rank else ()
        self._transmit((*earlier, item))
        items = yield from self._receive()
        if rank < size - 1:
            self._transmit(items)
        return items

    def _all_reduce(self, operation: op.AllReduce) -> Thread:
        state, where = self.state, route(operation.ring, operation.owners, self.name)
        self.cluster.check_all_reduce(self, operation)
        if where.position <= where.last_position:
            total, earlier = (yield from self._receive()) if where.position else ((), None)
            sums = yield from self._wait(state.contribution.computed_slots, in_ring=True)
            total += tuple(item.buffer for item in sums)
            requests = yield from self._wait(
                lambda: state.step_requests(self._observations(), 0), in_ring=True
            )
            if earlier is not None:
                assert earlier.chain == requests.chain, "the members have different histories"
                requests = merge(earlier, requests)
            if where.position < where.last_position:
                self._transmit((total, requests))
        if where.position == where.last_position:
            decision = state.stepping.decide(requests)
            self._transmit((total, decision))
            if where.last_position == 0 and where.size > 1:
                yield from self._receive()
        else:
            total, decision = yield from self._receive()
            if where.last_position == 0:
                yield from self._wait(state.contribution.idle_weights_digest, in_ring=True)
            if where.forwards_result or where.last_position == 0:
                self._transmit((total, decision))
        return ev.AllReduceFinished(decision, _digest((operation.chain, total)), total, SHAPE)

    # State transfer

    def _observations(self) -> Observations:
        clients = (
            self.cluster.workers[name] for name, stream in self.streams.items() if not stream.end
        )
        return Observations(open_streams=sum(not client.outcome for client in clients))

    def _sources(self) -> list[Worker]:
        assert self.state.membership.world is not None
        members = (
            self.cluster.workers[member.worker] for member in self.state.membership.world.members
        )
        return [
            w
            for w in members
            if w is not self and not w.outcome and ProtocolStatus(w.state).can_serve_catch_up
        ]

    def _fetch(self, min_step: int) -> Thread:
        while self.state.joining.awaits_weights and self.state.joining.pending_load is None:
            yield self._sources
            source, request = self.cluster.rng.choice(self._sources()), tasks.CopyRequest(min_step)
            source.send(ev.CopyRequested(request))
            yield lambda r=request, s=source: r.copy or s not in self._sources()
            source.send(ev.CopyRequestWithdrawn(request))
            if (copy := request.copy) is not None:
                yield (
                    lambda step=copy.step: (
                        not self.state.catch_up.is_active or self.state.log.step >= step
                    )
                )
                self.send(ev.StateReceived(copy))

    def _catch_up(self, *, needs_copy: bool) -> Thread:
        def admitted() -> bool:
            return isinstance(self.operation, op.FinishCatchUp)

        while True:
            yield lambda: self._sources() or admitted()
            if not self._sources():
                return
            source = self.cluster.rng.choice(self._sources())
            stream = source.streams[self.name] = _Stream()
            if source.served is not None and self.member in source.served.members:
                stream.end = source.served.generation
            if needs_copy or (source.state.log.step, source.state.log.chain) != (
                self.state.log.step,
                self.state.log.chain,
            ):
                if admitted():
                    return
                needs_copy = False
                self.send(ev.CatchUpRestarted(source.state.log.step, source.state.log.chain))
                self._start("fetch", self._fetch(source.state.log.step))
            while source in self._sources():
                if stream.results and stream.results[0].commit.step != self.state.log.step:
                    break
                if stream.results:
                    self.send(ev.CatchUpResultReceived(stream.results.popleft()))
                elif stream.end:
                    self._stream_end = stream.end
                    return
                yield lambda s=stream, w=source: s.results or s.end or w not in self._sources()


class Cluster:
    """Workers, a minimal membership service, fault injection, and the invariants.

    Args:
        names: The initial members, one letter each, in ring order.
        admits_early: Admit joining workers before they have caught up, as the service does in a
            paused run.
        exact_gradients: See `Config`.
        tamper: Changes the digests that a worker reports for a redundantly computed slot. With this
            argument, a worker's fatal error ends only that worker instead of the test.
    """

    def __init__(
        self,
        names: str,
        seed: int,
        *,
        admits_early: bool = False,
        exact_gradients: bool = True,
        tamper: Tamper | None = None,
    ) -> None:
        self._admits_early = admits_early
        self.exact_gradients = exact_gradients
        self.tamper: Tamper = tamper or (lambda _worker, digests: digests)
        self._expected_errors = (ReknitError,) if tamper else ()
        # By step: the generation, and the owners.
        self._agreed_order: dict[int, tuple[int, list[str]]] = {}
        self.rng = random.Random(seed)
        self.log: list[Any] = []
        self.worlds: list[WorldChanged] = []
        self.endpoints: dict[object, _Endpoint] = {}
        self.joining: list[str] = []
        self.final_ring: list[str] = []
        self.committed: set[int] = set()
        self.computations: collections.Counter[tuple[int, int]] = collections.Counter()
        self.resent = self._plans = 0
        self.broker_is_up = True
        self.all_drained = False
        self._agreed_owners: dict[tuple[int, int], tuple[Worker, int]] = {}
        self._computed_by_owner: dict[tuple[int, int], tuple[Worker, int, int]] = {}
        self._removed: set[Member] = set()
        self._draining: set[str] = set()
        self.workers = {name: Worker(self, name) for name in names}
        self._publish([worker.member for worker in self.workers.values()])

    def __getitem__(self, name: str) -> Worker:
        return self.workers[name]

    @property
    def members(self) -> list[Worker]:
        """The running members of the latest generation."""
        return [
            w
            for m in self.worlds[-1].members
            if not (w := self[m.worker]).outcome and w.member == m
        ]

    def events(self, kind: type) -> list[Any]:
        return [event for event in self.log if isinstance(event, kind)]

    # Faults

    def kill(self, names: str) -> None:
        """Kill workers.

        The messages that they have sent but that have not been received are lost.
        """
        for name in names:
            self[name].links.outgoing.clear()
            self[name].exit("killed")

    def reset_link(self, name: str) -> None:
        self[name].links.outgoing.clear()
        self[name].links.closed = True

    def evict(self, name: str) -> None:
        """Publish a generation without a worker that is still running."""
        self._publish([worker.member for worker in self.members if worker.name != name])

    def start(self, name: str) -> None:
        self.workers[name] = Worker(self, name)
        self[name].inbox.append(ev.MembershipChanged(self.worlds[-1]))
        self.joining.append(name)

    def drain(self, name: str) -> None:
        self._draining.add(name)
        self[name].inbox.append(ev.LeaveRequested("drain"))

    def drain_all(self) -> None:
        """Ask all members to leave, which interrupts the run unless a joining worker takes over."""
        self.all_drained = True
        self._expected_errors += (StaleGeneration,)
        for worker in self.members:
            self.drain(worker.name)

    def redeliver_old_generation(self, name: str) -> None:
        self[name].inbox.append(
            ev.MembershipChanged(self.rng.choice(self.worlds[:-1] or self.worlds))
        )

    def is_dispensable(self, worker: Worker) -> bool:
        """Return whether another member will keep the run's state.

        Without one, losing steps is expected.
        """
        furthest = max(member.state.log.step for member in self.members)
        others = (
            other.state
            for other in self.members
            if other is not worker and other.name not in self._draining
        )
        return any(
            s.joining.has_confirmed_state
            and ProtocolStatus(s).can_serve_catch_up
            and s.log.step >= furthest - 1
            for s in others
        )

    # Membership service

    def _publish(self, members: list[Member], *, planned: bool = False) -> None:
        if self.worlds:
            self._removed |= set(self.worlds[-1].members) - set(members)
        world = WorldChanged(
            len(self.worlds) + 1, "run", "running", tuple(members), planned=planned
        )
        self.worlds.append(world)
        for worker in self.workers.values():
            worker.inbox.append(ev.MembershipChanged(world))

    def _membership_actions(self) -> Iterator[Callable[[], None]]:
        if not self.broker_is_up:
            return
        world, running = self.worlds[-1], self.members
        if self.final_ring:
            running = [worker for worker in running if worker.name in self.final_ring]
        members = [worker.member for worker in running]
        broken = any(event.generation == world.generation for event in self.events(RingBroken))
        missing = [m for m in world.members if m not in members]
        if (
            any(self[m.worker].outcome != "done" or self[m.worker].served != world for m in missing)
            or broken
        ):
            if members or self.all_drained:
                yield lambda: self._publish(members)
            return
        if self.final_ring:
            return
        idle = {event.worker for event in self.events(WorkerLeaving) if event.idle}
        staying = [m for m in members if m.worker not in idle]
        if staying and staying != members:
            yield lambda: self._publish(staying, planned=True)
        for name in self.joining:
            state = self[name].state
            ready = self._admits_early or (
                state.joining.has_confirmed_state and not state.joining.awaits_weights
            )
            if ready and state.catch_up.is_active and not self[name].outcome:
                yield lambda name=name: self._admit(name, members)

    def _admit(self, name: str, members: list[Member]) -> None:
        self.joining.remove(name)
        self._publish([*members, self[name].member], planned=True)

    def rebalance(self) -> None:
        """Publish an even slot assignment, as the shards service does once the members have caught
        up.
        """
        ready = [
            w.name
            for w in self.members
            if w.state.joining.has_confirmed_state
            and not (w.state.joining.awaits_weights or w.state.leaving.reason)
        ]
        if ready:
            self._plans += 1
            for worker in self.members:
                worker.inbox.append(
                    ev.PlanReceived(SlotPlan(len(self.worlds), self._plans, split(SLOTS, ready)))
                )

    # Scheduler

    def advance(self) -> bool:
        """Run one random thread until it waits again. Returns False if no thread can run."""
        runnable = [
            (w, kind)
            for w in self.workers.values()
            for kind, (_, ready) in w.threads.items()
            if ready()
        ]
        # The membership service is slower than the workers, so that the workers often notice
        # failures first.
        if (not runnable or self.rng.random() < 0.05) and (
            actions := list(self._membership_actions())
        ):
            self.rng.choice(actions)()
            return True
        if not runnable:
            return False
        worker, kind = self.rng.choice(runnable)
        thread = worker.threads[kind][0]
        try:
            condition = next(thread, None)
        except self._expected_errors as error:
            worker.exit(type(error).__name__)
            return True
        if worker.threads.get(kind, (None,))[0] is thread:
            if condition is None:
                del worker.threads[kind]
            else:
                worker.threads[kind] = thread, condition
        return True

    def run_until(self, condition: Callable[[Cluster], object]) -> None:
        while not condition(self):
            assert self.advance(), f"the condition was never met\n{self}"

    def run_until_idle(self) -> None:
        for _ in range(100_000):
            if not self.advance():
                return
        raise AssertionError(f"no progress: livelock\n{self}")

    def finish(self) -> None:
        """Run without further faults, and check that the run completes."""
        self.run_until_idle()
        stuck = [worker.name for worker in self.members if worker.name in self.final_ring]
        assert self.final_ring, f"no progress: deadlock\n{self}"
        assert not stuck, f"no progress: {stuck} did not finish\n{self}"
        assert self.committed == set(range(STEPS)), "committed steps were lost"

    def __str__(self) -> str:
        lines = [
            f"generations: {[''.join(m.worker for m in world.members) for world in self.worlds]}"
        ]
        for w in self.workers.values():
            s = ProtocolStatus(w.state)
            lines.append(
                f"{w.name} {w.outcome} {w.state.stages.current.name} generation={s.generation} "
                f"step={s.step}/{s.training_step} up_to_date={s.up_to_date} syncing={s.syncing} "
                f"leaving={bool(s.leave_reason)} slots={s.slots_of(s.step)} "
                f"computed={list(s.computed)} {type(w.operation).__name__} {list(w.threads)}"
            )
        return "\n".join(lines)

    # Invariants

    def check_all_reduce(self, worker: Worker, operation: op.AllReduce) -> None:
        for member in worker.served.members:
            if (commit := self[member.worker].last_commit) is not None:
                step, incarnation, links = commit
                survived = (
                    incarnation == member.incarnation and links.generation < operation.generation
                )
                assert not (survived and step >= operation.step), (
                    "a step that a survivor has committed was lost"
                )

    def check_commit(self, worker: Worker, result: tasks.Result) -> None:
        step = result.commit.step
        assert [slot for _, slot, _ in result.buffer] == list(range(SLOTS)), (
            "a step must add each slot exactly once"
        )
        assert _digest(result.buffer) == WEIGHTS[step + 1], (
            "a step was committed with a second result"
        )
        self.committed.add(step)
        self._agreed_order.setdefault(
            step + 1, (result.commit.generation, [r.worker for r in result.commit.decision.owners])
        )
        for owned in result.commit.decision.owners:
            if owned.worker == worker.name:
                for slot in range(owned.first, owned.end):
                    self._agreed_owners[step + 1, slot] = (
                        worker,
                        worker.state.membership.incarnation,
                    )

    def _reordered(self, step: int) -> bool:
        """Return whether an owner of a step has since returned at another position, which moves all
        slots.
        """
        generation, owners = self._agreed_order[step]
        rings = (
            [m.worker for m in world.members if m.worker in owners]
            for world in self.worlds[generation:]
        )
        return any(ring != sorted(ring, key=owners.index) for ring in rings)

    def check_compute(self, worker: Worker, step: int, slot: int) -> None:
        self.computations[step, slot] += 1
        if worker.member in self._removed or worker.state.joining.awaits_weights:
            return  # A worker does not know yet that its work is obsolete.
        if (
            earlier := self._computed_by_owner.get((step, slot))
        ) is not None and not self._reordered(step):
            owner, incarnation, loads = earlier
            unchanged = (
                owner.state.membership.incarnation,
                owner.loads,
                owner.state.joining.awaits_weights,
            ) == (
                incarnation,
                loads,
                False,
            )
            assert not (unchanged and owner in self.members), "a survivor's slot was recomputed"
        if self._agreed_owners.get((step, slot)) == (worker, worker.state.membership.incarnation):
            self._computed_by_owner[step, slot] = (
                worker,
                worker.state.membership.incarnation,
                worker.loads,
            )
