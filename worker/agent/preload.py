"""What runs inside a forkserver. The base forkserver sets itself up by importing this module.

A forkserver must not start threads, because a fork copies only the calling thread and never
releases the locks of other threads.
"""

from __future__ import annotations

import gc
import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection
from typing import NoReturn

from reknit._compat import stdlib_internals, torch_internals
from reknit._utils.processes import die_with_parent, set_title
from reknit.worker.process import sigterm
from reknit.worker.process.script_misuse import print_notice

from .guard import become_guard

SETUP_VARIABLE = "REKNIT_FORKSERVER"  # The arguments of `_set_up_base` as JSON.
RING_MODULES = (
    "numpy",
    "torch",
    # The first optimizer imports this, which would delay every worker.
    torch_internals.DYNAMO_MODULE,
    "rich.style",  # It draws a random number on import, so it cannot be preloaded after seeding.
    "reknit",
    "reknit.bus.bus_thread",
    "reknit.worker.api",
    "reknit.worker.ring.script.api",
    "reknit.worker.ring.job.process",
)
# A script may set environment variables before it imports torch, so the first ranks import it.
RESTART_MODULES = ("reknit.worker.restart.rank_process",)


def _set_up_base(agent: int, mode: str, will: str, temp_dir: str, hides_hash_seed: bool) -> None:
    if os.getppid() != agent:
        return  # The agent has died, so the forkserver exits.
    if sys.path and sys.path[0] == "":
        # `python -c` searches the working directory first, where a user's queue.py would shadow the
        # standard library.
        del sys.path[0]
    set_title("reknit guard: cleans up after the agent")
    become_guard(agent, will, temp_dir)
    stdlib_internals.keep_exit_handlers_in_forks()

    if hides_hash_seed:
        del os.environ["PYTHONHASHSEED"]
    default = " ".join(RING_MODULES if mode == "ring" else RESTART_MODULES)
    _preload(os.environ.get("REKNIT_PRELOAD_MODULES", default).replace(",", " ").split())
    set_title("reknit forkserver: parent of this node's workers")
    if threads := len(os.listdir("/proc/self/task")) - 1:  # noqa: PTH208
        print_notice(f"{threads} extra threads are running in the forkserver; workers may hang")


def serve_shared(
    modules: Sequence[str], listener: socket.socket, status: Connection, key: bytes
) -> NoReturn:
    """Run a shared forkserver: import `modules`, report that on `status`, and serve `listener`."""
    os.setsid()
    die_with_parent(os.getppid())
    _preload(modules)
    set_title("reknit forkserver: preloaded torch")
    with suppress(ConnectionError):  # The agent was killed before it had read the status.
        status.send_bytes(b"ready")
        # EOF on this pipe means that the agent has exited. Each child closes its copy.
        alive = os.dup(status.fileno())
        status.close()
        stdlib_internals.serve_forks(listener.detach(), alive, key)
    os._exit(0)


def _preload(modules: Sequence[str]) -> None:
    sigterm.block_in_parent()
    set_title("reknit forkserver: importing modules")
    gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
    for name in modules:
        try:
            import_module(name)
        except Exception as error:  # noqa: BLE001 - A worker that needs the module raises it too.
            is_not_installed = isinstance(error, ModuleNotFoundError) and error.name == name
            if not is_not_installed:
                print_notice(f"failed to preload {name}: {error}")
    gc.freeze()  # Garbage collection in the children must not trigger copy-on-write.
    gc.enable()


if SETUP_VARIABLE in os.environ:
    _set_up_base(*json.loads(os.environ.pop(SETUP_VARIABLE)))
