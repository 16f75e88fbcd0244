"""Takes the ring protocol's tasks on the training thread, for ``StepLoop``."""

from __future__ import annotations

from typing import assert_never

from reknit.worker.process.failure import Left
from reknit.worker.ring.protocol.tasks import (
    Apply,
    Audit,
    Begin,
    Compute,
    Copy,
    Done,
    Leave,
    Load,
    Rejoin,
    Restore,
    StateCopy,
    Task,
    Verify,
)
from reknit.worker.ring.runtime.driver import RingDriver

from .job_client import JobClient
from .replica_manager import ReplicaManager
from .run_exit import RunExit
from .slot_runner import SlotRunner


class TaskReader:
    """Runs the tasks that do not involve the script, and returns the remaining ones.

    The gradients of consecutive slots (micro-batches) are summed on the device. The next task
    determines when these sums are submitted to the ring thread::

        no task is ready    Submit them before waiting, because the all-reduce needs them.
        Compute             Keep them.
        Copy or Verify      Keep them if this worker has an unstarted ("free") slot in this step.
        any other task      Submit them.
    """

    def __init__(
        self,
        driver: RingDriver,
        job: JobClient,
        replica: ReplicaManager,
        slots: SlotRunner,
        run_exit: RunExit,
    ) -> None:
        self._driver = driver
        self._job = job
        self._replica = replica
        self._slots = slots
        self._downloads = slots.downloads
        self._exit = run_exit
        # A peer's state that arrived before the script started the step.
        self._received_state: StateCopy | None = None

    def next_for_script(self, *, in_step: bool) -> Compute | Audit | Apply | Begin | Done:
        """Handle tasks that only concern the state, and return the next task for the script.

        A ``Load`` is returned as a ``Begin`` with the step of the loaded state.

        Args:
            in_step: Whether the script is in a micro-batch loop. If so, the step of a loaded state
                starts immediately. Otherwise the state is kept for ``reload_received_state``.
        """
        while True:
            match self._submit_and_take_task():
                case Restore():
                    self._replica.loader.restore_saved_state()
                case Load(copy):
                    self._replica.loader.load_peer_state(copy)
                    if in_step:
                        self._replica.begin_step(copy.step)
                    else:
                        self._received_state = copy
                    return Begin(copy.step)
                case Copy(index):
                    self._replica.copy_for_joining_workers(index)
                case Verify(index):
                    self._replica.report_digests(index)
                case Rejoin(last_step, has_state):  # This worker was evicted.
                    if has_state:
                        self._replica.loader.start_catching_up()
                    self._job.register(last_step)
                case Leave(reason):
                    self._exit.mark_left()
                    raise Left(reason)
                case Compute() | Audit() | Apply() | Begin() | Done() as task:
                    return task
                case never:
                    assert_never(never)

    def reload_received_state(self, index: int) -> None:
        """Load a peer's state again if it arrived before the script started step ``index``."""
        if self._received_state is not None and self._received_state.step == index:
            # The script may change the state before its micro-batch loop, for example with
            # `state.count += 1`. The peer made its copy after that line, and this worker has just
            # run the line again. Reloading the copy undoes the second increment.
            self._replica.loader.reload_peer_state(self._received_state)
        self._received_state = None

    def _submit_and_take_task(self) -> Task:
        """Wait for the next task, and submit the sums according to the class's table."""
        task = self._driver.poll_task()
        if task is None:
            self._slots.submit_sums()
            task = self._driver.next_task()
        self._finish_device_work_before(task)
        return task

    def _finish_device_work_before(self, task: Task) -> None:
        """Complete the work on the device that must precede a task."""
        if isinstance(task, Compute):
            return  # The slot is added to the same sums.
        if isinstance(task, Verify):
            # The digest and the sums share one wait for the device.
            self._replica.start_digests(self._downloads)
        if isinstance(task, Copy | Verify) and self._driver.has_free_slot():
            # More slots follow. They could not be added to a submitted sum, and would need further
            # buffers.
            self._downloads.wait()
        else:
            self._slots.submit_sums(digest_follows=isinstance(task, Verify))
