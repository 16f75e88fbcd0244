"""Publishes and receives typed events and heartbeats over one NATS connection.

Example::

    bus = await Bus.connect(endpoint, source="w1")
    seq = await bus.publish(job, event)  # Waits until the event is stored.
    bus.post(job, event)  # Publishes in the background, and retries during broker outages.
    await bus.follow(callback, job=job)  # Delivers stored events, then new ones, in order.

The broker stores two streams: the *ledger* for the frequent records of committed steps, and the
*event log* for all other events. `Bus` selects the stream when it publishes, and merges the two
when it reads. Heartbeats are not stored.

docs/architecture.md describes the design. The main parts are `connection` (core NATS), `event_log`
(the JetStream stream), `envelope` (event encoding), `follow` (subscribing to events) and `outbox`
(publishing in the background).
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from nats.aio.msg import Msg

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    LogReplaced,
    ReknitError,
    StaleWorld,
    UsageError,
    WireError,
)
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    AREAS,
    AnyHeartbeat,
    Event,
    Heartbeat,
    NodeHeartbeat,
    ServerHeartbeat,
    WorkerHeartbeat,
    kind_of,
)
from reknit.events.subjects import (
    LEDGER_KIND,
    ROOT,
    heartbeat_subject,
    job_and_area,
    valid_name,
)

from .backlog import Backlog
from .connection import Connection, RequestError
from .envelope import Received, decode_event, encode_event
from .event_log import EventLog
from .follow import LogSubscription, subjects
from .jetstream import StoredMessage
from .key_login import KeyLogin
from .merged_subscription import MergedSubscription
from .nats_micro import ServiceDiscovery
from .outbox import Outbox, OutboxMessage
from .replay import PendingReads, is_restricted
from .request_reply import RequestServer, request, request_once
from .server_advisories import ServerAdvisories
from .streams import LEDGER, LOG_NAME, LOG_SEQUENCE
from .subscriber import Subscriber

__all__ = ["Bus", "FollowFrom", "Received"]

_SELECTORS = {*AREAS, *map(kind_of, Event.__subclasses__())} - {"heartbeat"}
# After a reconnect: the seconds for one attempt to verify the streams, and between two attempts.
_STREAM_CHECK_TIMEOUT = 30.0
_STREAM_CHECK_PAUSE = 1.0
_CLOCK_OFFSET_TIMEOUT = 5.0
_DELETE_TIMEOUT = 60.0

_log = log.get("bus")


class FollowFrom(enum.IntEnum):
    """The special starting points of `Bus.follow`. Sequence numbers start at 1."""

    NEW = 0  # Only the messages that are published from now on.
    BEGINNING = 1  # All stored events and ledger records, and then the new ones.


class Bus:
    """An asyncio NATS client for a job's events, heartbeats and service requests.

    Create a bus with `connect`. It owns its connection, its subscriptions and the queue of `post`,
    and it reconnects automatically. To shut it down, call `flush` and then `close`.

    If the broker restarts with an empty disk, the subscriptions deliver the new event log from its
    beginning. A caller that derives state from events must discard that state at this point; see
    `add_new_log_callback`.

    This class is not thread-safe. Use it only on the event loop that connected it, or use
    `BusThread`.
    """

    def __init__(self, connection: Connection, endpoint: Endpoint, source: str) -> None:
        # Publisher name that is attached to every event.
        self.source = source
        # Number of skipped undecodable messages, by subject.
        self.unreadable: Counter[str] = Counter()
        self._connection = connection
        self.endpoint = endpoint
        # The streams share one tracker, so that an election for either interrupts all reads.
        self._reads = PendingReads()
        replicas = endpoint.replicas or None
        self._event_log = EventLog(connection, replicas=replicas, reads=self._reads)
        # `EventLog` is the client for either stream.
        self._ledger = EventLog(connection, LEDGER, replicas=replicas, reads=self._reads)
        self._outbox = Outbox(self._append)
        self._subscriptions: set[LogSubscription] = set()
        self._advisories = ServerAdvisories(connection)
        self._request_server = RequestServer(connection)
        # Responds to NATS service discovery requests.
        self.micro = ServiceDiscovery(connection, self._request_server)
        self._stream_check: asyncio.Task[None] | None = None
        self._event_log.on_replaced.append(self._restart_subscriptions)
        connection.on_reconnect.append(self._on_reconnect)

    @classmethod
    async def connect(cls, endpoint: Endpoint, *, source: str, timeout: float = 10.0) -> Bus:
        """Connect to the broker and create the event log if it does not exist.

        Raises:
            ControlPlaneUnreachable: If no broker responds within `timeout` seconds.
            Unauthorized: If the broker rejects the credentials. This is not retried.
        """
        deadline = time.monotonic() + timeout
        login = KeyLogin(endpoint) if endpoint.key else None
        connection = await Connection.open(
            endpoint.url,
            endpoint.user,
            endpoint.password,
            name=source,
            timeout=timeout,
            login=login,
        )
        bus = cls(connection, endpoint, source)
        try:
            await bus._advisories.subscribe_elections(bus._reads.interrupt, bus._request_replays)
            await bus._ensure_streams(deadline)
        except BaseException:
            await bus.close()
            raise
        return bus

    async def _ensure_streams(self, deadline: float) -> None:
        await self._event_log.ensure(deadline)
        # Restricted clients rely on a service to create the stream.
        if not is_restricted(self._connection):
            await self._ledger.ensure(deadline)

    def add_new_log_callback(self, callback: Callable[[], object]) -> None:
        """Call `callback` whenever the broker has a new event log.

        Subscriptions then deliver that log from its beginning.
        """
        self._event_log.on_replaced.append(callback)

    def remove_new_log_callback(self, callback: Callable[[], object]) -> None:
        """Unregister a callback of `add_new_log_callback`."""
        self._event_log.on_replaced.remove(callback)

    def add_connection_lost_callback(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the connection to the broker breaks."""
        self._connection.on_lost.append(callback)

    @property
    def client_id(self) -> int:
        """The ID that the broker assigned to this connection. It changes on every reconnect."""
        return self._connection.client_id

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected to the broker."""
        return self._connection.connected

    @property
    def dropped(self) -> dict[str, int]:
        """The number of messages that this client has dropped.

        Outgoing events are counted by cause (`full`, `forbidden` or `refused`), and incoming
        messages by NATS subject. Dropped incoming events are later read from the event log, so
        their counts only indicate a slow subscriber.
        """
        return dict(self._outbox.dropped + self._connection.dropped)

    @property
    def clock_offset(self) -> float:
        """The seconds to add to `time.monotonic()` to get the broker's Unix time."""
        return self._event_log.clock_offset

    @property
    def event_log_id(self) -> str:
        """The incarnation of the event log.

        It differs between brokers, and changes if a broker loses its store.
        """
        return self._event_log.name

    async def measure_clock_offset(self) -> None:
        """Measure the offset between the broker's clock and the local clock, which can drift."""
        await self._event_log.ensure(time.monotonic() + _CLOCK_OFFSET_TIMEOUT)

    @property
    def unsent(self) -> int:
        """The number of queued events that the broker has not stored yet."""
        return len(self._outbox)

    async def close(self) -> None:
        """Close the broker connection immediately.

        Call `flush` first, or events that are still queued are lost.
        """
        for subscription in list(self._subscriptions):
            await subscription.stop()
        self._subscriptions.clear()
        await self._outbox.stop()
        await self._request_server.tasks.stop()
        if self._stream_check is not None:
            self._stream_check.cancel()
            await asyncio.wait({self._stream_check})
        await self._advisories.close()
        await self._connection.close()

    # Publishing events

    async def publish(
        self,
        job: str,
        event: Event,
        *,
        id: str | None = None,  # noqa: A002 - the CloudEvents attribute name
        expect_last: int | None = None,
        trace: str = "",
        timeout: float = 10.0,
    ) -> int:
        """Append an event to the event log and return its sequence number.

        The event is resent with the same ID until the broker acknowledges it, and is stored only
        once.

        Args:
            job: Name of the job.
            event: The event to publish.
            id: Deduplication ID. Of the events with the same job, type and ID within two minutes,
                only the first is stored, even if the publishers differ. Default: a random ID.
            expect_last: For compare-and-set, the expected sequence number of the job's latest event
                of this type, or 0 if there should be none.
            trace: The W3C `traceparent` to attach.
            timeout: Timeout in seconds.

        Raises:
            StaleWorld: If the latest event does not match `expect_last`.
            LogReplaced: If the broker no longer has the event log that this client knew at the time
                of the call.
            ControlPlaneUnreachable: If the timeout expires. The event may or may not have been
                stored.
            Unauthorized: If the credentials do not permit publishing this event.
            ReknitError: If the broker rejects the event permanently, for example because it is too
                large.
        """
        message = encode_event(job, event, source=self.source, id=id, trace=trace)
        deadline = time.monotonic() + timeout
        event_log = self.event_log_id
        while True:
            try:
                return await self._append(message, expect_last, deadline)
            except StaleWorld:
                # Retry only if all conflicting messages are undecodable and in the same event log.
                expect_last = await self._last_undecodable_seq(
                    message.subject, expect_last or 0, deadline
                )
                if expect_last is None or self.event_log_id != event_log:
                    raise

    async def _append(
        self, message: OutboxMessage, expect_last: int | None = None, deadline: float = math.inf
    ) -> int:
        """Store a message in its stream, and return its sequence number.

        A ledger record carries the current position of the event log, from which readers derive the
        order of the two streams.
        """
        stream = self._stream_of(message.subject)
        headers = message.headers
        if stream is self._ledger:
            await self._event_log.ensure_if_unverified(deadline)
            headers = {
                **headers,
                LOG_NAME: self._event_log.name,
                LOG_SEQUENCE: str(self._event_log.last_seen_seq),
            }
        return await stream.append(
            message.subject, message.data, headers, expect_last=expect_last, deadline=deadline
        )

    def _stream_of(self, subject: str) -> EventLog:
        return self._ledger if subject.endswith(LEDGER_KIND) else self._event_log

    async def _last_undecodable_seq(self, subject: str, after: int, deadline: float) -> int | None:
        """Return the sequence number with which a failed compare-and-set can be retried.

        Suppose that message 7 is the latest valid event on `subject`, and message 9 is undecodable.
        Subscribers skip message 9, so they would pass ``expect_last=7`` and fail forever. For
        ``after=7``, this method returns 9. It returns None if no message follows `after`, or if a
        valid event does, which is a real conflict.
        """
        stream = self._stream_of(subject)
        latest = None
        stored = await stream.next(subject, after + 1, deadline)
        while stored is not None:
            if _is_decodable(stored):
                return None
            latest = stored.seq
            stored = await stream.next(subject, latest + 1, deadline)
        return latest

    def post(
        self,
        job: str,
        event: Event,
        *,
        id: str | None = None,  # noqa: A002 - the CloudEvents attribute name
        trace: str = "",
    ) -> None:
        """Queue an event for publishing in the background.

        Queued events are stored once and in order. They survive broker outages, but not the exit of
        this process.
        """
        self._outbox.put(encode_event(job, event, source=self.source, id=id, trace=trace))

    def discard_unsent(self) -> None:
        """Discard the events that `post` has queued.

        They would otherwise be published to a new event log too.
        """
        self._outbox.clear()

    async def flush(self, timeout: float) -> bool:
        """Wait until all queued events are stored.

        Return False if that takes longer than `timeout` seconds.
        """
        return await self._outbox.flush(timeout)

    async def send_heartbeat(self, job: str, heartbeat: Heartbeat) -> None:
        """Send a heartbeat.

        While the client is disconnected, heartbeats are dropped because they would be stale.
        """
        if not self.connected:
            return
        member = _sender_of(heartbeat)
        try:
            await self._connection.publish(
                heartbeat_subject(valid_name(job, "job"), valid_name(member, "member")),
                msgpack_codec.encode(heartbeat),
            )
        except RequestError as error:
            _log.debug("failed to send heartbeat", reason=str(error))

    # Deleting events

    async def delete_events(self, job: str, through: int, event_log: str) -> None:
        """Delete a job's events up to a sequence number in a given incarnation of the event log."""
        subject = f"{ROOT}.{valid_name(job, 'job')}.>"
        await self._event_log.purge(subject, through, event_log, time.monotonic() + _DELETE_TIMEOUT)

    async def delete_records(self, job: str, through: int) -> None:
        """Delete a job's records up to a sequence number in the sample ledger."""
        subject = f"{ROOT}.{valid_name(job, 'job')}.{LEDGER_KIND}"
        await self._ledger.purge(
            subject, through, self._ledger.name, time.monotonic() + _DELETE_TIMEOUT
        )

    # Receiving events

    async def follow(
        self,
        callback: Callable[[Received], None],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        from_seq: FollowFrom | int = FollowFrom.BEGINNING,
        abridged: bool = False,
        timeout: float = 10.0,
    ) -> LogSubscription:
        """Subscribe to events, and return once all stored events have been delivered.

        Each event is delivered once and in order, across reconnects and broker restarts.

        Args:
            callback: Called on the event loop for each event, and must not block. Its exceptions
                are logged.
            job: Name of the job, or `*` for all jobs.
            areas: Event categories from `events.AREAS`, or single event types such as
                `worker.failed`. None selects all categories except `results`, whose events are
                large.
            from_seq: A `FollowFrom`, or a later sequence number of the event log. Only
                `FollowFrom.BEGINNING` delivers stored ledger records.
            abridged: Whether `FollowFrom.BEGINNING` omits old ledger records, old periodic events
                and the settled attempts of restart mode. See the `backlog` module.
            timeout: Timeout in seconds for finding the end of the event log with `FollowFrom.NEW`.
        """
        filters = self._filters(job, areas)

        def sink(stored: StoredMessage) -> None:
            received = self._decode_or_skip(stored)
            if received is not None:
                try:
                    callback(received)
                except Exception as error:  # noqa: BLE001 - a failing callback must not block later events
                    _log.error(
                        "event callback failed",
                        subject=stored.subject,
                        seq=stored.seq,
                        exc_info=error,
                    )

        deadline = time.monotonic() + timeout if from_seq == FollowFrom.NEW else math.inf
        backlog = Backlog(self._event_log, self._ledger, filters, deadline)
        first_seq = await self._prepare_subscription(backlog, sink, from_seq, abridged=abridged)

        subscription: LogSubscription
        if backlog.selects_records:
            subscription = MergedSubscription(
                self._connection, self._event_log, self._ledger, filters, sink, backlog=backlog
            )
        else:
            subscription = LogSubscription(
                self._connection, self._event_log, filters, sink, is_abridged=backlog.is_abridged
            )
        self._subscriptions.add(subscription)
        try:
            await subscription.start(first_seq)
        except BaseException:
            self._subscriptions.discard(subscription)
            await subscription.stop()
            raise
        return subscription

    async def _prepare_subscription(
        self,
        backlog: Backlog,
        sink: Callable[[StoredMessage], None],
        from_seq: FollowFrom | int,
        *,
        abridged: bool,
    ) -> int:
        """Find where a subscription starts, and deliver the messages that it cannot replay itself.

        Stored messages are delivered here only if they must be merged or abridged. Otherwise, with
        `FollowFrom.BEGINNING`, `backlog.log_end` remains 0 and the subscription replays the log.

        Returns:
            The sequence number of the event log at which the subscription takes over.
        """
        match from_seq:
            case FollowFrom.BEGINNING:
                if backlog.selects_records or abridged:
                    # If the log is replaced, the subscription delivers the new one from its start.
                    with contextlib.suppress(LogReplaced):
                        await backlog.read(sink, abridged=abridged)
                return backlog.log_end.next_in(self._event_log)
            case FollowFrom.NEW:
                await backlog.find_end()
                return backlog.log_end.next_in(self._event_log)
            case _:
                await backlog.find_end()  # The subscription skips the stored ledger records.
                return from_seq

    async def backlog(
        self, *, job: str = "*", areas: Sequence[str] | None = None, timeout: float = 10.0
    ) -> list[Received]:
        """Return all stored events of the given job and categories, in order.

        Raises:
            ControlPlaneUnreachable: If the broker is unavailable for `timeout` seconds.
        """
        events: list[Received] = []
        await self.read(events.append, job=job, areas=areas, timeout=timeout)
        return events

    async def read(
        self,
        sink: Callable[[Received], object],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        abridged: bool = False,
        timeout: float = 10.0,
    ) -> bool:
        """Call `sink` with each stored event in order, without loading the whole sample ledger.

        Returns:
            Whether events may have been omitted. See `follow` for `abridged`.
        """

        def deliver(stored: StoredMessage) -> None:
            received = self._decode_or_skip(stored)
            if received is not None:
                sink(received)

        backlog = Backlog(
            self._event_log, self._ledger, self._filters(job, areas), time.monotonic() + timeout
        )
        await backlog.read(deliver, abridged=abridged)
        return backlog.is_abridged

    async def last(self, job: str, kind: type[Event], timeout: float = 10.0) -> Received | None:
        """Return the job's latest event of the given type, or None if there is none."""
        subject = f"{ROOT}.{valid_name(job, 'job')}.{kind_of(kind)}"
        stream = self._stream_of(subject)
        latest: Received | None = None

        def keep_if_valid(message: StoredMessage) -> None:
            nonlocal latest
            received = self._decode_or_skip(message)
            if received is not None:
                latest = received

        stored = await stream.last(subject, time.monotonic() + timeout)
        if stored is None:
            return None
        keep_if_valid(stored)
        if latest is None:
            # Look for a valid event before the undecodable one.
            await stream.read([subject], keep_if_valid, time.monotonic() + timeout)
        return latest

    async def subscribe_heartbeats(
        self, callback: Callable[[str, AnyHeartbeat], None], *, job: str = "*", member: str = "*"
    ) -> Subscriber:
        """Subscribe to the heartbeats of workers and nodes.

        The callback receives the job name and the heartbeat.

        A process that runs on every node must set `member` to a worker or node name, or traffic
        grows quadratically with the number of nodes.
        """

        def on_message(message: Msg) -> None:
            try:
                job_name, _area = job_and_area(message.subject)
                heartbeat: AnyHeartbeat = msgpack_codec.decode(message.data, AREAS["heartbeat"])
                # The broker authorizes only the subject, so the payload could name another sender.
                if message.subject != heartbeat_subject(job_name, _sender_of(heartbeat)):
                    raise WireError("the heartbeat's sender does not match its subject")
            except ReknitError as error:
                self._count_unreadable(message.subject, error)
                return
            callback(job_name, heartbeat)

        return await self._connection.subscribe(
            heartbeat_subject(_job_filter(job), member), on_message
        )

    async def subscribe_disconnects(self, callback: Callable[[int, str], None]) -> bool:
        """Call `callback` with the ID and name of each client that disconnects from the broker.

        Returns:
            False if disconnects cannot be reported, because the NATS system account is missing or
            inaccessible.
        """
        return await self._advisories.subscribe_disconnects(self.endpoint, self.source, callback)

    async def broker_statistics(self, timeout: float) -> list[dict[str, Any]]:
        """Return the NATS statistics, such as `mem`, of the brokers that reply in time.

        The list is empty if the endpoint has no system account.

        Raises:
            ControlPlaneUnreachable: If the system account cannot be reached.
        """
        return await self._advisories.statistics(self.endpoint, self.source, timeout)

    def _filters(self, job: str, areas: Sequence[str] | None) -> list[str]:
        if areas is None:
            return subjects(_job_filter(job), None)
        if not areas:
            raise UsageError(
                "the list of event areas is empty",
                hint="pass None to select all areas except results",
            )
        for area in areas:
            if area not in _SELECTORS:
                valid_areas = ", ".join(name for name in AREAS if name != "heartbeat")
                raise UsageError(f"unknown event area {area!r}", hint=f"valid areas: {valid_areas}")
        return subjects(_job_filter(job), areas)

    def _decode_or_skip(self, stored: StoredMessage) -> Received | None:
        """Decode a message. If that fails, count it as unreadable and return None."""
        try:
            return decode_event(stored, self.event_log_id)
        except ReknitError as error:
            self._count_unreadable(stored.subject, error, seq=stored.seq)
            return None

    def _count_unreadable(self, subject: str, error: Exception, **where: int) -> None:
        self.unreadable[subject] += 1
        count = self.unreadable[subject]
        if count == 1 or count % 1000 == 0:
            _log.warning(
                "skipped an undecodable message",
                subject=subject,
                count=count,
                reason=str(error),
                **where,
            )

    # Request-reply

    async def serve(
        self, service: str, operation: str, handler: Callable[[bytes], Awaitable[bytes]]
    ) -> None:
        """Handle requests to an endpoint of a service.

        Each request goes to only one instance of the service.

        If `handler` raises, the requester receives the error message.
        """
        await self._request_server.serve(service, operation, handler)

    async def request(
        self, service: str, operation: str, payload: bytes = b"", timeout: float = 2.0
    ) -> bytes:
        """Send a request and return the reply, waiting up to `timeout` for the service.

        Raises:
            ControlPlaneUnreachable: If no reply arrives in time, or if the service's handler fails.
        """
        return await request(self._connection, service, operation, payload, timeout)

    async def request_once(
        self, service: str, operation: str, payload: bytes = b"", timeout: float = 2.0
    ) -> bytes | None:
        """Send one request, and return the reply, or None if the service is not running.

        Unlike `request`, this returns an empty reply if the handler of the service raises.
        """
        return await request_once(self._connection, service, operation, payload, timeout)

    async def is_broker_responding(self, timeout: float) -> bool:
        """Return whether the broker replies in time. A frozen broker still appears `connected`."""
        try:
            await self._connection.round_trip(timeout)
        except ReknitError:
            return False
        return True

    # Reconnecting

    def _on_reconnect(self) -> None:
        if self._stream_check is None or self._stream_check.done():
            self._stream_check = asyncio.create_task(self._check_streams())

    def _request_replays(self) -> None:
        for subscription in self._subscriptions:
            subscription.request_replay()

    async def _check_streams(self) -> None:
        """Verify both streams after a reconnect, because the broker may have lost its store."""
        while True:
            try:
                await self._ensure_streams(time.monotonic() + _STREAM_CHECK_TIMEOUT)
            except ReknitError as error:
                _log.warning("the event log is unavailable after reconnecting", reason=str(error))
                if not isinstance(error, ControlPlaneUnreachable):
                    return
                await asyncio.sleep(_STREAM_CHECK_PAUSE)
            else:
                return

    def _restart_subscriptions(self) -> None:
        for subscription in self._subscriptions:
            subscription.restart()


def _is_decodable(stored: StoredMessage) -> bool:
    try:
        decode_event(stored)
    except (WireError, UsageError):
        return False
    return True


def _sender_of(heartbeat: Heartbeat) -> str:
    match heartbeat:
        case (
            WorkerHeartbeat(worker=member)
            | NodeHeartbeat(node=member)
            | ServerHeartbeat(server=member)
        ):
            return member
    return ""


def _job_filter(job: str) -> str:
    return job if job == "*" else valid_name(job, "job")
