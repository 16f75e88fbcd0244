"""How long a worker says that it computes a slot."""

from __future__ import annotations

from reknit.events import Terms
from reknit.sampling.sample_order import course_of
from reknit.worker.ring.heartbeat import HeartbeatMeter
from support.ring.exchange import exchange


def test_the_first_slot_does_not_tell_how_fast_it_is() -> None:
    course = course_of(Terms(slots=4, micro_batch=2, samples=100, epochs=1, seed=0))
    gauge = HeartbeatMeter(exchange("w", slots=4), course)

    def after(*slots: float) -> float:
        for seconds in slots:
            gauge.record_slot(seconds)
        return round(gauge.heartbeat().compute_seconds, 6)

    assert after(9.0) == 9.0  # better than nothing
    assert after(0.1) == 0.1
    assert after(0.3, 0.2) == 0.2
