"""An epoch's order reaches the log with its first step, whoever is left to publish that."""

from types import SimpleNamespace
from typing import Any

from reknit.events import OrderDrawn, Range, StepsCommitted
from reknit.worker.collective.resend_result import Committed
from reknit.worker.collective.step_agreement import Settled
from reknit.worker.ring.ledger_queue import Pending, Record


def test_a_newcomer_publishes_the_orders_that_were_not_stored() -> None:
    log: list[StepsCommitted] = []
    outlet = SimpleNamespace(store=lambda record, _stored: log.append(record))
    shared: Any = SimpleNamespace(context=SimpleNamespace(run="r"), slots=1, outlet=outlet)
    member, newcomer, owners = Pending(shared), Pending(shared), (Range(worker="a", first=0, end=1),)
    for step in range(4):
        member.drew(step, OrderDrawn(run="r", epoch=step, worker="a", digest=1, batches=1, samples=1, distinct=1))
    for step in range(3):
        member.add(Record(Committed(step, 1, owners, Settled(owners=owners), 0, 0), None), publish=False)
    member.known(0)
    newcomer.take_over(member.export())
    newcomer.flush()
    assert [(one.first, one.last, [order.epoch for order in one.orders]) for one in log] == [(1, 2, [1, 2])]
