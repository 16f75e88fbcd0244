"""Creates, appends to and reads the event log, which is the JetStream stream that stores all events.

The sample ledger is a second stream, for which a second instance of the same client is used.

The name of the stream contains a random *incarnation*. A lost log is never repaired: a client
creates a new stream, and the broker rejects all appends that expect the old one.

This module works around four behaviors that were observed in nats-server 2.15:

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
import itertools
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from reknit._utils import log
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    LogReplaced,
    ReknitError,
    StaleWorld,
    Unauthorized,
    UsageError,
)
from reknit.events.subjects import LIVE, ROOT

from .connection import Connection, RequestError
from .jetstream import (
    EXPECT_LAST,
    NAME_IN_USE,
    NO_PEERS,
    NO_STORAGE,
    NO_STREAM,
    NOT_FOUND,
    STALE,
    SUBJECTS_IN_USE,
    WRONG_STREAM,
    Refused,
    StoredMessage,
    call,
    header_lines,
    parse_reply,
    parse_timestamp,
    stream_info,
    unsupported_broker_error,
)
from .replay import PendingReads, is_restricted, replay
from .streams import EVENT_LOG, Stream

MSG_ID = "Nats-Msg-Id"
REPLICAS = 3  # Default replica count in a cluster, which tolerates the loss of one broker.
# Seconds for which the broker deduplicates IDs. Later retries search the log instead.
DUPLICATE_WINDOW = 120.0
_REPLICAS = "reknit-replicas"
_AUTO = "auto"
"""Stream metadata key for the requested replica count, and its value if no count was requested."""
_REPLY_TIMEOUT = 5.0
_FIRST_WAIT = 1.0
_LONGEST_WAIT = 5.0
# A newly elected leader may report an outdated last sequence number for some seconds.
_LEADER_SETTLE_CHECKS = 10

_log = log.get("event_log")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class State:
    """A snapshot of the event log's metadata."""

    last: int  # The latest sequence number.
    ahead: float = 0.0  # The broker's Unix time minus the local monotonic clock, in seconds.


