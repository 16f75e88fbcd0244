"""Tracks the programs that tests run in the background, so that a wait fails when nothing is left
to fulfill it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

Outcome = Callable[[], str | None]
"""Returns a program's exit code and output, or None while the program or one of its descendants is
running.
"""

unawaited: set[Outcome] = set()
"""The programs whose exit no test has awaited.

A program is removed when its test or fixture cleans up.
"""


@contextlib.contextmanager
def tracking(outcome: Outcome) -> Iterator[None]:
    """Track a program while the context is active."""
    unawaited.add(outcome)
    try:
        yield
    finally:
        unawaited.discard(outcome)


def outcomes_if_all_exited() -> list[str]:
    """Return the outcome of each program, or an empty list if one of them is still running."""
    outcomes = []
    for outcome in unawaited.copy():
        if (text := outcome()) is None:
            return []
        outcomes.append(text)
    return outcomes
