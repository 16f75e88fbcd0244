"""The last-will message of an agent: its guard process publishes `node.left` if the agent dies.

The agent creates a `LastWill`, and passes it to the guard in an environment variable. The guard
decodes it with `read_will`, and starts a `WillPublisher`.

The kernel closes the sockets of a killed process only after freeing its memory, so TCP probes of
the agent and its workers are not refused immediately. The guard waits on the agent's liveness lock
instead. As soon as the lock is released, `WillPublisher` publishes that the node is gone. The
guard kills the node's remaining processes separately.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Self

import msgspec

from reknit._utils.errors import ReknitError, Unauthorized
from reknit.config.child_process_env import Endpoint
from reknit.events import AgentLeft
from reknit.worker.process.liveness_lock import LivenessLock

from . import procfs

if TYPE_CHECKING:
    from reknit.bus.bus_thread import BusThread


class WillMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The data that the orphan guard process needs to publish `node.left` if the agent dies."""

    endpoint: Endpoint
    job: str
    node: str
    lock_fd: int
    """The agent's file descriptor of its liveness lock."""


class LastWill:
    """Prepares the `node.left` event that is published if the agent dies, as in MQTT.

    Create this object in the agent's main thread, which holds the liveness lock.
    """

    def __init__(self, message: WillMessage, lock: LivenessLock) -> None:
        self._message = message
        self._lock = lock

    @classmethod
    def create(cls, endpoint: Endpoint, job: str, node: str) -> Self | None:
        """Acquire a new liveness lock, and prepare the message to publish on its release.

        Returns None if liveness locks are not supported.
        """
        try:
            lock = LivenessLock.make()
            lock.hold()
        except OSError:
            return None
        return cls(WillMessage(endpoint=endpoint, job=job, node=node, lock_fd=lock.fileno()), lock)

    def enable(self, seq: int) -> None:
        """Enable the last will, given the sequence number of the agent's `node.joined` event.

        The number is stored in the lock's shared memory, which the guard reads after the agent's
        death. While the number is 0, the guard publishes nothing.
        """
        self._lock.joined_seq = seq

    @property
    def text(self) -> str:
        """The last-will message as JSON, for the environment of the orphan guard."""
        return msgspec.json.encode(self._message).decode()


def read_will(agent_pid: int, text: str) -> tuple[WillMessage, LivenessLock] | None:
    """Decode an agent's last-will message and open the lock that signals its death.

    Returns None if either fails.
    """
    try:
        will = msgspec.json.decode(text, type=WillMessage)
        lock = LivenessLock(
            os.open(f"/proc/{agent_pid}/fd/{will.lock_fd}", os.O_RDWR | os.O_CLOEXEC)
        )
    except (OSError, msgspec.MsgspecError):
        return None
    lock.close_descriptor()
    return will, lock


# --- The guard's side ---


# Timeout in seconds of each wait on the liveness lock. The agent's death ends the wait immediately.
_WAIT_TIMEOUT = 10.0

_CONNECT_TIMEOUT = 2.0
# The initial backoff, in seconds, between attempts to connect to the broker.
_FIRST_PAUSE = 0.2
# The limit of that backoff.
_LONGEST_PAUSE = 5.0
# Seconds that the orphan guard waits for the broker to acknowledge the last-will message.
_PUBLISH_TIMEOUT = 1.0


class WillPublisher:
    """Publishes `node.left` from the orphan guard process when the agent dies.

    The event has the same message ID as the agent's own `node.left`, so only the first of the two
    is stored. The guard publishes before it kills the workers, to save time. That is safe because
    the workers cannot survive: if the guard is killed too, the kernel kills each descendant when
    its parent dies.
    """

    def __init__(self, will: WillMessage, lock: LivenessLock, agent_pid: int) -> None:
        self._will = will
        self._lock = lock
        self._agent_pid = agent_pid
        self._thread = threading.Thread(target=self._run, name="last-will", daemon=True)

    def start(self) -> None:
        """Start a thread that connects to the broker and waits for the agent's death."""
        self._thread.start()

    def finish(self) -> None:
        """If the agent has died, wait briefly for its last-will message to be published."""
        if procfs.is_ending(self._agent_pid):
            self._thread.join(_PUBLISH_TIMEOUT)

    def _run(self) -> None:
        with suppress(OSError):  # If the wait fails, the other failure detectors notice the death.
            bus = self._connect()
            if bus is None:
                return
            while not self._lock.wait_for_release(_WAIT_TIMEOUT):
                pass
            if procfs.is_ending(self._agent_pid):  # An exec also releases the lock.
                self._publish(bus)

    def _connect(self) -> BusThread | None:
        """Connect to the broker with retries.

        Returns None if access is denied or the agent dies first.
        """
        from reknit.bus.bus_thread import BusThread  # noqa: PLC0415 - It would delay the start of the forkserver.

        pause = 0.0
        while not self._lock.wait_for_release(pause):
            bus = BusThread(self._will.endpoint, source=f"guard/{self._will.node}")
            try:
                bus.start(timeout=_CONNECT_TIMEOUT)
            except Unauthorized:
                return None
            except ReknitError:
                pause = min(max(2 * pause, _FIRST_PAUSE), _LONGEST_PAUSE)
            else:
                return bus
        return None

    def _publish(self, bus: BusThread) -> None:
        joined = self._lock.joined_seq
        if not joined:
            return  # The node never joined.
        node = self._will.node
        event = AgentLeft(
            node=node,
            reason=f"its agent (pid {self._agent_pid}) died",
            lost_join_seq=joined,
            is_from_subreaper=True,
        )
        with suppress(ReknitError):
            bus.publish(self._will.job, event, id=f"left/{node}/{joined}", timeout=_PUBLISH_TIMEOUT)
