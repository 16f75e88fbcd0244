"""The first module that the forkserver imports.

It starts the orphan guard and preloads the workers' modules.

This module must not start threads, because a fork copies only the calling thread and never releases
the locks of other threads. NumPy's BLAS starts its thread pool on import, so it is limited to one
thread.
"""

from __future__ import annotations

import gc
import os
import sys
from importlib import import_module

from reknit._compat import torch_internals
from reknit._utils import process_title
from reknit.worker.process import sigterm

from .orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, start_guard

PRELOAD = "REKNIT_PRELOAD_MODULES"
"""Environment variable with a comma-separated list of modules to preload instead of the default
ones.
"""
TEMPORARY = "REKNIT_FORKSERVER_VARIABLES"
"""Environment variable that lists the variables that are set for the forkserver only and hidden
from scripts.
"""
WARM = (
    "numpy",
    "torch",
    # The first optimizer imports this, which would delay every worker.
    torch_internals.DYNAMO_MODULE,
    "rich.style",  # It draws a random number on import, so it cannot be preloaded after seeding.
    "reknit",
    "reknit.bus.bus_thread",
    "reknit.worker.state.loops.nested_loops",
    "reknit.worker.state.api",
    "reknit.worker.ring.training.ring_api",
    "reknit.worker.ring.training.process_main",
)


def _enter() -> None:
    agent, will, scratch = (
        os.environ.get(name, "") for name in (AGENT_PID, AGENT_WILL, AGENT_SCRATCH)
    )
    if agent != str(os.getppid()):
        return  # This process is not an agent's forkserver.
    if sys.path and sys.path[0] == "":
        # `python -c` searches the working directory first, where a user's queue.py would shadow the
        # standard library.
        del sys.path[0]
    process_title.set_title("reknit guard: cleans up after the agent")
    start_guard(int(agent), will, scratch)
    sigterm.ignore_in_parent()
    process_title.set_title("reknit forkserver: importing modules")
    override = os.environ.get(PRELOAD)
    for name in os.environ.pop(TEMPORARY, "").split(","):
        os.environ.pop(name, None)
    gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
    for name in WARM if override is None else override.replace(",", " ").split():
        _preload_module(name)
    # Freeze the imported objects, so that garbage collection in workers does not trigger
    # copy-on-write.
    gc.freeze()
    gc.enable()
    process_title.set_title("reknit forkserver: parent of this node's workers")
    threads = len(os.listdir("/proc/self/task"))  # noqa: PTH208
    if threads > 1:
        print(
            f"reknit: {threads - 1} extra threads are running in the forkserver; workers may hang",
            file=sys.stderr,
        )  # noqa: T201


def _preload_module(name: str) -> None:
    try:
        import_module(name)
    except Exception as error:  # noqa: BLE001 - A worker that needs the module raises the same error.
        if not (isinstance(error, ModuleNotFoundError) and error.name == name):
            print(f"reknit: failed to preload {name}: {error}", file=sys.stderr)  # noqa: T201


_enter()
