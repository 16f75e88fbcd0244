"""Classifies the exception that has ended a script, and describes it for the event log."""

from __future__ import annotations

import traceback
from pathlib import Path

from reknit._utils.errors import ControlPlaneUnreachable, RefusedByJob, StateError, UsageError
from reknit._utils.formatting import without_cuda_advice
from reknit._utils.imports import class_if_imported
from reknit.events import RankError, WorkerFailed

# How `WorkerFailed` encodes an absent step or slot.
_NO_POSITION = -1
_MAX_TRACEBACK_CHARACTERS = 16_000
_MAX_SUMMARY_CHARACTERS = 500


class Left(SystemExit):
    """Raised when this worker has left the run. The process skips the code after the loop.

    Its exit code is 0, or 75 if the worker restarts. If the script has not called ``Ring.steps``,
    the process exits with 143 instead, as after SIGTERM.
    """

    def __init__(self, reason: str, code: int = 0) -> None:
        super().__init__(code)
        self.reason = reason


class Interrupted(KeyboardInterrupt):
    """Raised in the script when the run is stopped, so that its Ctrl-C handling runs.

    It does not count as a failure.
    """


# Errors that are caused by the job or the network rather than by the user's script.
_INFRASTRUCTURE_ERRORS = (RefusedByJob, ControlPlaneUnreachable)


def is_successful_exit(error: BaseException | None) -> bool:
    """Return whether a script has returned, or has called ``sys.exit`` with None or 0."""
    if isinstance(error, SystemExit):
        return error.code is None or (isinstance(error.code, int) and error.code == 0)
    return error is None


def is_script_error(error: BaseException) -> bool:
    """Return whether an exception is the script's fault, not an exit or an infrastructure error."""
    return not isinstance(error, (SystemExit, Interrupted, *_INFRASTRUCTURE_ERRORS))


def is_communication_error(error: BaseException) -> bool:
    """Return whether a failed collective has raised an exception, typically because a peer died."""
    if isinstance(error, class_if_imported("torch.distributed", "DistError")):
        return True
    # gloo has no dedicated exception type. It raises a RuntimeError that names its source file.
    return type(error) is RuntimeError and "gloo/transport/" in str(error)


def failure(
    error: BaseException,
    *,
    worker: str,
    incarnation: int,
    step: int | None = None,
    slot: int | None = None,
    samples: tuple[int, ...] = (),
) -> WorkerFailed:
    """Return the `WorkerFailed` event that reports an exception.

    `step` and `slot` identify the micro-batch that was being computed, if there was one.
    """
    return WorkerFailed(
        worker=worker,
        incarnation=incarnation,
        error=one_line(error),
        traceback="".join(traceback.format_exception(error)),
        step=_NO_POSITION if step is None else step,
        slot=_NO_POSITION if slot is None else slot,
        samples=samples,
        error_type=type(error).__name__,
        usage_error=isinstance(error, (UsageError, class_if_imported("bdb", "BdbQuit"))),
    )


def one_line(error: BaseException) -> str:
    """Return the type and the message of an exception, excluding its notes."""
    summary = traceback.TracebackException(type(error), error, None, compact=True)
    summary.__notes__ = None  # Notes hold the hints that follow the message.
    lines = [without_cuda_advice(line).strip() for line in summary.format_exception_only()]
    for line in reversed(lines):
        if line:
            return line
    return type(error).__name__


def rank_error(error: BaseException) -> RankError:
    """Describe a rank's exception, so that the membership service can find the root cause."""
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

    return RankError(
        summary=summary,
        traceback="".join(traceback.format_exception(error))[-_MAX_TRACEBACK_CHARACTERS:],
        origin=origin,
        communication=is_communication_error(error),
        fatal=isinstance(error, (UsageError, StateError, class_if_imported("bdb", "BdbQuit"))),
    )
