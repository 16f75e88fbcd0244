"""The guard: the forkserver's parent, which cleans up when the agent or the forkserver dies.

It adopts and reaps orphans, finally kills all of its descendants, and publishes the agent's last
will. It is forked before torch is imported, and is idle most of the time.
"""

from __future__ import annotations

import os
import shutil
import signal
import threading
from contextlib import suppress

import msgspec

from reknit._utils import procfs
from reknit._utils.backoff import pauses
from reknit._utils.errors import ReknitError, Unauthorized
from reknit._utils.imports import prepare_interpreter
from reknit._utils.processes import adopt_orphans, die_with_parent, kill_descendants
from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.events import AgentLeft
from reknit.worker.process.liveness_lock import LivenessLock
from reknit.worker.process.sigterm import scheduler_signals

STOP_SIGNAL = signal.SIGRTMIN  # No scheduler uses it.
_PUBLISH_TIMEOUT = 1.0
_FIRST_PAUSE = 0.2  # Seconds between attempts to connect to the broker.
_LONGEST_PAUSE = 5.0


def become_guard(agent: int, will: str, temp_dir: str) -> None:
    """Fork, and return only in the child. The parent guards it for the agent with the given PID."""
    with suppress(PermissionError):  # The process is already a session leader.
        os.setsid()
    signals = {STOP_SIGNAL, signal.SIGCHLD, *scheduler_signals()}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    adopt_orphans()
    guard = os.getpid()
    forkserver = os.fork()
    if forkserver == 0:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
        die_with_parent(guard)
        return

    try:
        # Inherited descriptors would keep the forkserver's sockets and the agent's pipes open after
        # their owners exit.
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        publisher = threading.Thread(target=_publish_will, args=(agent, will), daemon=True)
        publisher.start()
        die_with_parent(agent, STOP_SIGNAL)
        while signal.sigwait(signals) != STOP_SIGNAL and forkserver not in _reap():
            pass
        kill_descendants(timeout=10.0)
        if procfs.is_ending(agent):
            publisher.join(_PUBLISH_TIMEOUT)
            shutil.rmtree(temp_dir, ignore_errors=True)
    finally:
        os._exit(0)


def _reap() -> set[int]:
    reaped = set()
    with suppress(ChildProcessError):
        while pid := os.waitpid(-1, os.WNOHANG)[0]:
            reaped.add(pid)
    return reaped


class LastWill:
    """The `node.left` event that the guard publishes if the agent dies, as in MQTT.

    The kernel closes the sockets of a killed process only after freeing its memory, so the guard
    waits on a liveness lock instead. Create this object in the main thread, which holds that lock.
    """

    def __init__(self, context: AgentContext) -> None:
        self.text = ""  # What the guard needs to know. It is empty if such locks are unsupported.
        with suppress(OSError):
            self._lock = LivenessLock.make()
            self._lock.hold()
            fields = context.endpoint, context.job, context.node, self._lock.descriptor
            self.text = msgspec.json.encode(fields).decode()

    def enable(self, joined_seq: int) -> None:
        """Leave the position of `node.joined` in the lock's memory, where the guard reads it."""
        if self.text:
            self._lock.joined_seq = joined_seq


def _publish_will(agent: int, will: str) -> None:
    """Connect to the broker, wait for the agent's death, and publish it.

    This need not wait until the workers are dead, because they cannot survive: if the guard is
    killed too, the kernel kills each descendant when its parent dies.
    """
    with suppress(Exception):  # Without the will, the other failure detectors notice the death.
        endpoint, job, node, fd = msgspec.json.decode(will, type=tuple[Endpoint, str, str, int])
        lock = LivenessLock.open(os.open(f"/proc/{agent}/fd/{fd}", os.O_RDWR))
        prepare_interpreter()
        from reknit.bus.bus_thread import BusThread  # noqa: PLC0415 - It would delay the forkserver.

        for pause in pauses(_FIRST_PAUSE, _LONGEST_PAUSE):
            bus = BusThread(endpoint, source=f"guard/{node}")
            try:
                bus.start(timeout=2.0)
                break
            except ReknitError as error:
                if isinstance(error, Unauthorized) or lock.wait_for_release(pause):
                    return

        while not lock.wait_for_release(10.0):
            pass
        if joined := lock.joined_seq:
            reason = f"its agent (pid {agent}) died"
            left = AgentLeft(node=node, reason=reason, lost_join_seq=joined, is_from_subreaper=True)
            # The agent's own `node.left` has the same ID, so only the first of the two is stored.
            bus.publish(job, left, id=f"left/{node}/{joined}", timeout=_PUBLISH_TIMEOUT)
