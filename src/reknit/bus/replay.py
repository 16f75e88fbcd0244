"""Reads a JetStream stream in order to its end, through a temporary consumer.

A *consumer* is JetStream's server-side cursor. `replay` creates one, reads as many messages as were
pending at its creation, and deletes it. The client normally pulls the messages in batches. In a
cluster, or with credentials for only one job, the broker pushes them instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
import re
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from typing import Any, Literal

from .connection import Connection, RequestError
from .consumer_delivery import STALL_TIMEOUT, receive_pulled, receive_pushed
from .jetstream import API, StoredMessage, call, stream_info

_REPLY_TIMEOUT = 5.0
# Seconds after which the broker deletes an unused consumer, in case this client fails to do so.
_CONSUMER_EXPIRY = 30.0
# Attempts to place a consumer on the stream's leader. With three replicas, all of them miss the
# leader once in 200,000 reads, and the caller then retries.
_PLACEMENT_ATTEMPTS = 30
# Seconds without a reply before the next attempt to create a consumer starts.
_PLACEMENT_DELAY = 0.2
_PLACEMENT_BACKOFF = 1.2


async def replay(
    connection: Connection,
    stream: str,
    filters: Sequence[str],
    from_seq: int,
    sink: Callable[[StoredMessage], None],
    *,
    headers_only: bool = False,
    only: Literal["first", "last"] | None = None,
) -> None:
    """Call `sink` with each matching message of a JetStream stream, in order from `from_seq`.

    `only` limits the read to the first or the last match, and `only="last"` ignores `from_seq`.
    An exception from `sink` aborts the read, and propagates to the caller.

    Raises:
        RequestError: If the connection breaks or the broker stalls. The messages delivered until
            then have no gaps.
        JetStreamError: If the broker rejects the read, either temporarily or permanently.
    """
    # A merged filter could select a message that matches none of the original filters.
    assert only is None or len(filters) == 1, "`only` requires a single filter"
    config: dict[str, Any] = {
        "ack_policy": "none",
        "mem_storage": True,
        "num_replicas": 1,
        "headers_only": headers_only,
        "inactive_threshold": int(_CONSUMER_EXPIRY * 1e9),
    }
    if only == "last":
        config["deliver_policy"] = "last"
    else:
        config["deliver_policy"] = "by_start_sequence"
        config["opt_start_seq"] = max(from_seq, 1)
    if is_restricted(connection):
        config["filter_subject"], sink = _merge_filters(filters, sink)
    else:
        config["filter_subjects"] = list(filters)

    # Per-job credentials forbid pull consumers: with an event log subject as the reply subject, a
    # client could make the broker store an old event, such as a stop request, a second time.
    # In a cluster, a pull request could precede the new consumer's subscription at our broker.
    push = is_restricted(connection) or connection.clustered
    consumer = await _create_consumer(connection, stream, config, push=push)
    try:
        count = int(consumer["num_pending"])
        if count == 0:
            return
        if only is not None:
            count = 1
        if push:
            await receive_pushed(connection, consumer["config"]["deliver_subject"], count, sink)
        else:
            await receive_pulled(connection, f"{stream}.{consumer['name']}", count, sink)
    finally:
        await _delete(connection, stream, consumer["name"])


async def _create_consumer(
    connection: Connection, stream: str, config: Mapping[str, Any], *, push: bool
) -> dict[str, Any]:
    """Create a consumer with a random name, and return the consumer's info."""

    async def create(name: str) -> dict[str, Any]:
        consumer_config = {**config, "name": name}
        if push:
            consumer_config["deliver_subject"] = connection.new_inbox()
            consumer_config["flow_control"] = True
            consumer_config["idle_heartbeat"] = int(STALL_TIMEOUT * 1e9)

        operation = f"CONSUMER.CREATE.{stream}.{name}"
        if "filter_subject" in config:
            operation += f".{config['filter_subject']}"
        body = {"stream_name": stream, "action": "create", "config": consumer_config}
        return await call(connection, operation, body, timeout=_REPLY_TIMEOUT)

    if connection.clustered:
        return await _create_on_leader(connection, stream, create)
    return await create(_new_name())


