"""Finds, creates and upgrades the JetStream stream of an `EventLog`.

Each creation of the stream is an *incarnation* with a random name, so that clients can distinguish
a new log from one that the broker has lost. An *info* is JetStream's reply to `STREAM.INFO`.
"""

from __future__ import annotations

import contextlib
import itertools
import secrets
from collections.abc import Callable, Sequence
from typing import Any

from reknit._utils import log
from reknit._utils.errors import UsageError
from reknit.events.subjects import LIVE, ROOT

from .connection import Connection
from .jetstream import (
    NAME_IN_USE,
    NO_PEERS,
    NO_STORAGE,
    SUBJECTS_IN_USE,
    JetStreamError,
    StreamUnavailable,
)
from .replay import is_restricted
from .stream_api import StreamApi
from .streams import Stream

# Default replica count in a cluster, which tolerates the loss of one broker.
REPLICAS = 3
# The key of the requested replica count in the metadata.
_REPLICAS_KEY = "reknit-replicas"
# The value of `_REPLICAS_KEY` if no count was requested.
_AUTO_REPLICAS = "auto"
# JetStream's value for a stream without a size limit.
_UNLIMITED = -1

_log = log.get("event_log")


class StreamSetup:
    """Manages the configuration of one stream, which several clients may create concurrently.

    Temporary failures raise `RequestError` or `JetStreamError`, and the `EventLog` retries them.

    Args:
        connection: The connection to the broker.
        api: Sends the requests to JetStream.
        stream: The definition of the stream.
        requested_replicas: The number of replicas, or None to select it automatically.
        duplicate_window: Seconds for which the broker deduplicates message IDs.
        known_name: Returns the name of the incarnation that the client has adopted, if any.
    """

    def __init__(
        self,
        connection: Connection,
        api: StreamApi,
        stream: Stream,
        *,
        requested_replicas: int | None,
        duplicate_window: float,
        known_name: Callable[[], str | None],
    ) -> None:
        self._connection = connection
        self._stream = stream
        self._requested_replicas = requested_replicas
        self._duplicate_window = duplicate_window
        self._known_name = known_name
        self._api = api

    @property
    def _replicas(self) -> int:
        if self._requested_replicas is not None:
            return self._requested_replicas
        return REPLICAS if self._connection.clustered else 1

    async def find(self) -> dict[str, Any] | None:
        """Return the info of the current incarnation, or None if there is no stream."""
        known_name = self._known_name()
        if known_name is not None:
            info = await self._api.fetch_info(known_name)
            if info is not None:
                return info

        reply = await self._api.call("STREAM.NAMES", {"subject": self._stream.lookup_subject})
        if not reply["streams"]:
            return None
        # If several streams match, all clients must select the same one.
        return await self._api.fetch_info(min(reply["streams"]))

    async def create(self) -> dict[str, Any]:
        """Create a new incarnation, and return its info, even if another client was faster."""
        if is_restricted(self._connection):
            raise StreamUnavailable(
                "the event log does not exist yet; it is created when a service starts"
            )

        replicas = str(self._requested_replicas) if self._requested_replicas else _AUTO_REPLICAS
        config = {
            "name": await self._agree_on_name(),
            "description": self._stream.description,
            "subjects": list(self._stream.subjects),
            "storage": "file",
            "retention": "limits",
            "discard": self._stream.discard,
            "duplicate_window": int(self._duplicate_window * 1e9),
            "republish": {"src": ">", "dest": f"{LIVE}.>"},
            "allow_direct": True,
            "metadata": {_REPLICAS_KEY: replicas},
        }
        await self._create_stream(config, self._stream.byte_limits)

        # From now on, the broker rejects any other name, because the subjects are in use.
        with contextlib.suppress(JetStreamError):
            await self._api.call(f"STREAM.DELETE.{self._stream.proposal}")
        if (info := await self.find()) is None:
            raise StreamUnavailable("another stream stores some subjects of the event log")
        return info

    async def _agree_on_name(self) -> str:
        """Return a new name, which is the same for all clients that are creating the log now.

        Each client tries to create a proposal stream with a fixed name and its own candidate as the
        description. Only one succeeds, and all clients use that description.
        """
        name = f"{self._stream.prefix}-{secrets.token_hex(8)}"
        await self._create_stream({"name": self._stream.proposal, "description": name})
        if (proposal := await self._api.fetch_info(self._stream.proposal)) is None:
            raise StreamUnavailable("another client has just created the event log")
        # A proposal with the name of the lost log is a leftover from the creation of that log.
        if proposal["config"]["description"] == self._known_name():
            with contextlib.suppress(JetStreamError):
                await self._api.call(f"STREAM.DELETE.{self._stream.proposal}")
            raise StreamUnavailable("the proposed name of the event log was already used")
        return str(proposal["config"]["description"])

    async def _create_stream(
        self, config: dict[str, Any], byte_limits: Sequence[int | None] = (None,)
    ) -> None:
        """Create a stream, unless its name or its subjects are in use."""
        try:
            await self._create_largest(config, byte_limits)
        except JetStreamError as refused:
            if refused.code in (NAME_IN_USE, SUBJECTS_IN_USE):
                return
            # No error matters if a concurrent client has created the log in the meantime.
            if await self.find() is not None:
                return
            if refused.code == NO_PEERS:  # The missing brokers may still be starting.
                raise StreamUnavailable(str(refused)) from refused
            raise

    async def _create_largest(
        self, config: dict[str, Any], byte_limits: Sequence[int | None]
    ) -> None:
        """Create a stream with the first size for which the broker has the resources.

        Each byte limit is tried with all replicas. Unless a replica count was requested, each is
        then tried with one replica, and `upgrade` adds the missing replicas later.
        """
        replica_counts = [self._replicas]
        if self._requested_replicas is None and self._replicas > 1:
            replica_counts.append(1)
        sizes = [
            {"num_replicas": replicas, "max_bytes": _UNLIMITED if limit is None else limit}
            for replicas, limit in itertools.product(replica_counts, byte_limits)
        ]

        operation = f"STREAM.CREATE.{config['name']}"
        *preferred, last_resort = sizes
        for size in preferred:
            try:
                await self._api.call(operation, config | size)
            except JetStreamError as refused:
                # A cluster without enough storage also reports missing peers.
                if refused.code not in (NO_PEERS, NO_STORAGE):
                    raise
            else:
                return
        await self._api.call(operation, config | last_resort)

    def check_version(self, info: dict[str, Any]) -> None:
        """Raise `UsageError` if an incompatible version of reknit has created the stream."""
        config = info["config"]
        # Older versions stored the sample ledger in the event log.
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

    async def upgrade(self, info: dict[str, Any]) -> dict[str, Any]:
        """Add any missing NATS subjects and replicas to the configuration of an existing event log.

        The event log may have been created by an older version of reknit, or when the cluster had
        fewer brokers. Replicas are never removed; that is left to the cluster's operator.
        """
        if is_restricted(self._connection):
            return info
        config = info["config"]
        if config.get("description") != self._stream.description:
            return info  # An operator has created or customized this stream.

        existing = set(config.get("subjects", ()))
        missing_subjects = set(self._stream.subjects) - existing
        replicas = int(config.get("num_replicas", 1))
        lacks_replicas = self._manages_replicas(config) and replicas < self._replicas
        if not missing_subjects and not lacks_replicas:
            return info

        changes = {
            "subjects": sorted(existing | missing_subjects),
            "num_replicas": self._replicas if lacks_replicas else replicas,
        }
        try:
            return await self._api.call(f"STREAM.UPDATE.{config['name']}", config | changes)
        except JetStreamError as refused:
            if missing_subjects:
                raise
            _log.debug(
                "the event log has fewer replicas than requested",
                have=replicas,
                want=self._replicas,
                reason=str(refused),
            )
            return info

    def _manages_replicas(self, config: dict[str, Any]) -> bool:
        """Return whether this client requests a replica count, or the creator left it automatic."""
        if self._requested_replicas is not None:
            return True
        metadata = config.get("metadata") or {}
        return metadata.get(_REPLICAS_KEY) == _AUTO_REPLICAS
