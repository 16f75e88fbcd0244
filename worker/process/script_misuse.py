"""What a script should do otherwise: refused in the first steps of a run, said once later.

A run that has trained for hours is not ended by advice; one that begins should not train what nobody meant.
"""

from __future__ import annotations

import sys

from reknit.runtime.errors import UnsupportedInRingMode

EARLY = 10
"""Steps at the beginning of a run in which a script is refused: later it has trained for too long."""

_said: set[str] = set()


def print_notice(text: str) -> None:
    """Print a line to the worker's log."""
    print(f"reknit: {text}", file=sys.stderr, flush=True)  # noqa: T201


def tell(key: str, text: str) -> None:
    """Say something once in the life of this process, in the worker's log."""
    if key not in _said:
        _said.add(key)
        print_notice(text)


def refuse(step: int, key: str, text: str, *, hint: str) -> None:
    """Refuse what would train something else than the script says. Raises UsageError: in the first steps of a run."""
    if step < EARLY:
        raise UnsupportedInRingMode(text, hint=hint)
    tell(key, f"{text}; {hint}")
