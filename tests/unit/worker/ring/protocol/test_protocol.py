"""Scenario tables for the ring protocol: first for a single machine, then for a simulated
cluster.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable

import msgspec
import pytest
from reknit.job.run.ring_repair_without_broker import ConfirmedExit
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.redundant_computation import NO_GRADIENT
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision
from reknit.worker.ring.protocol.audit_selection import DataQueries
from reknit.worker.ring.protocol.config import Config
from reknit.worker.ring.protocol.recovery_plan import HandshakeReport
from reknit.worker.ring.protocol.stages import RingStage
from reknit.worker.ring.protocol.state_machine import RingProtocol
from reknit.worker.ring.protocol.status import ProtocolStatus
from reknit.worker.ring.protocol.verification import Mismatch

from reknit.checkpoint.policy import CheckpointSchedule
from reknit.events import (
    CheckpointRestored,
    JobInexact,
    Member,
    RingBroken,
    RingRepaired,
    WorkerDiverged,
    WorldChanged,
)
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol import instructions as op
from reknit.worker.ring.protocol import tasks
from support.ring.protocol_cluster import STEPS, Cluster, Tamper

# --------------------------------------------------------------------------------- A single machine


def world(
    generation: int, names: str, status: str = "running", *, run: str = "run", planned: bool = False
) -> ev.ProtocolEvent:
    members = tuple(
        Member(worker=name, incarnation=1, node=name, pid=7, address="") for name in names
    )
    return ev.MembershipChanged(WorldChanged(generation, run, status, members, planned=planned))


def training_worker() -> RingProtocol:
    """Return worker a of the ring "abc" in generation 2, in the all-reduce of step 0."""
    config = Config(
        run="run", worker="a", node="a", slots=6, checkpoints=CheckpointSchedule(), grace=30
    )
    state = RingProtocol(
        config, DataQueries(lambda _: 6), Shape(()), incarnation=1, total=10, now=0
    )
    state.handle(ev.StateRestored(0, 0), 0)
    state.handle(world(2, "abc"), 0)
    assert isinstance(state.next_operation(0), op.Connect)
    state.handle(ev.Connected(), 0)
    report = state.next_operation(0).report
    state.handle(
        ev.ReportsReceived(tuple(msgspec.structs.replace(report, worker=name) for name in "abc")), 0
    )
    assert isinstance(state.next_operation(0), op.AllReduce)
    state.handle(ev.StepStarted(0), 0)
    state.take_effects()
    return state


BROKEN = ev.LinkFailed("previous", "connection reset")
CANCELLED = ev.OperationCancelled()
ABORT, REPORT = "AbortLinks", "RingBroken"

TRANSITIONS = {
    # The events, the effects of interest, the next operation (None: wait), and the next task.
    "stale generation": ([world(1, "bc")], [], op.AllReduce, tasks.Compute),
    "repeated generation": ([world(2, "abc")], [], op.AllReduce, tasks.Compute),
    "generation of another run": ([world(9, "bc", run="other")], [], op.AllReduce, tasks.Compute),
    "graceful change": ([world(3, "abcd", planned=True)], [], op.AllReduce, tasks.Compute),
    "abrupt change": ([world(3, "ab"), CANCELLED], [ABORT], op.Connect, tasks.Compute),
    "unexplained break": ([BROKEN], [REPORT], None, tasks.Compute),
    "break before a change": ([BROKEN, world(3, "ab")], [REPORT, ABORT], op.Connect, tasks.Compute),
    "break after a change": ([world(3, "ab"), BROKEN], [ABORT], op.Connect, tasks.Compute),
    "break during a graceful change": (
        [world(3, "abcd", planned=True), BROKEN],
        [],
        op.Connect,
        tasks.Compute,
    ),
    "death notice": (
        [ev.DeathsReported((ConfirmedExit("c", 7, 2),)), BROKEN],
        [ABORT],
        op.Connect,
        tasks.Compute,
    ),
    "stale death notice": (
        [ev.DeathsReported((ConfirmedExit("c", 7, 1),))],
        [],
        op.AllReduce,
        tasks.Compute,
    ),
    "eviction": ([world(3, "bc"), CANCELLED], [ABORT], None, tasks.Rejoin),
    "pause": ([world(3, "a", "paused"), CANCELLED], [ABORT], None, tasks.Compute),
    "end of the run": ([world(3, "", "finished"), CANCELLED], [ABORT], op.Stop, tasks.Leave),
    "leave request": ([ev.LeaveRequested("drain")], ["WorkerLeaving"], op.AllReduce, tasks.Compute),
    "copy request": ([ev.CopyRequested(tasks.CopyRequest(0))], [], op.AllReduce, tasks.Copy),
    "copy request for a later step": (
        [ev.CopyRequested(tasks.CopyRequest(1))],
        [],
        op.AllReduce,
        tasks.Compute,
    ),
    "close": ([ev.Closed(), CANCELLED], [ABORT], op.Stop, tasks.Compute),
}


@pytest.mark.parametrize("name", TRANSITIONS)
def test_training_worker_reacts_to_events(name: str) -> None:
    events, effects, operation, task = TRANSITIONS[name]
    state = training_worker()
    for event in events:
        state.handle(event, 0)
    emitted = [
        e.event if isinstance(e, op.Publish) else e
        for e in state.take_effects()
        if not isinstance(e, op.Wake)
    ]
    assert [type(effect).__name__ for effect in emitted] == effects
    assert type(state.next_operation(0)) is (operation or type(None))
    assert type(state.next_task(0)) is task


@pytest.mark.parametrize(
    ("step", "events", "must_resume"),
    [
        (0, [], True),
        (9, [], False),
        (0, [ev.LeaveRequested("drain")], False),
        (0, [ev.RunStopRequested()], False),
    ],
)
def test_worker_must_resume_if_only_its_peers_stop_before_the_last_step(
    step: int, events: list[ev.ProtocolEvent], must_resume: bool
) -> None:
    state = training_worker()
    for event in events:
        state.handle(event, 0)
    commit = Committed(
        step, 2, (), StepDecision((), leaving=frozenset("bc"), stop=True), chain=0, computed_again=0
    )
    state.log.append(tasks.Result(commit=commit, buffer=None, shape=Shape(())))
    assert (ProtocolStatus(state).total, ProtocolStatus(state).must_resume) == (
        step + 1,
        must_resume,
    )


def test_worker_serves_no_catch_up_stream_while_it_catches_up_itself() -> None:
    state = training_worker()
    assert ProtocolStatus(state).can_serve_catch_up
    state.handle(world(3, "bc"), 0)
    state.handle(CANCELLED, 0)
    assert state.next_operation(0) is None
    assert state.next_task(0) == tasks.Rejoin(last_step=-1, has_state=True)
    assert isinstance(state.next_operation(0), op.StartCatchUp)
    assert not ProtocolStatus(state).can_serve_catch_up


def start_handshake(state: RingProtocol, generation: int, names: str) -> HandshakeReport:
    """Move the worker to a new generation, and return the report that it sends there."""
    state.handle(world(generation, names), 0)
    state.handle(CANCELLED, 0)
    assert isinstance(state.next_operation(0), op.Connect)
    state.handle(ev.Connected(), 0)
    return state.next_operation(0).report


def test_restored_state_is_ignored_when_a_later_handshake_has_started_a_sync() -> None:
    state = RingProtocol(
        Config(run="run", worker="a", node="a", slots=6),
        DataQueries(lambda _: 6),
        Shape(()),
        incarnation=1,
        total=200,
        now=0,
    )
    state.handle(ev.ReportsReceived((start_handshake(state, 2, "a"),)), 0)
    assert isinstance(state.next_operation(0), op.PrepareRestore)
    state.handle(ev.RestorePrepared(100), 0)
    assert state.next_task(0) == tasks.Restore()

    state.handle(world(3, "ab"), 0)
    assert isinstance(state.next_operation(0), op.Connect)
    state.handle(ev.Connected(), 0)
    own = state.next_operation(0).report
    state.handle(
        ev.ReportsReceived(
            (own, msgspec.structs.replace(own, worker="b", up_to_date=True, last_result_step=149))
        ),
        0,
    )
    assert isinstance(state.next_operation(0), op.FetchState)
    state.take_effects()

    announcement = CheckpointRestored(
        run="run", checkpoint="old", step=100, worker="a", generation=3, chain=0
    )
    state.handle(ev.StateRestored(100, 0, announcement=announcement), 0)
    assert (state.log.step, state.joining.awaits_weights, state.joining.has_confirmed_state) == (
        150,
        True,
        False,
    )
    assert not any(isinstance(effect, op.Publish) for effect in state.take_effects())


def test_handshake_is_repeated_when_a_worker_discards_its_state_after_reporting_it() -> None:
    state = training_worker()
    own = start_handshake(state, 3, "ab")
    state.divergence.discard_state("diverged", Mismatch("a", "weights", 1, 2, "majority"))
    state.handle(ev.ReportsReceived((own, msgspec.structs.replace(own, worker="b"))), 0)
    assert any(
        isinstance(getattr(effect, "event", None), RingBroken) for effect in state.take_effects()
    )
    assert not start_handshake(state, 4, "ab").up_to_date


@pytest.mark.parametrize(("held", "total"), [(4, 5), (5, 10)])
def test_interruption_is_adopted_unless_the_ring_has_trained_beyond_it(
    held: int, total: int
) -> None:
    state = training_worker()
    own = start_handshake(state, 3, "abc")
    interrupted = msgspec.structs.replace(
        own, worker="b", last_result_step=4, total=5, interrupted=True
    )
    state.handle(
        ev.ReportsReceived(
            (own, interrupted, msgspec.structs.replace(own, worker="c", last_result_step=held))
        ),
        0,
    )
    assert (state.log.total, ProtocolStatus(state).must_resume) == (total, total < 10)


def test_interrupted_worker_fails_when_the_ring_has_continued() -> None:
    state = training_worker()
    state.committer.end_run_before(0, frozenset(), interrupted=True)
    own = start_handshake(state, 3, "ab")
    other = msgspec.structs.replace(
        own, worker="b", last_result_step=3, total=10, interrupted=False
    )
    state.handle(ev.ReportsReceived((own, other)), 0)
    assert "the other workers have continued" in str(ProtocolStatus(state).error)


def test_interrupted_worker_fails_when_it_catches_up_with_a_later_step() -> None:
    state = training_worker()
    state.committer.end_run_before(0, frozenset(), interrupted=True)
    commit = Committed(0, 3, (), StepDecision(()), chain=0, computed_again=0)
    state.handle(
        ev.CatchUpResultReceived(tasks.Result(commit=commit, buffer=None, shape=Shape(()))), 0
    )
    assert "the other workers have continued" in str(ProtocolStatus(state).error)
    assert not state.log.results


def test_idle_member_waits_for_no_digest_of_a_step_that_its_copied_state_contains() -> None:
    state = training_worker()
    state.joining.start_syncing(0, (), 0)
    state.handle(ev.StateReceived(tasks.StateCopy(1, 0, b"", memoryview(b""), b"")), 0)
    assert state.contribution.idle_weights_digest() is None
    state.handle(ev.StateLoaded(1), 0)
    assert state.contribution.idle_weights_digest() == 0


def test_copy_is_rejected_after_a_discard_until_the_sync_has_started() -> None:
    state = training_worker()
    copy = tasks.StateCopy(1, 0, b"", memoryview(b""), b"")
    state.joining.discard_state()
    state.handle(ev.StateReceived(copy), 0)
    assert not state.joining.has_state
    state.handle(ev.CatchUpRestarted(1, 0), 0)
    state.handle(ev.StateReceived(copy), 0)
    assert state.joining.is_pending(copy)


def test_ring_thread_is_not_woken_until_the_digest_is_ready() -> None:
    """Each unnecessary wakeup costs a context switch in every step."""
    state = training_worker()
    state.handle(ev.StepStarted(0), 0)
    while isinstance(task := state.next_task(0), tasks.Compute):
        state.handle(
            ev.SlotsComputed(task.step, SlotSum(task.slot, task.slot + 1, b""), urgent=False), 0
        )
    assert state.take_effects() == []
    state.handle(ev.DigestComputed(0, 1), 0)
    assert state.take_effects() == [op.Wake()]


# ------------------------------------------------------------------------------ A simulated cluster

When = Callable[[Cluster], object]


def computed(name: str, step: int) -> When:
    """The worker has computed its slots of this step."""
    return lambda c: c[name].state.log.step == step and c[name].state.contribution.computed_slots()


def committed(name: str, step: int) -> When:
    return lambda c: c[name].state.log.step > step


def in_stage(name: str, stage: RingStage, generation: int = 1) -> When:
    return lambda c: (
        (c[name].state.stages.current, c[name].state.membership.generation) == (stage, generation)
    )


def report_death(cluster: Cluster, name: str) -> None:
    cluster.broker_is_up = False
    cluster.kill(name)
    for worker in cluster.members:
        worker.inbox.append(ev.DeathsReported((ConfirmedExit(name, 0, 1),)))


def sending_result(name: str, step: int) -> When:
    """The worker has queued the final message of this step, and the next worker has not received
    it.
    """
    return lambda c: any(
        isinstance(m[1], StepDecision) and m[0][0][0] == step
        for m in c[name].links.outgoing
        if isinstance(m, tuple) and len(m) == 2
    )


@dataclasses.dataclass
class Scenario:
    """Faults in the ring "abcd", in which each worker starts with two slots, and their expected
    effects.
    """

    faults: list[tuple[When, Callable[[Cluster, str], None], str]]
    done: str  # The workers that complete the run.
    recomputed: set[int]  # The only slots that may be computed twice.
    resent: bool | None = None  # Whether a result is sent again; None: it depends on the schedule.
    transfers: str = ""  # The only workers that may load a copy of the state.
    # Whether a broken link is reported; None: it depends on the schedule.
    breaks: bool | None = None


KILL, RESET, EVICT, JOIN, DRAIN = (
    Cluster.kill,
    Cluster.reset_link,
    Cluster.evict,
    Cluster.start,
    Cluster.drain,
)
SCENARIOS = {
    "no failure": Scenario([], "abcd", recomputed=set(), resent=False, breaks=False),
    "failure before a result exists": Scenario(
        [(computed("b", 3), KILL, "b")], "acd", recomputed={2, 3}
    ),
    "failure after a result exists": Scenario(
        [(sending_result("a", 3), KILL, "a")], "bcd", recomputed=set(), resent=True
    ),
    "failure of the only worker with the result": Scenario(
        [(sending_result("d", 3), KILL, "d")], "abc", recomputed={6, 7}, resent=False
    ),
    "two failures at once": Scenario(
        [(computed("b", 3), KILL, "bc")], "ad", recomputed={2, 3, 4, 5}
    ),
    "failure of all but one": Scenario(
        [(computed("b", 3), KILL, "abd")], "c", recomputed={0, 1, 2, 3, 6, 7}
    ),
    "failure while connecting": Scenario(
        [(computed("b", 3), KILL, "b"), (in_stage("c", RingStage.CONNECTING, 2), KILL, "c")],
        "ad",
        {2, 3, 4, 5},
    ),
    "failure during the handshake": Scenario(
        [(computed("b", 3), KILL, "b"), (in_stage("c", RingStage.HANDSHAKE, 2), KILL, "c")],
        "ad",
        {2, 3, 4, 5},
    ),
    "failure of the worker that resends the result": Scenario(
        [(sending_result("a", 3), KILL, "a"), (in_stage("d", RingStage.RESENDING, 2), KILL, "d")],
        "bc",
        {0, 1, 6, 7},
    ),
    "failure of the sender while a worker waits for the result": Scenario(
        [(sending_result("a", 3), KILL, "a"), (in_stage("b", RingStage.RESENDING, 2), KILL, "d")],
        "bc",
        {0, 1, 6, 7},
    ),
    "failure during the final check": Scenario(
        [(in_stage("b", RingStage.FINAL_CHECK), KILL, "b")], "acd", set()
    ),
    "link reset": Scenario([(computed("b", 3), RESET, "b")], "abcd", recomputed=set(), breaks=True),
    "graceful leave": Scenario([(committed("b", 1), DRAIN, "b")], "acd", set(), resent=False),
    "join": Scenario([(committed("a", 1), JOIN, "e")], "abcde", set(), transfers="e"),
    "failure of a joining worker": Scenario(
        [(committed("a", 1), JOIN, "e"), (lambda c: c["e"].state.catch_up.is_active, KILL, "e")],
        "abcd",
        recomputed=set(),
        breaks=False,
    ),
    "eviction and return": Scenario(
        [(computed("b", 1), EVICT, "b")], "abcd", {2, 3}, transfers="b"
    ),
    "stale generation": Scenario(
        [(computed("b", 1), KILL, "b"), (committed("a", 3), Cluster.redeliver_old_generation, "a")],
        "acd",
        {2, 3},
    ),
    "failure without the broker": Scenario([(computed("b", 3), report_death, "b")], "acd", {2, 3}),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_cluster_completes_scenario(name: str) -> None:
    """The cluster also checks the invariants throughout.

    Each seed is a different thread schedule.
    """
    scenario = SCENARIOS[name]
    for seed in range(5):
        cluster = Cluster("abcd", seed)
        for when, fault, workers in scenario.faults:
            cluster.run_until(when)
            fault(cluster, workers)
        cluster.finish()
        workers = cluster.workers.values()
        assert "".join(w.name for w in workers if w.outcome == "done") == scenario.done, cluster
        assert {w.name for w in workers if w.loads} <= set(scenario.transfers)
        assert {
            slot for (_, slot), times in cluster.computations.items() if times > 1
        } <= scenario.recomputed
        assert scenario.resent in (None, cluster.resent > 0)
        assert scenario.breaks in (None, bool(cluster.events(RingBroken)))
        assert bool(cluster.events(RingRepaired)) != cluster.broker_is_up
        assert all(w.state.log.step == STEPS for w in workers if w.outcome == "done")


# -------------------------------------------------------------- Mismatches in redundant computation


def differs(
    workers: str, *, since: int = 0, times: int | None = None, **digests: int | str
) -> Callable[[], Tamper]:
    """These workers report other digests from a step on.

    By default, each gradient digest is a new one.
    """

    def create() -> Tamper:
        calls = itertools.count()

        def tamper(worker: str, event: ev.SlotAudited) -> ev.SlotAudited:
            if worker not in workers or event.step < since:
                return event
            call = next(calls)
            if times is not None and call >= times:
                return event
            return msgspec.structs.replace(event, **(digests or {"gradient": 100 + call}))

        return tamper

    return create


ALWAYS, ONCE = differs("abcd"), differs("b", since=2, times=1)
ONE_PROCESS, HALF_OF_THE_PROCESSES = differs("b", gradient=7), differs("cd", gradient=7)
OTHER_DATA, SKIPPED = (
    differs("b", since=4, batch=7),
    differs("b", since=4, gradient=NO_GRADIENT, caught="MemoryError"),
)

MISMATCHES = {
    # Whether gradients are exact, the differences, the errors by worker, and whether the run is
    # marked as inexact.
    "no mismatch": (False, [], {}, False),
    "always": (False, [ALWAYS], {}, True),
    "once": (False, [ONCE], {}, True),
    "one process": (False, [ONE_PROCESS], {}, True),
    "half of the processes": (False, [HALF_OF_THE_PROCESSES], {}, True),
    "other data after the run was marked": (
        False,
        [ALWAYS, OTHER_DATA],
        {"b": "RefusedByJob"},
        True,
    ),
    "skipped slot after the run was marked": (False, [ALWAYS, SKIPPED], {"b": "UsageError"}, True),
    "always, with exact gradients": (True, [ALWAYS], {}, True),
    "once, with exact gradients": (True, [ONCE], {"b": "RefusedByJob"}, False),
    "one process, with exact gradients": (True, [ONE_PROCESS], {"b": "RefusedByJob"}, False),
}


@pytest.mark.parametrize("name", MISMATCHES)
def test_cluster_handles_mismatch_in_redundant_computation(name: str) -> None:
    exact, differences, errors, marked = MISMATCHES[name]
    for seed in range(3):
        tampers = [create() for create in differences]

        def tamper(
            worker: str, event: ev.SlotAudited, tampers: list[Tamper] = tampers
        ) -> ev.SlotAudited:
            for one in tampers:
                event = one(worker, event)
            return event

        cluster = Cluster("abcd", seed, exact_gradients=exact, tamper=tamper)
        cluster.finish()
        assert {
            w.name: w.outcome for w in cluster.workers.values() if w.outcome != "done"
        } == errors, cluster
        assert {event.worker for event in cluster.events(WorkerDiverged)} <= errors.keys()
        assert bool(cluster.events(RingBroken)) <= bool(errors)
        reports = [event.difference for event in cluster.events(JobInexact)]
        assert ["use_deterministic_algorithms" in report for report in reports] == (
            [not exact] if marked else []
        )
