"""A simulated broker connection with ordered delivery, heartbeats and an outbox that survives
reconnects.

Create a `Link` and call `open()`. `post(event, id)` stores an event exactly once, waiting for the
broker if necessary. `send_heartbeat(...)` drops the heartbeat if there is no connection. The `runs`
callback reports whether the owning process is executing. Messages for a suspended process are
buffered until `resume()`.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable, Collection
from typing import Any, Protocol

from reknit.events import Event, NodeHeartbeat, WorkerHeartbeat
from support.simulation.clock import Clock
from support.simulation.network import NEAR, RETRANSMIT, Network

from .log_entry import Entry, Reply

_RECONNECT_DELAY = (0.1, 0.5)  # Range of seconds between connection attempts.
_STALLED = 0.2  # Initial retry delay of a stalled stream in seconds. It doubles up to _STALLED_MAX.
_STALLED_MAX = 1.6


class Server(Protocol):
    """The broker interface that a connection uses."""

    up: bool
    clock: Clock
    network: Network

    def admit(self, link: Link) -> int:
        """Accept a connection and return its client ID."""

    def reset(self, link: Link) -> None:
        """Handle a TCP reset from a client whose process has exited."""

    def append(self, event: Event, id_: str, expect_last: int | None) -> Reply:
        """Append an event unless compare-and-set fails."""

    def receive(self, link: Link, session: int, post: Post) -> None:
        """Handle an append request."""

    def relay(self, heartbeat: WorkerHeartbeat | NodeHeartbeat, when: float) -> None:
        """Forward a heartbeat to the services."""

    def after(self, seq: int, kinds: Collection[str] | None) -> list[Entry]:
        """Return the entries after `seq` in order, filtered by `kinds` unless that is None."""


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Post:
    """An append request that has not been acknowledged yet."""

    event: Event
    id: str
    expect_last: int | None = None
    done: Callable[[Reply], None] | None = None


class Link:
    """A simulated client connection to the broker that reconnects automatically."""

    def __init__(
        self,
        broker: Server,
        rng: random.Random,
        *,
        host: int,
        name: str,
        runs: Callable[[], bool],
        kinds: Collection[str] | None = (),
        on_entry: Callable[[Entry], None] | None = None,
        on_heartbeat: Callable[[WorkerHeartbeat | NodeHeartbeat], None] | None = None,
        on_disconnect: Callable[[int, str], None] | None = None,
    ) -> None:
        self._broker = broker
        self._clock = broker.clock
        self._network = broker.network
        self._random = rng
        self.host = host  # Host number of the owning process.
        self.name = name  # Connection name, as reported in disconnect advisories.
        self.runs = runs
        # Subscribed event kinds. None subscribes to all events, heartbeats and disconnect
        # advisories.
        self.kinds = kinds
        self._on_entry = on_entry
        self._on_heartbeat = on_heartbeat
        self._on_disconnect = on_disconnect
        self.client_id = 0  # Client ID of the current session, or 0 while disconnected.
        self.session = 0  # Session counter. Messages from earlier sessions are dropped.
        self.seen = 0  # Highest sequence number that was delivered to the owner or skipped.
        # Time since which the broker's pings have had no reply.
        self.silent_since: float | None = None
        self._ended = False
        self._vanished = False
        self._preconnected_at = -1.0  # Time at which the connection was opened with `at_once`.
        self._sent = 0  # Highest sequence number that the broker has sent to this client.
        self._in_at = 0.0
        self._out_at = 0.0
        self._outbox: list[Post] = []
        self._inbox: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._held: list[Post | WorkerHeartbeat | NodeHeartbeat] = []
        self._behind = False
        self._stall = 0.0
        self._waiting = 0  # Session for which a retry of the stalled stream is scheduled.

    # Lifecycle

    def open(self, *, at_once: bool = False) -> None:
        """Connect as soon as the broker is reachable. With `at_once`, skip the connection delay."""
        if self._ended or self.client_id:
            return
        broker, network = self._broker, self._network
        if at_once:
            self._preconnected_at = self._clock.now
            self._opened()
            return
        if self.runs() and broker.up and network.is_open(self.host, _HOST):
            delay = network.segment(self.host, _HOST) + network.segment(_HOST, self.host)
            self._clock.after(delay, self._opened)
        else:
            self._clock.after(self._random.uniform(*_RECONNECT_DELAY), self.open)

    def _opened(self) -> None:
        if self._ended or self.client_id:
            return
        if not self.runs() or not self._broker.up or not self._network.is_open(self.host, _HOST):
            self.open()
            return
        self.session += 1
        self.client_id = self._broker.admit(self)
        self.silent_since = None
        self._sent = self.seen
        self._held.clear()
        self._behind, self._stall, self._waiting = False, 0.0, 0
        self._catch_up()
        for post in list(self._outbox):
            self._send(post)

    def lost(self) -> None:
        """Handle a closed connection by scheduling a reconnect."""
        self.client_id = 0
        self.session += 1
        if not self._ended:
            self._clock.after(_RECONNECT_DELAY[0] * (1 + self._random.random()), self.open)

    def end(self, *, reset: bool) -> None:
        """Close the connection permanently. With `reset`, the broker receives a TCP reset."""
        self._ended, self._vanished = True, not reset
        self._outbox.clear()
        self._inbox.clear()
        if reset and self.client_id:
            self._broker.reset(self)

    def resume(self) -> None:
        """Deliver the messages that arrived while the process was suspended."""
        inbox, self._inbox = self._inbox, []
        for call, args in inbox:
            self._deliver(call, *args)

    # Sending

    def post(
        self,
        event: Event,
        id_: str,
        *,
        expect_last: int | None = None,
        done: Callable[[Reply], None] | None = None,
    ) -> Post:
        """Append an event in order, and resend it with the same ID until the broker acknowledges
        it.
        """
        post = Post(event, id_, expect_last, done)
        if self._clock.now == self._preconnected_at:
            # Events of the initial state are stored without delay.
            self._broker.append(event, id_, expect_last)
            return post
        self._outbox.append(post)
        if self.client_id:
            self._send(post)
        return post

    def withdraw(self, post: Post) -> bool:
        """Stop retrying an append, which may still be stored.

        Return False if it was already acknowledged.
        """
        if post not in self._outbox:
            return False
        self._outbox.remove(post)
        return True

    def send_heartbeat(self, heartbeat: WorkerHeartbeat | NodeHeartbeat) -> None:
        """Send a heartbeat, or drop it if there is no connection."""
        if not self.client_id:
            return
        if self._held or not self._network.is_open(self.host, _HOST):
            self._hold(heartbeat)
            return
        self._transmit_heartbeat(heartbeat)

    def _transmit_heartbeat(self, heartbeat: WorkerHeartbeat | NodeHeartbeat) -> None:
        self._out_at = when = max(
            self._out_at, self._clock.now + self._network.segment(self.host, _HOST)
        )
        if when - self._clock.now < RETRANSMIT:
            self._broker.relay(heartbeat, when)
        else:
            self._clock.at(when, self._retransmit_heartbeat, heartbeat)

    def _retransmit_heartbeat(self, heartbeat: WorkerHeartbeat | NodeHeartbeat) -> None:
        """Deliver a retransmitted heartbeat, unless the sender's host was lost in the meantime."""
        if not self._vanished:
            self._broker.relay(heartbeat, self._clock.now)

    def _send(self, post: Post) -> None:
        if self._held or not self._network.is_open(self.host, _HOST):
            self._hold(post)
            return
        self._out_at = max(self._out_at, self._clock.now + self._network.segment(self.host, _HOST))
        self._clock.at(self._out_at, self._broker.receive, self, self.session, post)

    def reply(self, session: int, post: Post, reply: Reply, stored: float) -> None:
        """Schedule the broker's reply to an append that reaches the disk in `stored` seconds."""
        self._in_at = max(
            self._in_at, self._clock.now + stored + self._network.segment(_HOST, self.host)
        )
        self._clock.at(self._in_at, self._on_reply, session, post, reply)

    def _on_reply(self, session: int, post: Post, reply: Reply) -> None:
        if session == self.session and post in self._outbox:
            self._outbox.remove(post)
            if post.done is not None:
                self._deliver(post.done, reply)

    # Receiving

    def send_entry(self, entry: Entry) -> None:
        """Schedule the delivery of a new log entry to this client."""
        if self._behind or not self._network.is_open(self.host, _HOST):
            self._behind = True
            self._wait()
            return
        self._sent = entry.seq
        self._in_at = max(self._in_at, self._clock.now + self._network.segment(_HOST, self.host))
        self._clock.at(self._in_at, self._arrive, self.session, entry)

    def _arrive(self, session: int, entry: Entry) -> None:
        if session == self.session:
            self._deliver(self._take, entry)

    def _take(self, entry: Entry) -> None:
        if entry.seq > self.seen and self._on_entry is not None:
            self.seen = entry.seq
            self._on_entry(entry)

    def _catch_up(self) -> None:
        """Request all log entries that this client missed, in order."""
        for entry in self._broker.after(self._sent, self.kinds):
            self.send_entry(entry)

    def forward_heartbeat(self, heartbeat: WorkerHeartbeat | NodeHeartbeat, when: float) -> None:
        """Schedule the delivery of a heartbeat that reaches the broker at time `when`."""
        if self._on_heartbeat is None or not self._network.is_open(_HOST, self.host):
            return
        # A constant delay keeps the heartbeats of each sender in order.
        self._clock.at(when + NEAR[1], self._deliver_heartbeat, self.session, heartbeat)

    def _deliver_heartbeat(self, session: int, heartbeat: WorkerHeartbeat | NodeHeartbeat) -> None:
        if session == self.session and self._broker.up and self._on_heartbeat is not None:
            self._deliver(self._on_heartbeat, heartbeat)

    def notify_disconnect(self, client_id: int, name: str) -> None:
        """Schedule the delivery of a disconnect advisory about another client."""
        if self._on_disconnect is not None and self._network.is_open(_HOST, self.host):
            delay = self._network.segment(_HOST, self.host)
            self._clock.after(delay, self._deliver_disconnect, self.session, client_id, name)

    def _deliver_disconnect(self, session: int, client_id: int, name: str) -> None:
        if session == self.session and self._on_disconnect is not None:
            self._deliver(self._on_disconnect, client_id, name)

    def _deliver(self, call: Callable[..., object], *args: Any) -> None:
        if self._ended:
            return
        if self.runs() and not self._inbox:
            call(*args)
        else:
            self._inbox.append((call, args))

    # Stalled streams

    def _hold(self, message: Post | WorkerHeartbeat | NodeHeartbeat) -> None:
        self._held.append(message)
        self._wait()

    def _wait(self) -> None:
        if self._waiting != self.session:
            self._waiting = self.session
            self._stall = min(max(_STALLED, 2 * self._stall), _STALLED_MAX)
            self._clock.after(self._stall, self._retry_stalled, self.session)

    def _retry_stalled(self, session: int) -> None:
        if session != self.session or not self.client_id:
            return
        self._waiting = 0
        if not self._network.is_open(self.host, _HOST):
            self._wait()
            return
        held, self._held = self._held, []
        for message in held:
            if isinstance(message, Post):
                self._send(message)
            else:
                self._transmit_heartbeat(message)
        self._stall = 0.0
        if self._behind:
            self._behind = False
            self._catch_up()


_HOST = -1
