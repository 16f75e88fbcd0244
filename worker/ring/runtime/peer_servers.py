"""The servers through which a worker answers requests from outside its ring."""

from __future__ import annotations

import socket
from collections.abc import Callable

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit.events import WorldChanged
from reknit.job.run.ring_repair_without_broker import PURPOSE, ConfirmedExit
from reknit.network.links import peer_connection
from reknit.network.links.listener import Listener
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import SideServer
from reknit.worker.leases.file_cache.peer_files import FileServer
from reknit.worker.ring.protocol import events as ev

from .driver import RingDriver
from .joining.catch_up_server import CatchUpServer
from .joining.state_transfer import StateServer

_MAX_NOTICE_BYTES = 1 << 16


class PeerServers:
    """Serves copies of the state, catch-up streams and cached files, and receives death notices.

    Args:
        prepare_copy: See `StateServer`.
    """

    def __init__(self, driver: RingDriver, prepare_copy: Callable[[], object]) -> None:
        context = driver.context
        self._driver = driver
        self.catch_up_server = CatchUpServer(driver)
        self._state_server = StateServer(driver, prepare_copy)
        self._notice_server = SideServer(PURPOSE, self._receive_death_notice)
        self._file_server: FileServer | None = None
        self.listener: Listener | None = None
        if not context.alone:
            if context.data_dir:
                self._file_server = FileServer(context)
            self.listener = Listener(
                context.job,
                context.worker,
                context.secret,
                context.host,
                self._on_connection,
                share_memory=context.shared_memory,
                tls=MutualTls.of(context),
            )

    def on_world(self, world: WorldChanged) -> None:
        """Pass the members of a running generation to the file server."""
        is_running = world.run == self._driver.context.run and world.status == "running"
        if is_running and self._file_server is not None:
            self._file_server.publish_members(world.members)

    def close(self) -> None:
        """Close the listener and all servers except `catch_up_server`, which is closed earlier."""
        self._state_server.close()
        self._notice_server.close()
        if self._file_server is not None:
            self._file_server.close()
        if self.listener is not None:
            self.listener.close()

    def _on_connection(self) -> None:
        if self.listener is not None:
            self._state_server.arrived(self.listener)
            self.catch_up_server.arrived(self.listener)
            self._notice_server.arrived(self.listener)
            if self._file_server is not None:
                self._file_server.arrived(self.listener)
        self._driver.notify()

    def _receive_death_notice(self, sock: socket.socket) -> None:
        payload = peer_connection.receive(sock, _MAX_NOTICE_BYTES)["deaths"]
        try:
            deaths: tuple[ConfirmedExit, ...] = msgpack_codec.decode(
                payload, tuple[ConfirmedExit, ...]
            )
        except WireError:
            return
        self._driver.handle_event(ev.DeathsReported(deaths))
        peer_connection.send(sock, {"ok": True})
