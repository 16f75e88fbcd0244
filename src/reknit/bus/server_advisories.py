"""Receives the NATS server's advisories, and queries its statistics."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
from collections.abc import Callable
from typing import Any

from nats.aio.msg import Msg

from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, Unauthorized
from reknit.config.child_process_env import Endpoint

from .connection import Connection, connection_id
from .key_login import KeyLogin

# Seconds over which clients spread their replays of the event log after a leader election.
MAX_JITTER = 0.3
_ACCOUNT = "REKNIT"
_DISCONNECTED = "$SYS.ACCOUNT.{}.DISCONNECT"
_ELECTED = "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*"

_log = log.get("bus")


class ServerAdvisories:
    """Receives the NATS server's notifications about client disconnects and leader elections."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._system: Connection | None = None

    async def close(self) -> None:
        """Close the connection to the NATS system account."""
        if self._system is not None:
            await self._system.close()

    async def subscribe_disconnects(
        self, endpoint: Endpoint, client_name: str, callback: Callable[[int, str], None]
    ) -> bool:
        """Call `callback` with the ID and name of each client that disconnects from the broker.

        Returns:
            False if this client cannot connect to the system account, which has these advisories.
        """

        def on_message(message: Msg) -> None:
            try:
                advisory = json.loads(message.data)
                client = advisory["client"]
                server = str(advisory["server"]["id"])
                callback(connection_id(server, int(client["id"])), str(client.get("name", "")))
            except (ValueError, KeyError, TypeError) as error:
                _log.warning(
                    "failed to parse a NATS disconnect advisory",
                    subject=message.subject,
                    reason=repr(error),
                )

        try:
            if (system := await self._system_connection(endpoint, client_name)) is None:
                return False
            # On a secured broker, the name of the account is a generated public key.
            account = "*" if endpoint.key else _ACCOUNT
            await system.subscribe(_DISCONNECTED.format(account), on_message)
        except ControlPlaneUnreachable as error:
            _log.warning("NATS disconnect advisories are unavailable", reason=str(error))
            return False
        return True

    async def statistics(
        self, endpoint: Endpoint, client_name: str, seconds: float
    ) -> list[dict[str, Any]]:
        """Return the NATS server statistics of every broker that replies in time."""
        statistics: list[dict[str, Any]] = []

        def on_message(message: Msg) -> None:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                reply = json.loads(message.data)
                statistics.append({"name": str(reply["server"]["name"]), **reply["statsz"]})

        if (system := await self._system_connection(endpoint, client_name)) is None:
            return []
        inbox = system.new_inbox()
        subscriber = await system.subscribe(inbox, on_message)
        try:
            await system.publish("$SYS.REQ.SERVER.PING", reply=inbox)
            await asyncio.sleep(seconds)
        finally:
            await subscriber.stop()
        return statistics

    async def _system_connection(self, endpoint: Endpoint, client_name: str) -> Connection | None:
        """Return the connection to the system account, or None without credentials for it."""
        if self._system is not None:
            return self._system

        if endpoint.system_user or endpoint.key:
            login = KeyLogin(endpoint.acting_as("system", "*")) if endpoint.key else None
            self._system = await Connection.open(
                endpoint.url,
                endpoint.system_user,
                endpoint.system_password,
                name=f"{client_name}-system",
                timeout=5.0,
                login=login,
            )
        return self._system

    async def subscribe_elections(
        self, immediately: Callable[[], None], after_delay: Callable[[], None]
    ) -> None:
        """Register callbacks for when the NATS cluster elects a new leader for the event log.

        Each election calls `immediately`, and then `after_delay` after a random delay.

        A leader that fails between storing and forwarding an event leaves that event undelivered.
        Clients of other brokers see no disconnect, so they must reread the event log after each
        election.
        """
        if not self._connection.clustered:
            return

        def on_message(_message: Msg) -> None:
            immediately()
            # The jitter keeps the clients of a large job from replaying simultaneously.
            asyncio.get_running_loop().call_later(random.uniform(0.0, MAX_JITTER), after_delay)

        try:
            await self._connection.subscribe(_ELECTED, on_message)
        except Unauthorized as error:
            _log.warning(
                "failed to subscribe to leader elections of the event log", reason=str(error)
            )
