"""Creates, appends to and reads the event log, which is the JetStream stream that stores all events.

This module works around three behaviors that were observed in nats-server 2.15:

* If a compare-and-set publish is resent after its acknowledgment was lost, the broker rejects it as stale before it
  checks for a duplicate message ID.
* Message IDs are deduplicated for only two minutes.
* Publishes fail with "no responders" while the stream is still being opened.
"""

from __future__ import annotations

import asyncio
import base64
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from reknit.events.subjects import LIVE, STORED_SUBJECTS, STREAM
from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import ControlPlaneUnreachable, ReknitError, StaleWorld, Unauthorized

from .connection import Connection, RequestError
from .jetstream import (
    EXPECT_LAST,
    IN_USE,
    NO_PEERS,
    NOT_FOUND,
    STALE,
    Refused,
    StoredMessage,
    call,
    header_lines,
    parse_reply,
    parse_timestamp,
    stream_info,
    unsupported_broker_error,
)
from .lost_log import MARK, LostLogState, advance_sequence, next_sequence_start, request_advance, wait_for_copies
from .replay import PendingReads, is_restricted, replay

MSG_ID = "Nats-Msg-Id"
REPLICAS = 3  # Default replica count in a cluster, which tolerates the loss of one broker.
DUPLICATE_WINDOW = 120.0  # Seconds for which the broker deduplicates IDs. Later retries search the log instead.
_REPLICAS, _AUTO = "reknit-replicas", "auto"
"""Stream metadata key for the requested replica count, and its value if no count was requested."""
_DESCRIPTION = "every event of every job, in order"
_REPLY_TIMEOUT = 5.0
_FIRST_WAIT, _LONGEST_WAIT = 1.0, 5.0
_LEADER_SETTLE_TIME = (
    1.0  # Seconds that a newly elected stream leader may need to report its true last sequence number.
)

_log = log.get("event_log")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class State:
    """A snapshot of the event log's metadata."""

    created: str  # Creation time of the stream. It changes if the stream is recreated.
    last: int  # The latest sequence number.
    ahead: float = 0.0  # The broker's Unix time minus the local monotonic clock, in seconds.
    first: int = 0  # Sequence number of the first event, even if that event has not been published yet.
    mark: str = ""  # A marker that changes whenever the stream is found to have lost events.


