"""Opens and closes a worker's connections to its two neighbors in the all-reduce ring.

Each worker connects to the next worker in the ring and accepts a connection from the previous one.
The connections are reopened after every membership change.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Sequence

from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import WorkerContext
from reknit.events import Member
from reknit.job.run.ring_repair_without_broker import name_in_ring

from . import peer_authentication
from .link import Link, LinkBroken
from .listener import Listener
from .mutual_tls import MutualTls
from .peer_authentication import Hello, Refused
from .shared_memory import Offer
from .tcp import POLL_INTERVAL, connect

_RETRY_DELAY = 0.02
CONNECT_TIMEOUT = 1.5
"""Seconds to wait for a TCP connection.

The kernel accepts it even if the peer is busy, and retransmits after 1 s.
"""
HELLO_TIMEOUT = 10.0
"""Seconds to wait for the handshake.

It takes longer than connecting, because the peer's process may be busy.
"""


class MembershipChangedError(ReknitError):
    """Raised when the set of workers changes while an operation is waiting for a peer."""


class Neighbors:
    """A worker's connections to the previous and the next worker in the ring.

    Call `link` after each membership change, and `close` last. `previous` and `following` are None
    before `link`, after `close`, and in a ring with a single worker. The caller owns the listener.

    Args:
        context: This worker's configuration.
        listener: This worker's listener, or None if the job cannot have other workers.
        wait: Blocks for at most the given seconds, until a connection arrives or the membership
            changes.
        membership_changed: Returns whether the membership has changed.
    """

    def __init__(
        self,
        context: WorkerContext,
        *,
        listener: Listener | None,
        wait: Callable[[float], None],
        membership_changed: Callable[[], bool],
    ) -> None:
        self.previous: Link | None = None
        self.following: Link | None = None
        self._context = context
        self._listener = listener
        self._wait = wait
        self._membership_changed = membership_changed

    def link(
        self,
        members: Sequence[Member],
        incarnation: int,
        generation: int,
        without: tuple[str, ...] = (),
    ) -> None:
        """Close the current links, connect to the next worker, and accept the previous one.

        `without` names the dead workers that the ring bypasses without a new generation, as during
        a broker outage. `members` must not include them. Two workers can connect only if they pass
        the same value of `without`.
        """
        self.close()
        if len(members) == 1:
            return

        assert self._listener is not None
        context = self._context
        position = [member.worker for member in members].index(context.worker)
        previous = members[position - 1]
        following = members[(position + 1) % len(members)]
        self._listener.forget_before(generation)

        ring_name = name_in_ring(context.worker, without)
        greeting = Hello(context.job, "ring", generation, ring_name, incarnation, following.worker)
        self.following = connect_next(
            following.address,
            greeting,
            context.secret,
            self._send_failed,
            self._membership_changed,
            share_memory=context.shared_memory,
            tls=MutualTls.of(context),
        )
        self.previous = accept_previous(
            self._listener,
            generation,
            name_in_ring(previous.worker, without),
            on_error=self._send_failed,
            wait=self._wait,
            membership_changed=self._membership_changed,
        )
        if self._membership_changed():
            raise MembershipChangedError("the membership changed while connecting the ring")

    def drain(self) -> None:
        """Wait until all frames are sent, the link is aborted, or the membership changes."""
        following = self.following
        while following is not None and not following.drain(POLL_INTERVAL):
            if following.aborted or self._membership_changed():
                return

    def bye(self, step: int) -> None:
        """Notify the next worker that this worker has finished the run."""
        if self.following is not None:
            self.following.bye(step)

    def abort(self, before: int | None = None) -> None:
        """Abort the links of the generations before `before`, or all links if it is None.

        Thread-safe.
        """
        for link in (self.previous, self.following):
            if link is None:
                continue
            if before is None or link.generation < before:
                link.abort()

    def close(self) -> None:
        """Close the connections to the previous and the next worker in the ring."""
        for link in (self.previous, self.following):
            if link is not None:
                link.close()
        self.previous = None
        self.following = None

    def _send_failed(self) -> None:
        # The ring thread may be blocked on the other link. Wake it without notifying that link's
        # healthy peer.
        previous = self.previous
        if previous is not None:
            previous.interrupt()


def connect_next(
    address: str,
    greeting: Hello,
    secret: str,
    on_error: Callable[[], None],
    membership_changed: Callable[[], bool],
    *,
    share_memory: bool = True,  # Whether to offer shared memory to a worker on this host.
    tls: MutualTls | None = None,
) -> Link:
    """Connect to the next worker and authenticate.

    A refused connection is reported immediately, and an unresponsive peer after a timeout. The
    membership service decides whether the peer has failed or is only unreachable.

    Raises:
        LinkBroken: The peer's port is closed, the peer does not respond, or one end rejected the
            other. Its `unmade` flag is set, because the link was never established.
        MembershipChangedError: The membership changed.
    """

    def raise_if_cancelled() -> None:
        if membership_changed():
            raise MembershipChangedError("the membership changed while connecting")

    deadline = None
    while not membership_changed():
        try:
            sock = connect(address, CONNECT_TIMEOUT, raise_if_cancelled)
        except OSError as error:
            raise LinkBroken("next", str(error), unmade=True) from error

        # Retries share one deadline, so a peer that repeatedly accepts and closes also times out.
        if deadline is None:
            deadline = time.monotonic() + HELLO_TIMEOUT
        offer = Offer()
        send_offer = offer if share_memory else _no_offer
        is_offer_accepted = False
        try:
            if tls is not None:
                sock = tls.connect(sock, _HandshakeSocket(sock, membership_changed, deadline))
            transport = _HandshakeSocket(sock, membership_changed, deadline)
            is_offer_accepted = peer_authentication.initiate(
                transport, greeting, secret, send_offer
            )
        except Refused as error:
            sock.close()
            if membership_changed():
                break
            raise LinkBroken("next", str(error), unmade=True) from error
        except OSError as error:
            # The peer is overloaded or has just died. If it has died, the next attempt is refused.
            sock.close()
            if time.monotonic() > deadline:
                raise LinkBroken(
                    "next", f"the handshake timed out after {HELLO_TIMEOUT:g} s", unmade=True
                ) from error
            time.sleep(_RETRY_DELAY)
            continue
        except MembershipChangedError:
            sock.close()
            raise
        finally:
            # This closes the shared-memory segment unless the peer has accepted it.
            outgoing = offer.settle(taken=is_offer_accepted)
        return Link(sock, "next", greeting.generation, on_error, outgoing=outgoing)
    raise MembershipChangedError("the membership changed while connecting")


def _no_offer(_name: str) -> bytes:
    return b""


class _HandshakeSocket:
    """A socket for the handshake, which stops receiving at a deadline or a membership change.

    A short delay must not cause a reconnect. The peer may already have accepted this connection,
    and a second connection would break the link that it has just established.
    """

    def __init__(
        self, sock: socket.socket, membership_changed: Callable[[], bool], deadline: float
    ) -> None:
        self._sock = sock
        self._membership_changed = membership_changed
        self._deadline = deadline

    def sendall(self, data: bytes) -> None:
        # This does not block in practice, because a handshake message is much smaller than the
        # socket buffer.
        self._sock.setblocking(True)
        self._sock.sendall(data)

    def recv(self, count: int) -> bytes:
        self._sock.settimeout(POLL_INTERVAL)
        while True:
            with contextlib.suppress(TimeoutError):
                return self._sock.recv(count)
            if self._membership_changed():
                raise MembershipChangedError("the membership changed during the handshake")
            if time.monotonic() > self._deadline:
                raise TimeoutError("the peer did not respond")


def accept_previous(
    listener: Listener,
    generation: int,
    worker: str,
    *,
    on_error: Callable[[], None],
    # Blocks until a connection arrives, the membership changes, or a timeout.
    wait: Callable[[float], None],
    membership_changed: Callable[[], bool],
) -> Link:
    """Wait for the previous worker's authenticated connection."""
    while not membership_changed():
        arrived = listener.take(generation, worker)
        if arrived is not None:
            return Link(arrived.sock, "previous", generation, on_error, incoming=arrived.segment)
        # The timeout covers a connection that arrives between the check and the wait.
        wait(POLL_INTERVAL)
    raise MembershipChangedError("the membership changed while waiting for the previous worker")
