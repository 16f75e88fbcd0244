"""What the broker itself tells: connections that end, how it is, and elections among the brokers of a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
from collections.abc import Callable
from typing import Any

from nats.aio.msg import Msg

from reknit.config.child_process_env import Endpoint
from reknit.events.subjects import STREAM
from reknit.runtime import log
from reknit.runtime.errors import ControlPlaneUnreachable, Unauthorized

from .connection import Connection, connection_id
from .key_login import KeyLogin

SPREAD = 0.3  # seconds over which the members of a job read the log again after an election
_ACCOUNT = "REKNIT"
_SYSTEM = "$SYS.ACCOUNT.{}.DISCONNECT"
_ELECTED = f"$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.{STREAM}"

_log = log.get("bus")


class ServerAdvisories:
    """Listens for one bus."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._system: Connection | None = None

    async def close(self) -> None:
        """End the connection to the system account."""
        if self._system is not None:
            await self._system.close()

    async def disconnects(self, end: Endpoint, source: str, callback: Callable[[int, str], None]) -> bool:
        """Hear when a connection to the broker ends; see `Bus.disconnects`."""

        def on_message(message: Msg) -> None:
            try:
                notice = json.loads(message.data)
                client, server = notice["client"], str(notice["server"]["id"])
                callback(connection_id(server, int(client["id"])), str(client.get("name", "")))
            except (ValueError, KeyError, TypeError) as error:
                _log.warning("unreadable notice of the broker", subject=message.subject, reason=repr(error))

        try:
            if (system := await self._to_system(end, source)) is None:
                return False
            await system.subscribe(_SYSTEM.format("*" if end.key else _ACCOUNT), on_message)
        except ControlPlaneUnreachable as error:
            _log.warning("no disconnect notices", reason=str(error))
            return False
        return True

    async def statistics(self, end: Endpoint, source: str, within: float) -> list[dict[str, Any]]:
        """Ask all brokers how they are; see `Bus.brokers`."""
        found: list[dict[str, Any]] = []

        def on_message(message: Msg) -> None:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                said = json.loads(message.data)
                found.append({"name": str(said["server"]["name"]), **said["statsz"]})

        if (system := await self._to_system(end, source)) is None:
            return []
        inbox = system.new_inbox()
        listener = await system.subscribe(inbox, on_message)
        try:
            await system.publish("$SYS.REQ.SERVER.PING", reply=inbox)
            await asyncio.sleep(within)
        finally:
            await listener.stop()
        return found

    async def _to_system(self, end: Endpoint, source: str) -> Connection | None:
        """The connection to the system account; None if there is no way into it."""
        if self._system is None and (end.system_user or end.key):
            login = KeyLogin(end.acting_as("system", "*")) if end.key else None
            self._system = await Connection.open(
                end.url, end.system_user, end.system_password, name=f"{source}-system", timeout=5.0, login=login
            )
        return self._system

    async def elections(self, at_once: Callable[[], None], soon: Callable[[], None]) -> None:
        """Hear when the brokers of a cluster have elected another leader of the log.

        The leader republishes what was stored. One that dies between the two leaves an event that is stored and was
        told to nobody, and whoever is connected to another broker notices nothing of it: the log is to be read again.
        """
        if not self._connection.clustered:
            return

        def on_message(_message: Msg) -> None:
            at_once()
            # not all members of a large job in the same moment
            asyncio.get_running_loop().call_later(random.uniform(0.0, SPREAD), soon)

        try:
            await self._connection.subscribe(_ELECTED, on_message)
        except Unauthorized as error:
            _log.warning("elections among the brokers are not heard", reason=str(error))
