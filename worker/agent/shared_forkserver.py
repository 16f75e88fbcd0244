"""A further forkserver of restart mode, which has imported torch.

Ranks, standbys and the store share its memory.
"""

from __future__ import annotations

import dataclasses
import gc
import importlib
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerProcess
from typing import NoReturn

from reknit._compat import stdlib_internals
from reknit._utils import process_title
from reknit._utils.prctl import die_with_parent
from reknit.worker.process import sigterm

from . import procfs


@dataclasses.dataclass(frozen=True, slots=True)
class SharedForkserver:
    """The agent's handle of a forkserver that is the child of another forkserver.

    Attributes:
        address: The Unix socket, which accepts connections immediately and serves them after the
            imports.
        status: Becomes readable when the imports are complete. Closing it stops the forkserver.
    """

    address: str
    process: ForkServerProcess
    status: Connection

    @property
    def is_running(self) -> bool:
        """Whether the process exists and is not terminating."""
        assert self.process.pid is not None
        return not procfs.is_ending(self.process.pid)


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
