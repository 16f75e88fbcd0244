"""The NATS JetStream API: requests, error codes, stored messages and compatibility checks."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from nats.aio.msg import Msg

from reknit._utils.errors import ReknitError, UsageError
from reknit.events.subjects import LIVE

from .connection import Connection, RequestError

# The oldest supported version of nats-server.
MIN_SERVER_VERSION = (2, 10, 0)
# Seconds that a broker may take to open its store after it starts.
STARTUP_SECONDS = 2.0
API = "$JS.API"
# Compare-and-set header: the expected latest sequence number on the subject, or 0 if there should
# be none.
EXPECT_LAST = "Nats-Expected-Last-Subject-Sequence"
# Error codes for a failed compare-and-set.
STALE = frozenset({10070, 10071, 10164})
NO_STREAM = 10059
# Error codes for a missing message or stream.
NOT_FOUND = frozenset({10037, NO_STREAM})
# A stream with this name exists with a different configuration.
NAME_IN_USE = 10058
# Another stream already stores these subjects.
SUBJECTS_IN_USE = 10065
# The message expects another stream than the one that stores its subject.
WRONG_STREAM = 10060
# JetStream is not enabled for the account or the broker.
NO_JETSTREAM = frozenset({10039, 10076})
# The broker or the account cannot reserve the size limit of a stream.
NO_STORAGE = 10047
# The cluster currently has fewer brokers than the requested replicas.
NO_PEERS = 10005
# Error codes of temporary failures whose status is not `UNAVAILABLE_STATUS`.
TRANSIENT = frozenset(
    {
        10026,  # The stream is at its consumer limit.
        # A stream could not be created. After the deletion of the last stream, the broker removes
        # their parent directory in the background, which can race with the next creation. Other
        # causes, such as a read-only store, are reported when the retries end.
        10049,
        10118,  # All brokers that store the stream are offline.
        10158,  # A message with the same ID is still being replicated.
        10167,  # The stream's queue of incoming messages is full.
    }
)
# Status of a temporary failure: no leader, no disk space, or the stream is not open yet.
UNAVAILABLE_STATUS = 503
# The length of a `$JS.ACK` subject without a domain and an account hash.
_SHORT_ACK_TOKENS = 9


class StreamUnavailable(RequestError):
    """Raised when a stream cannot be used now, so that the operation should be retried."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "no_responders")


class JetStreamError(ReknitError):
    """Raised when the NATS broker replies to a JetStream API request with an error."""

    def __init__(self, error: dict[str, Any]) -> None:
        super().__init__(str(error.get("description", error)))
        self.status = int(error.get("code", 0))
        self.code = int(error.get("err_code", 0))

    @property
    def transient(self) -> bool:
        """Whether the same request may succeed later."""
        return self.status == UNAVAILABLE_STATUS or self.code in TRANSIENT


async def call(
    connection: Connection, operation: str, body: dict[str, Any] | None = None, *, timeout: float
) -> dict[str, Any]:
    """Send a JetStream API request, such as `STREAM.NAMES`, and return the reply.

    Raises:
        JetStreamError: If the broker replies with an error.
        RequestError: If no reply arrives.
    """
    payload = json.dumps(body).encode() if body is not None else b""
    return parse_reply(await connection.request(f"{API}.{operation}", payload, timeout=timeout))


async def stream_info(connection: Connection, stream: str, *, timeout: float) -> dict[str, Any]:
    """Return a JetStream stream's configuration and state.

    In a cluster, only the stream leader's reply is used.
    """
    info = await call(connection, f"STREAM.INFO.{stream}", timeout=timeout)
    if connection.clustered and not info.get("cluster", {}).get("leader"):
        # Without a leader any replica replies, and a lagging replica would look like a log that has
        # lost events.
        raise StreamUnavailable("the event log has no leader")
    return info


