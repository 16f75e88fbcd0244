"""Describes a script's exception for the agent and the membership service."""

from __future__ import annotations

import sys
import traceback
from pathlib import Path

from reknit._utils.errors import StateError, UsageError
from reknit.events import RankError
from reknit.worker.process.failure import is_communication_error

_MAX_TRACEBACK_CHARACTERS = 16_000
_MAX_SUMMARY_CHARACTERS = 500


def describe(error: BaseException) -> RankError:
    """Describe an exception, so that the membership service can find the root cause."""
    kind = type(error)
    name = kind.__qualname__
    if kind.__module__ not in {"builtins", "__main__"}:
        name = f"{kind.__module__}.{name}"

    # The indented location of a `SyntaxError` precedes its message.
    lines = traceback.format_exception_only(error)
    headline = next((line for line in lines if not line.startswith(" ")), "")
    _, _, message = headline.partition(": ")
    first_line, _, _ = message.strip().partition("\n")
    summary = name
    if first_line:
        summary += f": {first_line[:_MAX_SUMMARY_CHARACTERS]}"

    origin = name
    if frames := traceback.extract_tb(error.__traceback__):
        origin += f" at {Path(frames[-1].filename).name}:{frames[-1].lineno}"

    quit_debugger = getattr(sys.modules.get("bdb"), "BdbQuit", ())
    return RankError(
        summary=summary,
        traceback="".join(traceback.format_exception(error))[-_MAX_TRACEBACK_CHARACTERS:],
        origin=origin,
        communication=is_communication_error(error),
        fatal=isinstance(error, (UsageError, StateError, quit_debugger)),
    )
