"""Repairs the event log after the NATS broker has restarted with no data or from a backup.

Sequence numbers must never be reused, because they define the order of events, and subscribers ignore numbers that they
have already processed. The first client that reconnects and has seen a higher sequence number advances the event log
past that number. The client also records the loss in the log's metadata, so that other clients can detect it. Each
node's agent then republishes the events that the run still needs.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any, NamedTuple, NoReturn

from reknit.events.subjects import DATA, LIVE, ROOT, STREAM, STRIDE, service_subject
from reknit.runtime import log, msgpack_codec

from .connection import Connection, RequestError
from .jetstream import StoredMessage, call, live, parse_reply
from .replay import replay

MARK = "reknit-log"
"""Stream metadata key whose value changes each time that events are found to be missing."""
_COPIES = "reknit-log-copies"  # Stream metadata key for the number of events that the latest repair renumbers.
FILLER = f"{ROOT}.-.job.filler"  # Subject of the temporary empty messages that use up sequence numbers.
COPY_OF = "Reknit-Copy-Of"
"""Header with the original sequence number of a copied event, which lets subscribers skip the duplicate."""
MAX_COPIED_EVENTS = 5_000
"""Maximum number of events to copy to higher sequence numbers. Larger streams are advanced with filler messages."""
_REPLY_TIMEOUT = 5.0
_COPY_TIMEOUT = 10.0  # Seconds after which the client that renumbers events is assumed to have died.
_FILLER_BATCH = 2_000  # Maximum number of filler messages in flight.
_PURGE_SETTLE_TIME = 0.1  # Seconds to wait for the broker to republish the messages stored before a purge.

_log = log.get("event_log")


class LostLogState(NamedTuple):
    """The latest sequence number and the creation time of the event log, as seen before the broker lost events."""

    newest: int
    created: str


async def request_advance(connection: Connection, lost: LostLogState) -> NoReturn:
    """Ask a service to advance the event log's sequence number after the broker has lost events.

    This function always raises `RequestError`, so that the caller checks the event log again.
    """
    await connection.request(service_subject("log", "lift"), msgpack_codec.encode(lost), timeout=_REPLY_TIMEOUT)
    raise RequestError("the event log has lost events; requested a repair from a service", "nobody")


def next_sequence_start(latest: int) -> int:
    """Return the sequence number at which the event log continues after losing events up to number `latest`.

    The result is the next multiple of `STRIDE`, or 0 if `latest` is 0.
    """
    return (latest // STRIDE + 1) * STRIDE if latest else 0


async def advance_sequence(
    connection: Connection, stream_info: dict[str, Any], latest: int, *, from_backup: bool
) -> dict[str, Any]:
    """Advance the event log's sequence number past `latest`, so that the numbers of lost events are not reused.

    Args:
        connection: A connection that has permission to modify the event log.
        stream_info: The current JetStream stream info.
        latest: The highest sequence number that the event log is known to have reached.
        from_backup: Whether the event log was restored from a backup, so that subscribers have already seen its events.

    Returns:
        The updated JetStream stream info.

    Raises:
        RequestError: If a request fails. The caller should retry.
    """
    config, state = stream_info["config"], stream_info["state"]
    _log.error("the broker has lost events that it had stored", has=state["last_seq"], had=latest)
    first = next_sequence_start(latest)
    renumbers = not from_backup and int(state["messages"]) <= MAX_COPIED_EVENTS
    metadata = {**(config.get("metadata") or {}), MARK: str(first)}  # Equal for concurrent callers.
    metadata[_COPIES] = str(state["messages"] if renumbers else 0)
    await call(connection, f"STREAM.UPDATE.{STREAM}", {**config, "metadata": metadata}, timeout=_REPLY_TIMEOUT)
    if renumbers:
        await _store_above(connection, first)
        return await _info(connection)
    info = await _info(connection)
    while (missing := latest - int(info["state"]["last_seq"])) > 0:
        for _ in range(min(missing, _FILLER_BATCH) - 1):
            await connection.publish(FILLER)
        # Messages are stored in order, so after this acknowledgment no filler can arrive after the purge.
        parse_reply(await connection.request(FILLER, b"", timeout=_REPLY_TIMEOUT))
        info = await _info(connection)
    await call(connection, f"STREAM.PURGE.{STREAM}", {"filter": FILLER}, timeout=_REPLY_TIMEOUT)
    return info


async def wait_for_copies(connection: Connection, stream_info: dict[str, Any]) -> dict[str, Any]:
    """Wait until another client has finished renumbering the event log, and return the updated stream info.

    In the meantime, the log appears to be empty. An agent would then restore its run beside one that it cannot see.
    """
    deadline = time.monotonic() + _COPY_TIMEOUT
    while time.monotonic() < deadline:
        if int(stream_info["state"]["messages"]) >= int((stream_info["config"].get("metadata") or {}).get(_COPIES, 0)):
            break
        await asyncio.sleep(_PURGE_SETTLE_TIME / 4)
        stream_info = await _info(connection)
    return stream_info


async def _store_above(connection: Connection, first: int) -> None:
    """Renumber the events in the event log to start at sequence number `first`, including concurrent appends."""
    below: dict[int, StoredMessage] = {}

    def note(stored: StoredMessage | None) -> None:
        if stored is not None and stored.seq < first:
            below[stored.seq] = stored

    listener = await connection.subscribe(f"{LIVE}.>", lambda message: note(live(message)))
    try:
        await replay(connection, STREAM, [f"{ROOT}.*.>", f"{DATA}.*.>"], 1, note)
        await call(connection, f"STREAM.PURGE.{STREAM}", {"seq": first}, timeout=_REPLY_TIMEOUT)
        await asyncio.sleep(_PURGE_SETTLE_TIME)
    finally:
        await listener.stop()
    for _, stored in sorted(below.items()):
        headers = {key: value for key, value in stored.headers.items() if not key.startswith("Nats-")}
        # The copy needs a new ID, or the broker would drop it as a duplicate. The ID is deterministic, so that
        # concurrent callers store only one copy.
        headers[COPY_OF] = str(stored.seq)
        headers["Nats-Msg-Id"] = f"{stored.subject}/{headers.get('ce-id', '')}/{first}"
        parse_reply(await connection.request(stored.subject, stored.data, headers=headers, timeout=_REPLY_TIMEOUT))


async def _info(connection: Connection) -> dict[str, Any]:
    return await call(connection, f"STREAM.INFO.{STREAM}", timeout=_REPLY_TIMEOUT)
