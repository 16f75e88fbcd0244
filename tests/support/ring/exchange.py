"""What the two threads of a pretend worker share."""

from __future__ import annotations

import types
from collections.abc import Callable

from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.collective.pieces import Section, Shape
from reknit.worker.ring.event_sink import Outlet
from reknit.worker.ring.thread_exchange import Exchange

SECRET = "secret"


def exchange(
    worker: str,
    shape: Shape = Shape((Section("f4", 0, 8),)),  # noqa: B008 - frozen
    *,
    outlet: Outlet | None = None,
    slots: int = 1,
    total: int = 1_000_000,
    used: Callable[[int], int] | None = None,
    **told: object,
) -> Exchange:
    """`used`: how many slots of a step hold samples, if not all; `told`: what else its context says."""
    course = types.SimpleNamespace(slots=slots, steps=total, used=used or (lambda _step: slots))
    return Exchange(context(worker, **told), outlet or Outlet(), course, shape)


def context(worker: str, **told: object) -> WorkerContext:
    """Of a worker on a node of its own."""
    values = {"job": "job", "run": "run", "node": worker, "incarnation": 1, "secret": SECRET} | told
    return WorkerContext(endpoint=Endpoint(url="nats://nowhere"), worker=worker, **values)
