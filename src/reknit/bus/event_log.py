"""The client of the event log, which is the JetStream stream that stores all events.

The sample ledger is a second stream, for which a second instance of the same client is used.

The name of the stream contains a random *incarnation*. A lost log is never repaired: a client
creates a new stream, and the broker rejects all appends that expect the old one.

This module and `stream_setup` work around four behaviors that were observed in nats-server 2.15:

* If a compare-and-set publish is resent after its acknowledgment was lost, the broker rejects it as
  stale before it checks for a duplicate message ID.
* Concurrent requests can create several streams on the same subjects, if their names differ.
* Message IDs are deduplicated for only two minutes.
* Publishes fail with "no responders" while the stream is still being opened.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from reknit._utils import log
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    LogReplaced,
    ReknitError,
    StaleWorld,
    Unauthorized,
)
from reknit.events.subjects import LIVE

from .connection import Connection, RequestError
from .jetstream import (
    EXPECT_LAST,
    NO_STREAM,
    NOT_FOUND,
    STALE,
    WRONG_STREAM,
    JetStreamError,
    StoredMessage,
    call,
    header_lines,
    parse_reply,
    parse_timestamp,
    stream_info,
    unsupported_broker_error,
)
from .replay import PendingReads, is_restricted, replay
from .stream_setup import StreamSetup
from .streams import EVENT_LOG, Stream

MSG_ID = "Nats-Msg-Id"
# Seconds for which the broker deduplicates IDs. Later retries search the log instead.
DUPLICATE_WINDOW = 120.0
_REPLY_TIMEOUT = 5.0
# Seconds to wait for an acknowledgment. The wait doubles with each attempt.
_FIRST_ACK_TIMEOUT = 1.0
_MAX_ACK_TIMEOUT = 5.0
# A newly elected leader may report an outdated last sequence number for some seconds.
_LEADER_SETTLE_CHECKS = 10

_log = log.get("event_log")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class StreamState:
    """A snapshot of the event log's metadata."""

    last_seq: int  # The latest sequence number.
    # The broker's Unix time minus the local monotonic clock, in seconds.
    clock_offset: float = 0.0


class _Witness(NamedTuple):
    """An event that this client has read. An outdated copy of the log does not contain it."""

    seq: int
    stored_at: float


