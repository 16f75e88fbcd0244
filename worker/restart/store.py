"""The process that hosts the ``TCPStore`` for one attempt, as torchrun's agent does.

A separate process is used so that the agent does not have to import torch, and so that the store
remains available if rank 0 exits. It shares the memory of the forkserver that has imported torch.
"""

from __future__ import annotations

import importlib
import os
import signal
import socket
from typing import NoReturn

from reknit._utils import processes
from reknit._utils.processes import die_with_parent
from reknit.worker.process.sigterm import scheduler_signals


def serve(listener: socket.socket) -> NoReturn:
    """Serve a new, empty ``TCPStore`` on a listening socket until the process is killed."""
    die_with_parent(os.getppid())
    for number in scheduler_signals():  # The ranks may need the store to save a checkpoint.
        signal.signal(number, signal.SIG_IGN)
    processes.set_title("reknit store: torch.distributed's rendezvous store")
    host, port = listener.getsockname()[:2]
    distributed = importlib.import_module("torch.distributed")
    # The server runs only as long as this reference exists.
    _store = distributed.TCPStore(
        host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    while True:
        signal.pause()
