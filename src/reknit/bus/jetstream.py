"""Single attempts to call the JetStream API, and to replay a stream through a consumer.

A *consumer* is JetStream's server-side cursor. A failure raises `RequestError` or `JetStreamError`,
and `Stream` retries it.

nats-py's `JetStreamManager` is unsuitable. It bypasses `Connection.request`, so after a disconnect,
an election or a denied subject it waits for its timeout. Its types also drop unknown fields, such
as the broker's time, and an update would thus reset an operator's newer settings of a stream.
"""

from __future__ import annotations

import asyncio
import base64
import fnmatch
import json
import re
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any

from nats.aio.msg import Msg

from reknit._utils.background_tasks import wait_for_first
from reknit._utils.errors import ReknitError
from reknit.events.subjects import LIVE

from .connection import Connection, RequestError, random_token, status_of
from .envelope import Sink, StoredMessage, parse_timestamp

Json = dict[str, Any]

# The requests that a failed leader would leave without a reply.
READ_REQUESTS = ("$js.api.stream.info.", "$js.api.stream.msg.get.", "$js.api.consumer.create.")

STALE = (10070, 10071, 10164)  # A compare-and-set has failed.
NO_MESSAGE = 10037
NO_STREAM = 10059
WRONG_STREAM = 10060  # The message expects another stream than the one that stores its subject.
IN_USE = (10058, 10065)  # A different stream has this name, or these subjects.
NO_JETSTREAM = (10039, 10076)  # JetStream is not enabled for the account, or for the broker.
NO_STORAGE = 10047  # The broker or the account cannot reserve the size limit of a stream.
SIZE_TOO_LARGE = 10122  # The size limit of a stream exceeds the account's limit per stream.
SIZE_REQUIRED = 10113  # The account allows no stream without a size limit.
TOO_MANY_STREAMS = 10027
NO_PEERS = 10005  # The cluster currently has fewer brokers than the requested replicas.
_ACCOUNT_FULL = 10002
_STORE_FAILED = 10077  # Only its description distinguishes a full stream from a failing disk.
_TRANSIENT = (
    _ACCOUNT_FULL,  # An operator may raise the limit, or an old job may expire.
    NO_PEERS,  # The missing brokers may still be starting.
    10026,  # The stream is at its consumer limit.
    # A stream could not be created. After the deletion of the last stream, the broker removes their
    # parent directory in the background, which can race with the next creation. Other causes, such
    # as a read-only store, are reported when the retries end.
    10049,
    10118,  # All brokers that store the stream are offline.
    10158,  # A message with the same ID is still being replicated.
    10167,  # The stream's queue of incoming messages is full.
)
_UNAVAILABLE_STATUS = 503  # There is no leader or no disk space, or the stream is not open yet.

SECOND = 1_000_000_000  # In the unit of the API.
_TIMEOUT = 5  # Seconds to wait for a reply, or for the next message of a replay.
_CONSUMER_IDLE_SECONDS = 30  # The broker then removes a consumer that its client failed to delete.
_BATCH_MESSAGES = 500
_BATCH_BYTES = 16 << 20  # Above the largest message, and below the broker's slow consumer limit.
# With three replicas, all attempts miss the leader once in 200,000 reads.
_PLACEMENT_ATTEMPTS = 30


class JetStreamError(ReknitError):
    """An error reply of the broker. If it is `transient`, the request may succeed later."""

    def __init__(self, error: Json) -> None:
        super().__init__(str(error.get("description", error)))
        self.code = error.get("err_code")
        self.transient = error.get("code") == _UNAVAILABLE_STATUS or self.code in _TRANSIENT
        is_stream_full = self.code == _STORE_FAILED and "maximum bytes exceeded" in str(self)
        self.is_full = is_stream_full or self.code == _ACCOUNT_FULL


async def call(connection: Connection, operation: str, body: Json | None = None) -> Json:
    """Send an API request, such as `STREAM.NAMES`, and return the reply."""
    payload = json.dumps(body).encode() if body else b""
    return parse_reply(await connection.request(f"$JS.API.{operation}", payload, timeout=_TIMEOUT))


def parse_reply(reply: Msg) -> Json:
    """Parse an API reply, and raise the error that it contains."""
    body: Json = json.loads(reply.data)
    if "error" in body:
        raise JetStreamError(body["error"])
    return body


async def stream_info(connection: Connection, stream: str) -> Json:
    """Return a stream's configuration and state."""
    info = await call(connection, f"STREAM.INFO.{stream}")
    # Without a leader any replica replies, and a lagging one would appear to have lost events.
    if connection.clustered and not info.get("cluster", {}).get("leader"):
        raise RequestError("the event log has no leader")
    return info


