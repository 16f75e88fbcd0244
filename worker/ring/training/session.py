"""The session that implements a ``Ring``.

It holds the tracked objects and the broker connection.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator

from reknit import telemetry
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.bus.bus_thread import BusThread
from reknit.checkpoint.storage import CHECKPOINT_DIR_HINT
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.process import current_session
from reknit.worker.process.current_session import BROKER_TIMEOUT
from reknit.worker.process.failure import Left, failure
from reknit.worker.process.lease_loops import LeaseLoops
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import Accumulation
from reknit.worker.ring.protocol.verification import Diverged
from reknit.worker.ring.replica.merge_rules import Merge
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.event_sink import BusEventSink, EventSink
from reknit.worker.state.api import State, enter_ring_mode

from .evaluation import Evaluator
from .loop_builder import LoopBuilder
from .step_api import Step
from .step_loop import StepLoop

_FLUSH_TIMEOUT = 5.0

ONE_TRAINING_PER_RUN = (
    "a run can train only once, because a replacement worker would start with the first training "
    "loop. Use one job for each fold or stage, and pass it as an argument: reknit run --ring "
    "--job fold$fold train.py $fold"
)


class Session:
    """The state of a process from ``reknit.join()`` to the end of its ``with`` block.

    The constructor connects to the broker, and `run` registers the worker and starts training, at
    most once. At the end of the block, ``Ring`` calls `leave_loop` after a normal exit or
    `handle_failure` after an error of the script, and then always `close`.

    Args:
        context: The worker's configuration from its agent, or None for a single worker without a
            launcher.
        state: The script's ``State``, or None if it has joined without one.

    Attributes:
        slots: The number of slots that overrides the script's argument, or 0.
        loop, evaluator: These exist once the script has called ``Ring.steps``.
    """

    def __init__(self, context: WorkerContext | None, state: State | None = None) -> None:
        self.context = context or _standalone_context()
        if state is not None and self.context.checkpoint_fault:
            raise UsageError(self.context.checkpoint_fault, hint=CHECKPOINT_DIR_HINT)
        self.slots = self.context.slots
        self.run_name = _run_name(context)
        self.state = state
        self.tracked = Tracked() if state is None else Tracked(enter_ring_mode(state))
        self.loop: StepLoop | None = None
        self.evaluator: Evaluator | None = None
        self.bus: BusThread | None = None
        # Why `drain` was called, or None. `run` repeats a request that preceded training.
        self.leave_reason: str | None = None
        self.leases = LeaseLoops()
        self._reported_error: BaseException | None = None
        self._sink: EventSink = EventSink()
        if context is not None:
            self._connect(context)

    def _connect(self, context: WorkerContext) -> None:
        """Set up telemetry and connect to the broker."""
        started = time.time_ns()
        telemetry.setup(
            "reknit-worker",
            instance=context.worker,
            job=context.job,
            run=context.run,
            node=context.node,
            worker=context.worker,
        )
        telemetry.add(context.trace, "worker.start", context.asked_at or started, started)
        self.bus = BusThread(context.endpoint, context.worker)
        self.bus.start(timeout=BROKER_TIMEOUT)
        self._sink = BusEventSink(self.bus, context, join_start=started)

    @property
    def members(self) -> tuple[str, ...]:
        """The current workers in ring order. This is empty before the first step."""
        if self.loop is None:
            return ()
        return self.loop.job.members

    @property
    def generation(self) -> int:
        """The generation of the current ring, or 0 before the first step."""
        if self.loop is None:
            return 0
        return self.loop.driver.state.generation

    @property
    def main_worker(self) -> str | None:
        """The ID of the main process, which is the first worker in the ring.

        If the run was ended with ``break``, only the workers that ended it qualify.
        """
        if self.loop is None:
            return None
        ended_by = self.loop.driver.state.ended_by
        for worker in self.members:
            if not ended_by or worker in ended_by:
                return worker
        return None

    def merge(self, name: str, how: str | Merge) -> None:
        """Declare how to combine a module buffer across micro-batches.

        This implements :meth:`Ring.merge`.
        """
        if self.loop is not None:
            raise UsageError(
                "ring.merge must be called before ring.steps",
                hint="call it before the training loop",
            )
        self.tracked.refresh()
        self.tracked.set_merge_rule(name, how)

    def run(
        self, batches: Batches, *, done: int, block_size: int, accumulation: Accumulation
    ) -> Iterator[Step]:
        """Start training, and return an iterator over the steps.

        This implements :meth:`Ring.steps`.
        """
        if not 0 <= done <= batches.schedule.steps:
            raise UsageError(
                f"done must be between 0 and the run's total of {batches.schedule.steps} steps, "
                f"got done={done}",
                hint="set done to the number of completed steps, or increase epochs",
            )
        if type(block_size) is not int or block_size < 1:
            raise UsageError(
                f"block_size must be a positive integer, got {block_size!r}",
                hint=(
                    "pass the number of micro-batches that each worker usually computes in a "
                    "step, or omit block_size"
                ),
            )
        if self.loop is not None:
            raise UnsupportedInRingMode(
                "ring.steps was called a second time", hint=ONE_TRAINING_PER_RUN
            )
        if self.state is None:
            raise UsageError(
                "ring.steps needs the training state, but reknit.join was called without it",
                hint=(
                    "write `state = reknit.State(model=model, optimizer=optimizer)` and "
                    "`reknit.join(state)`"
                ),
            )
        self.tracked.refresh()
        if not self.tracked.modules:
            raise UsageError(
                "the State has no module to train",
                hint="assign it before ring.steps: state.model = model",
            )

        builder = LoopBuilder(
            context=self.context,
            bus=self.bus,
            sink=self._sink,
            tracked=self.tracked,
            batches=batches,
            accumulation=accumulation,
            block_size=block_size,
        )
        self.loop = builder.build(done)
        self.tracked.start_training()
        self.evaluator = Evaluator(self.loop)
        current_session.mark_training_started()
        self.loop.job.start()
        # `drain` could not forward a request that arrived before the loop existed.
        if self.leave_reason is not None:
            self.loop.job.request_leave(self.leave_reason)
        return self.loop.steps()

    def handle_failure(self, error: BaseException) -> None:
        """Publish the script's exception once, and discard the state if it has diverged."""
        if self._reported_error is error:
            return
        self._reported_error = error

        if self.loop is None:
            event = failure(error, worker=self.context.worker, incarnation=self.context.incarnation)
        else:
            if isinstance(error, Diverged):
                self.loop.discard_diverged_state()
            event = self.loop.describe_failure(error)
        self._sink.post(event)

    def drain(self, reason: str) -> None:
        """Make this worker leave the job after the current step or shard.

        This can be called from a signal handler.

        Raises:
            Left: If the script is neither training nor processing a shard.
        """
        self.leave_reason = reason or "the worker was drained"
        if self.loop is not None:
            # The interrupted code may hold the locks that the request needs.
            request = self.loop.job.request_leave
            threading.Thread(
                target=request, args=(self.leave_reason,), name="drain", daemon=True
            ).start()
        elif not self.leases.is_running:
            raise Left(self.leave_reason)

    def leave_loop(self) -> None:
        """End this worker's part in the run gracefully. See :meth:`StepLoop.leave_loop`."""
        if self.loop is not None:
            self.loop.leave_loop(self.leave_reason)

    def finish_if_loop_was_left(self) -> None:
        """After a ``break`` in the training loop, agree with the peers whether the run ends."""
        if self.loop is not None and self.loop.left_early and sys.exception() is None:
            self.leave_loop()

    def close(self, *, failed: bool) -> None:
        """End the session.

        After a failure, the session stays current and its bus stays open, because the script may
        still raise a different exception outside the ``with`` block. ``process_main`` reports the
        exception that ends the script through this session, and then closes the bus.
        """
        if self.loop is not None:
            self.loop.close()
            self.tracked.end_training()
            is_leaving = self.leave_reason is not None or self.loop.driver.state.stopping
            if is_leaving and not failed:
                current_session.mark_left()

        self.leases.release_shards()
        self._sink.close()
        if failed and self.bus is not None:
            return
        current_session.set_current(None)
        if self.bus is not None:
            self.bus.close(_FLUSH_TIMEOUT)
            telemetry.flush()


def _run_name(context: WorkerContext | None) -> str:
    if context is None:
        return time.strftime("%Y%m%d-%H%M%S")
    return context.first_run or context.run


def _standalone_context() -> WorkerContext:
    """Return the configuration of a single worker that runs without a launcher."""
    verify = os.environ.get("REKNIT_VERIFY_WEIGHTS", "").strip().lower()
    return WorkerContext(
        endpoint=Endpoint(url=""),
        job="solo",
        run="solo",
        node="solo",
        worker="solo",
        incarnation=1,
        verify_weights=verify not in {"0", "false", "no", "off"},
        transport=os.environ.get("REKNIT_TRANSPORT", "").strip() or "tcp",
    )
