"""The callback through which background work reports to the user."""

from __future__ import annotations

from typing import Protocol


class Notify(Protocol):
    """Prints a message without blocking the event loop."""

    def __call__(self, text: str, /, *, warning: bool = False) -> None:
        """Print `text`, and highlight it if it is a warning."""
