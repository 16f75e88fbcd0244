"""The last-will message of an agent: its guard process publishes `node.left` if the agent dies.

    agent:  will = LastWill.write(endpoint, job, node)   ── in the environment ──►   guard:  read_will(agent, text)
            will.arrived(seq)                                                                WillPublisher(…).start()

The kernel closes the connection of an agent that is killed after it has freed the process's memory, and so with the
workers that die at the same time: tens of milliseconds until somebody who dials them is refused. The guard waits for
the agent's lifeline instead, says that all of the node is gone, and sees to it: some milliseconds.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from typing import Self

import msgspec

from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint
from reknit.events import AgentLeft
from reknit.runtime.errors import ReknitError, Unauthorized
from reknit.worker.process.liveness_lock import Lifeline

from . import procfs


class WillMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The will as the guard reads it."""

    endpoint: Endpoint
    job: str
    node: str
    line: int
    """The agent's descriptor of its lifeline."""


class LastWill:
    """The agent's side. To be written by its main thread, whose end is the end of the process."""

    def __init__(self, text: WillMessage, line: Lifeline) -> None:
        self._text, self._line = text, line

    @classmethod
    def write(cls, endpoint: Endpoint, job: str, node: str) -> Self | None:
        """Write it; None where this machine has no lifelines: then the broker and who dials the workers tell."""
        try:
            line = Lifeline.make()
            line.hold()
        except OSError:
            return None
        return cls(WillMessage(endpoint=endpoint, job=job, node=node, line=line.fileno()), line)

    def arrived(self, seq: int) -> None:
        """From now on it counts: of the agent whose `node.joined` has this sequence."""
        self._line.note = seq

    @property
    def text(self) -> str:
        """For the guard's environment."""
        return msgspec.json.encode(self._text).decode()


def read_will(agent: int, text: str) -> tuple[WillMessage, Lifeline] | None:
    """Read a will and take the other end of the agent's lifeline; None if that cannot be had."""
    try:
        will = msgspec.json.decode(text, type=WillMessage)
        line = Lifeline(os.open(f"/proc/{agent}/fd/{will.line}", os.O_RDWR | os.O_CLOEXEC))
    except (OSError, msgspec.MsgspecError):
        return None
    line.sent()
    return will, line


# ----------------------------------------------------------------------------------------------------- The guard's side


_LOOK_UP = 10.0
"""Seconds after which the thread looks whether the lock is still there; it is woken long before that."""
_CONNECT = 2.0
_PAUSE, _LONGEST_PAUSE = 0.2, 5.0
"""Seconds between two tries to reach the broker."""
_SAY_WITHIN = 1.0
"""Seconds that the guard stays for the broker's word that it has it."""


class WillPublisher:
    """Says that a node is gone, once, when its agent has ended.

    The event has the id that the agent's own farewell has: whichever comes first is stored, the other not. Nothing is
    killed before it is said, which would cost time: the agent's end is the end of its node in any case, by the guard's
    hand, or by the kernel's if the guard is killed too (each process below it ends with its parent).
    """

    def __init__(self, will: WillMessage, line: Lifeline, agent: int) -> None:
        """Prepare. `line`: broken when the agent ends."""
        self._will, self._line, self._agent = will, line, agent
        self._thread = threading.Thread(target=self._run, name="executor", daemon=True)

    def start(self) -> None:
        """Watch from now on; the broker is connected to as soon as there is one."""
        self._thread.start()

    def finish(self) -> None:
        """Return when it is said, if there is something to say; soon in any case."""
        if procfs.is_ending(self._agent):
            self._thread.join(_SAY_WITHIN)

    def _run(self) -> None:
        with suppress(OSError):  # the lock cannot be waited for: others will notice
            bus = self._connected()
            if bus is None:
                return
            while not self._line.broken(_LOOK_UP):
                pass
            if procfs.is_ending(self._agent):  # an exec breaks it too
                self._say(bus)

    def _connected(self) -> BusThread | None:
        """Reach the broker; None if it refuses us, or the agent ends before."""
        pause = 0.0
        while not self._line.broken(pause):
            bus = BusThread(self._will.endpoint, source=f"guard/{self._will.node}")
            try:
                bus.start(timeout=_CONNECT)
            except Unauthorized:
                return None
            except ReknitError:
                pause = min(max(2 * pause, _PAUSE), _LONGEST_PAUSE)
            else:
                return bus
        return None

    def _say(self, bus: BusThread) -> None:
        joined = self._line.note
        if not joined:
            return  # it never came
        node = self._will.node
        event = AgentLeft(node=node, reason=f"its agent (pid {self._agent}) ended", arrival=joined, swept=True)
        with suppress(ReknitError):
            bus.publish(self._will.job, event, id=f"left/{node}/{joined}", deadline=_SAY_WITHIN)