def parse_reply(response: Msg) -> dict[str, Any]:
    """Parse a JetStream API reply, and raise `JetStreamError` if it contains an error."""
    body: dict[str, Any] = json.loads(response.data)
    if "error" in body:
        raise JetStreamError(body["error"])
    return body


def unsupported_broker_error(
    connection: Connection, error: RequestError | JetStreamError, elapsed: float
) -> UsageError | None:
    """Return an error if the broker is too old or lacks JetStream, and None otherwise.

    `elapsed` is the number of seconds for which the client has tried to open the event log.
    """
    url = connection.url
    version = connection.version
    if version and version < MIN_SERVER_VERSION:
        actual = ".".join(map(str, version))
        wanted = ".".join(map(str, MIN_SERVER_VERSION))
        return UsageError(
            f"the broker at {url} runs nats-server {actual}, but {wanted} or newer is required"
        )

    if isinstance(error, RequestError):
        has_jetstream = connection.has_jetstream
    else:
        has_jetstream = error.code not in NO_JETSTREAM
    if has_jetstream or elapsed < STARTUP_SECONDS:
        return None
    return UsageError(
        f"the broker at {url} cannot store events: JetStream is disabled for the server or for "
        "this account",
        hint="start nats-server with --jetstream (and --store_dir), and enable it for the account",
    )


@dataclass(frozen=True, slots=True)
class StoredMessage:
    """A raw message from the event log."""

    subject: str
    seq: int
    headers: dict[str, str]
    data: bytes
    previous: int = 0  # Previous sequence number on the same subject. Set only for live messages.
    time: float = 0.0  # Unix time at which the broker stored the message, or 0 if unknown.


def live(message: Msg) -> StoredMessage | None:
    """Convert a NATS message that announces a new event log entry to a `StoredMessage` record.

    Returns None if the message did not come from the event log.
    """
    headers = message.headers or {}
    # Headers can be forged, but subjects cannot.
    if message.subject != f"{LIVE}.{headers.get('Nats-Subject')}":
        return None
    try:
        return StoredMessage(
            subject=headers["Nats-Subject"],
            seq=int(headers["Nats-Sequence"]),
            headers=headers,
            data=message.data,
            previous=int(headers["Nats-Last-Sequence"]),
            time=parse_timestamp(headers.get("Nats-Time-Stamp", "")),
        )
    except (KeyError, ValueError):
        return None


def parse_ack_position(reply: str) -> tuple[int, float]:
    """Parse the stream sequence number and storage time from a `$JS.ACK` reply subject."""
    stream_seq, _consumer_seq, nanoseconds = _ack_fields(reply)
    # Truncate to microseconds like `parse_timestamp`, so that live and replayed events have
    # identical timestamps.
    return int(stream_seq), int(nanoseconds) // 1000 / 1e6


def parse_ack_number(reply: str) -> int:
    """Parse the consumer sequence number, which starts at 1, from a `$JS.ACK` reply subject."""
    _stream_seq, consumer_seq, _nanoseconds = _ack_fields(reply)
    return int(consumer_seq)


def _ack_fields(reply: str) -> list[str]:
    """Return the stream sequence, consumer sequence and timestamp of a `$JS.ACK` subject.

    The subject has the following form, and the long form adds a domain and an account hash after
    `ACK`::

        $JS.ACK.<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<timestamp>.<pending>
    """
    tokens = reply.split(".")
    if len(tokens) == _SHORT_ACK_TOKENS:
        return tokens[5:8]
    return tokens[7:10]


def parse_timestamp(text: str) -> float:
    """Convert an ISO 8601 timestamp to Unix time. Return 0 if the timestamp is invalid."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        return 0.0


def header_lines(raw: bytes) -> dict[str, str]:
    """Parse the raw header block of a message that was fetched by sequence number."""
    headers = {}
    for line in raw.decode("utf-8", "replace").split("\r\n")[1:]:
        key, colon, value = line.partition(":")
        if colon:
            headers[key.strip()] = value.strip()
    return headers
