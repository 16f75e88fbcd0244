"""Publishes and receives typed events, heartbeats and requests over one NATS connection.

Example::

    bus = await Bus.connect(endpoint, source="w1")
    seq = await bus.publish(job, event)  # Waits until the event is stored.
    bus.post(job, event)  # Publishes in the background, and retries during broker outages.
    await bus.follow(callback, job=job)  # Delivers stored events, then new ones, in order.
"""

from __future__ import annotations

import asyncio
import enum
import functools
import json
import math
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from nats.aio.msg import Msg

from reknit._utils import log, msgpack_codec
from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.backoff import jitter
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    LogReplaced,
    ReknitError,
    StaleWorld,
    UsageError,
    WireError,
    describe_error,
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
    root_of,
    service_subject,
    valid_name,
)

from .backlog import Backlog, decodable
from .connection import (
    INBOX,
    Connection,
    Forbidden,
    RequestError,
    Subscriber,
    connection_id,
    is_worth_logging,
)
from .envelope import (
    LOG_NAME,
    LOG_SEQUENCE,
    Message,
    Received,
    Sink,
    StoredMessage,
    decode_event,
    encode_event,
)
from .follow import LogSubscription
from .jetstream import READ_REQUESTS
from .streams import EVENT_LOG, LEDGER, Stream

__all__ = ["Bus", "FollowFrom", "Received", "sender_of"]

OUTBOX_CAPACITY = 100_000
_MIN_PAYLOAD = 8_000_000  # nats-server reads `8M` as this number, and `8MB` as 8 MiB.
_AREAS = [area for area in AREAS if area != "heartbeat"]
_SELECTORS = {*_AREAS, *map(kind_of, Event.__subclasses__())}
_ERROR_HEADER = "reknit-error"  # Carries the error message of a request's handler.
_REQUEST_PAUSE = 0.05  # Seconds between the requests to a service that is not running yet.
_OUTAGE_PAUSE = 1.0  # Seconds between the attempts of a background task.
_ELECTION_JITTER = 0.3  # Seconds over which the clients spread their replays after an election.

_log = log.get("bus")


class FollowFrom(enum.Enum):
    """The starting points of `Bus.follow`."""

    NEW = 0  # Only the messages that are published from now on.
    BEGINNING = 1  # All stored events and ledger records, and then the new ones.


class _Queued(NamedTuple):
    """A message in the outbox."""

    message: Message
    report: Callable[[str], Message] | None = None  # See `Bus.post_and_report`.