async def _create_on_leader(
    connection: Connection,
    stream: str,
    create: Callable[[str], Coroutine[Any, Any, dict[str, Any]]],
) -> dict[str, Any]:
    """Create a consumer on the broker that leads the stream, and return the consumer's info.

    A follower may lack events that were already acknowledged. The cluster places each consumer on a
    random replica, so consumers are created and discarded until one is on the leader. Attempts
    overlap, because the cluster keeps choosing a failed broker for some minutes.

    Raises:
        RequestError: If the leader has changed meanwhile. A former leader that is restarting can
            report an empty log.
    """
    leader, since = await _leadership(connection, stream)
    attempts: dict[asyncio.Task[dict[str, Any]], str] = {}
    delay = _PLACEMENT_DELAY
    try:
        for _ in range(_PLACEMENT_ATTEMPTS):
            name = _new_name()
            attempts[asyncio.create_task(create(name))] = name
            done, _ = await asyncio.wait(
                attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                delay *= _PLACEMENT_BACKOFF
            for attempt in done:
                consumer = attempt.result()  # After an error, the caller retries the whole read.
                if consumer["cluster"].get("leader") == leader:
                    if await _leadership(connection, stream) != (leader, since):
                        raise RequestError("the event log's leader changed", "disconnected")
                    del attempts[attempt]
                    return consumer
                del attempts[attempt]
                await _delete(connection, stream, consumer["name"])
        raise RequestError(
            f"the cluster placed no consumer on {leader}, the leader of the event log", "timeout"
        )
    finally:
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)
        for name in attempts.values():
            await _delete(connection, stream, name)


async def _leadership(connection: Connection, stream: str) -> tuple[str, str | None]:
    """Return the broker that leads a stream, and the time of its election if that is known."""
    cluster = (await stream_info(connection, stream, timeout=_REPLY_TIMEOUT))["cluster"]
    return cluster["leader"], cluster.get("leader_since")


def _new_name() -> str:
    """Return a random consumer name, because a client that guesses it can delete the consumer."""
    return secrets.token_hex(11)


async def _delete(connection: Connection, stream: str, consumer: str) -> None:
    """Delete a JetStream consumer without waiting for the reply.

    If the request is lost, the consumer expires.
    """
    if connection.connected:
        with contextlib.suppress(RequestError):
            await connection.publish(
                f"{API}.CONSUMER.DELETE.{stream}.{consumer}", reply=connection.new_inbox()
            )


class PendingReads:
    """Tracks reads of the event log, so that a leader election can abort them.

    A read from a failed leader would otherwise wait for its timeout. Each read runs in an
    `asyncio.timeout` without a deadline, which `interrupt` causes to expire.
    """

    def __init__(self) -> None:
        self._timeouts: set[asyncio.Timeout] = set()

    @contextlib.asynccontextmanager
    async def track(self) -> AsyncIterator[None]:
        """Track a read, and raise `RequestError` in it if `interrupt` is called."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._timeouts.add(limit)
                yield
        except TimeoutError:
            raise RequestError("the event log's leader changed", "disconnected") from None
        finally:
            self._timeouts.discard(limit)

    def interrupt(self) -> None:
        """Abort all pending reads of the event log, so that their callers retry them."""
        while self._timeouts:
            self._timeouts.pop().reschedule(0)


def is_restricted(connection: Connection) -> bool:
    """Return whether the connection's credentials limit it to the events of one job."""
    return connection.login is not None and connection.login.role != "service"


def _merge_filters(
    filters: Sequence[str], sink: Callable[[StoredMessage], None]
) -> tuple[str, Callable[[StoredMessage], None]]:
    """Combine a job's subject filters into a broader one, and return it with a wrapped `sink`.

    The wrapped `sink` drops messages that match none of the original filters. This is needed
    because the broker can check permissions only for consumers with a single filter.
    """
    if len(filters) == 1:
        return filters[0], sink

    root, job, _ = filters[0].split(".", 2)
    if not all(subject.startswith(f"{root}.") for subject in filters):
        root = "*"
    # The only wildcard in one job's filters is a final ">", which spans dots like fnmatch's "*".
    patterns = [fnmatch.translate(subject.replace(">", "*")) for subject in filters]
    any_filter = re.compile("|".join(patterns))

    def filtered_sink(stored: StoredMessage) -> None:
        if any_filter.match(stored.subject):
            sink(stored)

    return f"{root}.{job}.>", filtered_sink