async def get_message(connection: Connection, stream: str, query: Json) -> StoredMessage | None:
    """Look up one message, which a restricted connection may not do."""
    try:
        message = (await call(connection, f"STREAM.MSG.GET.{stream}", query))["message"]
    except JetStreamError as refused:
        if refused.code == NO_MESSAGE:
            return None
        raise
    headers = header_lines(base64.b64decode(message.get("hdrs", "")))
    data = base64.b64decode(message.get("data", ""))
    stored_at = parse_timestamp(message["time"])
    return StoredMessage(message["subject"], message["seq"], headers, data, stored_at)


def header_lines(raw: bytes) -> dict[str, str]:
    """Parse a raw header block."""
    return dict(re.findall(r"\n([^:\r\n]+): *([^\r]*)", raw.decode(errors="replace")))


def live(message: Msg) -> StoredMessage | None:
    """Convert a live message, or return None if it did not come from a stream."""
    headers = message.headers or {}
    with suppress(KeyError, ValueError):
        subject = headers["Nats-Subject"]
        if message.subject == f"{LIVE}.{subject}":  # Headers can be forged, but subjects cannot.
            return StoredMessage(
                subject,
                int(headers["Nats-Sequence"]),
                headers,
                message.data,
                parse_timestamp(headers.get("Nats-Time-Stamp", "")),
                previous=int(headers["Nats-Last-Sequence"]),
            )
    return None


async def replay(
    connection: Connection,
    stream: str,
    filters: Sequence[str],
    from_seq: int | None,
    sink: Sink,
    *,
    only_first: bool = False,
) -> None:
    """Call `sink` with each stored match from `from_seq`, or from the last match if that is None.

    An exception from `sink` aborts the replay. The messages before any error have no gaps.
    """
    config: Json = {
        "ack_policy": "none",
        "mem_storage": True,
        "num_replicas": 1,
        "inactive_threshold": _CONSUMER_IDLE_SECONDS * SECOND,
        "deliver_policy": "by_start_sequence" if from_seq else "last",
        "opt_start_seq": from_seq or 0,
    }
    if connection.is_restricted:
        config["filter_subject"], sink = _merge_filters(filters, sink)
    else:
        config["filter_subjects"] = filters

    # The batch size or JetStream's flow control bounds this queue.
    queue: asyncio.Queue[Msg | None] = asyncio.Queue()
    async with AsyncExitStack() as cleanup:
        connection.replays.add(queue)
        cleanup.callback(connection.replays.remove, queue)
        create = _create_on_leader if connection.clustered else _create_consumer
        consumer = await create(connection, stream, config)
        path = f"{stream}.{consumer['name']}"
        cleanup.push_async_callback(_delete_consumer, connection, path)
        if not consumer["num_pending"]:
            return
        count = 1 if only_first else consumer["num_pending"]
        push_inbox = consumer["config"].get("deliver_subject")
        pull_inbox = connection.new_inbox()
        subscriber = await connection.subscribe(push_inbox or f"{pull_inbox}.*", queue.put_nowait)
        cleanup.push_async_callback(subscriber.stop)
        if push_inbox:
            await _receive_pushed(connection, queue, count, sink)
            return
        while count:
            size = min(count, _BATCH_MESSAGES)
            inbox = f"{pull_inbox}.{count}"
            pull = json.dumps({"batch": size, "max_bytes": _BATCH_BYTES, "no_wait": True})
            await connection.publish(
                f"$JS.API.CONSUMER.MSG.NEXT.{path}", pull.encode(), reply=inbox
            )
            received = await _receive_batch(inbox, queue, size, sink)
            if not received:
                return  # The remaining messages have been deleted meanwhile.
            count -= received


async def _receive_batch(
    inbox: str, queue: asyncio.Queue[Msg | None], size: int, sink: Sink
) -> int:
    received = 0
    while received < size:
        message = await _next_message(queue)
        if message.reply:
            stored, _number = _parse_delivery(message)
            sink(stored)
            received += 1
        elif message.subject == inbox:  # The status of an earlier pull can arrive late.
            # 404 means no more messages, and 409 that the next one exceeds this pull's byte limit.
            if received or status_of(message) == "404":
                break
            raise RequestError(f"reading the event log failed with status {status_of(message)}")
    return received


async def _receive_pushed(
    connection: Connection, queue: asyncio.Queue[Msg | None], count: int, sink: Sink
) -> None:
    for expected in range(1, count + 1):
        while (message := await _next_message(queue)).reply.startswith("$JS.FC."):
            await connection.publish(message.reply)  # Confirms a flow control request.
        if not message.reply:  # A status, such as an idle heartbeat.
            raise RequestError("the broker has stopped delivering the event log")
        stored, number = _parse_delivery(message)
        if number != expected:
            raise RequestError("a message was lost while reading the event log")
        sink(stored)


