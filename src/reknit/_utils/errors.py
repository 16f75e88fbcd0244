"""reknit's exception classes.

Each has an exit code, and each instance can carry a hint for the user.

The exit codes are:

* 0: success.
* 1: the run failed.
* 2: invalid usage or input.
* 68 (`EX_NOHOST`): a node is bad, so the job should be requeued without it.
* 69 (`EX_UNAVAILABLE`): nodes were missing for `join_timeout` seconds, so the job should be
  requeued.
* 75 (`EX_TEMPFAIL`): a retry may help, because the control plane or the object store is
  unreachable, or the job continues without this process.
* 77 (`EX_NOPERM`): the credentials or the job's secret were rejected.
* 130 and 143: interrupted by SIGINT or terminated by SIGTERM.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator

MALFORMED = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RuntimeError)
"""The exceptions that parsing code can raise on untrusted data that is malformed or nested too
deeply.
"""

BAD_NODE_EXIT_CODE = 68
"""The exit code for `JobFinished.bad_nodes`."""

MISSING_NODES_EXIT_CODE = 69
"""The exit code for `JobFinished.missing_nodes`.

It differs from 75, with which a node leaves a job that continues.
"""

RESTART_MODE_HINT = (
    "Restart mode supports this script: start it without --ring, and use torch's "
    "DistributedDataParallel instead of reknit.join()."
)

OWN_RESUME_HINT = (
    "let the script resume from its own checkpoints: use --max-restarts N instead of --attach or "
    "State"
)
"""The advice for a script that reknit cannot resume exactly."""

CONTINUE_HINT = "to continue nevertheless, add `--on-resume-mismatch alert` to `reknit run`"
NEW_RUN_HINT = (
    "start a new run whose script loads the weights with reknit.load, or from `reknit checkpoints "
    "export --format dcp` if the model is sharded (see 'Start from existing weights' in the "
    "checkpoint guide)"
)
"""The advice for a saved state that a run cannot resume."""


class ReknitError(Exception):
    """Base class of all exceptions that reknit raises deliberately.

    Attributes:
        exit_code: The exit code of the CLI for this error.
        hint: One sentence with the user's next step, or empty.
    """

    exit_code: int = 1

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint: str = hint
        if hint:
            self.add_note(f"hint: {hint}")  # Makes the hint appear in tracebacks.


class UsageError(ReknitError):
    """A flag, argument, file or name that the user provided is invalid."""

    exit_code = 2


class UnsupportedInRingMode(UsageError):
    """The script uses a feature that ring mode does not support.

    The hint explains how to use restart mode.
    """

    def __init__(self, message: str, *, hint: str = "") -> None:
        full_hint = f"{hint}. {RESTART_MODE_HINT}" if hint else RESTART_MODE_HINT
        super().__init__(message, hint=full_hint)


class RunFailed(ReknitError):
    """The run failed, for example because the script raised or the restart limit was reached."""

    exit_code = 1


class ControlPlaneUnreachable(ReknitError):
    """The broker or a service did not respond."""

    exit_code = 75


class LogReplaced(ControlPlaneUnreachable):
    """An operation was meant for an event log that the broker has lost."""


EXTERNAL_EXIT_CODES = frozenset({ControlPlaneUnreachable.exit_code, 128 + signal.SIGTERM})
"""The exit codes of a ring worker whose script is not at fault, so that a restart may succeed.

* 75: the worker has raised `ControlPlaneUnreachable`.
* 143: the worker has received SIGTERM before registering.
"""


class RendezvousTimeout(ControlPlaneUnreachable):
    """The rendezvous node did not start the broker within `join_timeout` seconds."""

    exit_code = MISSING_NODES_EXIT_CODE


class Unauthorized(ControlPlaneUnreachable):
    """The broker or the job rejected the credentials.

    Unlike an outage, this error persists until the credentials change. Code that retries
    `ControlPlaneUnreachable` also catches this subclass, and should handle it separately.
    """

    exit_code = 77


class WireError(ReknitError):
    """A message or file could not be decoded."""


class StaleWorld(ReknitError):
    """A compare-and-set publish to the event log failed because another client published first.

    This applies to any kind of event, not only to a membership change.
    """


class RefusedByJob(ReknitError):
    """Raised when a worker is not admitted to a job.

    The message describes how it differs from the other workers.
    """


class StateError(ReknitError):
    """Training state could not be saved or loaded, for example because of an unsupported type.

    Restart mode does not retry this error or a `UsageError`, so a fault that may be transient needs
    another type.
    """


class ShardsFailed(ReknitError):
    """Some work items (shards) of `reknit.lease` failed on every attempt.

    This is raised after all other work items have been processed.
    """


class NotFinite(ReknitError, RuntimeError):
    """Raised in ring mode for non-finite weights, or on request for non-finite gradients.

    As in PyTorch, this exception is a `RuntimeError`.
    """


class CheckpointError(ReknitError):
    """A checkpoint could not be written, failed verification, or does not exist."""


class UnsupportedFormat(UsageError):
    """A checkpoint or other stored data is intact, but has the format of another release.

    This is not a `CheckpointError`, so that the code which skips or deletes damaged checkpoints
    does not handle it.
    """


class StoreUnreachable(ReknitError):
    """The storage that holds the checkpoints is unavailable or denied access."""

    exit_code = 75


def describe_error(error: BaseException) -> str:
    """Return the type of an error, and its message if it has one."""
    return f"{type(error).__name__}: {error}".removesuffix(": ")


@contextlib.contextmanager
def parsing(subject: str) -> Iterator[None]:
    """Convert the errors of code that parses malformed data to `WireError`.

    `subject` describes the data in the error message.
    """
    try:
        yield
    except MALFORMED as error:
        raise WireError(f"{subject} is malformed ({describe_error(error)})") from error


# Tracebacks show the names under which a script can catch these exceptions. Pickle looks them up
# there too, so `reknit.errors` must export all of them.
for _value in list(globals().values()):
    if isinstance(_value, type) and issubclass(_value, ReknitError):
        _value.__module__ = "reknit.errors"
