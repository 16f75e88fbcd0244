"""The first module that the forkserver imports.

It starts the orphan guard and preloads the workers' modules.

This module must not start threads, because a fork copies only the calling thread and never releases
the locks of other threads. NumPy's BLAS starts its thread pool on import, so the agent sets a
default of `OPENBLAS_NUM_THREADS=1` in `startup.py`.
"""

from __future__ import annotations

import gc
import os
import sys
from importlib import import_module

from reknit._compat import torch_internals
from reknit._utils import process_title
from reknit.worker.process import sigterm
from reknit.worker.process.script_misuse import print_notice

from .orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, start_guard

MODULES_VARIABLE = "REKNIT_PRELOAD_MODULES"
"""Environment variable with a comma-separated list of modules to preload instead of the default
ones.
"""
HIDDEN_NAMES_VARIABLE = "REKNIT_FORKSERVER_VARIABLES"
"""Environment variable that lists the variables that are set for the forkserver only and hidden
from scripts.
"""
DEFAULT_MODULES = (
    "numpy",
    "torch",
    # The first optimizer imports this, which would delay every worker.
    torch_internals.DYNAMO_MODULE,
    "rich.style",  # It draws a random number on import, so it cannot be preloaded after seeding.
    "reknit",
    "reknit.bus.bus_thread",
    "reknit.worker.state.loops.nested_loops",
    "reknit.worker.state.api",
    "reknit.worker.ring.api",
    "reknit.worker.ring.process",
)


def _set_up_forkserver() -> None:
    agent = os.getppid()
    if os.environ.get(AGENT_PID) != str(agent):
        return  # This process is not an agent's forkserver.
    if sys.path and sys.path[0] == "":
        # `python -c` searches the working directory first, where a user's queue.py would shadow the
        # standard library.
        del sys.path[0]

    # This process becomes the guard. `start_guard` returns only in its child, the forkserver.
    process_title.set_title("reknit guard: cleans up after the agent")
    start_guard(agent, os.environ.get(AGENT_WILL), os.environ.get(AGENT_SCRATCH))
    sigterm.ignore_in_parent()

    process_title.set_title("reknit forkserver: importing modules")
    modules = list(DEFAULT_MODULES)
    if MODULES_VARIABLE in os.environ:
        modules = os.environ[MODULES_VARIABLE].replace(",", " ").split()
    for name in os.environ.pop(HIDDEN_NAMES_VARIABLE, "").split(","):
        os.environ.pop(name, None)

    gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
    for name in modules:
        _preload_module(name)
    # Freeze the imported objects, so that garbage collection in workers does not trigger
    # copy-on-write.
    gc.freeze()
    gc.enable()

    process_title.set_title("reknit forkserver: parent of this node's workers")
    threads = len(os.listdir("/proc/self/task"))  # noqa: PTH208
    if threads > 1:
        print_notice(f"{threads - 1} extra threads are running in the forkserver; workers may hang")


def _preload_module(name: str) -> None:
    try:
        import_module(name)
    except Exception as error:  # noqa: BLE001 - A worker that needs the module raises the same error.
        is_not_installed = isinstance(error, ModuleNotFoundError) and error.name == name
        if not is_not_installed:
            print_notice(f"failed to preload {name}: {error}")


_set_up_forkserver()
