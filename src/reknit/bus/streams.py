"""The client of a stream, which appends each message exactly once and detects a lost log.

A broker can lose its store, or restart from an old copy of it. The first operation after each
disconnect therefore checks the stream, with one of these results:

* There is no stream. The client creates a new incarnation.
* The stream has a new name. The client adopts it, and calls `on_replaced`.
* It has the known name, and the events that this client has seen. Nothing changes.
* It has the known name but lacks such events, so it is an *outdated copy*. The client deletes and
  replaces it. In a cluster, or with a restricted connection, the client waits instead.

A lost log is never repaired, and the broker rejects all appends that expect it.
"""

from __future__ import annotations

import asyncio
import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

from reknit._utils import log
from reknit._utils.backoff import pauses
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    LogReplaced,
    ReknitError,
    StaleWorld,
    UsageError,
)
from reknit._utils.formats import FIRST_FORMAT, refuse_newer
from reknit.events.subjects import LEDGER_SUBJECT, LIVE, ROOT, STORED_SUBJECTS

from .connection import Connection, RequestError, is_worth_logging
from .envelope import MSG_ID, Message, Sink, StoredMessage, parse_timestamp
from .jetstream import (
    IN_USE,
    NO_JETSTREAM,
    NO_PEERS,
    NO_STORAGE,
    NO_STREAM,
    SECOND,
    SIZE_REQUIRED,
    SIZE_TOO_LARGE,
    STALE,
    TOO_MANY_STREAMS,
    WRONG_STREAM,
    JetStreamError,
    Json,
    call,
    get_message,
    parse_reply,
    replay,
    stream_info,
)

DUPLICATE_WINDOW = 120.0  # Seconds for which the broker deduplicates message IDs.
_MAX_ACK_TIMEOUT = 5.0
_STARTUP_SECONDS = 2.0  # The time that a broker may take to open its store.
# A newly elected leader may report an outdated last sequence number for this long.
_LEADER_SETTLE_SECONDS = 10
_CLUSTER_REPLICAS = 3  # The default, which tolerates the loss of one broker.
_REPLICAS_KEY = "reknit-replicas"  # In a stream's metadata: the creator's request, or `auto`.
_FORMAT_KEY = "reknit-format"  # In a stream's metadata. It also covers the stream's messages.
_UNLIMITED = (-1,)
_MIN_BYTES = 1 << 20
# These replace `_UNLIMITED` if the account requires a size. They range from 16 GiB to 16 MiB.
_REQUIRED_LIMITS = tuple(1 << bits for bits in range(34, 23, -1))

_log = log.get("event_log")
T = TypeVar("T")


class StreamSpec(NamedTuple):
    """The configuration that all incarnations of a stream share."""

    prefix: str
    description: str
    subjects: tuple[str, ...]
    lookup_subject: str  # Identifies the current incarnation.
    discard: str  # Whether a full stream rejects `new` messages or deletes `old` ones.
    byte_limits: tuple[int, ...] = _UNLIMITED  # The first one that the broker can reserve applies.


EVENT_LOG = StreamSpec(
    "REKNIT",
    "every event of every job, in order",
    STORED_SUBJECTS,
    lookup_subject=f"{ROOT}.*.world.>",
    discard="new",
)
LEDGER = StreamSpec(
    "REKNIT-LEDGER",
    "the sample ledger of every job",
    (LEDGER_SUBJECT,),
    lookup_subject=LEDGER_SUBJECT,
    # Workers would otherwise queue records without limit, and the job would show no progress.
    discard="old",
    byte_limits=(4 << 30, 256 << 20, 16 << 20, _MIN_BYTES),
)


def check_stream_format(config: Json, location: object) -> None:
    """Raise `NewerFormat` if a later release has written the stream with this configuration."""
    found = int(config.get("metadata", {}).get(_FORMAT_KEY, FIRST_FORMAT))
    refuse_newer(f"the stream {config['name']} at {location}", found)


