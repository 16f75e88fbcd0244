"""Checks that the broker still has the stream that a client has been using.

A broker can lose its store, or restart from an old copy of it. Each creation of the stream is an
*incarnation* with a random name, so a check has one of these results:

* There is no stream. The client creates a new incarnation.
* The stream has a new name. The client adopts it, and calls `on_replaced`.
* It has the known name, and the events that this client has seen. Nothing changes.
* It has the known name but lacks such events, so it is an *outdated copy*. The client deletes and
  replaces it. In a cluster, or with credentials for only one job, the client raises instead.
"""

from __future__ import annotations

import asyncio
import enum
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from reknit._utils import log
from reknit._utils.errors import (
    ReknitError,
)
from reknit.events.subjects import LIVE

from .connection import Connection, RequestError
from .jetstream import (
    JetStreamError,
    StreamUnavailable,
    parse_timestamp,
    unsupported_broker_error,
)
from .replay import is_restricted
from .stream_api import StreamApi
from .stream_setup import StreamSetup
from .streams import Stream

# A newly elected leader may report an outdated last sequence number for some seconds.
_LEADER_SETTLE_CHECKS = 10
# Seconds by which two timestamps of the same event may differ through rounding.
_TIMESTAMP_TOLERANCE = 0.001

_log = log.get("event_log")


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


class _Status(enum.Enum):
    """Whether the broker is known to have the stream that this client has been using."""

    UNVERIFIED = enum.auto()  # At first, after a failed check, and after `mark_for_check`.
    VERIFYING = enum.auto()  # A check is in progress. `mark_for_check` invalidates its result.
    VERIFIED = enum.auto()


