"""Factories for the ring driver and context of a fake worker."""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any

from reknit.worker.reduction.flat_layout import Section, Shape
from reknit.worker.ring.collective.shared_buffers import SharedBuffers
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.event_sink import EventSink

from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.ring.protocol import events as ev

SECRET = "secret"


def exchange(
    worker: str,
    shape: Shape = Shape((Section("f4", 0, 8),)),  # noqa: B008 - frozen
    *,
    sink: EventSink | None = None,
    slots: int = 1,
    total: int = 1_000_000,
    used: Callable[[int], int] | None = None,
    evaluate_loss: Callable[[Result], float | None] = lambda _result: None,
    shared: SharedBuffers | None = None,
    **overrides: object,
) -> RingDriver:
    """Create a ring driver for a fake worker.

    `used` returns the number of non-empty slots in a step (default: all). Other keywords override
    fields of the worker context.
    """
    schedule = types.SimpleNamespace(
        slots=slots, steps=total, used_slots=used or (lambda _step: slots)
    )
    return RingDriver(
        context(worker, **overrides),
        sink or EventSink(),
        schedule,
        shape,
        evaluate_loss=evaluate_loss,
        shared=shared,
    )


def intercept(
    driver: RingDriver,
    kind: type[ev.ProtocolEvent],
    before: Callable[[Any], ev.ProtocolEvent | None],
) -> None:
    """Call `before` with each event of this type before the protocol receives it.

    It may return a replacement.
    """
    send = driver.handle_event
    driver.handle_event = lambda event: send(
        (before(event) or event) if isinstance(event, kind) else event
    )


def context(worker: str, **overrides: object) -> WorkerContext:
    """Create the context of a worker that has its own node."""
    values = {
        "job": "job",
        "run": "run",
        "node": worker,
        "incarnation": 1,
        "secret": SECRET,
    } | overrides
    return WorkerContext(endpoint=Endpoint(url="nats://nowhere"), worker=worker, **values)
