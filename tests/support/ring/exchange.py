"""What the two threads of a pretend worker share."""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any

from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.event_sink import EventSink
from reknit.worker.ring.tasks import Result

SECRET = "secret"


def exchange(
    worker: str,
    shape: Shape = Shape((Section("f4", 0, 8),)),  # noqa: B008 - frozen
    *,
    sink: EventSink | None = None,
    slots: int = 1,
    total: int = 1_000_000,
    used: Callable[[int], int] | None = None,
    loss_of: Callable[[Result], float | None] = lambda _result: None,
    **told: object,
) -> RingDriver:
    """`used`: how many slots of a step hold samples, if not all; `told`: what else its context says."""
    course = types.SimpleNamespace(slots=slots, steps=total, used=used or (lambda _step: slots))
    return RingDriver(context(worker, **told), sink or EventSink(), course, shape, loss_of=loss_of)


def intercept(driver: RingDriver, kind: type[ev.Event], before: Callable[[Any], ev.Event | None]) -> None:
    """Call `before` with each event of this type before the protocol receives it. It may return a replacement."""
    send = driver.send
    driver.send = lambda event: send((before(event) or event) if isinstance(event, kind) else event)


def context(worker: str, **told: object) -> WorkerContext:
    """Of a worker on a node of its own."""
    values = {"job": "job", "run": "run", "node": worker, "incarnation": 1, "secret": SECRET} | told
    return WorkerContext(endpoint=Endpoint(url="nats://nowhere"), worker=worker, **values)
