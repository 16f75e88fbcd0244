"""Selection of ring mode by a running script.

Unless ``--ring`` is given, ``reknit run`` starts every script as a rank with torchrun's environment. The first call
into ring mode's API converts that rank into a ring worker.
"""

from __future__ import annotations

from collections.abc import Callable

_convert: Callable[[str], None] | None = None


def on_select_ring(convert: Callable[[str], None]) -> None:
    """Register the function that converts this rank into a ring worker."""
    global _convert  # noqa: PLW0603 - A process has one mode.
    _convert = convert


def select_ring(reason: str) -> None:
    """Convert this process into a ring worker. Does nothing if it is one already, or if it runs without a launcher.

    The conversion removes torchrun's variables (``RANK``, ``WORLD_SIZE``, ...) from the environment.

    Args:
        reason: What the script did, for messages. For example, ``"called reknit.join()"``.

    Raises:
        UsageError: If the job or this process already uses restart mode.
    """
    global _convert  # noqa: PLW0603 - A process has one mode.
    if _convert is not None:
        _convert(reason)
        _convert = None
