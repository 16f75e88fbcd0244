"""A simulated broker with an event log, compare-and-set, deduplication, heartbeats and disconnect
advisories.

As in the real broker, events are stored before they are delivered, reconnecting clients receive the
events that they missed, and heartbeats are never stored. A process exit closes the connection
immediately, while a lost host is detected by pings. Unlike the real broker, it serves only one job
and never loses its log.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from reknit.events import Event, NodeHeartbeat, WorkerHeartbeat, kind_of
from support.simulation.clock import Clock
from support.simulation.network import Network

from .broker_connection import Link, Post
from .log_entry import Entry, Reply

WALL = 1_700_000_000.0  # Initial value of the broker's wall clock, in seconds since the epoch.
HOST = -1  # Host number of the broker in the simulated network.
STORED = 0.0004  # Seconds until an appended event is on disk.
SWEEP = 1.0  # Seconds between checks for clients that do not reply to pings.
# Seconds without a reply before a connection is closed (`ping_interval` of 1 s, two pings
# outstanding).
UNANSWERED = 2.0
RESET = 0.004  # Seconds until the broker sees the TCP reset from an exited process.


class Broker:
    """A simulated broker that holds the event log and the client connections."""

    def __init__(self, clock: Clock, network: Network) -> None:
        self.clock = clock
        self.network = network
        self.log: list[Entry] = []  # The entry with sequence number n is at index n - 1.
        self.up = True  # False during an outage.
        # Simulation hooks that are called for each appended entry.
        self.watchers: list[Callable[[Entry], None]] = []
        self._of_kind: dict[str, list[Entry]] = {}
        self._ids: set[tuple[str, str]] = set()
        self._links: dict[int, Link] = {}
        self._subscribers: dict[str, dict[int, Link]] = {}
        self._services: dict[int, Link] = {}
        self._clients = 100
        clock.after(SWEEP, self._sweep)

    @property
    def wall(self) -> float:
        """The broker's wall clock in seconds since the epoch."""
        return WALL + self.clock.now

    # Event log

    def append(self, event: Event, id_: str, expect_last: int | None) -> Reply:
        """Append an event unless compare-and-set fails.

        An event with a known ID is not stored again.
        """
        kind = kind_of(event)
        if (kind, id_) in self._ids:
            return "stored"  # This is a retry of an append that already succeeded.
        before = self._of_kind.setdefault(kind, [])
        if expect_last is not None and expect_last != (before[-1].seq if before else 0):
            return "stale"
        entry = Entry(len(self.log) + 1, event, id_, kind, self.wall)
        self.log.append(entry)
        self._ids.add((kind, id_))
        before.append(entry)
        for watch in self.watchers:
            watch(entry)
        if self.up:
            for link in (*self._services.values(), *self._subscribers.get(kind, {}).values()):
                link.send_entry(entry)
        return "stored"

    def after(self, seq: int, kinds: Collection[str] | None) -> list[Entry]:
        """Return the entries after `seq` in order, filtered by `kinds` unless that is None."""
        if kinds is None:
            return self.log[seq:]
        found = [
            entry for kind in kinds for entry in self._of_kind.get(kind, ()) if entry.seq > seq
        ]
        return sorted(found, key=lambda entry: entry.seq)

    # Connections

    def admit(self, link: Link) -> int:
        """Accept a connection and return its client ID."""
        self._clients += 1
        self._links[self._clients] = link
        if link.kinds is None:
            self._services[self._clients] = link
        else:
            for kind in link.kinds:
                self._subscribers.setdefault(kind, {})[self._clients] = link
        return self._clients

    def dismiss(self, client_id: int) -> None:
        """Remove a connection and its subscriptions."""
        link = self._links.pop(client_id, None)
        if link is None:
            return
        self._services.pop(client_id, None)
        for kind in link.kinds or ():
            self._subscribers.get(kind, {}).pop(client_id, None)

    def reset(self, link: Link) -> None:
        """Handle a TCP reset from a client whose process has exited."""
        self.clock.after(RESET, self._closed, link.client_id)

    def _closed(self, client_id: int) -> None:
        link = self._links.get(client_id)
        if link is None or not self.up:
            return
        if not self.network.is_open(link.host, HOST):
            return  # The reset is lost, so the connection stays open until the pings time out.
        self._end(client_id, link)

    def _end(self, client_id: int, link: Link) -> None:
        self.dismiss(client_id)
        for service in self._services.values():
            service.notify_disconnect(client_id, link.name)
        link.lost()

    def _sweep(self) -> None:
        self.clock.after(SWEEP, self._sweep)
        if not self.up:
            return
        now = self.clock.now
        for client_id, link in list(self._links.items()):
            if link.runs() and self.network.is_open(link.host, HOST):
                link.silent_since = None
            elif link.silent_since is None:
                link.silent_since = now
            elif now - link.silent_since >= UNANSWERED:
                self._end(client_id, link)

    # Messages

    def receive(self, link: Link, session: int, post: Post) -> None:
        """Handle an append request and send the reply."""
        if not self.up or session != link.session:
            return
        link.reply(session, post, self.append(post.event, post.id, post.expect_last), STORED)

    def relay(self, heartbeat: WorkerHeartbeat | NodeHeartbeat, when: float) -> None:
        """Forward to the services a heartbeat that reaches the broker at time `when`."""
        for service in self._services.values():
            service.forward_heartbeat(heartbeat, when)

    # Faults

    def fail(self) -> None:
        """Crash the broker. All connections close, and no disconnect advisories are sent."""
        self.up = False
        links = list(self._links.items())
        for client_id, link in links:
            self.dismiss(client_id)
            link.lost()

    def recover(self) -> None:
        """Restart the broker with its event log intact."""
        self.up = True
