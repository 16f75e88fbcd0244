"""Reports a script's misuse of ring mode: as an error early in a run, and later as a warning.

Failing early prevents a new run from training incorrectly. Warning later avoids aborting a run that
has already trained for hours.
"""

from __future__ import annotations

import sys

from reknit._utils.errors import UnsupportedInRingMode

EARLY = 10
"""Number of steps at the start of a run during which misuse raises an error instead of printing a
warning.
"""

_warned: set[str] = set()


def print_notice(text: str) -> None:
    """Print a line to the worker's log."""
    print(f"reknit: {text}", file=sys.stderr, flush=True)  # noqa: T201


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
