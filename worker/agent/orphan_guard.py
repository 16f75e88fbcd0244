"""The orphan guard: the forkserver's parent, which kills the workers when the agent exits.

The guard adopts and reaps orphaned descendants (PR_SET_CHILD_SUBREAPER). When the agent or the
forkserver dies, the guard kills all of its descendants. It also publishes the `node.left` event if
the agent could not (see `last_will`). The guard is forked before torch is imported, and is idle
most of the time.
"""

from __future__ import annotations

import os
import shutil
import signal
import time
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING

from reknit._utils.imports import import_nats_without_websockets
from reknit._utils.prctl import adopt_orphans, die_with_parent

from .procfs import descendants, table

if TYPE_CHECKING:
    from .last_will import WillPublisher

AGENT_PID = "REKNIT_AGENT_PID"
"""Environment variable that passes the agent's PID to the orphan guard."""
AGENT_SCRATCH = "REKNIT_AGENT_SCRATCH"
"""Environment variable that passes the agent's temporary directory, which the guard removes if the
agent is killed.
"""
AGENT_WILL = "REKNIT_AGENT_WILL"
"""Environment variable that passes the agent's last-will message to the orphan guard.

See `last_will`.
"""
_PARENT_GONE = signal.SIGUSR1
_WATCHED_SIGNALS = {
    signal.SIGCHLD,
    _PARENT_GONE,
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
}


def start_guard(agent: int, will: str | None, scratch: str | None) -> None:
    """Fork into a cleanup process and the forkserver.

    The child returns and becomes the forkserver. The parent never returns: it becomes the orphan
    guard, which kills all workers when the agent or the forkserver dies.

    Args:
        agent: The agent's PID.
        will: The agent's last-will message as JSON.
        scratch: The agent's temporary directory.
    """
    with suppress(PermissionError):  # The process is already a session leader.
        os.setsid()
    signal.pthread_sigmask(signal.SIG_BLOCK, _WATCHED_SIGNALS)
    adopt_orphans()
    guard = os.getpid()
    forkserver = os.fork()
    if forkserver == 0:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _WATCHED_SIGNALS)
        die_with_parent(guard)
        return

    try:
        # Inherited descriptors would keep the forkserver's sockets and the agent's pipes open after
        # their owners exit.
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        publisher = _start_will_publisher(agent, will) if will else None
        _watch(agent, forkserver)
        sweep()
        if publisher is not None:
            publisher.finish()
        if scratch and os.getppid() != agent:
            shutil.rmtree(scratch, ignore_errors=True)
    finally:
        os._exit(0)


def _start_will_publisher(agent: int, will: str) -> WillPublisher | None:
    # Import after the fork, so that the forkserver does not wait for the broker client to load.
    try:
        import_nats_without_websockets()
        last_will = import_module(".last_will", __package__)
        decoded = last_will.read_will(agent, will)
        if decoded is None:
            return None
        message, lock = decoded
        publisher: WillPublisher = last_will.WillPublisher(message, lock, agent)
        publisher.start()
    except Exception:  # noqa: BLE001 - The last will is optional, and the guard must keep running.
        return None
    return publisher


def _watch(agent: int, forkserver: int) -> None:
    """Reap orphans until the agent or the forkserver exits, ignoring the usual stop signals."""
    die_with_parent(agent, _PARENT_GONE)
    while True:
        number = signal.sigwait(_WATCHED_SIGNALS)
        if number == _PARENT_GONE or forkserver in _reap():
            return


def sweep(spared: frozenset[int] = frozenset(), seconds: float = 10.0) -> None:
    """Kill and reap all descendants of this process except `spared`, for at most `seconds`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        rows = table()
        remaining = descendants(rows, [os.getpid()]) - spared - descendants(rows, spared)
        if not remaining:
            return
        for pid in remaining:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in remaining:
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        time.sleep(0.002)


def _reap() -> set[int]:
    reaped: set[int] = set()
    with suppress(ChildProcessError):
        while True:
            pid, _ = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                break
            reaped.add(pid)
    return reaped
