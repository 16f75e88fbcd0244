"""Failover for Trainer checkpoints: if the main process fails during a save, the new main process repeats it.

The other workers block in the save call until the event log reports that the checkpoint is on disk. They cannot
continue earlier, because the next step overwrites the weights that the checkpoint must contain.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable

import psutil

from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.events import CheckpointRestored, TrainerSaveProgress
from reknit.runtime.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.ring.training import once_per_machine
from reknit.worker.ring.training.evaluation import find_run_start
from reknit.worker.ring.training.session import Session
from reknit.worker.ring.training.step_loop import StepLoop

_POLL_SECONDS = 0.05
_START_TIMEOUT = 60.0
"""Seconds that a worker waits for the main process to start saving an expected checkpoint."""


class _SaveLog:
    """Publishes and receives the events that report when a worker starts or finishes saving a Trainer checkpoint."""

    def __init__(self, bus: BusThread, loop: StepLoop) -> None:
        self._bus, self._job = bus, loop.job
        self._lock = threading.Lock()
        self._events: list[TrainerSaveProgress] = []
        self._restores: list[CheckpointRestored] = []
        start, _ = find_run_start(bus, loop.job.context.job, loop.job.context.run, loop.raise_if_ended)
        bus.follow(self._receive, job=loop.job.context.job, areas=("checkpoint",), from_seq=start)

    def publish(self, save: str, step: int, *, finished: bool) -> None:
        generation = self._job.generation
        context = self._job.context
        event = TrainerSaveProgress(
            run=context.run, save=save, step=step, worker=context.worker, generation=generation, finished=finished
        )
        self._bus.post(context.job, event)

    def has(self, save: str, *, finished: bool) -> bool:
        """Return whether any worker has started saving the given checkpoint or, with `finished`, has completed it."""
        with self._lock:
            return any(
                event.save == save and event.finished == finished and not self._rolled_back(event)
                for event in self._events
            )

    def discard_before(self, step: int) -> None:
        with self._lock:
            self._events = [event for event in self._events if event.step >= step]

    def _rolled_back(self, event: TrainerSaveProgress) -> bool:
        return any(event.generation < restore.generation and event.step >= restore.step for restore in self._restores)

    def _receive(self, received: Received) -> None:
        event = received.event
        with self._lock:
            if isinstance(event, TrainerSaveProgress) and event.run == self._job.context.run:
                self._events.append(event)
            elif isinstance(event, CheckpointRestored) and event.run == self._job.context.run:
                self._restores.append(event)


class CoordinatedSaves:
    """Coordinates the workers so that one of them writes each checkpoint of a Trainer.

    Args:
        session: The worker's session. Without a session, no worker waits and no worker takes over.
    """

    def __init__(self, session: Session | None = None) -> None:
        self._session = session
        self._log: _SaveLog | None = None
        self._position = ""
        self._saves_at_position = 0
        self._waits = True

    def save(self, write: Callable[[], object], *, is_main: bool) -> bool:
        """Write a Trainer checkpoint on one worker by calling `write`, and return whether this worker wrote it.

        Args:
            write: Writes the checkpoint.
            is_main: Whether this worker writes if the workers cannot coordinate, such as outside the training loop.
        """
        session = self._session
        # A save inside an exception handler happens in this worker only.
        if session and session.bus and session.loop and not session.loop.ended and not sys.exception():
            identity = self._identify(session.loop)
            if identity is not None:
                self._log = self._log or _SaveLog(session.bus, session.loop)
                return self._save_once(write, session, self._log, *identity)
        if is_main:
            write()
        return is_main

    def _identify(self, loop: StepLoop) -> tuple[str, int] | None:
        """Return the ID and step that identify the next checkpoint on all workers, or None if not between steps."""
        try:
            place = loop.position()
        except UsageError:  # The script is before the first step or inside a micro-batch.
            return None
        position = f"{place.stage}/{place.step}/{place.chain:016x}"
        self._saves_at_position = self._saves_at_position + 1 if position == self._position else 0
        self._position = position
        return f"{position}/{self._saves_at_position}", place.step

    def _save_once(self, write: Callable[[], object], session: Session, log: _SaveLog, save: str, step: int) -> bool:
        loop = session.loop
        assert loop is not None
        log.discard_before(step)
        deadline = time.monotonic() + _START_TIMEOUT
        while not log.has(save, finished=True):
            if session.main_worker == session.context.worker:
                loop.report_busy()  # Heartbeats report that this worker is busy and is not waiting for other workers.
                log.publish(save, step, finished=False)
                write()
                log.publish(save, step, finished=True)
                return True
            if not self._waits:
                break
            if time.monotonic() > deadline and not log.has(save, finished=False):
                self._waits = False
                script_misuse.warn_once(
                    "saves apart",
                    "the main process did not start a checkpoint that this worker expected, so checkpoint takeover is "
                    "now disabled. Save by steps or epochs instead of by time",
                )
            loop.report_waiting()
            time.sleep(_POLL_SECONDS)
        return False


class PostTrainingSaves:
    """Blocks the other workers on the main process's node until the main process has saved the final model."""

    def __init__(self, session: Session) -> None:
        context, world = session.context, session.loop.driver.state.world if session.loop else None
        members = world.members if world is not None and not context.alone else ()
        self._main_pid = next(
            (member.pid for member in members if (member.worker, member.node) == (session.main_worker, context.node)), 0
        )
        self._run = f"{context.job}/{context.run}"
        self._counts: Counter[str] = Counter()

    def saved(self, path: str) -> None:
        """Wait until the main process has finished saving the model to `path`, or has exited."""
        self._counts[path] += 1
        name = f"saved {path} {self._counts[path]}"
        if self._main_pid == os.getpid():
            with once_per_machine.once(name, self._run):
                return
        while self._main_pid and psutil.pid_exists(self._main_pid) and not once_per_machine.is_done(name, self._run):
            time.sleep(_POLL_SECONDS)
