"""Tests for the records of committed steps that the event log has not stored yet."""

from __future__ import annotations

import contextlib
import math
import random
import threading
from types import SimpleNamespace

import pytest
from nats.aio.client import DEFAULT_MAX_PAYLOAD_SIZE

from harness.waiting import until
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized
from reknit.bus.envelope import encode_event
from reknit.events import OrderDrawn, Range
from reknit.worker.ring.agreement import Commit, Proposal
from reknit.worker.ring.job.job import Job
from reknit.worker.ring.job.ledger import Ledger
from support.ring.links import context_of

OWNERS = (Range(worker="w0", first=0, end=1),)
FLUSH_INTERVAL = "reknit.worker.ring.job.ledger._FLUSH_INTERVAL"


@pytest.fixture
def create():
    """Provide a function that creates a ledger. Only that of worker 0 flushes by itself."""
    with contextlib.ExitStack() as stack:

        def create_ledger(publish=None, *, worker: int = 1, slots: int = 1) -> Ledger:
            bus = SimpleNamespace(publish=lambda _job, event, **_: publish(event))
            ledger = Ledger(Job(context_of(worker), bus), slots)
            return stack.enter_context(contextlib.closing(ledger))

        yield create_ledger


def add(ledger: Ledger, step: int, *, generation: int = 1, stored: int = -1, **fields) -> None:
    proposal = Proposal(ledger_stored=stored)
    ledger.add(Commit(step, generation, OWNERS, OWNERS, proposal, **fields), None)


def flush_until(ledger: Ledger, step: int) -> None:
    ledger.flush()
    until(lambda: ledger.last_stored_step == step, f"step {step} is stored")


def test_joining_worker_publishes_unstored_orders(create) -> None:
    events = []
    member, joining = create(), create(events.append)
    for step in range(3):
        member.order = OrderDrawn(
            run="run", epoch=step, worker="w0", digest=1, batches=1, samples=1, distinct=1
        )
        add(member, step, stored=step - 2)
    joining.merge(member.export())
    flush_until(joining, 2)
    (event,) = events
    assert (event.first, event.last, [order.epoch for order in event.orders]) == (1, 2, [1, 2])


def test_ledger_covers_only_stored_and_kept_steps(create) -> None:
    ledger = create()
    add(ledger, 3)
    add(ledger, 4)
    assert (ledger.covers(3, 5), ledger.covers(0, 5), ledger.covers(3, 6)) == (True, False, False)
    add(ledger, 5, stored=2)
    assert ledger.covers(0, 5)


def test_ledger_covers_no_steps_when_a_stored_record_was_invalid(create) -> None:
    ledger = create(slots=2)
    add(ledger, 0)
    add(ledger, 1, stored=0)
    assert not ledger.covers(0, 1)


def test_acknowledgment_from_before_a_rewind_keeps_the_repeated_step(create) -> None:
    rewound = threading.Event()
    ledger = create(lambda _: rewound.wait())
    add(ledger, 5)
    ledger.flush()
    ledger.rewind(3)
    rewound.set()
    add(ledger, 3, generation=2)
    flush_until(ledger, 3)


@pytest.mark.slow
def test_backlog_of_a_long_outage_fits_the_message_limit(create) -> None:
    events = []
    ledger = create(events.append)
    rng = random.Random(0)
    steps = range(DEFAULT_MAX_PAYLOAD_SIZE // 8)  # The hashes alone fill one message.
    for step in steps:
        add(ledger, step, chain=rng.getrandbits(64))
    flush_until(ledger, steps[-1])

    messages = [encode_event("j", event, source="a", id=None, trace="") for event in events]
    assert max(len(message.data) for message in messages) < DEFAULT_MAX_PAYLOAD_SIZE
    assert [step for event in events for step in range(event.first, event.last + 1)] == list(steps)


def test_records_are_sent_once_while_the_broker_acknowledges_nothing(create, monkeypatch) -> None:
    monkeypatch.setattr(FLUSH_INTERVAL, math.inf)
    events = []
    online = threading.Event()
    ledger = create(lambda event: online.wait() and events.append(event), worker=0)
    for step in range(10, 17):
        add(ledger, step, checkpoint=step % 3 == 0)
    online.set()
    flush_until(ledger, 16)
    assert [(event.first, event.last) for event in events] == [(10, 12), (13, 15), (16, 16)]


@pytest.mark.parametrize("error", [ReknitError, Unauthorized, ControlPlaneUnreachable])
def test_failed_record_is_retried_before_the_next_record(create, monkeypatch, error) -> None:
    monkeypatch.setattr(FLUSH_INTERVAL, 0.0)
    attempts = []

    def publish(event) -> None:
        attempts.append(event.first)
        if len(attempts) == 1:
            raise error("not stored")

    ledger = create(publish, worker=0)
    add(ledger, 0)
    add(ledger, 1)
    flush_until(ledger, 1)
    assert attempts == [0, 0, 1]


def test_age_of_a_record_includes_a_later_recovery(create, monkeypatch) -> None:
    events = []
    ledger = create(events.append)
    for step, now in enumerate([10.0, 16.0]):
        clock = SimpleNamespace(monotonic=lambda now=now: now)
        monkeypatch.setattr("reknit.worker.ring.job.ledger.time", clock)
        add(ledger, step, generation=step + 1)
    flush_until(ledger, 1)
    assert [event.age for event in events] == [6.0, 0.0]
