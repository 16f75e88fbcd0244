"""The client of the event log, which is the JetStream stream that stores all events.

The sample ledger, a second stream that records the committed training steps, uses a second
instance of the same client.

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
from typing import Any, TypeVar

from reknit._utils.errors import (
    ControlPlaneUnreachable,
    LogReplaced,
    ReknitError,
    StaleWorld,
    Unauthorized,
)

from .connection import Connection, RequestError
from .jetstream import (
    EXPECT_LAST,
    NO_STREAM,
    NOT_FOUND,
    STALE,
    WRONG_STREAM,
    JetStreamError,
    StoredMessage,
    StreamUnavailable,
    header_lines,
    parse_reply,
    parse_timestamp,
)
from .replay import PendingReads, is_restricted, replay
from .stream_api import StreamApi
from .stream_verifier import StreamState, StreamVerifier
from .streams import EVENT_LOG, Stream

MSG_ID = "Nats-Msg-Id"
# Seconds for which the broker deduplicates IDs. Later retries search the log instead.
DUPLICATE_WINDOW = 120.0
# Seconds to wait for an acknowledgment. The wait doubles with each attempt.
_FIRST_ACK_TIMEOUT = 1.0
_MAX_ACK_TIMEOUT = 5.0
# The part of the duplicate window in which a retry relies on the broker's deduplication. The rest
# is a margin for the time that the retry needs to reach the broker.
_TRUSTED_WINDOW_FRACTION = 0.75
# Seconds between retries. The pause doubles up to a limit, which is lower in a NATS cluster so that
# the end of a leader election is noticed quickly.
_FIRST_RETRY_PAUSE = 0.01
_MAX_RETRY_PAUSE = 0.5
_MAX_CLUSTER_RETRY_PAUSE = 0.2

T = TypeVar("T")


@dataclass(slots=True, kw_only=True)
class _PendingAppend:
    """A message that is being appended, and the state that its attempts share."""

    subject: str
    data: bytes
    headers: dict[str, str]
    expect_last: int | None
    stream_name: str  # The only incarnation that may store the message.
    earliest_seq: int  # The lowest sequence number that the message can get.
    first_sent_at: float
    may_be_stored: bool = False  # Whether an unacknowledged attempt may have succeeded.
    ack_timeout: float = _FIRST_ACK_TIMEOUT


class EventLog:
    """A client for the event log, which is the JetStream stream that stores the events of all jobs.

    The first read or append, and the first one after each disconnect, performs the same check as
    `ensure`. It can therefore create the stream, or delete and replace an outdated copy of it.

    All deadlines are values of `time.monotonic()`. Use an instance only on the event loop of its
    connection. A connection is *restricted* if its credentials cover only one job. It must then
    read through consumers with a single filter, whose permissions the broker can check.

    Args:
        connection: The connection to the broker.
        stream: The definition of the stream.
        duplicate_window: Seconds for which the broker deduplicates message IDs.
        replicas: The number of replicas. Default: three, if the NATS cluster is large enough.
        reads: The tracker through which a leader election interrupts this client's reads.
    """

    def __init__(
        self,
        connection: Connection,
        stream: Stream = EVENT_LOG,
        *,
        duplicate_window: float = DUPLICATE_WINDOW,
        replicas: int | None = None,
        reads: PendingReads | None = None,
    ) -> None:
        self._connection = connection
        self._duplicate_window = duplicate_window
        self._reads = PendingReads() if reads is None else reads
        self._api = StreamApi(connection, self._reads)
        self._verifier = StreamVerifier(
            connection, self._api, stream, replicas=replicas, duplicate_window=duplicate_window
        )

    @property
    def name(self) -> str:
        """The name of the current incarnation, which is empty until the stream has been opened."""
        return self._verifier.name

    @property
    def on_replaced(self) -> list[Callable[[], object]]:
        """The callbacks that run before anything is read from a new incarnation."""
        return self._verifier.on_replaced

    @property
    def clock_offset(self) -> float:
        """The broker's Unix time minus the local monotonic clock, as of the latest check."""
        return self._verifier.clock_offset

    @property
    def last_seen_seq(self) -> int:
        """The highest sequence number that this client has seen in this incarnation."""
        return self._verifier.last_seen_seq

    # Stream management

    def record_seen(self, seq: int, stored_at: float | None = None) -> None:
        """Record that the log has reached `seq`, so that an outdated copy can be recognized."""
        self._verifier.record_seen(seq, stored_at)

    def mark_for_check(self) -> None:
        """Make the next operation check that the broker still has the same incarnation."""
        self._verifier.mark_for_check()

    async def ensure(self, deadline: float) -> StreamState:
        """Verify the JetStream stream, and return its metadata.

        A missing stream is created. A stream that has lost acknowledged events may be deleted and
        replaced; see `stream_verifier`. Several clients may call this method concurrently.

        Raises:
            ControlPlaneUnreachable: If the broker does not respond before the monotonic `deadline`.
            Unauthorized: If the credentials do not permit the operation.
            ReknitError: If the stream cannot be created, or exists with an incompatible
                configuration.
        """
        return await self._retry(deadline, self._verifier.verify)

    async def ensure_if_unverified(self, deadline: float) -> None:
        """Call `ensure` if the broker may have lost the stream since the last check."""
        await self._retry(deadline, self._verifier.verify_if_needed)

    async def _require_incarnation(self, name: str) -> None:
        """Raise `LogReplaced` unless `name` is still the current incarnation."""
        await self._verifier.verify_if_needed()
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

        `headers` must contain a unique `MSG_ID`, with which the message is resent until it is
        acknowledged. See `Bus.publish` for `expect_last` and the exceptions.
        """
        if not self.name:
            await self.ensure(deadline)

        name = self.name
        headers = {**headers, "Nats-Expected-Stream": name}
        if expect_last is not None:
            headers[EXPECT_LAST] = str(expect_last)

        pending = _PendingAppend(
            subject=subject,
            data=data,
            headers=headers,
            expect_last=expect_last,
            stream_name=name,
            earliest_seq=self.last_seen_seq + 1,
            first_sent_at=time.monotonic(),
        )
        seq = await self._retry(deadline, lambda: self._try_append(pending, deadline))
        if name == self.name:
            self.record_seen(seq)
        return seq

    async def _try_append(self, pending: _PendingAppend, deadline: float) -> int:
        """Send a message once, unless an earlier attempt turns out to have stored it."""
        await self._require_incarnation(pending.stream_name)
        if self._could_duplicate(pending):
            stored_seq = await self._find_message_id(
                pending.subject, pending.earliest_seq, pending.headers[MSG_ID]
            )
            if stored_seq is not None:
                return stored_seq
            pending.may_be_stored = False

        remaining = max(deadline - time.monotonic(), 0.01)
        timeout = min(pending.ack_timeout, remaining)
        try:
            reply = await self._connection.request(
                pending.subject, pending.data, headers=pending.headers, timeout=timeout
            )
        except RequestError as problem:
            pending.ack_timeout = min(2 * pending.ack_timeout, _MAX_ACK_TIMEOUT)
            if problem.cause == "no_responders":
                await self._try_ensure(deadline)
            else:
                pending.may_be_stored = True
            raise

        try:
            return int(parse_reply(reply)["seq"])
        except JetStreamError as refused:
            if refused.code not in STALE:
                raise
            return await self._resolve_conflict(pending, refused)

    def _could_duplicate(self, pending: _PendingAppend) -> bool:
        """Return whether the broker may have stored a message, but have forgotten its ID."""
        if not pending.may_be_stored or pending.expect_last is not None:
            return False  # A compare-and-set cannot succeed twice.
        age = time.monotonic() - pending.first_sent_at
        return age > _TRUSTED_WINDOW_FRACTION * self._duplicate_window

    async def _resolve_conflict(self, pending: _PendingAppend, refused: JetStreamError) -> int:
        """Return the sequence number of a rejected compare-and-set that had already succeeded.

        Suppose that the broker stores a message with `expect_last=7` as number 8, but the
        acknowledgment is lost. The broker rejects the retry, because the subject is now at 8. The
        message ID of number 8 shows whether this client or a competing client has won.

        Raises:
            StaleWorld: If the next message after `expect_last` is not this one.
        """
        successor = await self._get(pending.subject, from_seq=(pending.expect_last or 0) + 1)
        if successor is not None and successor.headers.get(MSG_ID) == pending.headers[MSG_ID]:
            return successor.seq
        raise StaleWorld(
            f"compare-and-set on {pending.subject} failed: {refused}; "
            f"expected {pending.expect_last}"
        ) from None

    async def _try_ensure(self, deadline: float) -> None:
        """Try for up to one second to create the event log if it is missing.

        Raises:
            StreamUnavailable: If that fails, as during a leader election. The caller retries.
        """
        try:
            await self.ensure(min(deadline, time.monotonic() + 1.0))
        except Unauthorized:
            raise
        except ControlPlaneUnreachable as error:
            raise StreamUnavailable(f"the event log is unavailable: {error}") from error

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
            await self._retry(deadline, lambda: self._api.call(f"STREAM.PURGE.{name}", request))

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
        await self._verifier.verify_if_needed()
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
                message = (await self._api.call(f"STREAM.MSG.GET.{self.name}", query))["message"]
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
        calling this method. Unlike `read`, it does not resume after a disconnect.

        Raises:
            StreamUnavailable: If the event log is replaced meanwhile, so that messages are omitted.
        """
        await self._verifier.verify_if_needed()
        name = self.name
        is_truncated = False

        def deliver(stored: StoredMessage) -> None:
            nonlocal is_truncated
            if name != self.name:
                is_truncated = True
                return
            self.record_seen(stored.seq, stored.time)
            sink(stored)

        async with self._reading():
            await replay(
                self._connection, name, filters, from_seq, deliver, headers_only=headers_only
            )
        if is_truncated:
            raise StreamUnavailable("the event log was replaced while it was being read")

    # Internals

    @contextlib.asynccontextmanager
    async def _reading(self) -> AsyncIterator[None]:
        """Make a read fail with a retryable error after an election or the loss of the stream."""
        try:
            async with self._reads.track():
                yield
        except JetStreamError as refused:
            if refused.code != NO_STREAM:
                raise
            self.mark_for_check()
            raise StreamUnavailable("the event log no longer exists") from refused

    async def _retry(self, deadline: float, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation until it succeeds, is rejected permanently, or times out."""
        pause = _FIRST_RETRY_PAUSE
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
            longest_pause = (
                _MAX_CLUSTER_RETRY_PAUSE if self._connection.clustered else _MAX_RETRY_PAUSE
            )
            pause = min(2 * pause, longest_pause)
