"""Events about reduction servers, which add gradients for the workers."""

from __future__ import annotations

from .common import Event


class ReductionServerJoined(Event, frozen=True, tag="reduction.joined"):
    """Offers a reduction server to the workers of a run.

    It replaces an earlier server with the same name.
    """

    run: str
    server: str
    address: str  # `host:port` at which the server accepts the workers' connections.
    pid: int = 0


class ReductionServerLeft(Event, frozen=True, tag="reduction.left"):
    """Reports that a reduction server is draining and accepts no new connections.

    A crash publishes no event.
    """

    run: str
    server: str
    address: str


class ReductionSelected(Event, frozen=True, tag="reduction.selected"):
    """Reports which reduction servers the workers use from now on, and why.

    The first worker publishes it.
    """

    run: str
    # They add equal shares of the gradients. Empty if the workers add the gradients themselves.
    servers: tuple[str, ...]
    reason: str
