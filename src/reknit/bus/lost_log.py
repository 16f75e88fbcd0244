"""A log that was lost: the broker came back with an empty store, or with an older one, from a backup say.

A sequence is an event's place for good: what is newer than what rests on it, and who has heard an event once does not
take an earlier one. So whoever comes back first and knows of a higher sequence than the stream has lifts the stream
above it, and marks it, so that all others see that something is missing. What is put back there is for agents to say.
"""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple, NoReturn

from reknit.events.subjects import DATA, LIVE, ROOT, STREAM, STRIDE, service_subject
from reknit.runtime import log, msgpack_codec

from .connection import Connection, RequestError
from .jetstream import Stored, call, live, unpacked
from .replay import replay

MARK = "reknit-log"
"""Key of the stream's metadata that has another value each time that events were found to be missing."""
FILLER = f"{ROOT}.-.job.filler"  # subject of empty messages that only use up sequences, and are removed at once
COPY_OF = "Reknit-Copy-Of"
"""Header of an event that was stored anew: the sequence that it had, by which those know it who have heard it there."""
FEW = 5_000
"""So many events of a new stream are stored anew, above the others; where there are more, sequences are used up."""
_ANSWER = 5.0
_CROWD = 2_000  # fillers on their way at a time
_REST = 0.1  # seconds in which what was stored before a purge has been sent on

_log = log.get("journal")


class Lost(NamedTuple):
    """What somebody knows of a stream that had come further."""

    newest: int
    created: str


async def ask_to_lift(connection: Connection, lost: Lost) -> NoReturn:
    """Leave `lift` to a service; raises RequestError, so that the caller looks again."""
    await connection.request(service_subject("log", "lift"), msgpack_codec.encode(lost), timeout=_ANSWER)
    raise RequestError("the log lacks events; a service was told", "nobody")


def first_after(newest: int) -> int:
    """Return where a stream begins or goes on that had come to this sequence once; 0 of none."""
    return (newest // STRIDE + 1) * STRIDE if newest else 0


async def lift(connection: Connection, found: dict[str, Any], newest: int, *, older: bool) -> dict[str, Any]:
    """Let the stream of which the broker says `found` go on above `newest`, which it had once; returns its new state.

    `older`: it is the stream that it was, in an older state; what it has was heard. RequestError: to be tried again.
    """
    config, state = found["config"], found["state"]
    _log.error("the broker came back without events that it had stored", has=state["last_seq"], had=newest)
    first = first_after(newest)
    metadata = {**(config.get("metadata") or {}), MARK: str(first)}  # the same for all who lift it at this moment
    await call(connection, f"STREAM.UPDATE.{STREAM}", {**config, "metadata": metadata}, timeout=_ANSWER)
    if not older and int(state["messages"]) <= FEW:
        await _store_above(connection, first)
        return await _info(connection)
    info = await _info(connection)
    while (missing := newest - int(info["state"]["last_seq"])) > 0:
        for _ in range(min(missing, _CROWD) - 1):
            await connection.publish(FILLER)
        # stored in order: with the last one acknowledged none is on its way any more, to come after the purge
        unpacked(await connection.request(FILLER, b"", timeout=_ANSWER))
        info = await _info(connection)
    await call(connection, f"STREAM.PURGE.{STREAM}", {"filter": FILLER}, timeout=_ANSWER)
    return info


async def _store_above(connection: Connection, first: int) -> None:
    """Let the stream go on at `first`, with all that it has, and all that is stored in this very moment."""
    below: dict[int, Stored] = {}

    def note(stored: Stored | None) -> None:
        if stored is not None and stored.seq < first:
            below[stored.seq] = stored

    listener = await connection.subscribe(f"{LIVE}.>", lambda message: note(live(message)))
    try:
        await replay(connection, STREAM, [f"{ROOT}.*.>", f"{DATA}.*.>"], 1, note)
        await call(connection, f"STREAM.PURGE.{STREAM}", {"seq": first}, timeout=_ANSWER)
        await asyncio.sleep(_REST)
    finally:
        await listener.stop()
    for _, stored in sorted(below.items()):
        headers = {key: value for key, value in stored.headers.items() if not key.startswith("Nats-")}
        # an id of its own, for the broker remembers the first one, and the same for all who do this at the same time
        headers[COPY_OF] = str(stored.seq)
        headers["Nats-Msg-Id"] = f"{stored.subject}/{headers.get('ce-id', '')}/{first}"
        unpacked(await connection.request(stored.subject, stored.data, headers=headers, timeout=_ANSWER))


async def _info(connection: Connection) -> dict[str, Any]:
    return await call(connection, f"STREAM.INFO.{STREAM}", timeout=_ANSWER)
