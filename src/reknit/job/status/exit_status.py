"""Describes how a process exited, from its exit code or from a worker's exit event."""

from __future__ import annotations

import signal

from reknit._utils.formatting import exception_line
from reknit.events import WorkerExited, WorkerFailed

_SIGNAL_OFFSET = 128  # A shell reports a process that signal N has killed as 128 + N.


def signal_name(code: int) -> str:
    """Return the signal of a negative exit code, such as `SIGKILL` for -9; empty otherwise."""
    if code >= 0:
        return ""
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def _signal_of(code: int) -> str:
    """Return the known signal of an exit code, also in the shell's convention (137 is SIGKILL)."""
    if code > _SIGNAL_OFFSET:
        code = _SIGNAL_OFFSET - code
    name = signal_name(code)
    return name if name.startswith("SIG") else ""


def describe_exit_code(
    code: int, *, out_of_memory: bool = False, machine_out_of_memory: bool | None = None
) -> str:
    """Describe how a process exited, for use in an error message.

    Args:
        code: The exit code, or the negated number of the signal that killed the process.
        out_of_memory: Whether the OOM killer ran in this process's cgroup.
        machine_out_of_memory: Whether the OOM killer ran anywhere on the machine, possibly for
            another process. None if unknown.
    """
    if code >= 0:
        return f"exited with code {code}"
    description = f"killed by signal {-code} ({signal_name(code)})"
    if out_of_memory:
        return f"{description}: out of memory, terminated by the kernel's OOM killer"
    if code == -signal.SIGKILL and machine_out_of_memory:
        return (
            f"{description}, probably out of memory: the kernel's OOM killer ran on this machine "
            "at the time"
        )
    if code == -signal.SIGKILL and machine_out_of_memory is False:
        return f"{description} from another process, not from the kernel's OOM killer"
    return description


def describe_worker_exit(event: WorkerExited) -> str:
    """Describe how a worker exited, naming the signal even if the worker has handled it."""
    if event.out_of_memory:
        return "killed (out of memory)"
    cause = event.signal or _signal_of(event.code)
    if event.expected and cause:
        return f"stopped as requested ({cause})"
    if event.expected and event.code == 0:
        return "exited normally"
    if event.code < 0:
        return f"killed by signal {cause or -event.code}"
    description = f"exited with code {event.code}"
    return f"{description} ({cause})" if cause else description


def exited_cleanly(event: WorkerExited) -> bool:
    """Return whether an exit was expected and the script did not fail during the shutdown."""
    if not event.expected:
        return False
    return event.code <= 0 or bool(_signal_of(event.code))


def failure_line(event: WorkerFailed) -> str:
    """Return the exception in a failed worker's traceback, or else its error message."""
    return exception_line(event.traceback) or event.error


def exit_line(event: WorkerExited) -> str:
    """Describe a process exit: the signal, or the exit code and the error in stderr."""
    if event.code < 0 or event.signal:
        text = f"signal {-event.code}" if event.code < 0 else f"signal {event.signal}"
        if event.out_of_memory:
            text += ", out of memory"
        return text

    text = f"exit code {event.code}"
    cause = exception_line(event.stderr_tail)
    if event.code != 0 and cause:
        text += f": {cause}"
    return text
