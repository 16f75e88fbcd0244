"""Prints a worker's notices and advice for the user.

A misuse of ring mode is an error early in a run, which prevents a new run from training
incorrectly. Later it is a warning, which avoids aborting a run that has already trained for hours.
"""

from __future__ import annotations

import sys
import threading

from reknit._utils.errors import OWN_RESUME_HINT, UnsupportedInRingMode

auto_attached = threading.Event()
"""Set once ``--attach`` has taken over a Trainer."""

EARLY = 10
"""Number of steps at the start of a run during which misuse raises an error instead of printing a
warning.
"""

_warned: set[str] = set()


def print_notice(text: str) -> None:
    """Print a line to the worker's log."""
    print(f"reknit: {text}", file=sys.stderr, flush=True)  # noqa: T201


def advise(for_script: str, for_tool: str = OWN_RESUME_HINT) -> str:
    """Select the advice that its reader can follow. A user of ``--attach`` edits no code."""
    return for_tool if auto_attached.is_set() else for_script


def warn_once(key: str, text: str) -> None:
    """Print a warning to the worker's log, at most once per process for each `key`."""
    if key not in _warned:
        _warned.add(key)
        print_notice(text)


def refuse(step: int, key: str, text: str, *, hint: str) -> None:
    """Raise `UnsupportedInRingMode` during the first steps of a run, and later warn once."""
    if step < EARLY:
        raise UnsupportedInRingMode(text, hint=hint)
    warn_once(key, f"{text}; {hint}")
