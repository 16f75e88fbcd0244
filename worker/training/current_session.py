"""The session of this process, for those who must find it without holding it: signals, failure reports, heartbeats."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from reknit.bus.bus_thread import BusThread


class Live(Protocol):
    """What is asked of a session."""

    leaving: str  # why this worker is to leave, "" while it is not
    at_work: int  # loops over leased shards that go on: they look at `leaving` between two of them
    give_back: Callable[[], None] | None  # says that the last such loop was left

    @property
    def bus(self) -> BusThread | None:
        """Its connection; None without a launcher."""

    def failed(self, error: BaseException) -> None:
        """Say that the script raised, if that was not said."""

    def drain(self, reason: str) -> None:
        """Leave at the next step boundary."""


_current: Live | None = None
_joined = _trained = _let_go = _asked = False


def current() -> Live | None:
    """Return the session that is open, or that ended with an exception and can still report it."""
    return _current


def become(session: Live | None) -> None:
    """Set (or clear) the process's session."""
    global _current, _joined  # noqa: PLW0603 - one session a process, by design: the ring has one member here
    _current = session
    _joined = _joined or session is not None


def ever_joined() -> bool:
    """Return whether this process has joined the ring or taken a lease."""
    return _joined


def trained() -> bool:
    """Return whether a session of this process has begun its steps."""
    return _trained


def begin_training() -> None:
    """A session begins its steps."""
    global _trained  # noqa: PLW0603 - as above
    _trained = True


def let_go() -> bool:
    """Return whether this process was asked to leave and did: what the script still does is its own end."""
    return _let_go


def release() -> None:
    """The session is over since the worker was asked to leave, or the run was stopped."""
    global _let_go  # noqa: PLW0603 - as above
    _let_go = True


def ask_to_leave() -> None:
    """This process was asked to leave before it had a session."""
    global _asked  # noqa: PLW0603 - as above
    _asked = True


def was_asked_to_leave() -> bool:
    """Return whether it was: what a signal's handler raises in the middle of an import is sometimes lost."""
    return _asked


# A process that the script forks has none of our threads: nothing there may end, report or wait for this session.
os.register_at_fork(after_in_child=partial(become, None))
