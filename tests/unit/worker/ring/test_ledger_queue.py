"""An epoch's order reaches the log with its first step, whoever is left to publish that."""

from types import SimpleNamespace

from reknit.events import OrderDrawn, Range, StepsCommitted
from reknit.worker.collective.step_agreement import Committed, Settled
from reknit.worker.ring.ledger_queue import LedgerQueue, Record


def test_a_newcomer_publishes_the_orders_that_were_not_stored() -> None:
    log: list[StepsCommitted] = []
    sink = SimpleNamespace(store=lambda record, _stored: log.append(record))
    member, newcomer, owners = (
        LedgerQueue("r", 1, sink),
        LedgerQueue("r", 1, sink),
        (Range(worker="a", first=0, end=1),),
    )
    for step in range(4):
        member.add_order(step, OrderDrawn(run="r", epoch=step, worker="a", digest=1, batches=1, samples=1, distinct=1))
    for step in range(3):
        member.add(Record(Committed(step, 1, owners, Settled(owners=owners), 0, 0), None), publish=False)
    member.mark_stored(0)
    newcomer.merge(member.export())
    newcomer.flush()
    assert [(one.first, one.last, [order.epoch for order in one.orders]) for one in log] == [(1, 2, [1, 2])]
