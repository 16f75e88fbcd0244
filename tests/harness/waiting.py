"""Waits for conditions."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from harness import background

T = TypeVar("T")

TIMEOUT = 400.0
"""Seconds after which a wait fails.

Only a failing test reaches this limit, even on a slow and busy machine.
"""


class WaitFailed(AssertionError):
    """A condition was not met in time, or can no longer be met."""


def until(
    condition: Callable[[], T | None], what: str, seconds: float = TIMEOUT, every: float = 0.01
) -> T:
    """Poll until the condition returns a truthy value, and return that value.

    Raises:
        WaitFailed: After `seconds`, or as soon as all programs in the background have exited.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        # The condition is evaluated afterward, so that it sees everything that the programs did.
        outcomes = background.outcomes_if_all_exited()
        if value := condition():
            return value
        if outcomes:
            raise WaitFailed(
                "\n".join([f"all programs exited while waiting for: {what}", *outcomes])
            )
        time.sleep(every)
    raise WaitFailed(f"timed out after {seconds:g} s waiting for: {what}")
