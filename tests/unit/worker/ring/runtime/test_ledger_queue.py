"""Tests for the queue of sample ledger records that the event log has not stored yet."""

import random
import threading
from types import SimpleNamespace

from nats.aio.client import DEFAULT_MAX_PAYLOAD_SIZE

from reknit._utils import msgpack_codec
from reknit.bus.envelope import encode_event
from reknit.events import OrderDrawn, Range, StepsCommitted
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision
from reknit.worker.ring.runtime import ledger_queue
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue, QueuedCommit
from reknit.worker.ring.runtime.ring_thread import RingThread


def test_joining_worker_publishes_unstored_orders() -> None:
    log: list[StepsCommitted] = []
    sink = SimpleNamespace(publish_record=lambda record, _stored: log.append(record))
    member, joining, owners = (
        LedgerQueue("r", 1, sink),
        LedgerQueue("r", 1, sink),
        (Range(worker="a", first=0, end=1),),
    )
    for step in range(4):
        member.add_order(
            step,
            OrderDrawn(run="r", epoch=step, worker="a", digest=1, batches=1, samples=1, distinct=1),
        )
    for step in range(3):
        member.add(
            QueuedCommit(Committed(step, 1, owners, StepDecision(owners=owners), 0, 0), None),
            publish=False,
        )
    member.mark_stored(0)
    joining.merge(member.export())
    joining.flush()
    assert [(one.first, one.last, [order.epoch for order in one.orders]) for one in log] == [
        (1, 2, [1, 2])
    ]


def test_queue_covers_only_stored_and_queued_steps() -> None:
    queue, owners = LedgerQueue("r", 1, SimpleNamespace()), (Range(worker="a", first=0, end=1),)
    for step in (3, 4):
        queue.add(
            QueuedCommit(Committed(step, 1, owners, StepDecision(owners=owners), 0, 0), None),
            publish=False,
        )
    assert (queue.covers(3, 5), queue.covers(0, 5), queue.covers(3, 6)) == (True, False, False)
    queue.mark_stored(2)
    assert queue.covers(0, 5)


def test_queue_covers_no_steps_when_a_stored_record_was_invalid() -> None:
    queue, owners = LedgerQueue("r", 2, SimpleNamespace()), (Range(worker="a", first=0, end=1),)
    queue.add(
        QueuedCommit(Committed(0, 1, owners, StepDecision(owners=owners), 0, 0), None),
        publish=False,
    )
    queue.mark_stored(0)
    assert not queue.covers(0, 1)


def test_committed_step_keeps_the_field_names_that_checkpoints_store() -> None:
    decision = StepDecision((), left_loop=frozenset("a"), ends_run=True, accumulates=True)
    stored = msgpack_codec.unpack(msgpack_codec.encode(Committed(3, 1, (), decision, 0, 0)))
    assert list(stored) == [
        "step",
        "generation",
        "owners",
        "settled",
        "chain",
        "computed_again",
        "dead",
    ]
    assert list(stored["settled"]) == ["owners", "away", "over", "goes_on"]


def test_acknowledgment_from_before_a_rewind_keeps_the_repeated_step() -> None:
    acknowledgments = []
    sink = SimpleNamespace(publish_record=lambda _, on_stored: acknowledgments.append(on_stored))
    queue = LedgerQueue("r", 1, sink)
    owners = (Range(worker="a", first=0, end=1),)
    decision = StepDecision(owners=owners)
    queue.add(QueuedCommit(Committed(5, 1, owners, decision, 0, 0), None), publish=False)
    queue.flush()
    queue.rewind(3)
    queue.add(QueuedCommit(Committed(3, 2, owners, decision, 0, 0), None), publish=False)

    acknowledgments[0]()
    assert not queue.empty

    queue.flush()
    acknowledgments[1]()
    assert queue.empty


def test_rewind_during_a_flush_keeps_the_repeated_step() -> None:
    owners = (Range(worker="a", first=0, end=1),)

    def add(step: int, generation: int) -> None:
        commit = Committed(step, generation, owners, StepDecision(owners=owners), 0, 0)
        queue.add(QueuedCommit(commit, None), publish=False)

    def publish_record(event, on_stored) -> None:
        if event.first == 5:
            queue.rewind(3)
            add(3, generation=3)
        on_stored()

    queue = LedgerQueue("r", 1, SimpleNamespace(publish_record=publish_record))
    add(5, generation=1)
    add(6, generation=2)
    queue.flush()
    assert not queue.empty


def test_backlog_of_a_long_outage_fits_the_message_limit() -> None:
    events: list[StepsCommitted] = []
    sink = SimpleNamespace(publish_record=lambda event, _stored: events.append(event))
    queue = LedgerQueue("r", 1, sink)
    owners = (Range(worker="a", first=0, end=1),)
    decision = StepDecision(owners=owners)
    rng = random.Random(0)
    steps = range(DEFAULT_MAX_PAYLOAD_SIZE // 8)  # The hashes alone fill one message.
    for step in steps:
        commit = Committed(step, 1, owners, decision, rng.getrandbits(64), 0)
        queue.add(QueuedCommit(commit, None), publish=False)
    queue.flush()

    messages = [encode_event("j", event, source="a", id=None, trace="") for event in events]
    assert max(len(message.data) for message in messages) < DEFAULT_MAX_PAYLOAD_SIZE
    assert [step for event in events for step in range(event.first, event.last + 1)] == list(steps)


def test_flush_before_exit_holds_the_driver_lock() -> None:
    """Otherwise a later record can overtake it, whose acknowledgment covers unstored steps."""
    lock = threading.Lock()
    was_locked: list[bool] = []
    sink = SimpleNamespace(publish_record=lambda *_: was_locked.append(lock.locked()))
    queue = LedgerQueue("r", 1, sink)
    owners = (Range(worker="a", first=0, end=1),)
    commit = Committed(0, 1, owners, StepDecision(owners=owners), 0, 0)
    queue.add(QueuedCommit(commit, None), publish=False)
    driver = SimpleNamespace(ledger=queue, lock=lock, wait_until=lambda *_: None)
    thread = SimpleNamespace(_driver=driver, links=SimpleNamespace(following=None))

    RingThread.hand_over(thread, timeout=0.0)

    assert was_locked == [True]


def test_records_are_batched_when_the_broker_acknowledges_nothing(monkeypatch) -> None:
    monkeypatch.setattr(ledger_queue, "_FLUSH_INTERVAL", float("inf"))
    monkeypatch.setattr(ledger_queue, "_FLUSH_RECORDS", 3)
    events: list[StepsCommitted] = []
    sink = SimpleNamespace(publish_record=lambda event, _stored: events.append(event))
    queue = LedgerQueue("r", 1, sink)
    owners = (Range(worker="a", first=0, end=1),)
    for step in range(10, 17):
        commit = Committed(step, 1, owners, StepDecision(owners=owners), 0, 0)
        queue.add(QueuedCommit(commit, None), publish=True)

    assert [(event.first, event.last) for event in events] == [(10, 12), (13, 15)]