async def _next_message(queue: asyncio.Queue[Msg | None]) -> Msg:
    if queue.empty():
        try:
            async with asyncio.timeout(_TIMEOUT):
                message = await queue.get()
        except TimeoutError:
            raise RequestError(
                f"the broker stalled for {_TIMEOUT} s while reading the event log"
            ) from None
    else:
        message = queue.get_nowait()
    if message is None:
        raise RequestError("reading the event log was interrupted")
    return message


def _parse_delivery(message: Msg) -> tuple[StoredMessage, int]:
    """Return a consumer's message and its number among the deliveries, from the reply subject.

    That has the following form, and a longer form adds a domain and an account hash after `ACK`::

        $JS.ACK.<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<timestamp>.<pending>
    """
    tokens = message.reply.split(".")
    seq, number, nanoseconds = map(int, tokens[5:8] if len(tokens) == 9 else tokens[7:10])
    # Truncate like `parse_timestamp`, so that live and replayed events have identical timestamps.
    time = nanoseconds // 1000 / 1e6
    return StoredMessage(message.subject, seq, message.headers or {}, message.data, time), number


async def _create_consumer(
    connection: Connection, stream: str, config: Json, name: str = ""
) -> Json:
    config = config | {"name": name or random_token()}
    # Restricted clients may not pull: with an event's subject as the reply subject, they could make
    # the broker store an old event, such as a stop request, a second time. In a cluster, a pull
    # request could precede the new consumer's subscription at our broker.
    if connection.is_restricted or connection.clustered:
        config |= {
            "deliver_subject": connection.new_inbox(),
            "flow_control": True,
            "idle_heartbeat": _TIMEOUT * SECOND,
        }
    operation = f"CONSUMER.CREATE.{stream}.{config['name']}"
    if connection.is_restricted:
        operation += f".{config['filter_subject']}"
    body = {"stream_name": stream, "action": "create", "config": config}
    return await call(connection, operation, body)


async def _create_on_leader(connection: Connection, stream: str, config: Json) -> Json:
    """Create a consumer on the stream's leader, because a follower may lack acknowledged events.

    The cluster places each consumer on a random replica, so consumers are created until one is on
    the leader. Attempts overlap, because the cluster keeps choosing a failed broker for minutes.
    """

    async def leadership() -> tuple[str, str | None]:
        cluster = (await stream_info(connection, stream))["cluster"]
        return cluster["leader"], cluster.get("leader_since")

    leader, since = await leadership()
    attempts: dict[asyncio.Task[Json], str] = {}
    delay = 0.2
    try:
        for _ in range(_PLACEMENT_ATTEMPTS):
            name = random_token()
            attempts[asyncio.create_task(_create_consumer(connection, stream, config, name))] = name
            await wait_for_first(*attempts, timeout=delay)
            done = [attempt for attempt in attempts if attempt.done()]
            if not done:
                delay *= 1.2
            for attempt in done:
                if attempt.result()["cluster"].get("leader") == leader:
                    # A former leader that is restarting can report an empty log.
                    if await leadership() != (leader, since):
                        raise RequestError("the event log's leader changed")
                    del attempts[attempt]
                    return attempt.result()
                await _delete_consumer(connection, f"{stream}.{attempts.pop(attempt)}")
        raise RequestError(
            f"the cluster placed no consumer on {leader}, the leader of the event log"
        )
    finally:
        for attempt, name in attempts.items():
            attempt.cancel()
            await _delete_consumer(connection, f"{stream}.{name}")
        await asyncio.gather(*attempts, return_exceptions=True)


async def _delete_consumer(connection: Connection, path: str) -> None:
    if connection.connected:
        with suppress(RequestError):
            await connection.publish(
                f"$JS.API.CONSUMER.DELETE.{path}", reply=connection.new_inbox()
            )


def _merge_filters(filters: Sequence[str], sink: Sink) -> tuple[str, Sink]:
    """Return one filter that covers a job's filters, and a sink that drops the excess messages.

    The broker can check permissions only for consumers with a single filter.
    """
    if len(filters) == 1:
        return filters[0], sink
    root, job, _ = filters[0].split(".", 2)
    if not all(subject.startswith(f"{root}.") for subject in filters):
        root = "*"
    # The only wildcard in one job's filters is a final ">", which spans dots like fnmatch's "*".
    pattern = "|".join(fnmatch.translate(subject.replace(">", "*")) for subject in filters)

    def filtered_sink(stored: StoredMessage) -> None:
        if re.match(pattern, stored.subject):
            sink(stored)

    return f"{root}.{job}.>", filtered_sink
