"""The JetStream API: requests, error codes, stored messages, and what reknit requires of a broker."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from nats.aio.msg import Msg

from reknit.events.subjects import LIVE
from reknit.runtime.errors import ReknitError, UsageError

from .connection import Connection, RequestError

OLDEST = (2, 10, 0)  # The oldest supported version of nats-server.
OPENS_WITHIN = 2.0  # Seconds that a broker may take to open its store after it starts.
API = "$JS.API"
EXPECT_LAST = "Nats-Expected-Last-Subject-Sequence"
"""Header of an append that is refused unless this is the newest sequence of its subject (0: none yet)."""
STALE = frozenset({10070, 10071, 10164})  # codes: the newest sequence is another one
NO_STREAM = 10059
NOT_FOUND = frozenset({10037, NO_STREAM})  # codes: no such message, no such stream
IN_USE = 10058  # code: a stream of this name is there, made otherwise
NO_JETSTREAM = frozenset({10039, 10076})  # codes: the account, or the broker, has no JetStream
NO_PEERS = 10005  # code: the cluster has fewer brokers, now, than replicas are wanted
TRANSIENT = frozenset({10026, 10158})
"""Codes worth a retry: the stream is at its consumer limit; a message with the same ID is still being replicated."""
NOT_NOW = 503  # status: no leader, no space, not yet open; it may become better


class Refused(ReknitError):
    """The broker refused a request."""

    def __init__(self, error: dict[str, Any]) -> None:
        super().__init__(str(error.get("description", error)))
        self.status = int(error.get("code", 0))
        self.code = int(error.get("err_code", 0))


async def call(
    connection: Connection, verb: str, body: dict[str, Any] | None = None, *, timeout: float
) -> dict[str, Any]:
    """Send a JetStream API request, such as `STREAM.INFO.REKNIT`, and return the reply.

    Raises:
        Refused: If the broker replies with an error.
        RequestError: If no reply arrives.
    """
    payload = json.dumps(body).encode() if body is not None else b""
    return unpacked(await connection.request(f"{API}.{verb}", payload, timeout=timeout))


async def stream_info(connection: Connection, stream: str, *, timeout: float) -> dict[str, Any]:
    """Return a stream's configuration and state. In a cluster, only the reply of the stream's leader is accepted."""
    info = await call(connection, f"STREAM.INFO.{stream}", timeout=timeout)
    if connection.clustered and not info.get("cluster", {}).get("leader"):
        # Without a leader any replica replies, and a lagging replica would look like a log that has lost events.
        raise RequestError("the event log has no leader", "nobody")
    return info


def unpacked(answer: Msg) -> dict[str, Any]:
    """Return what the broker answered; Refused if that was no."""
    body: dict[str, Any] = json.loads(answer.data)
    if "error" in body:
        raise Refused(body["error"])
    return body


def unmet(connection: Connection, error: RequestError | Refused, asking: float) -> UsageError | None:
    """Return why this broker will never store anything, None if it may yet."""
    url, version = connection.url, connection.version
    if version and version < OLDEST:
        said, wanted = (".".join(map(str, v)) for v in (version, OLDEST))
        return UsageError(f"the broker at {url} is nats-server {said}; {wanted} or newer is needed")
    none = not connection.stores if isinstance(error, RequestError) else error.code in NO_JETSTREAM
    if not none or asking < OPENS_WITHIN:
        return None
    return UsageError(
        f"the broker at {url} has no JetStream, or not for this user: it cannot store events",
        hint="start nats-server with --jetstream (and --store_dir), and enable it for the account",
    )


@dataclass(frozen=True, slots=True)
class Stored:
    """One message of the journal."""

    subject: str
    seq: int
    headers: dict[str, str]
    data: bytes
    previous: int = 0  # sequence before it on the same subject; only known of live messages
    time: float = 0.0  # when the broker stored it, seconds since the epoch by its clock; 0: not told


def live(message: Msg) -> Stored | None:
    """Return what a message on a live subject stands for, None if it did not come from the journal."""
    headers = message.headers or {}
    if message.subject != f"{LIVE}.{headers.get('Nats-Subject')}":  # headers are for anybody to write, subjects are not
        return None
    try:
        return Stored(
            subject=headers["Nats-Subject"],
            seq=int(headers["Nats-Sequence"]),
            headers=headers,
            data=message.data,
            previous=int(headers["Nats-Last-Sequence"]),
            time=seconds_of(headers.get("Nats-Time-Stamp", "")),
        )
    except (KeyError, ValueError):
        return None


def place_of(reply: str) -> tuple[int, float]:
    """Sequence in the stream and time of storing, from `$JS.ACK.…` (9 tokens, or more with a domain)."""
    tokens = reply.split(".")
    first = 5 if len(tokens) == 9 else 7
    # whole microseconds, as `seconds_of` has them: whoever reads the log is told the same, live or later
    return int(tokens[first]), int(tokens[first + 2]) // 1000 / 1e6


def number_of(reply: str) -> int:
    """Which of a consumer's messages this is, from 1; see `place_of`."""
    tokens = reply.split(".")
    return int(tokens[6 if len(tokens) == 9 else 8])


def seconds_of(text: str) -> float:
    """Seconds since the epoch of a time as the broker writes it, 0 if it is none."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        return 0.0


def header_lines(raw: bytes) -> dict[str, str]:
    """Headers of a message that was got by its number."""
    found = {}
    for line in raw.decode("utf-8", "replace").split("\r\n")[1:]:
        key, colon, value = line.partition(":")
        if colon:
            found[key.strip()] = value.strip()
    return found
