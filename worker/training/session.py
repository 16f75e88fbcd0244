"""A script's session: what is tracked, the run, and the way to the bus; one session a process."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.runtime import telemetry
from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.worker.data.batches import Batches
from reknit.worker.process.failure import Left, failure
from reknit.worker.ring.event_sink import BusEventSink, EventSink
from reknit.worker.ring.verification import Diverged
from reknit.worker.state.tracked import Merge, Tracked

from . import current_session
from .gradient.multi_round_steps import Accumulation
from .run_parts import drain_soon
from .step_api import Step
from .training_loop import Run

_FLUSH = 5.0
_BROKER_PATIENCE = 600.0
"""Seconds that a worker which starts while the broker is away waits for it: those that train go on meanwhile, and
nobody could let it in."""


ONE_TRAINING = (
    "a run trains once: a worker that is replaced in the second training would begin with the first. Give each its own "
    "run: take the fold (or stage) from the arguments, and for fold in 0 1 2: reknit run --job fold$fold train.py $fold"
)


def _alone() -> WorkerContext:
    """The context of a world of one; without a launcher nobody has read the settings."""
    said = os.environ.get("REKNIT_VERIFY_WEIGHTS", "").strip().lower()
    return WorkerContext(
        endpoint=Endpoint(url=""),
        job="solo",
        run="solo",
        node="solo",
        worker="solo",
        incarnation=1,
        verify_weights=said not in {"0", "false", "no", "off"},
        transport=os.environ.get("REKNIT_TRANSPORT", "").strip() or "tcp",
    )


class Session:
    """What `join` makes; the process's `current_session`."""

    def __init__(self, context: WorkerContext | None) -> None:
        self.context = context or _alone()  # what the agent said, or that of a world of one
        self.slots = self.context.slots  # of a step, whatever the script says; 0: as it says
        self.tracked = Tracked()  # the tracked objects
        self.running: Run | None = None  # the run, from `ring.steps` on
        self.run_name = self.context.first_run or self.context.run
        if context is None:
            self.run_name = time.strftime("%Y%m%d-%H%M%S")
        self.leaving = ""  # why this worker is to leave, "" while it is not
        self.at_work = 0  # loops over leased shards that go on: they look at `leaving` between two of them
        self.give_back: Callable[[], None] | None = None  # says that the last such loop was left
        self._told: BaseException | None = None
        self.bus: BusThread | None = None  # None in a world of one
        self._sink: EventSink = EventSink()
        if context is not None:
            began = time.time_ns()
            telemetry.setup(
                "reknit-worker",
                instance=context.worker,
                job=context.job,
                run=context.run,
                node=context.node,
                worker=context.worker,
            )
            telemetry.add(context.trace, "worker.start", context.asked_at or began, began)
            self.bus = BusThread(context.endpoint, context.worker)
            self.bus.start(timeout=_BROKER_PATIENCE)
            self._sink = BusEventSink(self.bus, context, join_start=began)

    @property
    def members(self) -> tuple[str, ...]:
        """Workers of the newest running world, in ring order, less the dead that its ring is closed over."""
        if self.running is None:
            return ()
        return self.running.hearing.members if self.bus is not None else (self.context.worker,)

    @property
    def lead(self) -> str:
        """The first of them; where scripts have ended the run by a `break`, the first of those that did."""
        by = self.running.shared.state.ended_by if self.running is not None else frozenset()
        return next((worker for worker in self.members if not by or worker in by), "")

    @property
    def slot(self) -> int:
        """Slot that is being computed, -1 between two."""
        return self.running.slots.slot if self.running is not None else -1

    def track(self, **objects: Any) -> None:
        """See `Ring.track`."""
        if self.running is not None:
            raise UsageError("ring.track must come before ring.steps", hint="track everything first, then run steps")
        self.tracked.add(**objects)

    def merge(self, name: str, how: str | Merge) -> None:
        """See `Ring.merge`."""
        if self.running is not None:
            raise UsageError("ring.merge must come before ring.steps", hint="say it right after ring.track")
        self.tracked.merge(name, how)

    def run(
        self,
        batches: Batches,
        *,
        done: int = 0,
        accumulation: Accumulation | None = None,
    ) -> Iterator[Step]:
        """See `Ring.steps`."""
        if not 0 <= done <= batches.course.steps:
            raise UsageError(
                f"{done} steps are done, of {batches.course.steps} in the run",
                hint="say more epochs, or another `done`",
            )
        if self.running is not None:
            raise UnsupportedInRingMode("ring.steps was called a second time", hint=ONE_TRAINING)
        if not self.tracked.modules:
            raise UsageError("nothing to train is tracked", hint="call ring.track(model=model, optimizer=optimizer)")
        self.running = Run(
            *(self.context, self.tracked, batches),
            bus=self.bus,
            sink=self._sink,
            accumulation=accumulation,
        )
        current_session.begin_training()
        if done:
            self.running.go_on_from(done)
        self.running.start()
        if self.leaving:
            self.running.leave(self.leaving)
        return self.running.steps()

    def failed(self, error: BaseException) -> None:
        """Say that the script raised, once, and where it was; it goes on only to its end."""
        if self._told is error:
            return
        self._told, run = error, self.running
        if run is None:
            event = failure(error, worker=self.context.worker, incarnation=self.context.incarnation)
        else:
            if isinstance(error, Diverged):  # nobody knows since when: only a checkpoint was compared as a whole
                run.replica.saving.recent.clear()
            me, at = run.shared.state.incarnation, run.slots
            event = failure(
                error, worker=self.context.worker, incarnation=me, step=at.step, slot=at.slot, samples=at.samples
            )
        self._sink.post(event)

    def drain(self, reason: str) -> None:
        """Leave at the next step boundary; may be called in a signal handler.

        Raises:
            SystemExit: the script has not begun its steps: there is nothing to finish.
        """
        self.leaving = reason or "asked to leave"
        if self.running is None:
            if self.at_work:
                return
            raise Left(self.leaving)
        drain_soon(self.running, self.leaving)

    def left_loop(self) -> None:
        """The script has left the loop over the steps, and well: see `Ending.left_loop`."""
        if self.running is not None:
            self.running.ending.left_loop(self.leaving)

    def look_after_loop(self) -> None:
        """Before the script does something behind its loop: is the run over, and who is the lead then?"""
        if self.running is not None and self.running.broken_off and sys.exc_info()[0] is None:
            self.left_loop()

    def close(self, *, failed: bool) -> None:
        """End the session. After a failure a connection stays, so that the failure can be reported."""
        if self.running is not None:
            self.running.close()
            if not failed and (self.leaving or self.running.stopping):
                current_session.release()
        if self.give_back is not None:
            self.give_back()
        if isinstance(self._sink, BusEventSink):
            self._sink.close()
        if failed and self.bus is not None:
            return
        current_session.become(None)
        if self.bus is not None:
            self.bus.close(_FLUSH)
            telemetry.flush()
