"""Forkservers that import torch once, so that the processes of restart mode share its memory.

The agent's *base* forkserver forks a *shared* forkserver, which imports torch and then forks the
ranks, the standbys and the store.
"""

from __future__ import annotations

import dataclasses
import gc
import importlib
import os
import secrets
import socket
import weakref
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import NoReturn

from reknit._compat import stdlib_internals
from reknit._utils import process_title
from reknit._utils.prctl import die_with_parent
from reknit.config import socket_directory
from reknit.worker.process import sigterm
from reknit.worker.process.preloading.record import TORCH

from . import procfs


class SocketFile:
    """Keeps the file of a Unix socket open, so that a cleanup of TMPDIR cannot make it unreachable.

    An abstract socket would need no file, but every user of the machine could connect to it.

    Attributes:
        address: Where this process can connect to the socket for as long as this object exists.
    """

    def __init__(self, path: str) -> None:
        descriptor = os.open(path, os.O_PATH)
        weakref.finalize(self, os.close, descriptor)
        self.address = f"/proc/self/fd/{descriptor}"


@dataclasses.dataclass(frozen=True, slots=True)
class SharedForkserver:
    """The agent's handle of a forkserver that is the child of another forkserver.

    Attributes:
        listener: Accepts connections immediately, and serves them after the imports.
        status: Becomes readable when the imports are complete. Closing it stops the forkserver.
    """

    listener: SocketFile
    process: ForkServerProcess
    status: Connection

    @property
    def is_running(self) -> bool:
        """Whether the process exists and is not terminating."""
        assert self.process.pid is not None
        return not procfs.is_ending(self.process.pid)


class SharedForkservers:
    """The shared forkservers that descend from one base forkserver, by their imported modules."""

    def __init__(self, context: ForkServerContext) -> None:
        self._context = context
        self._servers: dict[tuple[str, ...], SharedForkserver] = {}
        self._base_pid: int | None = None  # Known once a shared forkserver has been forked.

    def ensure_running(self, modules: tuple[str, ...]) -> None:
        """Start the forkserver that imports ``modules`` if necessary.

        All other shared forkservers are children of the forkserver for `TORCH`. For them,
        `start_process` calls this method once more, to start that parent first.
        """
        if self.is_running(modules):
            return

        address = str(Path(socket_directory.restore(), f"sock-{secrets.token_hex(6)}"))
        status, child_status = self._context.Pipe()
        with socket.socket(socket.AF_UNIX) as listener, child_status:
            listener.bind(address)
            Path(address).chmod(0o600)
            socket_file = SocketFile(address)
            listener.listen()
            arguments = modules, listener, child_status, stdlib_internals.forkserver_key()
            process = self._context.Process(target=main, args=arguments)
            inherited = () if modules == TORCH else TORCH
            self.start_process(process, inherited)

        if modules == TORCH:
            assert process.pid is not None
            row = procfs.entry(process.pid)
            if row is not None:
                self._base_pid = row.parent
        self._servers[modules] = SharedForkserver(socket_file, process, status)

    def is_running(self, modules: tuple[str, ...]) -> bool:
        """Return whether a forkserver for ``modules`` runs. It may still be importing them.

        This is true for an empty tuple, which needs only the base forkserver.
        """
        if not modules:
            return True
        server = self._servers.get(modules)
        return server is not None and server.is_running

    def is_ready(self, modules: tuple[str, ...]) -> bool:
        """Return whether a forkserver for ``modules`` runs and has imported them."""
        if not modules:
            return True
        return self.is_running(modules) and self._servers[modules].status.poll()

    def start_process(self, process: ForkServerProcess, shared: tuple[str, ...]) -> None:
        """Fork ``process`` from the forkserver that imports the modules ``shared``."""
        if not shared:
            process.start()
            return
        self.ensure_running(shared)
        base = stdlib_internals.switch_forkserver(self._servers[shared].listener.address)
        try:
            process.start()
        finally:
            stdlib_internals.switch_forkserver(base)

    def has_dead_server(self) -> bool:
        """Return whether any shared forkserver has died."""
        return not all(server.is_running for server in self._servers.values())

    def is_base_alive(self) -> bool:
        """Return whether the base forkserver is known to run, and can thus fork a replacement."""
        return self._base_pid is not None and not procfs.is_ending(self._base_pid)

    def forget_dead_servers(self) -> None:
        """Remove the dead forkservers. The next fork that needs one replaces it."""
        self._servers = {
            modules: server for modules, server in self._servers.items() if server.is_running
        }


def main(
    modules: Sequence[str], listener: socket.socket, status: Connection, key: bytes
) -> NoReturn:
    """Import the modules, and fork processes until the agent exits.

    Args:
        modules: What to import.
        listener: The listening Unix socket for fork requests.
        status: Receives a message after the imports.
        key: The forkserver's authentication key; empty before Python 3.14.
    """
    os.setsid()
    die_with_parent(os.getppid())
    sigterm.ignore_in_parent()
    process_title.set_title("reknit forkserver: importing torch")
    gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
    for name in modules:
        with suppress(Exception):  # A process that needs the module raises the same error.
            importlib.import_module(name)
    gc.freeze()  # Garbage collection in the children must not trigger copy-on-write.
    gc.enable()
    process_title.set_title("reknit forkserver: preloaded torch")
    status.send_bytes(b"ready")
    # EOF on this pipe means that the agent has exited. Pass a copy, because each child closes the
    # descriptor.
    alive = os.dup(status.fileno())
    status.close()
    stdlib_internals.serve_forks(listener.detach(), alive, key)
    os._exit(0)