class EventLog:
    """A client for the event log, which is the JetStream stream that stores the events of all jobs.

    With `replicas=0`, the stream gets three replicas if the NATS cluster is large enough.

    The first operation, and the first one after each disconnect, verifies the stream in `_open`. If
    the stream has a new name, the client adopts it and calls `on_replaced`. If it has the known
    name but lacks events that this client has seen, it is an *outdated copy*. The client then
    replaces it, or refuses to use it if the client is restricted or the broker is clustered.

    All deadlines are values of `time.monotonic()`. Use an instance only on the event loop of its
    connection.
    """

    def __init__(
        self,
        connection: Connection,
        stream: Stream = EVENT_LOG,
        *,
        duplicate_window: float = DUPLICATE_WINDOW,
        replicas: int = 0,
    ) -> None:
        self._connection = connection
        self._stream = stream
        self._setup = StreamSetup(
            connection,
            stream,
            requested_replicas=replicas,
            duplicate_window=duplicate_window,
            known_name=lambda: self.name,
            call=self._call,
            fetch_info=self._info,
        )
        self._duplicate_window = duplicate_window
        # The name of the stream, which is empty until the stream has been opened.
        self.name = ""
        # Called before anything is read from a new incarnation.
        self.on_replaced: list[Callable[[], object]] = []
        # The latest value of `StreamState.clock_offset`.
        self.clock_offset = 0.0
        self.reads = PendingReads()
        # The highest sequence number that this client has seen in this incarnation.
        self._last_seen_seq = 0
        # Set after a disconnect, because the broker may have lost its store.
        self._needs_check = True
        self._witness: _Witness | None = None
        # The name of an outdated copy that this client could not replace.
        self._outdated_stream: str | None = None
        self._has_opened = False
        # Serializes `_open`, so that a delayed reply cannot restore an earlier incarnation's name.
        self._open_lock = asyncio.Lock()
        self._started = time.monotonic()
        connection.on_lost.append(self.mark_for_check)

    def record_seen(self, seq: int, stored_at: float = 0.0) -> None:
        """Record that the log has reached `seq`, so that an outdated copy can be recognized."""
        # An event from an outdated copy must not replace the evidence against that copy.
        is_verified = not (self._needs_check or self._open_lock.locked())
        is_newer = self._witness is None or seq > self._witness.seq
        if stored_at and is_verified and is_newer:
            self._witness = _Witness(seq, stored_at)
        self._last_seen_seq = max(self._last_seen_seq, seq)

    @property
    def last_seen_seq(self) -> int:
        """The highest sequence number that this client has seen in this incarnation."""
        return self._last_seen_seq

    # Stream management

    async def ensure(self, deadline: float) -> StreamState:
        """Create the JetStream stream if it does not exist, and return its metadata.

        Several clients may call this method concurrently.

        Raises:
            ControlPlaneUnreachable: If the broker does not respond before the monotonic `deadline`.
            Unauthorized: If the credentials do not permit the operation.
            ReknitError: If the stream cannot be created, or exists with an incompatible
                configuration.
        """
        return await self._retry(deadline, self._ensure)

    async def ensure_if_unverified(self, deadline: float) -> None:
        """Call `ensure` if the broker may have lost the stream since the last check."""
        await self._retry(deadline, self._ensure_if_needed)

    async def _ensure(self) -> StreamState:
        async with self._open_lock:
            return await self._open()

    async def _ensure_if_needed(self) -> None:
        async with self._open_lock:
            if self._needs_check:
                await self._open()

    async def _open(self) -> StreamState:
        """Find or create the stream, verify it and adopt it. The caller holds `_open_lock`."""
        # Reset the flag and read the position before the request, during which the connection may
        # break again and more events may arrive.
        self._needs_check = False
        known_seq = self._last_seen_seq
        try:
            info = await self._setup.find()
            if info is None:
                info = await self._setup.create()
            self._setup.check_version(info)
            if await self._has_lost_events(info, known_seq):
                info = await self._replace()
            info = await self._setup.upgrade(info)
            self._has_opened = True
            return self._adopt(info)
        except BaseException as error:
            self._needs_check = True
            if not self._has_opened and isinstance(error, RequestError | JetStreamError):
                elapsed = time.monotonic() - self._started
                unsupported = unsupported_broker_error(self._connection, error, elapsed)
                if unsupported is not None:
                    raise unsupported from error
            raise

    async def _has_lost_events(self, info: dict[str, Any], known_seq: int) -> bool:
        """Return whether the broker has started from an outdated copy of the known log."""
        if info["config"]["name"] != self.name:
            return False
        # Only a cluster can regain events.
        if self._outdated_stream == self.name and not self._connection.clustered:
            return True
        if info["state"]["last_seq"] >= known_seq:
            return await self._has_reused_numbers()
        if not self._connection.clustered:
            return True

        for _ in range(_LEADER_SETTLE_CHECKS):
            await asyncio.sleep(1.0)
            current_info = await self._info(self.name)
            if current_info is None:
                raise RequestError("the event log no longer exists", "no_responders")
            if current_info["state"]["last_seq"] >= known_seq:
                return await self._has_reused_numbers()
        return True

    async def _has_reused_numbers(self) -> bool:
        """Return whether other clients appended to an outdated copy during a disconnect."""
        if self._witness is None or is_restricted(self._connection):
            return False

        seq, stored_at = self._witness
        try:
            message = (await self._call(f"STREAM.MSG.GET.{self.name}", {"seq": seq}))["message"]
        except JetStreamError as refused:
            if refused.transient:
                raise
            return False
        return abs(parse_timestamp(message["time"]) - stored_at) > 0.001

    async def _replace(self) -> dict[str, Any]:
        """Replace an outdated copy, which would reuse the numbers of acknowledged events."""
        # In a cluster, the leader may only be slow, or another broker may still have the events.
        if is_restricted(self._connection) or self._connection.clustered:
            problem = f"the stream {self.name} lacks acknowledged events"
            advice = "if this persists, delete the stream to start a new event log"
            if self._outdated_stream != self.name:
                _log.warning(f"{problem}; {advice}")
            self._outdated_stream = self.name
            raise RequestError(f"{problem}; {advice}", "no_responders")

        _log.warning(
            "the broker has lost acknowledged events; starting a new event log", stream=self.name
        )
        try:
            await self._call(f"STREAM.DELETE.{self.name}")
        except JetStreamError as refused:
            raise RequestError(
                f"failed to delete the stream {self.name}: {refused}", "no_responders"
            ) from refused
        return await self._setup.create()

    def mark_for_check(self) -> None:
        """Make the next operation check that the broker still has the same incarnation."""
        self._needs_check = True

    def _adopt(self, info: dict[str, Any]) -> StreamState:
        """Validate a stream's configuration, and make it the current incarnation."""
        config = info["config"]
        missing = set(self._stream.subjects) - set(config.get("subjects", ()))
        republish = config.get("republish") or {}
        problem = None
        if missing:
            problem = f"does not store {', '.join(sorted(missing))}"
        elif republish.get("dest") != f"{LIVE}.>":
            problem = f"does not republish to {LIVE}.>"
        if problem is not None:
            raise ReknitError(
                f"the stream {config['name']} at {self._connection.url} exists, but {problem}",
                hint="use a broker on which reknit can create this stream itself",
            )

        self.clock_offset = parse_timestamp(str(info.get("ts", ""))) - time.monotonic()
        state = StreamState(last_seq=int(info["state"]["last_seq"]), clock_offset=self.clock_offset)
        is_replaced = self.name not in ("", config["name"])
        self.name = config["name"]
        if not is_replaced:
            self._last_seen_seq = max(self._last_seen_seq, state.last_seq)
        else:
            self._last_seen_seq = state.last_seq
            self._witness = None
            _log.debug("the broker has a new event log", stream=self.name)
            for callback in self.on_replaced:
                callback()
        return state

    async def _require_incarnation(self, name: str) -> None:
        """Raise `LogReplaced` unless `name` is still the current incarnation."""
        await self._ensure_if_needed()
        if name != self.name:
            raise LogReplaced(
                f"the broker at {self._connection.url} has lost its event log, and has started a "
                "new one"
            )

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

        The message is resent with the same message ID until it is acknowledged. See `Bus.publish`
        for `expect_last` and the exceptions.
        """
        if not self.name:
            await self.ensure(deadline)

        name = self.name
        headers = {**headers, "Nats-Expected-Stream": name}
        if expect_last is not None:
            headers[EXPECT_LAST] = str(expect_last)

        latest_before = self._last_seen_seq
        first_sent = time.monotonic()
        may_be_stored = False
        ack_timeout = _FIRST_ACK_TIMEOUT

        async def attempt() -> int:
            nonlocal may_be_stored, ack_timeout
            await self._require_incarnation(name)
            # Once the broker has forgotten the message ID, it would store a duplicate.
            is_id_expiring = time.monotonic() - first_sent > 0.75 * self._duplicate_window
            if may_be_stored and expect_last is None and is_id_expiring:
                stored_seq = await self._find_message_id(
                    subject, latest_before + 1, headers[MSG_ID]
                )
                if stored_seq is not None:
                    return stored_seq
                may_be_stored = False

            try:
                remaining = max(deadline - time.monotonic(), 0.01)
                reply = await self._connection.request(
                    subject, data, headers=headers, timeout=min(ack_timeout, remaining)
                )
            except RequestError as problem:
                ack_timeout = min(2 * ack_timeout, _MAX_ACK_TIMEOUT)
                if problem.cause == "no_responders":
                    await self._try_ensure(deadline)
                else:
                    may_be_stored = True
                raise

            try:
                return int(parse_reply(reply)["seq"])
            except JetStreamError as refused:
                if refused.code not in STALE:
                    raise
                # An earlier attempt of this call may have succeeded. It would be the next message
                # after `expect_last`.
                successor = await self._get(subject, from_seq=(expect_last or 0) + 1)
                if successor is not None and successor.headers.get(MSG_ID) == headers[MSG_ID]:
                    return successor.seq
                raise StaleWorld(
                    f"compare-and-set on {subject} failed: {refused}; expected {expect_last}"
                ) from None

        seq = await self._retry(deadline, attempt)
        if name == self.name:
            self.record_seen(seq)
        return seq

    async def _try_ensure(self, deadline: float) -> None:
        """Try for up to one second to create the event log if it is missing.

        This fails during a leader election.
        """
        try:
            await self.ensure(min(deadline, time.monotonic() + 1.0))
        except Unauthorized:
            raise
        except ControlPlaneUnreachable as error:
            _log.debug("the event log is temporarily unavailable", reason=str(error))

    async def _find_message_id(self, subject: str, from_seq: int, msg_id: str) -> int | None:
        """Return the sequence number of the message with the given ID, if it is stored."""
        seq: int | None = None

        def check_id(stored: StoredMessage) -> None:
            nonlocal seq
            if stored.headers.get(MSG_ID) == msg_id:
                seq = stored.seq

        await self.replay([subject], from_seq, check_id, headers_only=True)
        return seq

    async def purge(self, subject: str, through: int, name: str, deadline: float) -> None:
        """Delete the messages of `subject` in incarnation `name`, up to a sequence number."""
        if through > 0:  # The broker would treat the bound 1 as no bound.
            request = {"filter": subject, "seq": through + 1}
            await self._retry(deadline, lambda: self._call(f"STREAM.PURGE.{name}", request))

    # Reading

    def group_filters(self, filters: Sequence[str]) -> list[Sequence[str]]:
        """Divide subject filters into groups, each of which the broker can apply in one read."""
        if is_restricted(self._connection):
            return [[subject] for subject in filters]
        return [filters] if filters else []

    async def last(self, subject: str, deadline: float = float("inf")) -> StoredMessage | None:
        """Return the event log's latest message on a NATS subject, or None if there is none."""
        return await self._retry(deadline, lambda: self._get(subject))

    async def next(
        self, subject: str, from_seq: int, deadline: float = float("inf")
    ) -> StoredMessage | None:
        """Return the first message on `subject` at or after `from_seq`, or None."""
        return await self._retry(deadline, lambda: self._get(subject, from_seq))

    async def read(
        self,
        filters: Sequence[str],
        sink: Callable[[StoredMessage], None],
        deadline: float,
        *,
        from_seq: int = 1,
    ) -> None:
        """Call `sink` with each matching message in order, and resume after a disconnect."""
        last = 0
        name = self.name

        def deliver(stored: StoredMessage) -> None:
            nonlocal last, name
            name = self.name
            last = stored.seq
            sink(stored)

        async def resume() -> None:
            if last:
                await self._require_incarnation(name)
            await self.replay(filters, max(last + 1, from_seq), deliver)

        await self._retry(deadline, resume)

    async def _get(self, subject: str, from_seq: int | None = None) -> StoredMessage | None:
        """Return the first message at or after `from_seq`, or by default the latest message."""
        await self._ensure_if_needed()
        if is_restricted(self._connection):
            return await self._get_with_consumer(subject, from_seq)
        if from_seq is None:
            return await self._get_directly({"last_by_subj": subject})
        return await self._get_directly({"seq": from_seq, "next_by_subj": subject})

    async def _get_with_consumer(self, subject: str, from_seq: int | None) -> StoredMessage | None:
        messages: list[StoredMessage] = []
        sink = messages.append
        async with self._reading():
            if from_seq is None:
                await replay(self._connection, self.name, [subject], 1, sink, only="last")
            else:
                await replay(self._connection, self.name, [subject], from_seq, sink, only="first")
        return messages[0] if messages else None

    async def _get_directly(self, query: dict[str, Any]) -> StoredMessage | None:
        try:
            async with self._reading():
                message = (await self._call(f"STREAM.MSG.GET.{self.name}", query))["message"]
        except JetStreamError as refused:
            if refused.code in NOT_FOUND:
                return None
            raise
        return StoredMessage(
            subject=message["subject"],
            seq=int(message["seq"]),
            headers=header_lines(base64.b64decode(message.get("hdrs", ""))),
            data=base64.b64decode(message.get("data", "")),
            time=parse_timestamp(message.get("time", "")),
        )

    async def replay(
        self,
        filters: Sequence[str],
        from_seq: int,
        sink: Callable[[StoredMessage], None],
        *,
        headers_only: bool = False,
    ) -> None:
        """Call `sink` with each matching message, starting at sequence number `from_seq`.

        To miss no messages, subscribe to the `live.*` subjects, which carry new messages, before
        calling this method.
        """
        await self._ensure_if_needed()
        name = self.name

        def deliver(stored: StoredMessage) -> None:
            if name == self.name:
                self.record_seen(stored.seq, stored.time)
                sink(stored)

        async with self._reading():
            await replay(
                self._connection, name, filters, from_seq, deliver, headers_only=headers_only
            )

    # Internals

    @contextlib.asynccontextmanager
    async def _reading(self) -> AsyncIterator[None]:
        """Make a read fail with a retryable error after an election or the loss of the stream."""
        try:
            async with self.reads.track():
                yield
        except JetStreamError as refused:
            if refused.code != NO_STREAM:
                raise
            self.mark_for_check()
            raise RequestError("the event log no longer exists", "no_responders") from refused

    async def _info(self, name: str) -> dict[str, Any] | None:
        try:
            async with self.reads.track():
                return await stream_info(self._connection, name, timeout=_REPLY_TIMEOUT)
        except JetStreamError as refused:
            if refused.code not in NOT_FOUND:
                raise
            return None

    async def _call(self, operation: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        return await call(self._connection, operation, body, timeout=_REPLY_TIMEOUT)

    async def _retry(self, deadline: float, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation until it succeeds, is rejected permanently, or times out."""
        pause = 0.01
        while True:
            await self._connection.wait_connected(deadline)
            try:
                return await attempt()
            except RequestError as error:
                problem = str(error)
            except JetStreamError as refused:
                if refused.code == WRONG_STREAM:
                    self.mark_for_check()
                elif not refused.transient:
                    raise ReknitError(
                        f"the broker at {self._connection.url} rejected the request: {refused}"
                    ) from refused
                problem = f"temporarily rejected: {refused}"

            if time.monotonic() + pause > deadline:
                raise ControlPlaneUnreachable(
                    f"a request to the broker at {self._connection.url} timed out: {problem}"
                )
            await asyncio.sleep(pause)
            longest_pause = 0.2 if self._connection.clustered else 0.5
            pause = min(2 * pause, longest_pause)
