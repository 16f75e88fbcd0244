"""The ways in which a worker's training thread ends its part in a run."""

from __future__ import annotations

import enum
import inspect
import os
import signal

from reknit.events import WorkerFinished
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.runtime.driver import RingDriver

from .job_client import JobClient
from .replica_manager import ReplicaManager

_LEAVE_TIMEOUT = 5.0
"""Seconds that a leaving worker waits to be released, and again for its pending data to be sent."""


class _Phase(enum.Enum):
    TRAINING = enum.auto()
    LEFT = enum.auto()  # The worker has left without finishing the run.
    FINISHED = enum.auto()  # It has the state after the last committed step.


class RunExit:
    """Finishes the run together with the peers, or leaves it while they continue.

    `StepLoop` owns this object, and calls it as follows:

    * The script completes the last step: `begin_finishing`, then `finish` once the workers have
      agreed on the final state, and then `interrupt_if_stopped_early`.
    * The script leaves its loop with ``break``: `begin_finishing`, and then `finish` if the run
      ends, or `leave_running_job` if the peers have already committed the next step.
    * The run ends while the script is inside a step, as after a ``break`` on a peer:
      `finish_with_peers`.
    * The job has released this worker, as after a drain: `mark_left`.
    * The script leaves before its first step, or leaves early without a launcher:
      `flush_and_leave`.

    ``driver.state`` records after how many steps a run ends (``total``), and why. Several causes
    can hold, and the first one in this list determines what the script observes:

    1. ``stopping``: The whole run was asked to stop. The script is interrupted, as by Ctrl-C.
    2. ``ended_by`` names the workers that ran ``break``, or ``data_exhausted`` is set. The loop
       ends normally, except that a script that is inside a step exits through ``Left``.
    3. ``run_interrupted``: The ring's workers were asked to leave. The script is interrupted.

    If the run is interrupted without a stop, and this worker was not asked to leave, it has
    ``must_resume``. `finish` then exits the process before any of these cases applies.
    """

    def __init__(self, driver: RingDriver, job: JobClient, replica: ReplicaManager) -> None:
        self._driver = driver
        self._job = job
        self._replica = replica
        self._phase = _Phase.TRAINING

    @property
    def has_ended(self) -> bool:
        """Whether this worker has left or finished, so that nothing remains to agree on."""
        return self._phase is not _Phase.TRAINING

    @property
    def has_finished(self) -> bool:
        """Whether this worker has finished the run together with its peers."""
        return self._phase is _Phase.FINISHED

    def mark_left(self) -> None:
        """Record that this worker has left, unless it has already finished."""
        if self._phase is _Phase.TRAINING:
            self._phase = _Phase.LEFT

    def flush_and_leave(self) -> None:
        """Send the pending data and ledger records, and leave without an agreement."""
        self._job.flush(_LEAVE_TIMEOUT)
        self.mark_left()

    def leave_running_job(self, last_step: int) -> None:
        """Leave a run in which the peers have already committed further steps."""
        if self._driver.state.leave_reason is None:
            reason = (
                f"the script left its training loop after step {last_step} on this worker, "
                "but continues on other workers"
            )
            print_notice(reason)
            self._job.request_leave(reason)
        self._job.wait_until_released(_LEAVE_TIMEOUT)
        self.flush_and_leave()

    def finish_with_peers(self) -> Left | Interrupted:
        """Finish a run that the peers ended before this step, and return the exception to raise.

        Like `finish`, this may raise ``SystemExit``.
        """
        workers = self._driver.state.ended_by
        completed_steps = self._driver.state.total
        self.finish()  # A stop request may still arrive during this save.
        if self._driver.state.stopping:
            return Interrupted("the run was stopped")
        if self._driver.state.run_interrupted and not workers:
            return Interrupted("all workers were asked to leave")
        if workers:
            detail = f"because the script left its training loop on {', '.join(sorted(workers))}"
        else:  # For example, this worker was evicted, and has then loaded the final state.
            detail = "before this worker completed its current step"
        reason = (
            f"the run ended after step {completed_steps - 1}, {detail}. This worker exits "
            "without running the code after the loop"
        )
        print_notice(reason)
        return Left(reason)

    def begin_finishing(self, index: int) -> None:
        """Advance to the boundary before step ``index``, which the script will not run.

        The replica handles the end of a step when the next one starts. These calls therefore
        report the progress to the ring, and keep the script's last changes to module buffers.
        """
        self._replica.begin_step(index)
        self._replica.before_micro_batches(index)
        self._driver.set_phase("finish")

    def finish(self) -> None:
        """Save the final checkpoint, and publish ``worker.finished``.

        Raises:
            SystemExit: If the run was interrupted because the peers had to leave, although this
                worker did not. Its agent restarts the worker, which then resumes the run.
        """
        driver = self._driver
        save_error = self._replica.finish()
        self._phase = _Phase.FINISHED
        if driver.state.must_resume:
            print_notice(
                f"the other workers left after step {driver.state.total - 1}, before this worker "
                "could take over; it restarts to resume the run"
            )
            raise SystemExit(os.EX_TEMPFAIL)
        driver.sink.post(
            WorkerFinished(
                worker=driver.worker,
                incarnation=driver.state.incarnation,
                generation=driver.state.generation,
                step=driver.state.total,
                state_hash=f"{self._replica.digests.final_digest():016x}",
                nan_parameter=self._replica.tracked.find_nan_parameter(),
                interrupted=driver.state.run_interrupted,
                save_error=save_error,
            )
        )

    def interrupt_if_stopped_early(self, scheduled_steps: int) -> None:
        """Emulate Ctrl-C if the run has ended early because of a stop or because workers left."""
        state = self._driver.state
        if state.total >= scheduled_steps:
            return
        ended_by_itself = state.ended_by or state.data_exhausted
        if state.stopping or not ended_by_itself:
            _interrupt_script()


def _interrupt_script() -> None:
    """Emulate Ctrl-C: call the script's SIGINT handler, or raise ``Interrupted`` if it has none."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise Interrupted("the run was stopped")
    try:
        handler(signal.SIGINT, inspect.currentframe())
    except KeyboardInterrupt as error:
        raise Interrupted("the run was stopped") from error
