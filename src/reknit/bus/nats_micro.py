"""Implements NATS service discovery (`$SRV.*`), so that `nats micro ls` lists reknit.

`nats.micro` binds to one nats-py client and stops responding when that client is replaced. This
module therefore uses only its response types, and subscribes through `Connection`.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import json
import os
import re
import secrets
import socket
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import psutil
from nats.aio.msg import Msg

from reknit._utils import log
from reknit._utils.errors import ReknitError

from .connection import Connection
from .request_reply import RequestServer, RequestStats, expects_reply

_SEMVER = re.compile(r"\d+\.\d+\.\d+(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?")
_log = log.get("registry")


class ServiceDiscovery:
    """Registers this process as a NATS service and discovers other services."""

    def __init__(self, connection: Connection, request_server: RequestServer) -> None:
        self._connection = connection
        self._request_server = request_server

    def announce(
        self,
        name: str,
        description: str,
        health: Callable[[], tuple[str, str]],
        about: Mapping[str, Any],
    ) -> None:
        """Register this process for NATS service discovery, so that `nats micro ls` lists it.

        Requests are handled in the background. Errors are logged, not raised.

        Args:
            name: Service name, without the `reknit-` prefix.
            description: One-line description of the service.
            health: Returns `passing` or `warning`, and a reason.
            about: Additional data for the statistics. The key `http` holds the service's HTTP
                address.
        """
        # Imported lazily, because workers and the CLI never need it.
        from nats.micro.service import (  # noqa: PLC0415
            EndpointInfo,
            EndpointStats,
            ServiceInfo,
            ServicePing,
            ServiceStats,
        )

        process = psutil.Process()
        version = importlib.metadata.version("reknit")
        semantic_version = version if _SEMVER.fullmatch(version) else "0.0.0"
        started = datetime.now(UTC)
        identity = {
            "name": f"reknit-{name}",
            "id": secrets.token_hex(5),
            "version": semantic_version,
        }

        def common_fields() -> dict[str, Any]:
            status, reason = health()
            metadata = {
                "version": version,
                "node": socket.gethostname(),
                "pid": str(os.getpid()),
                "health": status,
                "reason": reason,
                "address": str(about.get("http", "")),
            }
            return {**identity, "metadata": metadata}

        def endpoint(stats: RequestStats) -> dict[str, Any]:
            return {
                "name": stats.operation,
                "subject": stats.subject,
                "queue_group": stats.service,
            }

        def info() -> Any:
            endpoints = [
                EndpointInfo(**endpoint(stats), metadata={})
                for stats in self._request_server.endpoint_stats
            ]
            return ServiceInfo(**common_fields(), description=description, endpoints=endpoints)

        def service_stats() -> Any:
            usage = {"rss": process.memory_info().rss, "cpu_seconds": time.process_time()}
            endpoints = [
                EndpointStats(
                    **endpoint(stats),
                    num_requests=stats.requests,
                    num_errors=stats.failures,
                    last_error=stats.last_failure,
                    processing_time=int(stats.seconds * 1e9),
                    average_processing_time=int(stats.average_seconds * 1e9),
                    data={**about, **usage},
                )
                for stats in self._request_server.endpoint_stats
            ]
            return ServiceStats(**common_fields(), started=started, endpoints=endpoints)

        handlers = {
            "PING": lambda: ServicePing(**common_fields()),
            "INFO": info,
            "STATS": service_stats,
        }
        self._request_server.tasks.start(
            self._subscribe(identity["name"], identity["id"], handlers)
        )

    async def _subscribe(
        self, name: str, id_: str, handlers: Mapping[str, Callable[[], Any]]
    ) -> None:
        try:
            for operation, handler in handlers.items():
                for suffix in ("", f".{name}", f".{name}.{id_}"):
                    await self._connection.subscribe(
                        f"$SRV.{operation}{suffix}", self._responder(handler)
                    )
        except ReknitError as error:
            _log.warning("failed to subscribe to service discovery requests", reason=str(error))

    def _responder(self, handler: Callable[[], Any]) -> Callable[[Msg], None]:
        def on_message(message: Msg) -> None:
            if expects_reply(message):
                self._request_server.tasks.start(self._send(message.reply, handler()))

        return on_message

    async def _send(self, reply: str, response: Any) -> None:
        try:
            await self._connection.publish(reply, json.dumps(response.to_dict()).encode())
        except ReknitError as error:
            _log.debug("failed to send a service discovery reply", reason=str(error))

    async def ask(self, seconds: float, operation: str = "PING") -> dict[str, dict[str, Any]]:
        """Query all services, and return the replies within `seconds`, by service ID."""
        responses: dict[str, dict[str, Any]] = {}

        def on_message(message: Msg) -> None:
            try:
                response = json.loads(message.data)
                responses[str(response["id"])] = response
            except (ValueError, KeyError, TypeError):
                return  # A "no responders" status, or a reply in a different protocol.

        inbox = self._connection.new_inbox()
        subscriber = await self._connection.subscribe(inbox, on_message)
        try:
            await self._connection.publish(f"$SRV.{operation}", reply=inbox)
            await asyncio.sleep(seconds)
        finally:
            await subscriber.stop()
        return responses