class Bus:
    """A client of the broker that reconnects automatically. End it with `flush` and `close`."""

    def __init__(self, connection: Connection, endpoint: Endpoint, source: str) -> None:
        self.source = source  # The name of the publisher, which every event carries.
        self.endpoint = endpoint
        self.unreadable: Counter[str] = Counter()  # The undecodable messages, by subject.
        self.dropped: Counter[str] = Counter()  # The events that `post` has lost, by cause.
        self._connection = connection
        self._system: Connection | None = None
        self._event_log = Stream(connection, EVENT_LOG, endpoint.replicas)
        self._ledger = Stream(connection, LEDGER, endpoint.replicas)
        self._subscriptions: list[LogSubscription] = []
        self._outbox: deque[_Queued] = deque()
        self._flushed = asyncio.Event()  # Clear while `_send_outbox` is running.
        self._flushed.set()
        self._tasks = Tasks()
        self._stream_check: asyncio.Task[None] | None = None
        connection.on_lost.append(self._request_replays)
        connection.on_reconnect.append(self._on_reconnect)
        for stream in (self._event_log, self._ledger):
            stream.on_replaced.append(functools.partial(self._restart_subscriptions, stream))

    @classmethod
    async def connect(cls, endpoint: Endpoint, *, source: str, timeout: float = 10.0) -> Bus:
        """Connect to the broker, and create the streams if they do not exist.

        Raises:
            ControlPlaneUnreachable: If no broker responds within `timeout` seconds.
            Unauthorized: If the broker rejects the credentials. This is not retried.
            UsageError: If the broker's configuration or limits do not suffice.
        """
        deadline = time.monotonic() + timeout
        connection = await Connection.open(endpoint, name=source, timeout=timeout)
        bus = cls(connection, endpoint, source)
        try:
            if connection.max_payload < _MIN_PAYLOAD:
                raise UsageError(
                    f"the broker at {connection.url} limits messages to {connection.max_payload} "
                    "bytes, but 8 MB are required",
                    hint="set `max_payload: 8MB` in the configuration of nats-server, and in the "
                    "account's limits if it has any",
                )
            if connection.clustered:
                with suppress(Forbidden):  # It is logged, and the periodic replays remain.
                    await connection.subscribe(
                        "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*", bus._on_election
                    )
            await bus._verify_streams(deadline)
        except BaseException:
            await bus.close()
            raise
        return bus

    async def close(self) -> None:
        """Disconnect immediately. Events that are still queued are lost."""
        for subscription in self._subscriptions:
            await subscription.stop()
        await self._tasks.stop()
        if self._outbox:
            _log.warning("the outbox was closed with unpublished events", lost=self.unsent)
        if self._system:
            await self._system.close()
        await self._connection.close()

    # The connection and the incarnation

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected to the broker."""
        return self._connection.connected

    @property
    def client_id(self) -> int:
        """The ID that the broker assigned to this connection. It changes on every reconnect."""
        return self._connection.client_id

    @property
    def server_name(self) -> str:
        """The name of the broker to which the client has last connected."""
        return str(self._connection.server.get("server_name", ""))

    @property
    def event_log_id(self) -> str:
        """The incarnation of the event log, which also differs between brokers."""
        return self._event_log.name

    @property
    def clock_offset(self) -> float:
        """The seconds to add to `time.monotonic()` to get the broker's Unix time."""
        return self._event_log.clock_offset

    async def measure_clock_offset(self) -> None:
        """Update `clock_offset`, because the clocks can drift."""
        await self._event_log.find_end(time.monotonic() + 5)

    async def is_broker_responding(self, timeout: float) -> bool:
        """Return whether the broker replies in time. A frozen broker still appears `connected`."""
        with suppress(ReknitError):
            await self._connection.round_trip(timeout)
            return True
        return False

    def add_connection_lost_callback(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the connection to the broker breaks."""
        self._connection.on_lost.append(callback)

    def add_new_log_callback(self, callback: Callable[[], object]) -> None:
        """Call `callback` before the subscriptions deliver a new event log from its start.

        A caller that derives state from events must discard that state at this point.
        """
        self._event_log.on_replaced.append(callback)

    def remove_new_log_callback(self, callback: Callable[[], object]) -> None:
        """Unregister a callback of `add_new_log_callback`."""
        self._event_log.on_replaced.remove(callback)

    async def _verify_streams(self, deadline: float) -> None:
        await self._event_log.verify(deadline)
        if not self._connection.is_restricted:  # Otherwise, a service creates the ledger.
            await self._ledger.verify(deadline)

    def _on_reconnect(self) -> None:
        self._request_replays()
        if self._stream_check is None or self._stream_check.done():
            self._stream_check = self._tasks.start(self._check_for_lost_streams())

    async def _check_for_lost_streams(self) -> None:
        while True:
            try:
                return await self._verify_streams(time.monotonic() + 30)
            except ReknitError as error:
                _log.warning("the event log is unavailable after reconnecting", reason=str(error))
                if not isinstance(error, ControlPlaneUnreachable):
                    return None
                await asyncio.sleep(_OUTAGE_PAUSE)

    def _on_election(self, _advisory: Msg) -> None:
        # A read from the failed leader would wait for its timeout. That leader may also have stored
        # an event without forwarding it, and the clients of other brokers see no disconnect.
        self._connection.interrupt("the event log's leader changed", READ_REQUESTS)
        delay = jitter.uniform(0, _ELECTION_JITTER)
        asyncio.get_running_loop().call_later(delay, self._request_replays)

    def _request_replays(self) -> None:
        for subscription in self._subscriptions:
            subscription.request_replay()

    def _restart_subscriptions(self, stream: Stream) -> None:
        for subscription in self._subscriptions:
            subscription.restart(stream)

    # Publishing and deleting events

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
        """Store an event exactly once, and return its sequence number.

        Args:
            job: Name of the job.
            event: The event to publish.
            id: Of the events with the same job, type and ID within two minutes, only the first is
                stored, even if the publishers differ. Default: a random ID.
            expect_last: For compare-and-set, the expected sequence number of the job's latest event
                of this type, or 0 if there should be none.
            trace: The W3C `traceparent` to attach.
            timeout: Seconds for which the event is resent.

        Raises:
            StaleWorld: If the latest event does not match `expect_last`.
            LogReplaced: If the broker has lost the event log that this client knew at the call.
            ControlPlaneUnreachable: If the timeout expires. The event may have been stored.
            Unauthorized: If the credentials do not permit publishing this event.
            ReknitError: If the broker rejects the event permanently, for example as too large.
        """
        message = encode_event(job, event, self.source, id, trace)
        deadline = time.monotonic() + timeout
        event_log = self.event_log_id
        while True:
            try:
                return await self._append(message, expect_last, deadline)
            except StaleWorld:
                # Subscribers skip an undecodable message, so they would conflict with it forever.
                stream = self._stream_of(message.subject)
                winner = await stream.get(message.subject, deadline, (expect_last or 0) + 1)
                if winner is None or decodable([winner]) or self.event_log_id != event_log:
                    raise
                expect_last = winner.seq

    def post(self, job: str, event: Event, *, id: str | None = None, trace: str = "") -> None:  # noqa: A002
        """Queue an event, to be stored once and in order, even after a broker outage."""
        message = encode_event(job, event, self.source, id, trace)
        if self.unsent >= OUTBOX_CAPACITY:
            self._count_drop(message, "full", f"the outbox already holds {self.unsent} events")
            return
        self._queue(_Queued(message))

    def post_and_report(self, job: str, event: Event, report: Callable[[str], Event]) -> None:
        """Queue an event, directly followed by a report that depends on whether it was stored.

        `report` receives the reason why the broker has rejected the event, or an empty string.
        Unlike other events, this one does not wait for space in a full event log.
        """

        def encode(each: Event) -> Message:
            return encode_event(job, each, self.source, None, "")

        self._queue(_Queued(encode(event), lambda reason: encode(report(reason))))

    def _queue(self, queued: _Queued) -> None:
        self._outbox.append(queued)
        if self._flushed.is_set():
            self._flushed.clear()
            self._tasks.start(self._send_outbox())

    @property
    def unsent(self) -> int:
        """The number of queued events that the broker has not stored yet."""
        return len(self._outbox)

    def discard_unsent(self) -> None:
        """Discard the queued events, which would otherwise be published to a new event log too."""
        self._outbox.clear()

    async def flush(self, timeout: float) -> bool:
        """Return whether all queued events are stored within `timeout` seconds."""
        return await wait_for_event(self._flushed, timeout)

    async def delete_events(self, job: str, through: int, event_log: str) -> None:
        """Delete a job's events up to a sequence number in a given incarnation of the event log."""
        await self._event_log.purge(_subject(job, ">"), through, event_log)

    async def delete_records(self, job: str, through: int) -> None:
        """Delete a job's ledger records up to a sequence number."""
        await self._ledger.purge(_subject(job, LEDGER_KIND), through, self._ledger.name)

    async def _send_outbox(self) -> None:
        while self._outbox:
            message, report = queued = self._outbox[0]
            reason = ""
            try:
                await self._append(message, None, math.inf, waits_for_space=report is None)
            except Forbidden as error:
                reason = str(error)
                self._count_drop(message, "forbidden", reason)
            except LogReplaced:
                continue
            except ControlPlaneUnreachable as error:
                _log.warning("waiting for the broker", pending=self.unsent, reason=str(error))
                await asyncio.sleep(_OUTAGE_PAUSE)
                continue
            except Exception as error:  # noqa: BLE001 - one message must not block the queue
                reason = describe_error(error)
                self._count_drop(message, "refused", reason)
            if self._outbox and self._outbox[0] is queued:  # It may have been discarded.
                self._outbox.popleft()
                if report:
                    self._outbox.appendleft(_Queued(report(reason)))
        self._flushed.set()

    def _count_drop(self, message: Message, cause: str, reason: str) -> None:
        self.dropped[cause] += 1
        if is_worth_logging(count := self.dropped[cause]):
            _log.error(
                "event dropped", subject=message.subject, cause=cause, dropped=count, reason=reason
            )

    async def _append(
        self,
        message: Message,
        expect_last: int | None,
        deadline: float,
        *,
        waits_for_space: bool = True,
    ) -> int:
        stream = self._stream_of(message.subject)
        if stream is self._ledger:  # Readers derive the order of the streams from these headers.
            await self._event_log.verify(deadline)
            message.headers[LOG_NAME] = self.event_log_id
            message.headers[LOG_SEQUENCE] = str(self._event_log.last_seen_seq)
            waits_for_space = False  # A record may be lost, and must not delay the events.
        return await stream.append(message, expect_last, deadline, waits_for_space=waits_for_space)

    def _stream_of(self, subject: str) -> Stream:
        return self._ledger if subject.endswith(LEDGER_KIND) else self._event_log

    # Receiving events

    async def follow(
        self,
        callback: Callable[[Received], None],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        from_seq: FollowFrom = FollowFrom.BEGINNING,
        abridged: bool = False,
        timeout: float = 10.0,
    ) -> LogSubscription:
        """Subscribe to events, and return once all stored events have been delivered.

        Args:
            callback: Receives each event once, and must not block. Its exceptions are logged.
            job: Name of the job, or `*` for all jobs.
            areas: Categories from `events.AREAS`, or single event types such as `worker.failed`.
                None selects all categories except `results`, whose events are large.
            from_seq: Whether to start with the stored messages, or with the new ones.
            abridged: Whether `FollowFrom.BEGINNING` omits old messages, as `backlog.py` describes.
            timeout: Seconds for finding the end of the event log with `FollowFrom.NEW`.
        """

        def deliver(received: Received) -> None:
            try:
                callback(received)
            except Exception as error:  # noqa: BLE001 - must not block later events
                _log.error("event callback failed", seq=received.seq, exc_info=error)

        sink = self._decoding(deliver)
        backlog = self._backlog(job, areas, timeout if from_seq == FollowFrom.NEW else math.inf)
        if from_seq == FollowFrom.NEW:
            await backlog.find_end()
        elif backlog.records.filters or abridged:  # Otherwise, the subscription's replay suffices.
            with suppress(LogReplaced):  # The subscription then delivers the new log.
                await backlog.read(sink, abridged=abridged)

        subscription = LogSubscription(backlog, sink)
        self._subscriptions.append(subscription)
        try:
            await subscription.start()
        except BaseException:
            await subscription.stop()
            raise
        return subscription

    async def read(
        self,
        sink: Callable[[Received], object],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        abridged: bool = False,
        timeout: float = 10.0,
    ) -> bool:
        """Call `sink` with each stored event in order. Return whether any may have been omitted."""
        backlog = self._backlog(job, areas, timeout)
        await backlog.read(self._decoding(sink), abridged=abridged)
        return backlog.is_abridged

    async def backlog(
        self, *, job: str = "*", areas: Sequence[str] | None = None, timeout: float = 10.0
    ) -> list[Received]:
        """Return all stored events of the given job and categories, in order."""
        events: list[Received] = []
        await self.read(events.append, job=job, areas=areas, timeout=timeout)
        return events

    async def last(self, job: str, kind: type[Event], timeout: float = 10.0) -> Received | None:
        """Return the job's latest event of the given type, or None if there is none."""
        subject = _subject(job, kind_of(kind))
        stream = self._stream_of(subject)
        latest: deque[Received] = deque(maxlen=1)
        sink = self._decoding(latest.append)
        if stored := await stream.get(subject, time.monotonic() + timeout):
            sink(stored)
            if not latest:  # Look for a valid event before the undecodable one.
                await stream.read([subject], sink, time.monotonic() + timeout)
        return latest[0] if latest else None

    def _backlog(self, job: str, areas: Sequence[str] | None, timeout: float) -> Backlog:
        filters = _filters(_job_filter(job), areas)
        return Backlog(self._event_log, self._ledger, filters, time.monotonic() + timeout)

    def _decoding(self, callback: Callable[[Received], object]) -> Sink:
        def sink(stored: StoredMessage) -> None:
            try:
                received = decode_event(stored, self._event_log.name)
            except ReknitError as error:
                self._count_unreadable(stored.subject, error)
            else:
                callback(received)

        return sink

    def _count_unreadable(self, subject: str, error: Exception) -> None:
        self.unreadable[subject] += 1
        if is_worth_logging(count := self.unreadable[subject]):
            _log.warning(
                "skipped an undecodable message", subject=subject, count=count, reason=str(error)
            )

    # Heartbeats

    async def send_heartbeat(self, job: str, heartbeat: Heartbeat) -> None:
        """Send a heartbeat, unless the client is disconnected, because it would arrive stale."""
        if self.connected:
            member = valid_name(sender_of(heartbeat), "member")
            subject = heartbeat_subject(valid_name(job, "job"), member)
            with suppress(RequestError):
                await self._connection.publish(subject, msgpack_codec.encode(heartbeat))

    async def subscribe_heartbeats(
        self, callback: Callable[[str, AnyHeartbeat], None], *, job: str = "*", member: str = "*"
    ) -> Subscriber:
        """Call `callback` with the job's name and the heartbeat, for each one that arrives.

        A process that runs on every node must set `member` to a worker or node name, or traffic
        grows quadratically with the number of nodes.
        """

        def on_message(message: Msg) -> None:
            try:
                job_name, _area = job_and_area(message.subject)
                heartbeat: AnyHeartbeat = msgpack_codec.decode(message.data, AREAS["heartbeat"])
                # The broker authorizes only the subject, so the payload could name another sender.
                if message.subject != heartbeat_subject(job_name, sender_of(heartbeat)):
                    raise WireError("the heartbeat's sender does not match its subject")
            except ReknitError as error:
                self._count_unreadable(message.subject, error)
            else:
                callback(job_name, heartbeat)

        subject = heartbeat_subject(_job_filter(job), member)
        return await self._connection.subscribe(subject, on_message)

    # Requests

    async def serve(
        self, service: str, operation: str, handler: Callable[[bytes], Awaitable[bytes]]
    ) -> None:
        """Handle the requests to an endpoint of a service. Each goes to only one instance."""
        await self.serve_subject(service_subject(service, operation), handler, queue=service)

    async def serve_subject(
        self, subject: str, handler: Callable[[bytes], Awaitable[bytes]], queue: str = ""
    ) -> None:
        """Handle each request in its own task. The requester receives the handler's errors."""

        async def reply_to(message: Msg) -> None:
            headers = None
            try:
                data = await handler(message.data)
            except Exception as error:  # noqa: BLE001 - returned to the requester
                _log.error("request handler failed", subject=subject, exc_info=error)
                data = b""
                headers = {_ERROR_HEADER: describe_error(error)[:500]}
            try:
                await self._connection.publish(message.reply, data, headers=headers)
            except ReknitError as error:
                _log.warning("failed to send a reply", subject=subject, reason=str(error))

        def on_message(message: Msg) -> None:
            # Any other reply subject would let a requester publish with this client's permissions.
            if message.reply.startswith(f"{INBOX}."):
                self._tasks.start(reply_to(message))

        await self._connection.subscribe(subject, on_message, queue=queue)

    async def request(
        self, service: str, operation: str, payload: bytes = b"", timeout: float = 2.0
    ) -> bytes:
        """Send a request and return the reply, waiting up to `timeout` for the service to start.

        Raises:
            ControlPlaneUnreachable: If no reply arrives in time, or if the service's handler fails.
        """
        connection = self._connection
        subject = service_subject(service, operation)
        deadline = time.monotonic() + timeout
        while True:
            await connection.wait_connected(deadline)
            try:
                remaining = max(deadline - time.monotonic(), 0.01)
                reply = await connection.request(subject, payload, timeout=remaining)
                break
            except RequestError as error:
                if time.monotonic() + _REQUEST_PAUSE > deadline:
                    raise ControlPlaneUnreachable(
                        f"the service {service!r} is not responding at {connection.url}: {error}",
                        hint="if the service is not running, start it with "
                        f"`reknit service {service}`",
                    ) from error
                await asyncio.sleep(_REQUEST_PAUSE)
        if failure := (reply.headers or {}).get(_ERROR_HEADER):
            raise ControlPlaneUnreachable(
                f"the service {service!r} failed to handle the request {operation!r}: {failure}"
            )
        return bytes(reply.data)

    async def request_once(
        self, service: str, operation: str, payload: bytes = b"", timeout: float = 2.0
    ) -> bytes | None:
        """Return the reply, which is empty if the handler fails, or None without the service."""
        subject = service_subject(service, operation)
        try:
            return bytes((await self._connection.request(subject, payload, timeout=timeout)).data)
        except RequestError as error:
            if error.cause == "no_responders":
                return None
            raise

    async def discover_services(
        self, seconds: float, operation: str = "PING"
    ) -> dict[str, dict[str, Any]]:
        """Return the replies to a request of the NATS services API, by instance ID."""
        replies = await self._connection.survey(f"$SRV.{operation}", seconds)
        return {str(reply["id"]): reply for reply in replies if "id" in reply}

    # The broker's system account

    async def subscribe_disconnects(self, callback: Callable[[int, str], None]) -> bool:
        """Report the ID and name of each client that disconnects. Return whether that works."""

        def on_message(message: Msg) -> None:
            advisory = json.loads(message.data)
            client = advisory["client"]
            callback(connection_id(advisory["server"]["id"], client["id"]), client.get("name", ""))

        # On a secured broker, the name of the account is a generated public key.
        account = "*" if self.endpoint.key else "REKNIT"
        try:
            if system := await self._system_connection():
                await system.subscribe(f"$SYS.ACCOUNT.{account}.DISCONNECT", on_message)
                return True
        except ControlPlaneUnreachable as error:
            _log.warning("NATS disconnect advisories are unavailable", reason=str(error))
        return False

    async def broker_statistics(self, timeout: float) -> list[dict[str, Any]]:
        """Return the statistics, such as `mem`, of the brokers that reply in time, if permitted."""
        system = await self._system_connection()
        replies = await system.survey("$SYS.REQ.SERVER.PING", timeout) if system else []
        return [
            {"name": reply["server"]["name"], **reply["statsz"]}
            for reply in replies
            if "statsz" in reply
        ]

    async def _system_connection(self) -> Connection | None:
        endpoint = self.endpoint
        if self._system is None and (endpoint.system_user or endpoint.key):
            account = msgspec.structs.replace(
                endpoint.acting_as("system", "*"),
                user=endpoint.system_user,
                password=endpoint.system_password,
            )
            self._system = await Connection.open(account, name=f"{self.source}-system", timeout=5.0)
        return self._system


def sender_of(heartbeat: object) -> str:
    """Return the name of a heartbeat's sender, or "" for any other object."""
    match heartbeat:
        case WorkerHeartbeat(worker=name) | NodeHeartbeat(node=name) | ServerHeartbeat(server=name):
            return name
    return ""


def _subject(job: str, kind: str) -> str:
    return f"{ROOT}.{valid_name(job, 'job')}.{kind}"


def _job_filter(job: str) -> str:
    return job if job == "*" else valid_name(job, "job")


def _filters(job: str, areas: Sequence[str] | None) -> list[str]:
    if areas is None:
        return [f"{ROOT}.{job}.>"]
    if not areas:
        raise UsageError(
            "the list of event areas is empty", hint="pass None to select all areas except results"
        )
    filters = []
    # The broker rejects filters that are repeated or that overlap.
    for selector in dict.fromkeys(areas):
        if selector not in _SELECTORS:
            raise UsageError(
                f"unknown event area {selector!r}", hint=f"valid areas: {', '.join(_AREAS)}"
            )
        area, _, name = selector.partition(".")
        if not name or area not in areas:
            filters.append(f"{root_of(area)}.{job}.{area}.{name or '>'}")
    return filters
