"""Records the files to which a script appends, so that a new node can continue a stored log."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import Any

from reknit.config.child_process_env import WorkerContext

paths: set[str] = set()
"""The real paths of the files that this process has last opened for writing in append mode."""


def watch(context: WorkerContext) -> None:
    """Fill `paths` from now on, if the job may have files from another node."""
    # A hook is permanent, and slows down calls such as `id()`.
    if context.is_named or context.max_nodes > 1:
        sys.addaudithook(_on_audit)


def _on_audit(event: str, args: tuple[Any, ...]) -> None:
    if event != "open" or not args[2] & (os.O_APPEND | os.O_TRUNC):
        return
    with suppress(OSError, TypeError, ValueError):  # It is a descriptor, or the call will fail.
        path = os.path.realpath(os.fsdecode(args[0]))
        if args[2] & os.O_TRUNC:
            paths.discard(path)
        else:
            paths.add(path)
