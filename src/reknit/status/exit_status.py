"""How a process ended, in words a person can act on: by its exit status, or as the log tells of a worker. Pure."""

from __future__ import annotations

import signal

from reknit.events import WorkerExited, WorkerFailed


def signal_name(code: int) -> str:
    """Return `SIGKILL` for -9; empty for an exit that no signal caused."""
    if code >= 0:
        return ""
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def _signal_of(code: int) -> str:
    """The same of known signals alone, also of a status as shells write it: 137 is SIGKILL."""
    name = signal_name(128 - code if code > 128 else code)
    return name if name.startswith("SIG") else ""


def in_words(code: int, *, out_of_memory: bool = False, machine_short: bool | None = None) -> str:
    """Describe an exit status, or minus a signal's number.

    `out_of_memory`: the OOM killer's counter of our own cgroup rose meanwhile; `machine_short`: the machine's did,
    though it may have been another process, None: not known.
    """
    if code >= 0:
        return f"exited with code {code}"
    words = f"killed by signal {-code} ({signal_name(code)})"
    if out_of_memory:
        return f"{words}, out of memory: the kernel's OOM killer chose it"
    if code == -signal.SIGKILL and machine_short:
        return f"{words}, probably out of memory: the kernel's OOM killer ran on this machine meanwhile"
    if code == -signal.SIGKILL and machine_short is False:
        return f"{words} from outside: the kernel's OOM killer did not run"
    return words


def exit_in_words(event: WorkerExited) -> str:
    """Say how a worker's process ended; one cause in one way, whether the signal or its own answer to it was faster."""
    if event.out_of_memory:
        return "killed for memory (out of memory)"
    by = event.signal or _signal_of(event.code)
    if event.expected and (by or not event.code):
        return f"ended as asked ({by})" if by else "ended"
    if event.code < 0:
        return f"killed by signal {by or -event.code}"
    return f"exited with code {event.code}" + (f" ({by})" if by else "")


def ended_well(event: WorkerExited) -> bool:
    """True if it was to end, and its script did not fail over it."""
    return event.expected and (event.code <= 0 or bool(_signal_of(event.code)))


def last_line(event: WorkerFailed) -> str:
    """Return the traceback's last line, or the error itself."""
    lines = [line.strip() for line in event.traceback.splitlines() if line.strip()]
    return lines[-1] if lines else event.error
