"""An agent postpones a drain until the standbys are prepared, but never a signal."""

from __future__ import annotations

import signal

from reknit.events import DrainRequested, Event, Member, NodePrepared, NodeResizing, ResizePlanned
from reknit.worker.agent.decision.actions import Post, PrepareStandbys
from reknit.worker.agent.decision.decide import decide
from reknit.worker.agent.decision.inputs import EventReceived, Signaled, StandbysChecked, Ticked
from reknit.worker.agent.decision.resize import PREPARE_TIMEOUT
from reknit.worker.agent.decision.state import AgentConfig, AgentDecision, AgentState, RestartState
from reknit.worker.agent.decision.worker_record import WorkerRecord

MEMBERS = tuple(
    Member(worker=f"a-{index}", incarnation=1, node="a", pid=index + 1, address="")
    for index in range(2)
)
RECORDS = tuple(
    WorkerRecord(one.worker, "alive", incarnation=1, pid=one.pid, rank=one.pid - 1)
    for one in MEMBERS
)
TRAINING = AgentState(
    "a",
    "job",
    "run",
    AgentConfig(grace=30.0, evict_grace=30.0),
    RECORDS,
    "running",
    training_mode="restart",
    restart=RestartState(announced_members=MEMBERS, attempt_generation=3),
)
DEPENDENT = TRAINING.with_restart(depends_on_rank=True)
PLAN = ResizePlanned(run="run", generation=3, layout=(("a", 1), ("b", 2)))


def receive(state: AgentState, event: Event) -> AgentDecision:
    return decide(state, EventReceived(event, 10, 0.0))


def posted(decision: AgentDecision) -> list[Event]:
    return [action.event for action in decision.actions if isinstance(action, Post)]


def test_drain_waits_until_all_nodes_are_prepared() -> None:
    held = receive(DEPENDENT, DrainRequested(target="a-0"))
    assert posted(held) == [NodeResizing(node="a", run="run", generation=3, ranks=1)]
    planned = receive(held.state, PLAN)
    assert planned.actions == (PrepareStandbys(("a", "b", "b"), ("a-1",)),)
    assert decide(planned.state, StandbysChecked(1.0, True, False)).actions == ()
    prepared = decide(planned.state, StandbysChecked(2.0, True, True))
    assert posted(prepared) == [NodePrepared(node="a", run="run", generation=3, layout=PLAN.layout)]
    assert not prepared.state.restart.are_ranks_stopping
    assert receive(
        prepared.state, ResizePlanned(run="run", generation=3, layout=PLAN.layout, ready=True)
    ).state.restart.are_ranks_stopping


def test_drain_does_not_wait_for_a_plain_script_or_after_an_alert() -> None:
    assert receive(TRAINING, DrainRequested(target="a")).state.restart.are_ranks_stopping
    assert receive(
        DEPENDENT, DrainRequested(target="a", alert="straggler/1")
    ).state.restart.are_ranks_stopping


def test_signal_ends_the_wait() -> None:
    held = receive(DEPENDENT, DrainRequested(target="a", reason="preempted")).state
    stopped = decide(held, Signaled(signal.SIGTERM, 1.0)).state
    assert (stopped.restart.are_ranks_stopping, stopped.exit_reason) == (True, "drained: preempted")


def test_nothing_waits_forever() -> None:
    planned = receive(receive(DEPENDENT, DrainRequested(target="a-0")).state, PLAN).state
    late = decide(planned, Ticked(PREPARE_TIMEOUT, {}))
    assert [type(event) for event in posted(late)] == [NodePrepared]
    assert decide(late.state, Ticked(2 * PREPARE_TIMEOUT, {})).state.restart.are_ranks_stopping
