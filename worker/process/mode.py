"""Switches a running script to ring mode.

Unless ``--ring`` is given, ``reknit run`` starts every script as a rank with torchrun's environment variables. The
script's first call to the ring mode API, such as ``reknit.join()``, converts the process into a ring worker.

Processes that start later, such as spares and replacements, are ring workers from the start. They still get their
device only in that first call, so that the script sees the same devices in every process.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from reknit.config.child_process_env import RANK
from reknit.runtime.errors import UsageError

from . import device_lease

_callback: Callable[[str], None] | None = None
_pid = 0


class MixedModesError(UsageError):
    """The script uses ring mode's API in a process that cannot become a ring worker."""


def on_select_ring(callback: Callable[[str], None]) -> None:
    """Register the function to call when the script first selects ring mode. It receives the reason."""
    global _callback, _pid
    _callback, _pid = callback, os.getpid()


def select_ring(reason: str) -> None:
    """Convert this process into a ring worker if it is a rank, and make its leased device the current one.

    This does nothing after the first call, with ``--ring``, or without a launcher.

    The conversion removes torchrun's variables (``RANK``, ``WORLD_SIZE``, ...) from the environment.

    Args:
        reason: What the script did, for messages. For example, ``"called reknit.join()"``.

    Raises:
        MixedModesError: If the script has initialized a process group or used one of several devices, or if the caller
            is not the main thread of the process that ``reknit run`` started.
    """
    global _callback  # noqa: PLW0603 - the mode belongs to the process
    is_main = os.getpid() == _pid and threading.current_thread() is threading.main_thread()
    if RANK in os.environ and not is_main:
        raise MixedModesError(
            f"the script {reason} outside the main thread of the process that `reknit run` started",
            hint="start the Python script directly, without --no-python, and use ring mode's API in its main thread",
        )
    if _callback is not None:
        _callback(reason)
        _callback = None


def check_devices_are_unused(reason: str) -> None:
    """Raise ``MixedModesError`` if the script selects ring mode after it has used one of several devices."""
    if device_lease.is_too_late():
        raise MixedModesError(
            f"the script {reason} after it had used an accelerator, so the workers cannot get separate devices",
            hint="pass --ring to `reknit run`, which assigns the devices before the script starts",
        )
