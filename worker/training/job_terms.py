"""What a worker tells of itself to be let in: the terms of its run, which must be the same on all workers."""

from __future__ import annotations

import dataclasses
import os

from reknit.bus.bus_thread import BusThread
from reknit.events import Content, Terms, WorkerRegistered
from reknit.worker.data import dataset_fingerprint
from reknit.worker.data.batches import Batches
from reknit.worker.process import packages_to_preload
from reknit.worker.ring.driver import RingDriver
from reknit.worker.state.tracked import Tracked

from . import numeric_contract
from .evaluation.evaluation import untouched


class Registration:
    """Said before the first step, and again each time a world was made without this worker although it lives."""

    def __init__(
        self, shared: RingDriver, tracked: Tracked, batches: Batches, bus: BusThread | None, rounds: dict[int, int]
    ) -> None:
        context = shared.context
        self._rounds = rounds
        self._shared, self._tracked, self._batches, self._bus = shared, tracked, batches, bus
        self._code = packages_to_preload.keep_with_script(context.sources) if context.sources else {}
        self._content = Content()
        if bus is not None and context.verify_weights:
            with untouched(tracked):
                self._content = batches.content(
                    dataset_fingerprint.AGAIN if context.attempt else dataset_fingerprint.SECONDS
                )

    def send(self, held: int, address: str) -> None:
        """Register; `held`: the last step whose result this worker has, `address`: where peers reach it."""
        context, course = self._shared.context, self._batches.course
        terms = self._shared.terms = Terms(
            **dataclasses.asdict(course),
            drawn=self._batches.first_order,
            accumulate=self._rounds,
            parameters=self._tracked.signature(),
            numerics=numeric_contract.contract(p for _, p in self._tracked.parameters()),
            verify=context.verify_weights,
            transport=context.transport,
            content=self._content,
            code=self._code,
        )
        self._shared.sink.post(
            WorkerRegistered(
                worker=context.worker,
                incarnation=self._shared.state.incarnation,
                node=context.node,
                run=context.run,
                pid=os.getpid(),
                address=address,
                terms=terms,
                has_state_of=held,
                client_id=self._bus.client_id if self._bus else 0,
            )
        )
