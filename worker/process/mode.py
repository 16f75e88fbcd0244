"""Switches a running script to ring mode.

Unless ``--ring`` is given, ``reknit run`` starts every script as a rank with torchrun's environment variables. The
script's first call to the ring mode API, such as ``reknit.join()``, converts the process into a ring worker.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from reknit.config.child_process_env import RANK
from reknit.runtime.errors import UsageError

_convert: Callable[[str], None] | None = None
_rank_pid = 0


class MixedModesError(UsageError):
    """The script uses ring mode's API in a process that cannot become a ring worker."""


def on_select_ring(convert: Callable[[str], None]) -> None:
    """Register the function to call when the script selects ring mode, which turns this rank into a ring worker."""
    global _convert, _rank_pid
    _convert, _rank_pid = convert, os.getpid()


def select_ring(reason: str) -> None:
    """Convert this process into a ring worker. Does nothing if it is one already, or if it runs without a launcher.

    The conversion removes torchrun's variables (``RANK``, ``WORLD_SIZE``, ...) from the environment.

    Args:
        reason: What the script did, for messages. For example, ``"called reknit.join()"``.

    Raises:
        MixedModesError: If the script has initialized a process group or used one of several devices, or if the caller
            is not the main thread of the process that ``reknit run`` started.
    """
    if RANK not in os.environ:
        return
    if _convert is None or os.getpid() != _rank_pid or threading.current_thread() is not threading.main_thread():
        raise MixedModesError(
            f"the script {reason} outside the main thread of the process that `reknit run` started",
            hint="start the Python script directly, without --no-python, and use ring mode's API in its main thread",
        )
    _convert(reason)