class Stream:
    """The event log or the ledger. An operation with a deadline is retried until then."""

    def __init__(self, connection: Connection, spec: StreamSpec, replicas: int = 0) -> None:
        self.connection = connection
        self.name = ""  # The current incarnation, once the stream has been opened.
        # Called before anything is read from a new incarnation.
        self.on_replaced: list[Callable[[], object]] = []
        self.clock_offset = 0.0  # The broker's Unix time minus the local monotonic clock.
        self.last_seen_seq = 0
        self._spec = spec
        self._requested_replicas = replicas
        self._created_at = time.monotonic()
        self._needs_check = True
        # Serializes the checks, so that a delayed reply cannot restore an earlier name.
        self._checking = asyncio.Lock()
        self._witness: StoredMessage | None = None  # A message that an outdated copy would lack.
        self._outdated_name = ""  # An outdated copy that this client could not replace.
        self._rejections_when_full = 0
        connection.on_lost.append(self.mark_for_check)

    # Writing and reading

    async def append(  # noqa: C901 - the attempts share their variables
        self,
        message: Message,
        expect_last: int | None = None,
        deadline: float = math.inf,
        *,
        waits_for_space: bool = True,
    ) -> int:
        """Store a message exactly once, and return its sequence number. See `Bus.publish`."""
        if not self.name:
            await self.find_end(deadline)
        name = self.name
        subject, data, headers = message
        headers = headers | {"Nats-Expected-Stream": name}
        if expect_last is not None:
            headers["Nats-Expected-Last-Subject-Sequence"] = str(expect_last)
        earliest_seq = self.last_seen_seq + 1
        # The rest of the window is a margin for the time that a retry needs to reach the broker.
        deduplicated_until = time.monotonic() + 0.75 * DUPLICATE_WINDOW
        may_be_stored = False
        ack_timeout = 1.0
        stored_seq = 0

        def recognize(stored: StoredMessage | None) -> None:
            nonlocal stored_seq
            if stored and stored.headers.get(MSG_ID) == headers[MSG_ID]:
                stored_seq = stored.seq

        async def send() -> int:
            nonlocal may_be_stored, ack_timeout
            await self._require(name)
            # A compare-and-set cannot succeed twice, so it needs no search.
            if may_be_stored and expect_last is None and time.monotonic() > deduplicated_until:
                await self.replay([subject], earliest_seq, recognize)
                if stored_seq:
                    return stored_seq
                may_be_stored = False
            timeout = min(ack_timeout, max(deadline - time.monotonic(), 0.01))
            try:
                ack = await self.connection.request(subject, data, headers=headers, timeout=timeout)
                return int(parse_reply(ack)["seq"])
            except RequestError as error:
                ack_timeout = min(2 * ack_timeout, _MAX_ACK_TIMEOUT)
                if error.cause == "no_responders":  # The stream is missing, or is being opened.
                    self.mark_for_check()
                else:
                    may_be_stored = True
                raise
            except JetStreamError as refused:
                if refused.is_full:
                    self._report_full(refused, waits=waits_for_space)
                if refused.code not in STALE:
                    raise
                # The broker compares before it deduplicates. If an acknowledgment was lost, it
                # therefore rejects the retry, and only the ID of the winner shows the success.
                recognize(await self._get(subject, (expect_last or 0) + 1))
                if stored_seq:
                    return stored_seq
                raise StaleWorld(
                    f"compare-and-set on {subject} failed: {refused}; expected {expect_last}"
                ) from None

        seq = await self._retry(deadline, send)
        if name == self.name:
            self.last_seen_seq = max(self.last_seen_seq, seq)
        return seq

    def _report_full(self, refused: JetStreamError, *, waits: bool) -> None:
        problem = (
            f"the stream {self.name} at {self.connection.url} is full ({refused}); raise the limit "
            "of the stream or its account"
        )
        if not waits:
            raise ReknitError(problem) from refused
        self._rejections_when_full += 1
        if is_worth_logging(self._rejections_when_full):
            _log.warning(problem)

    async def purge(self, subject: str, through: int, name: str) -> None:
        """Delete the messages of `subject` in incarnation `name`, up to a sequence number."""

        async def attempt() -> None:
            await self._require(name)
            await self._call(f"PURGE.{name}", {"filter": subject, "seq": through + 1})

        if through > 0:  # The broker would treat the bound 1 as no bound.
            await self._retry(time.monotonic() + 60, attempt)

    async def get(
        self, subject: str, deadline: float, from_seq: int | None = None
    ) -> StoredMessage | None:
        """Return a subject's first message at or after `from_seq`, or by default its latest."""
        return await self._retry(deadline, lambda: self._get(subject, from_seq))

    async def _get(self, subject: str, from_seq: int | None) -> StoredMessage | None:
        await self._check_if_needed()
        if self.connection.is_restricted:
            found: list[StoredMessage] = []
            await replay(
                self.connection, self.name, [subject], from_seq, found.append, only_first=True
            )
            return found[0] if found else None
        query: Json = {"last_by_subj": subject}
        if from_seq:
            query = {"seq": from_seq, "next_by_subj": subject}
        return await get_message(self.connection, self.name, query)

    async def read(
        self, filters: Sequence[str], sink: Sink, deadline: float, from_seq: int = 1
    ) -> None:
        """Call `sink` with each matching message of one incarnation, or raise `LogReplaced`."""
        name = ""

        def deliver(stored: StoredMessage) -> None:
            nonlocal from_seq, name
            name = self.name
            from_seq = stored.seq + 1
            sink(stored)

        async def resume() -> None:
            if name:
                await self._require(name)
            await self.replay(filters, from_seq, deliver)

        await self._retry(deadline, resume)

    async def replay(self, filters: Sequence[str], from_seq: int, sink: Sink) -> None:
        """Make one attempt to call `sink` with each matching message from `from_seq`."""
        await self._check_if_needed()
        name = self.name

        def deliver(stored: StoredMessage) -> None:
            if name != self.name:
                raise RequestError("the event log was replaced while it was being read")
            self.record_seen(stored)
            sink(stored)

        try:
            await replay(self.connection, name, filters, from_seq, deliver)
        except JetStreamError as refused:
            self._raise_if_lost(refused)
            raise

    async def _retry(self, deadline: float, attempt: Callable[[], Awaitable[T]]) -> T:
        connection = self.connection
        backoff = pauses(0.01, 0.5)
        while True:
            await connection.wait_connected(deadline)
            try:
                try:
                    return await attempt()
                except JetStreamError as refused:
                    self._raise_if_lost(refused)
                    if refused.transient:
                        raise RequestError(f"temporarily rejected: {refused}") from refused
                    raise ReknitError(
                        f"the broker at {connection.url} rejected the request: {refused}"
                    ) from refused
            except RequestError as error:
                pause = next(backoff)
                if connection.clustered:  # The end of a leader election must be noticed quickly.
                    pause = min(pause, 0.2)
                if time.monotonic() + pause > deadline:
                    raise ControlPlaneUnreachable(
                        f"a request to the broker at {connection.url} timed out: {error}"
                    ) from None
            await asyncio.sleep(pause)

    async def _call(self, operation: str, body: Json | None = None) -> Json:
        return await call(self.connection, f"STREAM.{operation}", body)

    # Checking the incarnation

    async def find_end(self, deadline: float) -> int:
        """Check the stream, which may create or replace it, and return its last sequence number."""

        async def check() -> int:
            async with self._checking:
                return await self._check()

        return await self._retry(deadline, check)

    async def verify(self, deadline: float) -> None:
        """Check the stream if the broker may have lost it since the last check."""
        await self._retry(deadline, self._check_if_needed)

    def mark_for_check(self) -> None:
        """Make the next operation check the stream, even if a check is in progress."""
        self._needs_check = True

    def record_seen(self, stored: StoredMessage) -> None:
        """Record that the stream has a message, so that an outdated copy can be recognized."""
        self.last_seen_seq = max(self.last_seen_seq, stored.seq)
        if self._needs_check or self._checking.locked():
            return  # An event from an outdated copy must not replace the evidence against it.
        if stored.time and (self._witness is None or self._witness.seq < stored.seq):
            self._witness = stored

    def _raise_if_lost(self, refused: JetStreamError) -> None:
        if refused.code in (NO_STREAM, WRONG_STREAM):
            self.mark_for_check()
            raise RequestError("the event log no longer exists") from refused

    async def _require(self, name: str) -> None:
        await self._check_if_needed()
        if name != self.name:
            raise LogReplaced(
                f"the broker at {self.connection.url} has lost its event log, and has started a "
                "new one"
            )

    async def _check_if_needed(self) -> None:
        async with self._checking:
            if self._needs_check:
                await self._check()

    async def _check(self) -> int:
        # These precede the requests, during which the connection may break and events may arrive.
        self._needs_check = False
        known_seq = self.last_seen_seq
        try:
            info = await self._find() or await self._create()
            self._validate(info["config"])  # A stream of another format must not be replaced.
            if info["config"]["name"] == self.name and await self._is_outdated(info, known_seq):
                await self._delete_outdated()
                info = await self._create()
            self.clock_offset = parse_timestamp(info.get("ts", "")) - time.monotonic()
            await self._add_replicas(info["config"])
        except BaseException as error:
            self.mark_for_check()
            if not self.name and isinstance(error, RequestError | JetStreamError):
                self._raise_if_unsupported(error)
            raise

        last_seq: int = info["state"]["last_seq"]
        previous_name = self.name
        self.name = info["config"]["name"]
        if previous_name in ("", self.name):
            self.last_seen_seq = max(self.last_seen_seq, last_seq)
        else:
            self.last_seen_seq = last_seq
            self._witness = None
            for callback in self.on_replaced:
                callback()
        return last_seq

    async def _is_outdated(self, info: Json, known_seq: int) -> bool:
        connection = self.connection
        if connection.clustered:
            for _ in range(_LEADER_SETTLE_SECONDS):
                if info["state"]["last_seq"] < known_seq:
                    await asyncio.sleep(1)
                    info = await stream_info(connection, self.name)
        elif self._outdated_name == self.name:
            return True  # Only in a cluster can a broker with the missing events return.
        if info["state"]["last_seq"] < known_seq:
            return True

        # Other clients may have filled the gap in the meantime, which only a timestamp reveals.
        witness = self._witness
        if witness is None or connection.is_restricted:
            return False
        stored = await get_message(connection, self.name, {"seq": witness.seq})
        # A missing message may have been purged, and timestamps differ through rounding.
        return stored is not None and abs(stored.time - witness.time) > 0.001

    async def _delete_outdated(self) -> None:
        """Delete an outdated copy, which would reuse the numbers of acknowledged events."""
        # In a cluster, the leader may only be slow, or another broker may still have the events.
        if self.connection.is_restricted or self.connection.clustered:
            problem = (
                f"the stream {self.name} lacks acknowledged events; if this persists, delete the "
                "stream to start a new event log"
            )
            if self._outdated_name != self.name:
                _log.warning(problem)
            self._outdated_name = self.name
            raise RequestError(problem)
        _log.warning(
            "the broker has lost acknowledged events; starting a new event log", stream=self.name
        )
        try:
            await self._call(f"DELETE.{self.name}")
        except JetStreamError as refused:
            raise RequestError(f"failed to delete the stream {self.name}: {refused}") from refused

    def _validate(self, config: Json) -> None:
        check_stream_format(config, self.connection.url)
        subjects = config.get("subjects", ())
        if missing := set(self._spec.subjects).difference(subjects):
            problem = f"does not store {', '.join(sorted(missing))}"
        elif config.get("republish", {}).get("dest") != f"{LIVE}.>":
            problem = f"does not republish to {LIVE}.>"
        else:
            return
        raise ReknitError(
            f"the stream {config['name']} at {self.connection.url} exists, but {problem}",
            hint="use a broker on which reknit can create this stream itself, or delete the stream "
            "once its jobs have stopped; for reknit's own broker, delete its `broker` directory",
        )

    def _raise_if_unsupported(self, error: RequestError | JetStreamError) -> None:
        connection = self.connection
        version = connection.server.get("version", "")
        if version and [int(part) for part in re.findall(r"\d+", version)] < [2, 10]:
            raise UsageError(
                f"the broker at {connection.url} runs nats-server {version}, but 2.10.0 or newer "
                "is required"
            )
        if isinstance(error, JetStreamError):
            if error.code in (TOO_MANY_STREAMS, SIZE_TOO_LARGE, NO_STORAGE):
                raise UsageError(
                    f"the limits of the broker at {connection.url} do not allow the stream "
                    f"{self._spec.prefix}: {error}",
                    hint="allow the account three streams, and more file storage",
                )
            is_disabled = error.code in NO_JETSTREAM
        else:
            is_disabled = not connection.server.get("jetstream")
        if is_disabled and time.monotonic() - self._created_at >= _STARTUP_SECONDS:
            raise UsageError(
                f"the broker at {connection.url} cannot store events: JetStream is disabled for "
                "the server or for this account",
                hint="start nats-server with --jetstream (and --store_dir), and enable it for the "
                "account",
            )

    # Finding and creating an incarnation

    async def _find(self) -> Json | None:
        if self.name and (info := await self._info(self.name)):
            return info
        names = (await self._call("NAMES", {"subject": self._spec.lookup_subject}))["streams"]
        # If several streams match, all clients must select the same one.
        return await self._info(min(names)) if names else None

    async def _info(self, name: str) -> Json | None:
        try:
            return await stream_info(self.connection, name)
        except JetStreamError as refused:
            if refused.code == NO_STREAM:
                return None
            raise

    async def _create(self) -> Json:
        """Create a new incarnation, and return its info, even if another client was faster.

        Concurrent requests can create several streams on the same subjects if their names differ.
        Each client therefore first tries to create a proposal stream with a fixed name and its own
        candidate as the description. Only one succeeds, and all clients use that description.
        """
        if self.connection.is_restricted:
            raise RequestError(
                "the event log does not exist yet; it is created when a service starts"
            )
        spec = self._spec
        proposal = f"{spec.prefix}-NEXT"
        candidate = f"{spec.prefix}-{secrets.token_hex(8)}"
        # A required size of the proposal also keeps the event log from taking the ledger's space.
        await self._create_stream(proposal, {"description": candidate}, _UNLIMITED, [_MIN_BYTES])
        if not (agreed := await self._info(proposal)):
            raise RequestError("another client has just created the event log")
        name = agreed["config"]["description"]
        # A proposal with the name of the lost log is a leftover from the creation of that log.
        if name != self.name:
            config = {
                "description": spec.description,
                "subjects": spec.subjects,
                "storage": "file",
                "retention": "limits",
                "discard": spec.discard,
                "duplicate_window": int(DUPLICATE_WINDOW * SECOND),
                "republish": {"src": ">", "dest": f"{LIVE}.>"},
                "allow_direct": True,
                "metadata": {
                    _FORMAT_KEY: str(FIRST_FORMAT),
                    _REPLICAS_KEY: str(self._requested_replicas or "auto"),
                },
            }
            await self._create_stream(name, config, spec.byte_limits, _REQUIRED_LIMITS)
        # From now on, the broker rejects any other name, because the subjects are in use.
        with suppress(JetStreamError):
            await self._call(f"DELETE.{proposal}")
        if info := await self._find():
            return info
        raise RequestError("another stream stores some subjects of the event log")

    async def _create_stream(
        self, name: str, config: Json, byte_limits: Sequence[int], if_required: Sequence[int] = ()
    ) -> None:
        """Create a stream with the first size that fits, unless its name or subjects are in use."""
        # Unless a count was requested, one replica suffices until `_add_replicas` succeeds.
        sizes = [
            {"name": name, "num_replicas": replicas, "max_bytes": limit}
            for replicas in dict.fromkeys([self._replicas, self._requested_replicas or 1])
            for limit in byte_limits
        ]
        for size in sizes:
            try:
                await self._call(f"CREATE.{name}", config | size)
            except JetStreamError as refused:
                if refused.code == SIZE_REQUIRED and if_required:
                    await self._create_stream(name, config, if_required)
                    return
                # A cluster without enough storage also reports missing peers.
                if refused.code in (NO_PEERS, NO_STORAGE, SIZE_TOO_LARGE) and size is not sizes[-1]:
                    continue
                # No error matters if a concurrent client has created the log in the meantime.
                if refused.code not in IN_USE and not await self._find():
                    raise
            return

    @property
    def _replicas(self) -> int:
        return self._requested_replicas or (_CLUSTER_REPLICAS if self.connection.clustered else 1)

    async def _add_replicas(self, config: Json) -> None:
        """Add the replicas for which the cluster was too small. Only an operator removes any."""
        if self.connection.is_restricted or config.get("description") != self._spec.description:
            return  # In the latter case, an operator has created or customized the stream.
        is_automatic = config.get("metadata", {}).get(_REPLICAS_KEY) == "auto"
        if (is_automatic or self._requested_replicas) and config["num_replicas"] < self._replicas:
            with suppress(JetStreamError):  # The next check tries again.
                await self._call(
                    f"UPDATE.{config['name']}", config | {"num_replicas": self._replicas}
                )