class EventLog:
    """A client for the event log, which is the JetStream stream that stores the events of all jobs.

    With `replicas=0`, the stream gets three replicas if the NATS cluster is large enough.
    """

    def __init__(
        self, connection: Connection, *, duplicate_window: float = DUPLICATE_WINDOW, replicas: int = 0
    ) -> None:
        self._connection = connection
        self._wanted = replicas
        self._window = duplicate_window
        self.first = 0  # Sequence number of the first event. Any earlier events were lost.
        self.reads = PendingReads()
        self._latest = 0  # Highest sequence number seen. New events must get a higher one.
        self._needs_check = False  # Set after a disconnect, because the broker may have lost its store.
        self._served = False
        self._advance_lock = asyncio.Lock()
        self._created = ""
        self._started = time.monotonic()
        connection.on_lost.append(self._mark_for_check)

    def note(self, seq: int) -> None:
        """Record an event log sequence number as used, so that it is not assigned again if the broker loses events."""
        self._latest = max(self._latest, seq)

    @property
    def _replicas(self) -> int:
        return self._wanted or (REPLICAS if self._connection.clustered else 1)

    # Stream management

    async def ensure(self, deadline: float) -> State:
        """Create the event log's JetStream stream if it does not exist, and return the stream's metadata.

        Several clients may call this method concurrently.

        Raises:
            ControlPlaneUnreachable: If the broker does not respond before the monotonic `deadline`.
            Unauthorized: If the credentials do not permit the operation.
            ReknitError: If the stream cannot be created, or exists with an incompatible configuration.
        """
        return await self._retry(deadline, self._ensure)

    async def _ensure(self) -> State:
        # Do this before the request, during which the connection may break again and more events may arrive.
        self._needs_check, known = False, self._latest
        try:
            try:
                found = await self._info()
            except Refused as refused:
                if refused.code not in NOT_FOUND:
                    raise
                found = await self._create()
            found = await self._upgrade(found)
            if await self._has_lost_events(found, known):
                if is_restricted(self._connection):
                    await request_advance(self._connection, LostLogState(known, self._created))
                found = await advance_sequence(
                    self._connection, found, known, from_backup=found["created"] == self._created
                )
            if known and found["created"] != self._created:
                found = await wait_for_copies(self._connection, found)
            self._served = True
            return self._check(found)
        except BaseException as error:
            self._needs_check = True
            if not self._served and isinstance(error, RequestError | Refused):
                why = unsupported_broker_error(self._connection, error, time.monotonic() - self._started)
                if why is not None:
                    raise why from error
            raise

    async def handle_advance_request(self, request: bytes) -> bytes:
        """Handle a request to advance the event log's sequence number after the broker has lost events.

        Clients that lack the permission to modify the event log send this request.
        The payload is an encoded `LostLogState`.
        """
        lost: LostLogState = msgpack_codec.decode(request, LostLogState)
        async with self._advance_lock:
            await self._ensure()
            found = await self._info()
            if await self._has_lost_events(found, lost.newest):
                await advance_sequence(
                    self._connection, found, lost.newest, from_backup=found["created"] == lost.created
                )
        return b""

    async def _has_lost_events(self, found: dict[str, Any], known: int) -> bool:
        """Return whether the event log has lost events, that is, whether it ends before sequence number `known`."""
        if int(found["state"]["last_seq"]) >= known:
            return False
        if self._connection.clustered:  # A newly elected leader may briefly report a lower number.
            await asyncio.sleep(_LEADER_SETTLE_TIME)
            found = await self._info()
        return int(found["state"]["last_seq"]) < known

    def _mark_for_check(self) -> None:
        self._needs_check = True

    async def _create(self) -> dict[str, Any]:
        if is_restricted(self._connection):
            raise RequestError("the event log does not exist yet; it is created when a service starts", "nobody")
        config = {
            "name": STREAM,
            "description": _DESCRIPTION,
            "subjects": list(STORED_SUBJECTS),
            "storage": "file",
            "retention": "limits",
            "discard": "new",  # When the stream is full, reject new events instead of deleting old ones.
            "num_replicas": self._replicas,
            "duplicate_window": int(self._window * 1e9),
            "republish": {"src": ">", "dest": f"{LIVE}.>"},
            "allow_direct": True,
            "metadata": {_REPLICAS: str(self._wanted) if self._wanted else _AUTO},
        }
        if self._latest:  # An earlier stream was lost, and its sequence numbers must not be reused.
            config["first_seq"] = next_sequence_start(self._latest)
        try:
            return await self._call(f"STREAM.CREATE.{STREAM}", config)
        except Refused as refused:
            if refused.code == NO_PEERS and not self._wanted:
                return await self._call(f"STREAM.CREATE.{STREAM}", {**config, "num_replicas": 1})  # Raised later.
            if refused.code != IN_USE:
                raise
            return await self._info()  # Another client created the stream first.

    async def _upgrade(self, found: dict[str, Any]) -> dict[str, Any]:
        """Add any missing NATS subjects and replicas to the configuration of an existing event log.

        The event log may have been created by an older version of reknit, or when the cluster had fewer brokers.
        Replicas are never removed; that is left to the cluster's operator.
        """
        if is_restricted(self._connection):
            return found
        config = found["config"]
        existing, replicas = set(config.get("subjects", ())), int(config.get("num_replicas", 1))
        managed = self._wanted or (config.get("metadata") or {}).get(_REPLICAS) == _AUTO
        few = bool(managed) and replicas < self._replicas
        if config.get("description") != _DESCRIPTION or (existing >= set(STORED_SUBJECTS) and not few):
            return found
        more = {"subjects": sorted(existing | set(STORED_SUBJECTS)), "num_replicas": max(replicas, self._replicas)}
        try:
            return await self._call(f"STREAM.UPDATE.{STREAM}", {**config, **more})
        except Refused as refused:
            if existing < set(STORED_SUBJECTS):
                raise
            _log.debug(
                "the event log has fewer replicas than requested",
                have=replicas,
                want=self._replicas,
                reason=str(refused),
            )
            return found

    def _check(self, found: dict[str, Any]) -> State:
        config = found["config"]
        missing = set(STORED_SUBJECTS) - set(config.get("subjects", ()))
        republish = config.get("republish") or {}
        if missing or republish.get("dest") != f"{LIVE}.>":
            what = f"does not store {', '.join(sorted(missing))}" if missing else f"does not republish to {LIVE}.>"
            raise ReknitError(
                f"the stream {STREAM} at {self._connection.url} exists, but {what}",
                hint="use a broker on which reknit can create this stream itself",
            )
        ahead = parse_timestamp(str(found.get("ts", ""))) - time.monotonic()
        state = State(
            created=str(found["created"]),
            last=int(found["state"]["last_seq"]),
            ahead=ahead,
            first=int(found["state"]["first_seq"]),
            mark=(config.get("metadata") or {}).get(MARK, ""),
        )
        self._latest, self.first, self._created = max(self._latest, state.last), state.first, state.created
        return state

    # Appending

    async def append(
        self,
        subject: str,
        data: bytes,
        headers: dict[str, str],
        *,
        expect_last: int | None = None,
        deadline: float = float("inf"),
    ) -> int:
        """Append a message to the event log exactly once, and return its sequence number.

        The message is resent with the same message ID until it is acknowledged. See `Bus.publish` for `expect_last` and
        the exceptions.
        """
        headers = {**headers, "Nats-Expected-Stream": STREAM}
        if expect_last is not None:
            headers[EXPECT_LAST] = str(expect_last)
        above, first_sent, unsure, wait = self._latest, time.monotonic(), False, _FIRST_WAIT

        async def once() -> int:
            nonlocal unsure, wait
            if self._needs_check:
                await self._ensure()
            age = time.monotonic() - first_sent
            if unsure and expect_last is None and age > 0.75 * self._window:
                own = await self._find(subject, above + 1, headers[MSG_ID])
                if own:
                    return own
                unsure = False
            try:
                left = max(deadline - time.monotonic(), 0.01)
                reply = await self._connection.request(subject, data, headers=headers, timeout=min(wait, left))
            except RequestError as problem:
                unsure = unsure or problem.why != "nobody"
                wait = min(2 * wait, _LONGEST_WAIT)
                if problem.why == "nobody":
                    await self._ensure_soon(deadline)
                raise
            try:
                return int(parse_reply(reply)["seq"])
            except Refused as refused:
                if refused.code not in STALE:
                    raise
                # An earlier attempt of this call may have succeeded. It would be the next message after `expect_last`.
                own = await self._is_next(subject, (expect_last or 0) + 1, headers[MSG_ID])
                if own:
                    return own
                raise StaleWorld(f"compare-and-set on {subject} failed: {refused}; expected {expect_last}") from None

        seq = await self._retry(deadline, once)
        self._latest = max(self._latest, seq)
        return seq

    async def _ensure_soon(self, deadline: float) -> None:
        """Try for up to one second to create the event log if it is missing. This fails during a leader election."""
        try:
            await self.ensure(min(deadline, time.monotonic() + 1.0))
        except Unauthorized:
            raise
        except ControlPlaneUnreachable as error:
            _log.debug("the event log is temporarily unavailable", reason=str(error))

    async def _is_next(self, subject: str, from_seq: int, msg_id: str) -> int:
        found = await self._get({"seq": from_seq, "next_by_subj": subject})
        return found.seq if found and found.headers.get(MSG_ID) == msg_id else 0

    async def _find(self, subject: str, from_seq: int, msg_id: str) -> int:
        found = 0

        def check_id(stored: StoredMessage) -> None:
            nonlocal found
            if stored.headers.get(MSG_ID) == msg_id:
                found = stored.seq

        await self.replay([subject], from_seq, check_id, headers_only=True)
        return found

    # Reading

    async def last(self, subject: str, deadline: float = float("inf")) -> StoredMessage | None:
        """Return the event log's latest message on a NATS subject, or None if there is none."""
        return await self._retry(deadline, lambda: self._get({"last_by_subj": subject}))

    async def next(self, subject: str, from_seq: int, deadline: float = float("inf")) -> StoredMessage | None:
        """Return the event log's first message on `subject` at or after sequence number `from_seq`, or None."""
        return await self._retry(deadline, lambda: self._get({"seq": from_seq, "next_by_subj": subject}))

    async def read(self, filters: Sequence[str], sink: Callable[[StoredMessage], None], deadline: float) -> None:
        """Call `sink` with each event log message that matches `filters`, in order, resuming after a disconnect."""
        last = 0

        def note(stored: StoredMessage) -> None:
            nonlocal last
            last = stored.seq
            sink(stored)

        await self._retry(deadline, lambda: self.replay(filters, last + 1, note))

    async def _get(self, query: dict[str, Any]) -> StoredMessage | None:
        if is_restricted(self._connection):
            got: list[StoredMessage] = []
            only, subject = ("first", query["next_by_subj"]) if "seq" in query else ("last", query["last_by_subj"])
            async with self.reads.one():
                await replay(self._connection, STREAM, [subject], query.get("seq", 1), got.append, only=only)
            return got[0] if got else None
        try:
            async with self.reads.one():
                found = (await self._call(f"STREAM.MSG.GET.{STREAM}", query))["message"]
        except Refused as refused:
            if refused.code in NOT_FOUND:
                return None
            raise
        return StoredMessage(
            subject=found["subject"],
            seq=int(found["seq"]),
            headers=header_lines(base64.b64decode(found.get("hdrs", ""))),
            data=base64.b64decode(found.get("data", "")),
            time=parse_timestamp(found.get("time", "")),
        )

    async def replay(
        self,
        filters: Sequence[str],
        from_seq: int,
        sink: Callable[[StoredMessage], None],
        *,
        headers_only: bool = False,
    ) -> None:
        """Call `sink` with each event log message that matches `filters`, starting at sequence number `from_seq`.

        To miss no messages, subscribe to the `live.*` subjects, which carry new messages, before calling this method.
        """

        def note(stored: StoredMessage) -> None:
            self.note(stored.seq)
            sink(stored)

        async with self.reads.one():
            await replay(self._connection, STREAM, filters, from_seq, note, headers_only=headers_only)

    # Internals

    async def _info(self) -> dict[str, Any]:
        async with self.reads.one():
            return await stream_info(self._connection, STREAM, timeout=_REPLY_TIMEOUT)

    async def _call(self, operation: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        return await call(self._connection, operation, body, timeout=_REPLY_TIMEOUT)

    async def _retry(self, deadline: float, once: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation until it succeeds, the broker rejects it permanently, or the deadline passes."""
        pause = 0.01
        while True:
            await self._connection.wait_connected(deadline)
            try:
                return await once()
            except RequestError as error:
                problem = str(error)
            except Refused as refused:
                if not refused.transient:
                    raise ReknitError(
                        f"the broker at {self._connection.url} rejected the request: {refused}"
                    ) from refused
                problem = f"temporarily rejected: {refused}"
            if time.monotonic() + pause > deadline:
                raise ControlPlaneUnreachable(f"a request to the broker at {self._connection.url} timed out: {problem}")
            await asyncio.sleep(pause)
            pause = min(2 * pause, 0.2 if self._connection.clustered else 0.5)
