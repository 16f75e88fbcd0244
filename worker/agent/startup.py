"""Starts the agent process.

A node cannot train before its forkserver has imported torch. The agent therefore starts the
forkserver first, and imports its event loop and the broker client while the forkserver loads.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import os
import signal
import sys

from reknit._compat import stdlib_internals
from reknit._utils import log, state_files
from reknit._utils.errors import ReknitError
from reknit._utils.formatting import format_count, format_names
from reknit._utils.imports import import_nats_without_websockets
from reknit._utils.prctl import adopt_orphans
from reknit.config import socket_directory
from reknit.config.child_process_env import AGENT, AgentContext, from_env
from reknit.worker.process.environment import choose_threads, foreign_variables

from .forkserver import Forkserver
from .last_will import LastWill
from .output import Console

_SHUTDOWN_TIMEOUT = 2.0


def main() -> None:
    """Run the agent in this process and exit with its exit code."""
    try:
        context = from_env(AGENT, AgentContext)
        code = _run_agent(context)
    except ReknitError as error:
        message = f"reknit agent: {error}"
        if error.hint:
            message += f"\n  {error.hint}"
        print(message, file=sys.stderr)  # noqa: T201
        code = error.exit_code
    sys.stdout.flush()
    sys.stderr.flush()
    # At interpreter exit, multiprocessing would wait forever for a child process that is stuck in
    # the kernel.
    os._exit(code)


def _run_agent(context: AgentContext) -> int:
    os.environ.pop(AGENT, None)
    log.setup("agent", node=context.node)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    console = Console()
    threads = _prepare_environment(context, console)

    adopt_orphans()
    stdlib_internals.set_temp_dir(socket_directory.make())
    forkserver = Forkserver(
        LastWill.create(context.endpoint, context.job, context.node),
        mode=context.mode,
    )
    forkserver.ensure_running()

    import_nats_without_websockets()
    import asyncio

    from reknit import telemetry

    from .app import supervise

    telemetry.setup(
        "reknit-agent", instance=context.node, job=context.job, run=context.run, node=context.node
    )
    try:
        with log.non_blocking():
            return asyncio.run(supervise(context, forkserver, console, threads))
    finally:
        forkserver.stop(_SHUTDOWN_TIMEOUT)
        telemetry.flush()
        console.close(_SHUTDOWN_TIMEOUT)
        state_files.writer.flush(state_files.FLUSH_TIMEOUT)


def _prepare_environment(context: AgentContext, console: Console) -> int:
    """Set up the environment that all workers inherit, and return their number of threads."""
    if context.mode != "ring":
        return _prepare_rank_environment(context)

    foreign = foreign_variables(os.environ)
    for name in foreign:
        del os.environ[name]
    if foreign:
        console.report(
            context.node,
            "removed another launcher's variables from the workers' environment: "
            f"{format_names(foreign, 8)}",
        )

    threads = choose_threads(context.threads, os.environ)
    # The libraries read these variables once, when the forkserver imports them.
    os.environ["OMP_NUM_THREADS"] = str(threads.number)
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Request transparent huge pages, because every step traverses all weights and gradients.
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    count = format_count(threads.number, "intra-op thread")
    console.report(context.node, f"{count} per worker ({threads.reason})")
    return threads.number


def _prepare_rank_environment(context: AgentContext) -> int:
    """Set `OMP_NUM_THREADS` as torchrun does, and return the number of threads per rank."""
    threads = choose_threads(context.threads, os.environ).number
    if context.threads:
        os.environ["OMP_NUM_THREADS"] = str(threads)
    elif context.nproc > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    stop_signals = [signal.Signals(number).name for number in context.ranks.stop_signals]
    os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"] = ",".join(stop_signals)
    return threads
