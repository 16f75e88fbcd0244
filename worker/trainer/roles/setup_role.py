"""This worker's part in the `Election`: its role in the script's setup, and its barriers."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import worker_context
from reknit.events import SetupReached
from reknit.worker.process import current_session
from reknit.worker.process.current_session import BROKER_TIMEOUT
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice

from .election import KINDS, Election

_REPLACEMENT_SECONDS = 10.0  # For the replacement of a main process to ask for its role.
_POLL_INTERVAL = 1.0


class SetupRole:
    """Asks for a role on creation.

    It has no connection between its calls, because a setup may fork.

    Attributes:
        is_main: Whether this process runs the setup that the script reserves for its main process.
        is_local_main: The same for the setup that the script runs once on each node.
    """

    def __init__(self) -> None:
        self._context = context = worker_context()
        self._pid = current_session.history.worker_pid or os.getpid()  # A fork may ask first.
        own = None
        while own is None:  # The broker may have lost its event log after the first request.
            self._publish(stage="start")
            with self._following() as wait_for:
                own = wait_for(lambda roles: roles.process(context.worker, self._pid))
        self.is_main: bool = own.is_main
        self.is_local_main: bool = own.is_local_main

    def open(self, barrier: str) -> None:
        """Release the workers that wait for this process at a barrier."""
        if self.is_local_main and os.getpid() == self._pid:
            self._publish(stage="barrier", barrier=barrier)

    def wait(self, barrier: str = "", *, local: bool) -> None:
        """Wait until the main process, or the local one, has opened a barrier or has registered.

        Raises:
            Left: If that process has died without a replacement. This worker then takes its place.
        """
        if (self.is_local_main if local else self.is_main) or os.getpid() != self._pid:
            return
        node = self._context.node if local else None
        with self._following() as wait_for:
            last_seen = time.monotonic()
            while not wait_for(lambda roles: roles.barrier(barrier, node) == "open"):
                if wait_for(lambda roles: roles.barrier(barrier, node) != "abandoned"):
                    last_seen = time.monotonic()
                elif time.monotonic() > last_seen + _REPLACEMENT_SECONDS:
                    reason = "the main process has ended in its setup, so this worker restarts"
                    print_notice(reason)
                    raise Left(reason, os.EX_TEMPFAIL)

    def restart(self, consequence: str) -> Left:
        """Return the exit of a main process which has skipped its setup, and cannot continue.

        The next worker that starts runs that setup.
        """
        reason = (
            f"{self._context.worker} has not run the script's setup as the main process, "
            f"{consequence}, so it restarts to run that setup"
        )
        print_notice(reason)
        self._publish(stage="successor_failed")
        return Left(reason, os.EX_TEMPFAIL)

    def _publish(self, **fields: Any) -> None:
        context = self._context
        event = SetupReached(
            worker=context.worker, node=context.node, run=context.run, pid=self._pid, **fields
        )
        with self._connection() as bus:
            bus.publish(context.job, event, timeout=BROKER_TIMEOUT)

    @contextmanager
    def _following(self) -> Iterator[Callable[[Callable[[Election], Any]], Any]]:
        """Yield a function that waits briefly for a condition, and returns its latest value."""
        election = Election(self._context.run)
        changed = threading.Condition()

        def on_event(received: Received) -> None:
            with changed:
                election.apply(received.event, received.seq)
                changed.notify()

        def wait_for(condition: Callable[[Election], Any]) -> Any:
            with changed:
                return changed.wait_for(lambda: condition(election), _POLL_INTERVAL)

        with self._connection() as bus:
            bus.follow(on_event, job=self._context.job, areas=KINDS)
            yield wait_for

    def _connection(self) -> closing[BusThread]:
        bus = BusThread(self._context.endpoint, self._context.worker)
        bus.start(timeout=BROKER_TIMEOUT)
        return closing(bus)
