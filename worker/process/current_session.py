"""Process-wide access to the session, for signal handlers and failure reports.

A *session* connects a ring-mode worker to its job. ``reknit.join()`` creates a ``Session``, and a
script that only uses ``reknit.lease()`` gets a ``LeaseSession``. The flags in this module outlive
the session, because they determine the worker's exit code and its response to a late SIGTERM.

This module does not import torch.
"""

from __future__ import annotations

import os
import shlex
import sys
from functools import partial
from typing import TYPE_CHECKING, Protocol

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, WorkerContext, from_env

from .lease_loops import LeaseLoops

if TYPE_CHECKING:
    from reknit.bus.bus_thread import BusThread

BROKER_TIMEOUT = 600.0
"""Seconds that a starting worker waits for an unavailable broker.

Running workers continue to train meanwhile.
"""


class ActiveSession(Protocol):
    """The interface that ``Session`` and ``LeaseSession`` share."""

    # Why this worker was asked to leave, or None if it was not.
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


_current: ActiveSession | None = None
_joined = False
_trained = False
_left = False
_asked_to_leave = False


def require_ring_mode(call: str) -> None:
    """Raise ``UsageError`` if this process or an ancestor was started in restart mode."""
    if os.environ.get(WORKER) and from_env(WORKER, WorkerContext).mode != "ring":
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
    global _current, _joined  # noqa: PLW0603 - A process has one session.
    _current = session
    if session is not None:
        _joined = True


def has_joined() -> bool:
    """Return whether this process has called ``reknit.join()`` or used ``reknit.lease()``."""
    return _joined


def has_trained() -> bool:
    """Return whether this process has called ``Ring.steps``."""
    return _trained


def mark_training_started() -> None:
    """Record that this process has called ``Ring.steps``."""
    global _trained  # noqa: PLW0603
    _trained = True


def has_left() -> bool:
    """Return whether this worker has left the job gracefully, so that its script may finish."""
    return _left


def mark_left() -> None:
    """Record that the session ended because the worker was drained or the run was stopped."""
    global _left  # noqa: PLW0603
    _left = True


def mark_asked_to_leave() -> None:
    """Record that this process was asked to leave before it had a session."""
    global _asked_to_leave  # noqa: PLW0603
    _asked_to_leave = True


def was_asked_to_leave() -> bool:
    """Return whether SIGTERM arrived before the session existed, even if the script ignored it."""
    return _asked_to_leave


# A fork of this process has none of the session's threads, so it must not use the session.
os.register_at_fork(after_in_child=partial(set_current, None))