class StreamVerifier:
    """Tracks the current incarnation of a stream. Use it only on its connection's event loop.

    Temporary failures raise `RequestError` or `JetStreamError`, and the `EventLog` retries them.
    `StreamSetup` describes the arguments.
    """

    def __init__(
        self,
        connection: Connection,
        api: StreamApi,
        stream: Stream,
        *,
        replicas: int | None,
        duplicate_window: float,
    ) -> None:
        self._api = api
        self._connection = connection
        self._stream = stream
        self._setup = StreamSetup(
            connection,
            api,
            stream,
            requested_replicas=replicas,
            duplicate_window=duplicate_window,
            known_name=lambda: self.name or None,
        )
        # The name of the stream, which is empty until the stream has been opened.
        self.name = ""
        # Called before anything is read from a new incarnation.
        self.on_replaced: list[Callable[[], object]] = []
        # The latest value of `StreamState.clock_offset`.
        self.clock_offset = 0.0
        # The highest sequence number that this client has seen in this incarnation.
        self._last_seen_seq = 0
        self._status = _Status.UNVERIFIED
        self._witness: _Witness | None = None
        # The name of an outdated copy that this client could not replace.
        self._outdated_stream: str | None = None
        # Until the first success, an error may mean that the broker is unsupported.
        self._has_opened = False
        # Serializes `_check`, so that a delayed reply cannot restore an earlier incarnation's name.
        self._check_lock = asyncio.Lock()
        self._started = time.monotonic()
        connection.on_lost.append(self.mark_for_check)

    def record_seen(self, seq: int, stored_at: float | None) -> None:
        """Record that the log has reached `seq`, so that an outdated copy can be recognized."""
        # An event from an outdated copy must not replace the evidence against that copy.
        is_verified = self._status is _Status.VERIFIED
        is_newer = self._witness is None or seq > self._witness.seq
        if stored_at and is_verified and is_newer:
            self._witness = _Witness(seq, stored_at)
        self._last_seen_seq = max(self._last_seen_seq, seq)

    @property
    def last_seen_seq(self) -> int:
        """The highest sequence number that this client has seen in this incarnation."""
        return self._last_seen_seq

    async def verify(self) -> StreamState:
        """Check the stream, which may create or replace it, and return its metadata."""
        async with self._check_lock:
            return await self._check()

    async def verify_if_needed(self) -> None:
        """Wait for any check in progress, and check the stream unless it is verified."""
        async with self._check_lock:
            if self._status is not _Status.VERIFIED:
                await self._check()

    async def _check(self) -> StreamState:
        """Find or create the stream, verify it and adopt it. The caller holds `_check_lock`."""
        # Set the status and read the position before the request, during which the connection may
        # break again and more events may arrive.
        self._status = _Status.VERIFYING
        known_seq = self._last_seen_seq
        try:
            info = await self._setup.find()
            if info is None:
                info = await self._setup.create()
            self._setup.check_version(info)
            if await self._has_lost_events(info, known_seq):
                info = await self._replace_or_raise()
            info = await self._setup.upgrade(info)
            self._has_opened = True
            state = self._adopt(info)
        except BaseException as error:
            self._status = _Status.UNVERIFIED
            if not self._has_opened and isinstance(error, RequestError | JetStreamError):
                elapsed = time.monotonic() - self._started
                unsupported = unsupported_broker_error(self._connection, error, elapsed)
                if unsupported is not None:
                    raise unsupported from error
            raise
        if self._status is _Status.VERIFYING:
            self._status = _Status.VERIFIED
        return state

    async def _has_lost_events(self, info: dict[str, Any], known_seq: int) -> bool:
        """Return whether the broker has started from an outdated copy of the known log."""
        if info["config"]["name"] != self.name:
            return False
        # A copy that was found to be outdated stays outdated on a single broker. In a cluster, a
        # broker that has the missing events may return, so the check is repeated.
        if self._outdated_stream == self.name and not self._connection.clustered:
            return True
        if info["state"]["last_seq"] >= known_seq:
            return await self._has_reused_numbers()
        if not self._connection.clustered:
            return True

        for _ in range(_LEADER_SETTLE_CHECKS):
            await asyncio.sleep(1.0)
            current_info = await self._api.fetch_info(self.name)
            if current_info is None:
                raise StreamUnavailable("the event log no longer exists")
            if current_info["state"]["last_seq"] >= known_seq:
                return await self._has_reused_numbers()
        return True

    async def _has_reused_numbers(self) -> bool:
        """Return whether other clients appended to an outdated copy during a disconnect.

        Suppose that this client has read event 100, and the broker restarts from a backup that ends
        at 90. If other clients append 20 events first, the log appears to be long enough. Only the
        timestamp shows that its event 100 is not the event that this client has read.
        """
        if self._witness is None or is_restricted(self._connection):
            return False

        seq, stored_at = self._witness
        try:
            message = (await self._api.call(f"STREAM.MSG.GET.{self.name}", {"seq": seq}))["message"]
        except JetStreamError as refused:
            if refused.transient:
                raise
            return False  # The event may have been purged, which is no evidence of an old copy.
        return abs(parse_timestamp(message["time"]) - stored_at) > _TIMESTAMP_TOLERANCE

    async def _replace_or_raise(self) -> dict[str, Any]:
        """Replace an outdated copy, which would reuse the numbers of acknowledged events."""
        # In a cluster, the leader may only be slow, or another broker may still have the events.
        if is_restricted(self._connection) or self._connection.clustered:
            problem = f"the stream {self.name} lacks acknowledged events"
            advice = "if this persists, delete the stream to start a new event log"
            is_new_finding = self._outdated_stream != self.name
            if is_new_finding:
                _log.warning(f"{problem}; {advice}")
            self._outdated_stream = self.name
            raise StreamUnavailable(f"{problem}; {advice}")

        _log.warning(
            "the broker has lost acknowledged events; starting a new event log", stream=self.name
        )
        try:
            await self._api.call(f"STREAM.DELETE.{self.name}")
        except JetStreamError as refused:
            raise StreamUnavailable(
                f"failed to delete the stream {self.name}: {refused}"
            ) from refused
        return await self._setup.create()

    def mark_for_check(self) -> None:
        """Make the next operation check that the broker still has the same incarnation."""
        self._status = _Status.UNVERIFIED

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
