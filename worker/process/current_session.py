"""Process-wide access to the session, for signal handlers and failure reports.

A *session* connects a ring-mode worker to its job. ``reknit.join()`` creates a ``Session``, and a
script that only uses ``reknit.lease()`` gets a ``LeaseSession``.

This module does not import torch.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, worker_context

if TYPE_CHECKING:
    from reknit.bus.bus_thread import BusThread

BROKER_TIMEOUT = 600.0
"""Seconds that a starting worker waits for an unavailable broker.

Running workers continue to train meanwhile.
"""


class ActiveSession(Protocol):
    """The interface that ``Session`` and ``LeaseSession`` share."""

    # Why this worker must leave, or None if it need not.
    leave_reason: str | None
    # The script's loops over leases.
    leases: LeaseLoops

    @property
    def bus(self) -> BusThread | None:
        """The connection to the broker, or None without a launcher."""

    def handle_failure(self, error: BaseException) -> None:
        """Publish an event that reports an exception raised by the training script."""

    def drain(self, reason: str) -> None:
        """Make this worker leave the job gracefully, after the current step or leased shard."""


@dataclass
class ProcessHistory:
    """What outlives a session, because the exit code and a late SIGTERM depend on it."""

    has_joined: bool = False  # The script has called `reknit.join()` or used `reknit.lease()`.
    has_trained: bool = False  # It has called `Ring.steps`.
    has_left: bool = False  # The worker was drained or the run was stopped.
    must_leave: bool = False  # SIGTERM preceded the session, even if the script ignored it.
    is_attached: bool = False  # With `--ring --attach`, the script does not know about reknit.
    worker_pid: int = 0  # Set when a ring worker starts its script, and thus not in a standby.
    # May add a hint to an error of the script, or return an exit that restarts the worker instead.
    review_error: Callable[[Exception], SystemExit | None] = lambda _: None


history = ProcessHistory()
at_script_end = ExitStack()
"""Exited with the exception that has ended a ring worker's script, before that is reported."""
_current: ActiveSession | None = None


def is_ring_worker() -> bool:
    """Return whether this process or an ancestor was started by ``reknit run --ring``."""
    return bool(os.environ.get(WORKER)) and worker_context().mode == "ring"


def restart_mode_hint(*, has_trainer: bool = True) -> str:
    """Return the advice to run this worker's script in restart mode, with the command."""
    workers = worker_context().local_workers
    arguments = f"--nproc-per-node {workers} {shlex.join(sys.orig_argv[1:])}"
    if has_trainer:
        return f"use restart mode, without --ring and --slots: reknit run --attach {arguments}"
    return (
        "use restart mode, in which the script must load its own checkpoint or use reknit.State: "
        f"reknit run --max-restarts 3 {arguments}"
    )


def require_ring_mode(call: str) -> None:
    """Raise ``UsageError`` if this process or an ancestor was started in restart mode."""
    if os.environ.get(WORKER) and not is_ring_worker():
        raise UsageError(
            f"{call} needs ring mode; start the script with `reknit run --ring [FLAGS] "
            f"{shlex.join(sys.argv)}`",
            hint="add --ring on every node, or set REKNIT_RING=1",
        )


def current() -> ActiveSession | None:
    """Return this process's training session.

    A failed session remains available for error reporting.
    """
    return _current


def set_current(session: ActiveSession | None) -> None:
    """Set or clear the session of this process."""
    global _current  # noqa: PLW0603 - A process has one session.
    _current = session
    if session is not None:
        history.has_joined = True


# A fork of this process has none of the session's threads, so it must not use the session.
os.register_at_fork(after_in_child=partial(set_current, None))


class LeaseLoops:
    """Counts the script's loops over leases, and releases the shards of those that have ended."""

    def __init__(self) -> None:
        self._num_running = 0
        self._releases: list[Callable[[], None]] = []

    @property
    def is_running(self) -> bool:
        """Whether a loop is running, which checks for a request to leave between shards."""
        return self._num_running > 0

    def open(self) -> None:
        """Record the start of a loop."""
        self._num_running += 1

    def close(self, release: Callable[[], None] | None = None) -> None:
        """Record the end of a loop, and defer ``release`` until :meth:`release_shards`.

        ``release`` gives up the loop's unfinished shards. If the loop has raised an exception, the
        worker must still hold its shard when it reports the failure.
        """
        self._num_running -= 1
        if release is not None:
            self._releases.append(release)

    def release_shards(self) -> None:
        """Give up the shards of all loops that have ended."""
        while self._releases:
            self._releases.pop(0)()
