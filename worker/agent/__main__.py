"""Entry point of the agent, which reads its configuration from REKNIT_AGENT.

No worker can start before the forkserver, so the agent starts that first, and imports its event
loop and the broker client while the forkserver loads, or while it waits for its configuration.
"""

from __future__ import annotations

import sys

if not sys.flags.safe_path and sys.path:
    # `-m` searches the working directory first, where a user's queue.py would shadow the standard
    # library.
    del sys.path[0]

import gc
import multiprocessing.connection
import os
import signal
from collections.abc import Callable

from reknit._compat import stdlib_internals
from reknit._utils.errors import ReknitError
from reknit._utils.formatting import format_count, format_names
from reknit._utils.imports import prepare_interpreter
from reknit._utils.processes import adopt_orphans
from reknit.config.child_process_env import AGENT, AGENT_GATE, AgentContext, from_env
from reknit.config.sockets import make_socket_directory
from reknit.worker.process.environment import choose_threads, foreign_variables
from reknit.worker.process.sigterm import STOP_SIGNALS_VARIABLE

from .forkserver import Forkserver
from .guard import LastWill


def _run() -> int:
    gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    gate = os.environ.pop(AGENT_GATE, "")
    if gate and not multiprocessing.connection.wait([int(gate)], timeout=0):
        _import_app()  # The launcher is still opening the run.
        os.read(int(gate), 1)
    context = from_env(AGENT, AgentContext)
    del os.environ[AGENT]
    notices = _prepare_environment(context)
    adopt_orphans()
    stdlib_internals.set_temp_dir(make_socket_directory())
    will = LastWill(context)
    forkserver = Forkserver(context.mode, will.text)

    main = _import_app()
    gc.freeze()
    gc.enable()
    return main(context, forkserver, will, notices)


def _import_app() -> Callable[[AgentContext, Forkserver, LastWill, str], int]:
    prepare_interpreter()
    from .app import main  # noqa: PLC0415

    return main


def _prepare_environment(context: AgentContext) -> str:
    """Set the variables that all workers inherit, and return the lines to print about them."""
    environ = os.environ
    threads = choose_threads(context.threads, environ)
    if context.threads or context.mode == "ring":
        environ["OMP_NUM_THREADS"] = str(threads.number)
    elif context.nproc > 1:  # As in torchrun.
        environ.setdefault("OMP_NUM_THREADS", "1")

    if context.mode != "ring":
        names = [signal.Signals(number).name for number in context.ranks.stop_signals]
        environ[STOP_SIGNALS_VARIABLE] = ",".join(names)
        return ""

    # NumPy's BLAS would start its thread pool in the forkserver, which must have no threads.
    environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Request transparent huge pages, because every step traverses all weights and gradients.
    environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    notices = f"{format_count(threads.number, 'intra-op thread')} per worker ({threads.reason})"
    if foreign := foreign_variables(environ):
        for name in foreign:
            del environ[name]
        notices = (
            "removed another launcher's variables from the workers' environment: "
            f"{format_names(foreign, 8)}\n{notices}"
        )
    return notices


if __name__ == "__main__":
    try:
        code = _run()
    except ReknitError as error:
        hint = f"\n  {error.hint}" if error.hint else ""
        print(f"reknit agent: {error}{hint}", file=sys.stderr, flush=True)  # noqa: T201
        code = error.exit_code
    # At interpreter exit, multiprocessing would wait forever for a child stuck in the kernel.
    os._exit(code)
