"""What a new worker is told: the order that the forkserver carries out."""

from __future__ import annotations

import time

from reknit.config.child_process_env import AgentContext, WorkerContext, of_run, to_env
from reknit.worker.agent.decision.actions import Fork
from reknit.worker.process.liveness_lock import Lifeline
from reknit.worker.process.order import Order


def order_of(
    mine: AgentContext,
    action: Fork,
    incarnation: int,
    *,
    threads: int,
    line: Lifeline | None,
    sources: str = "",  # where the script is kept as it was when the run began
    trace: str = "",  # traceparent of its coming
    memory: tuple[str, ...] = (),  # files for copies of the state
) -> Order:
    """Return the order for a worker."""
    context = WorkerContext(
        **of_run(mine) | {"endpoint": mine.endpoint.acting_as("worker", mine.job, action.worker)},
        worker=action.worker,
        incarnation=incarnation,
        attempt=action.attempt,
        sources=sources,
        trace=trace,
        asked_at=time.time_ns(),
        memory=memory,
    )
    return Order(
        action.worker,
        to_env(context),
        mine.script,
        mine.args,
        mine.module,
        threads,
        line,
        behind=action.behind,
    )
