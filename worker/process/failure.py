"""What a worker says when the user's script raises: told before its door is shut, so that nobody has to guess."""

from __future__ import annotations

import traceback

from reknit.events import WorkerFailed
from reknit.runtime.errors import ControlPlaneUnreachable, RefusedByJob, StaleGeneration, UsageError


class Left(SystemExit):
    """This worker is out of the run: the process ends well, without the script's code after the loop."""

    def __init__(self, reason: str) -> None:
        super().__init__(0)
        self.reason = reason


class Interrupted(KeyboardInterrupt):
    """The run was stopped: what a script does after Ctrl-C it does here too. Nobody's failure."""


_NOT_THE_SCRIPT = (RefusedByJob, ControlPlaneUnreachable, StaleGeneration)
"""Errors that say something of the job or the network, not of the user's script."""


def is_the_scripts(error: BaseException) -> bool:
    """True if the error is the script's own; an exit is none, and what the job or the network did is not its fault."""
    return not isinstance(error, (SystemExit, Interrupted, *_NOT_THE_SCRIPT))


def failure(
    error: BaseException,
    *,
    worker: str,
    incarnation: int,
    step: int = -1,  # that it was at, -1: none
    slot: int = -1,  # that was being computed, -1: none
    samples: tuple[int, ...] = (),
) -> WorkerFailed:
    """Return the event that tells it."""
    return WorkerFailed(
        worker=worker,
        incarnation=incarnation,
        error=one_line(error),
        traceback="".join(traceback.format_exception(error)),
        step=step,
        slot=slot,
        samples=samples,
        error_type=type(error).__name__,
        usage_error=isinstance(error, UsageError),
    )


def one_line(error: BaseException) -> str:
    """Return the last line of what an error says, without the hints that stand behind it."""
    notes = getattr(error, "__notes__", ())  # hints: they stand behind what went wrong, and say what to do
    lines = [line.strip() for line in traceback.format_exception_only(error)]
    return next((line for line in reversed(lines) if line and line not in notes), type(error).__name__)
