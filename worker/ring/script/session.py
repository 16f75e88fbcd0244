"""A ring worker's session: its connection to the job, and how it leaves or fails."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator

from msgspec.structs import asdict

from reknit import telemetry
from reknit._compat import stdlib_internals, torch_features
from reknit._utils.errors import StateError, UnsupportedInRingMode, UsageError
from reknit.bus.bus_thread import BusThread
from reknit.checkpoint.storage import CHECKPOINT_FAULT_HINT
from reknit.config.child_process_env import Endpoint, WorkerContext, find_worker_context
from reknit.config.resolve import from_environment
from reknit.events import Event
from reknit.events.options import RunOptions
from reknit.worker.process import current_session, sigterm
from reknit.worker.process.current_session import LeaseLoops
from reknit.worker.process.failure import (
    Interrupted,
    Left,
    failure,
    is_script_error,
    is_successful_exit,
)
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import Accumulation
from reknit.worker.ring.gradients.buffers import MergeRules
from reknit.worker.ring.job.job import Job
from reknit.worker.ring.job.process import TERMINATED
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.items.items import Items

from .loop import StepLoop
from .options import LoopOptions
from .step import Step

_FLUSH_TIMEOUT = 5.0
ONE_TRAINING_PER_RUN = (
    "a run can train only once, because a replacement worker would start with the first training "
    "loop. Use one job for each fold or stage, and pass it as an argument: reknit run --ring --job "
    "fold$fold train.py $fold"
)


def check_join() -> WorkerContext | None:
    """Check that this process may join, and return its configuration if it has a launcher."""
    # The child would register under the name of its parent.
    if stdlib_internals.is_importing_parents_script():
        raise UsageError(
            "a child process, such as a DataLoader worker, called reknit.join() while it "
            "imported the script",
            hint='put the training code under `if __name__ == "__main__":`',
        )
    if isinstance(current_session.current(), RingSession):
        raise StateError(
            "this process has already called reknit.join()",
            hint="call reknit.join() only once in a process",
        )
    current_session.require_ring_mode("reknit.join()")

    context = find_worker_context()
    may_train_again = context is None and _is_interactive()
    if current_session.history.has_trained and not may_train_again:
        raise UnsupportedInRingMode(
            "reknit.join was called again after training had finished", hint=ONE_TRAINING_PER_RUN
        )
    return context


def open_session(context: WorkerContext | None, items: Items | None) -> RingSession:
    """Connect this process to its job."""
    sigterm.reinstall_handler()
    if current_session.history.must_leave:
        raise SystemExit(TERMINATED)
    torch_features.RING_MODE.require()
    session = RingSession(context, items)
    current_session.set_current(session)
    return session


class RingSession:
    """The process from ``reknit.join()`` to the end of its ``with`` block.

    Signal handlers, leases and the exit of the process reach it through `current_session`.
    """

    def __init__(self, context: WorkerContext | None, items: Items | None = None) -> None:
        self.context = context or _standalone_context()
        if items is not None and self.context.checkpoint_fault:
            raise UsageError(self.context.checkpoint_fault, hint=CHECKPOINT_FAULT_HINT)
        self.has_state = items is not None
        self.tracked = Tracked(items)
        self.loop: StepLoop | None = None
        self.leave_reason: str | None = None
        self.leases = LeaseLoops()
        self._pid = os.getpid()
        self._reported_error: BaseException | None = None

        self.run_name = time.strftime("%Y%m%d-%H%M%S")
        self.bus = None if context is None else BusThread(context.endpoint, context.worker)
        self.job = Job(self.context, self.bus)
        if context is not None and self.bus is not None:
            self.run_name = context.first_run or context.run
            now = time.time_ns()
            telemetry.setup(
                f"worker {context.worker}",
                instance=context.worker,
                job=context.job,
                run=context.run,
                node=context.node,
                worker=context.worker,
            )
            telemetry.add(context.trace, "start the process", context.asked_at or now, now)
            self.bus.start(timeout=current_session.BROKER_TIMEOUT)

    def create_loop(
        self,
        batches: Batches,
        accumulation: Accumulation,
        merge_rules: MergeRules,
        options: LoopOptions,
        *,
        block_size: int | None = None,
        done: int,
    ) -> StepLoop:
        """Prepare the session's only training, or raise the errors of `Ring.steps`."""
        block_size = self.context.block_size or block_size
        if not 0 <= done <= batches.schedule.steps:
            raise UsageError(
                f"done must be between 0 and the run's total of {batches.schedule.steps} steps, "
                f"got done={done}",
                hint="set done to the number of completed steps, or increase epochs",
            )
        if block_size is not None and (type(block_size) is not int or block_size < 1):
            raise UsageError(
                f"block_size must be a positive integer, got {block_size!r}",
                hint="pass the number of micro-batches that each worker usually computes in a "
                "step, or omit block_size",
            )
        if self.loop is not None:
            raise UnsupportedInRingMode(
                "ring.steps was called a second time", hint=ONE_TRAINING_PER_RUN
            )
        if not self.has_state:
            raise UsageError(
                "ring.steps needs the training state, but reknit.join was called without it",
                hint="write `state = reknit.State(model=model, optimizer=optimizer)` and "
                "`reknit.join(state)`",
            )
        self.tracked.refresh()
        if not self.tracked.modules:
            raise UsageError(
                "the State has no module to train",
                hint="assign it before ring.steps: state.model = model",
            )
        return StepLoop(
            self.job,
            self.tracked,
            batches,
            accumulation,
            merge_rules=merge_rules,
            block_size=block_size,
            done=done,
            options=options,
        )

    def start_loop(self, loop: StepLoop, on_event: Callable[[Event], None]) -> Iterator[Step]:
        """Request admission, and return the steps. ``on_event`` sees each event after the loop."""
        self.loop = loop
        self.tracked.items.is_frozen = True  # The script may no longer add or replace objects.
        current_session.history.has_trained = True
        loop.register(on_event)
        if self.leave_reason is not None:  # The request has preceded the loop.
            loop.core.request_leave(self.leave_reason)
        return loop.steps()

    def handle_failure(self, error: BaseException) -> None:
        """Publish the script's exception once."""
        if self._reported_error is error:
            return
        self._reported_error = error
        job = self.job
        slot, samples = (None, ()) if self.loop is None else self.loop.failure_context
        step = job.step if job.is_up_to_date else None
        job.post(
            failure(
                error,
                worker=job.worker,
                incarnation=job.incarnation,
                step=step,
                slot=slot,
                samples=samples,
            )
        )

    def drain(self, reason: str) -> None:
        """Make this worker leave the job after the current step or shard.

        This can be called from a signal handler.

        Raises:
            Left: If the script is neither training nor processing a shard.
        """
        self.leave_reason = reason or "the worker was drained"
        if self.loop is not None:
            # The interrupted code may hold the locks that the request needs.
            request = self.loop.core.request_leave
            threading.Thread(
                target=request, args=(self.leave_reason,), name="drain", daemon=True
            ).start()
        elif not self.leases.is_running:
            raise Left(self.leave_reason)

    def leave_loop(self) -> None:
        """End this worker's part in the run gracefully."""
        if self.loop is not None:
            if self.leave_reason is not None:  # The thread of `drain` may not have run yet.
                self.loop.core.request_leave(self.leave_reason)
            self.loop.leave()

    def finish_if_loop_was_left(self) -> None:
        """After a ``break`` in the training loop, agree with the peers whether the run ends."""
        if self.loop is not None and self.loop.was_left and sys.exception() is None:
            self.leave_loop()

    def end(self, error: BaseException | None) -> None:
        """Leave the ring: gracefully after a normal exit, and immediately after an exception."""
        if os.getpid() != self._pid:
            return  # This is a fork of the worker. It has none of the session's threads.

        graceful = is_successful_exit(error) or isinstance(error, Interrupted)
        if error is not None and is_script_error(error):
            # Report the error before the connections close, so that the other workers learn the
            # cause.
            self.handle_failure(error)
        try:
            if graceful:
                self.leave_loop()
        except BaseException:
            graceful = False
            raise
        finally:
            self.close(failed=not graceful)

    def close(self, *, failed: bool) -> None:
        """End the session.

        After a failure, the session stays current and its bus stays open, because the script may
        still raise a different exception outside the ``with`` block. ``process`` reports the
        exception that ends the script through this session, and then closes the bus.
        """
        if self.loop is not None:
            self.loop.close()
            self.tracked.end_training()
            is_leaving = self.leave_reason is not None or self.loop.core.membership.is_stopping
            if is_leaving and not failed:
                current_session.history.has_left = True

        self.leases.release_shards()
        if failed and self.bus is not None:
            return
        current_session.set_current(None)
        if self.bus is not None:
            self.bus.close(_FLUSH_TIMEOUT)
            telemetry.flush()


def _standalone_context() -> WorkerContext:
    """Return the configuration of a single worker that runs without a launcher."""
    options = from_environment(RunOptions, os.environ, ("verify_weights", "transport"))
    return WorkerContext(
        **asdict(options),
        endpoint=Endpoint(url=""),
        job="solo",
        run="solo",
        node="solo",
        worker="solo",
        incarnation=1,
    )


def _is_interactive() -> bool:
    """Return whether several trainings are normal here: at a prompt, in a notebook or in tests."""
    return hasattr(sys, "ps1") or "ipykernel" in sys.modules or "PYTEST_CURRENT_TEST" in os.environ
