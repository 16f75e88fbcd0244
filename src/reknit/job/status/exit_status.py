"""Pure functions that describe how a process exited, from its exit code or from a worker's exit event."""

from __future__ import annotations

import signal

from reknit._utils.formatting import exception_line
from reknit.events import WorkerExited, WorkerFailed


def signal_name(code: int) -> str:
    """Return the signal name for a negative exit code, such as `SIGKILL` for -9, or an empty string for other codes."""
    if code >= 0:
        return ""
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def _signal_of(code: int) -> str:
    """Return the name of the known signal for an exit code, also in the shell's convention (137 is SIGKILL)."""
    name = signal_name(128 - code if code > 128 else code)
    return name if name.startswith("SIG") else ""


def describe_exit_code(
    code: int, *, out_of_memory: bool = False, machine_short: bool | None = None
) -> str:
    """Describe how a process exited, for use in an error message.

    Args:
        code: The exit code, or the negated number of the signal that killed the process.
        out_of_memory: Whether the OOM killer ran in this process's cgroup.
        machine_short: Whether the OOM killer ran anywhere on the machine, possibly for another
            process. None if unknown.
    """
    if code >= 0:
        return f"exited with code {code}"
    description = f"killed by signal {-code} ({signal_name(code)})"
    if out_of_memory:
        return f"{description}: out of memory, terminated by the kernel's OOM killer"
    if code == -signal.SIGKILL and machine_short:
        return (
            f"{description}, probably out of memory: the kernel's OOM killer ran on this machine "
            "at the time"
        )
    if code == -signal.SIGKILL and machine_short is False:
        return f"{description} from another process, not from the kernel's OOM killer"
    return description


def describe_worker_exit(event: WorkerExited) -> str:
    """Describe how a worker process exited, naming the signal even if the worker handled it and exited by itself."""
    if event.out_of_memory:
        return "killed (out of memory)"
    cause = event.signal or _signal_of(event.code)
    if event.expected and (cause or not event.code):
        return f"stopped as requested ({cause})" if cause else "exited normally"
    if event.code < 0:
        return f"killed by signal {cause or -event.code}"
    return f"exited with code {event.code}" + (f" ({cause})" if cause else "")


def exited_cleanly(event: WorkerExited) -> bool:
    """Return whether a worker's exit was expected and its script did not fail during the shutdown."""
    return event.expected and (event.code <= 0 or bool(_signal_of(event.code)))


def failure_line(event: WorkerFailed) -> str:
    """Return the exception in a failed worker's traceback, or its error message if there is no traceback."""
    return exception_line(event.traceback) or event.error