class EventLog:
    """A client for the event log, which is the JetStream stream that stores the events of all jobs.

    With `replicas=0`, the stream gets three replicas if the NATS cluster is large enough.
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
        self._wanted = replicas
        self._window = duplicate_window
        self.name = ""  # The name of the stream, once it is known.
        # Called before anything is read from a new incarnation.
        self.on_replaced: list[Callable[[], object]] = []
        self.ahead = 0.0  # The latest value of `State.ahead`.
        self.reads = PendingReads()
        # The highest sequence number that this client has seen in this incarnation.
        self._latest = 0
        # Set after a disconnect, because the broker may have lost its store.
        self._needs_check = True
        # The number and the timestamp of the latest event read.
        self._witness: tuple[int, float] | None = None
        # The name of an outdated copy that this client could not replace.
        self._rejected: str | None = None
        self._served = False
        # A delayed reply must not restore the name of an earlier incarnation.
        self._checking = asyncio.Lock()
        self._started = time.monotonic()
        connection.on_lost.append(self.mark_for_check)

    def note(self, seq: int, stored_at: float = 0.0) -> None:
        """Record that the log has reached a sequence number, so that an outdated copy of it can be recognized."""
        # An event from an outdated copy must not replace the evidence against that copy.
        is_verified = not (self._needs_check or self._checking.locked())
        if stored_at and is_verified and (self._witness is None or seq > self._witness[0]):
            self._witness = seq, stored_at
        self._latest = max(self._latest, seq)

    @property
    def latest(self) -> int:
        """The highest sequence number that this client has seen in this incarnation."""
        return self._latest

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
            ReknitError: If the stream cannot be created, or exists with an incompatible
                configuration.
        """
        return await self._retry(deadline, self._ensure)

    async def confirm(self, deadline: float) -> None:
        """Like `ensure`, but send a request only if the broker may have lost the stream since the last check."""
        await self._retry(deadline, self._ensure_if_needed)

    async def _ensure(self) -> State:
        async with self._checking:
            return await self._open()

    async def _ensure_if_needed(self) -> None:
        async with self._checking:
            if self._needs_check:
                await self._open()

    async def _open(self) -> State:
        # Do this before the request, during which the connection may break again and more events
        # may arrive.
        self._needs_check = False
        known = self._latest
        try:
            found = await self._find_stream() or await self._create()
            self._check_version(found)
            if await self._has_lost_events(found, known):
                found = await self._replace()
            found = await self._upgrade(found)
            self._served = True
            return self._check(found)
        except BaseException as error:
            self._needs_check = True
            if not self._served and isinstance(error, RequestError | Refused):
                why = unsupported_broker_error(
                    self._connection, error, time.monotonic() - self._started
                )
                if why is not None:
                    raise why from error
            raise

    async def _find_stream(self) -> dict[str, Any] | None:
        if self.name and (found := await self._info(self.name)) is not None:
            return found
        names = (await self._call("STREAM.NAMES", {"subject": self._stream.lookup_subject}))[
            "streams"
        ]
        return await self._info(min(names)) if names else None

    async def _has_lost_events(self, found: dict[str, Any], known: int) -> bool:
        """Return whether the broker has started from an outdated copy of the incarnation that this client knows."""
        if found["config"]["name"] != self.name:
            return False
        # Only a cluster can regain events.
        if self._rejected == self.name and not self._connection.clustered:
            return True
        if found["state"]["last_seq"] >= known:
            return await self._has_reused_numbers()
        for _ in range(_LEADER_SETTLE_CHECKS if self._connection.clustered else 0):
            await asyncio.sleep(1.0)
            again = await self._info(self.name)
            if again is None:
                raise RequestError("the event log no longer exists", "nobody")
            if again["state"]["last_seq"] >= known:
                return await self._has_reused_numbers()
        return True

    async def _has_reused_numbers(self) -> bool:
        """Return whether other clients have appended to an outdated copy before this client has reconnected."""
        if self._witness is None or is_restricted(self._connection):
            return False
        seq, stored_at = self._witness
        try:
            message = (await self._call(f"STREAM.MSG.GET.{self.name}", {"seq": seq}))["message"]
        except Refused as refused:
            if refused.transient:
                raise
            return False
        return abs(parse_timestamp(message["time"]) - stored_at) > 0.001

    async def _replace(self) -> dict[str, Any]:
        """Replace an outdated copy of the log, which would assign the numbers of acknowledged events again."""
        # In a cluster, the leader may only be slow, or another broker may still have the events.
        if is_restricted(self._connection) or self._connection.clustered:
            problem = f"the stream {self.name} lacks acknowledged events"
            advice = "if this persists, delete the stream to start a new event log"
            if self._rejected != self.name:
                _log.warning(f"{problem}; {advice}")
            self._rejected = self.name
            raise RequestError(f"{problem}; {advice}", "nobody")
        _log.warning(
            "the broker has lost acknowledged events; starting a new event log", stream=self.name
        )
        try:
            await self._call(f"STREAM.DELETE.{self.name}")
        except Refused as refused:
            raise RequestError(
                f"failed to delete the stream {self.name}: {refused}", "nobody"
            ) from refused
        return await self._create()

    def mark_for_check(self) -> None:
        """Make the next operation check whether the broker still has the same incarnation of the log."""
        self._needs_check = True

    async def _create(self) -> dict[str, Any]:
        if is_restricted(self._connection):
            raise RequestError(
                "the event log does not exist yet; it is created when a service starts", "nobody"
            )
        config = {
            "name": await self._agree_on_name(),
            "description": self._stream.description,
            "subjects": list(self._stream.subjects),
            "storage": "file",
            "retention": "limits",
            "discard": self._stream.discard,
            "duplicate_window": int(self._window * 1e9),
            "republish": {"src": ">", "dest": f"{LIVE}.>"},
            "allow_direct": True,
            "metadata": {_REPLICAS: str(self._wanted) if self._wanted else _AUTO},
        }
        await self._create_stream(config, self._stream.byte_limits)
        # From now on, the broker rejects any other name, because the subjects are in use.
        with contextlib.suppress(Refused):
            await self._call(f"STREAM.DELETE.{self._stream.proposal}")
        if (found := await self._find_stream()) is None:
            raise RequestError("another stream stores some subjects of the event log", "nobody")
        return found

    async def _agree_on_name(self) -> str:
        """Return a new name, which is the same for all clients that are creating the log now."""
        await self._create_stream(
            {
                "name": self._stream.proposal,
                "description": f"{self._stream.prefix}-{secrets.token_hex(8)}",
            }
        )
        if (proposal := await self._info(self._stream.proposal)) is None:
            raise RequestError("another client has just created the event log", "nobody")
        # The creator of the lost log has left this behind.
        if proposal["config"]["description"] == self.name:
            with contextlib.suppress(Refused):
                await self._call(f"STREAM.DELETE.{self._stream.proposal}")
            raise RequestError("the proposed name of the event log was already used", "nobody")
        return str(proposal["config"]["description"])

    async def _create_stream(
        self, config: dict[str, Any], byte_limits: Sequence[int | None] = (None,)
    ) -> None:
        """Create a stream, unless its name or its subjects are in use."""
        # `_upgrade` adds the missing replicas later. A cluster without enough storage also reports
        # missing peers.
        replica_counts = (self._replicas,) if self._wanted else (self._replicas, 1)
        choices = list(itertools.product(replica_counts, byte_limits))
        for replicas, limit in choices:
            sizes = {"num_replicas": replicas, "max_bytes": -1 if limit is None else limit}
            try:
                await self._call(f"STREAM.CREATE.{config['name']}", config | sizes)
            except Refused as refused:
                if refused.code in (NO_PEERS, NO_STORAGE) and (replicas, limit) != choices[-1]:
                    continue
                if (
                    refused.code not in (NAME_IN_USE, SUBJECTS_IN_USE)
                    and await self._find_stream() is None
                ):
                    raise
            return

    def _check_version(self, found: dict[str, Any]) -> None:
        config = found["config"]
        # The sample ledger had no stream of its own.
        if f"{ROOT}.*.shards.>" in config.get("subjects", ()):
            raise UsageError(
                f"the broker at {self._connection.url} has the event log of an older version of "
                "reknit",
                hint=(
                    "once its jobs have stopped, delete the `broker` directory of the job or of "
                    f"`reknit up` in REKNIT_HOME, or the stream {config['name']} on an external "
                    "broker; this deletes no checkpoints"
                ),
            )

    async def _upgrade(self, found: dict[str, Any]) -> dict[str, Any]:
        """Add any missing NATS subjects and replicas to the configuration of an existing event log.

        The event log may have been created by an older version of reknit, or when the cluster had
        fewer brokers. Replicas are never removed; that is left to the cluster's operator.
        """
        if is_restricted(self._connection):
            return found
        config = found["config"]
        existing = set(config.get("subjects", ()))
        replicas = int(config.get("num_replicas", 1))
        managed = self._wanted or (config.get("metadata") or {}).get(_REPLICAS) == _AUTO
        few = bool(managed) and replicas < self._replicas
        if config.get("description") != self._stream.description or (
            existing >= set(self._stream.subjects) and not few
        ):
            return found
        more = {
            "subjects": sorted(existing | set(self._stream.subjects)),
            "num_replicas": max(replicas, self._replicas),
        }
        try:
            return await self._call(f"STREAM.UPDATE.{config['name']}", {**config, **more})
        except Refused as refused:
            if existing < set(self._stream.subjects):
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
        missing = set(self._stream.subjects) - set(config.get("subjects", ()))
        republish = config.get("republish") or {}
        if missing or republish.get("dest") != f"{LIVE}.>":
            what = (
                f"does not store {', '.join(sorted(missing))}"
                if missing
                else f"does not republish to {LIVE}.>"
            )
            raise ReknitError(
                f"the stream {config['name']} at {self._connection.url} exists, but {what}",
                hint="use a broker on which reknit can create this stream itself",
            )
        self.ahead = parse_timestamp(str(found.get("ts", ""))) - time.monotonic()
        state = State(last=int(found["state"]["last_seq"]), ahead=self.ahead)
        is_replaced = self.name not in ("", config["name"])
        self.name = config["name"]
        self._latest = state.last if is_replaced else max(self._latest, state.last)
        if is_replaced:
            self._witness = None
            _log.debug("the broker has a new event log", stream=self.name)
            for call_back in self.on_replaced:
                call_back()
        return state

    async def _expect(self, name: str) -> None:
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
        above = self._latest
        first_sent = time.monotonic()
        unsure = False
        wait = _FIRST_WAIT

        async def once() -> int:
            nonlocal unsure, wait
            await self._expect(name)
            age = time.monotonic() - first_sent
            if unsure and expect_last is None and age > 0.75 * self._window:
                own = await self._find(subject, above + 1, headers[MSG_ID])
                if own:
                    return own
                unsure = False
            try:
                left = max(deadline - time.monotonic(), 0.01)
                reply = await self._connection.request(
                    subject, data, headers=headers, timeout=min(wait, left)
                )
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
                # An earlier attempt of this call may have succeeded. It would be the next message
                # after `expect_last`.
                own = await self._is_next(subject, (expect_last or 0) + 1, headers[MSG_ID])
                if own:
                    return own
                raise StaleWorld(
                    f"compare-and-set on {subject} failed: {refused}; expected {expect_last}"
                ) from None

        seq = await self._retry(deadline, once)
        if name == self.name:
            self.note(seq)
        return seq

    async def _ensure_soon(self, deadline: float) -> None:
        """Try for up to one second to create the event log if it is missing.

        This fails during a leader election.
        """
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

    async def purge(self, subject: str, through: int, name: str, deadline: float) -> None:
        """Delete the messages of a subject filter, up to a sequence number of the incarnation `name`."""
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
        return await self._retry(deadline, lambda: self._get({"last_by_subj": subject}))

    async def next(
        self, subject: str, from_seq: int, deadline: float = float("inf")
    ) -> StoredMessage | None:
        """Return the event log's first message on `subject` at or after sequence number `from_seq`, or None."""
        return await self._retry(
            deadline, lambda: self._get({"seq": from_seq, "next_by_subj": subject})
        )

    async def read(
        self,
        filters: Sequence[str],
        sink: Callable[[StoredMessage], None],
        deadline: float,
        *,
        from_seq: int = 1,
    ) -> None:
        """Call `sink` with each event log message that matches `filters`, in order, resuming after a disconnect."""
        last = 0
        name = self.name

        def note(stored: StoredMessage) -> None:
            nonlocal last, name
            name = self.name
            last = stored.seq
            sink(stored)

        async def resume() -> None:
            if last:
                await self._expect(name)
            await self.replay(filters, max(last + 1, from_seq), note)

        await self._retry(deadline, resume)

    async def _get(self, query: dict[str, Any]) -> StoredMessage | None:
        await self._ensure_if_needed()
        if is_restricted(self._connection):
            got: list[StoredMessage] = []
            only, subject = (
                ("first", query["next_by_subj"])
                if "seq" in query
                else ("last", query["last_by_subj"])
            )
            async with self._reading():
                await replay(
                    self._connection,
                    self.name,
                    [subject],
                    query.get("seq", 1),
                    got.append,
                    only=only,
                )
            return got[0] if got else None
        try:
            async with self._reading():
                found = (await self._call(f"STREAM.MSG.GET.{self.name}", query))["message"]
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

        To miss no messages, subscribe to the `live.*` subjects, which carry new messages, before
        calling this method.
        """
        await self._ensure_if_needed()
        name = self.name

        def note(stored: StoredMessage) -> None:
            if name == self.name:
                self.note(stored.seq, stored.time)
                sink(stored)

        async with self._reading():
            await replay(self._connection, name, filters, from_seq, note, headers_only=headers_only)

    # Internals

    @contextlib.asynccontextmanager
    async def _reading(self) -> AsyncIterator[None]:
        try:
            async with self.reads.one():
                yield
        except Refused as refused:
            if refused.code != NO_STREAM:
                raise
            self.mark_for_check()
            raise RequestError("the event log no longer exists", "nobody") from refused

    async def _info(self, name: str) -> dict[str, Any] | None:
        try:
            async with self.reads.one():
                return await stream_info(self._connection, name, timeout=_REPLY_TIMEOUT)
        except Refused as refused:
            if refused.code not in NOT_FOUND:
                raise
            return None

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
            pause = min(2 * pause, 0.2 if self._connection.clustered else 0.5)
