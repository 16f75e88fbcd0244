"""An agent as a process: its environment, its forkserver, its exit code."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from multiprocessing import process

from reknit.config import socket_folder
from reknit.config.child_process_env import AGENT, AgentContext, from_env
from reknit.runtime import log, telemetry
from reknit.runtime.errors import ReknitError
from reknit.runtime.prctl import adopt_orphans
from reknit.runtime.wording import some
from reknit.worker.agent.app import Agent
from reknit.worker.agent.cleanup.last_will import LastWill
from reknit.worker.process.foreign_launcher_env import strays

from .process.forkserver import Forkserver
from .process.intra_op_threads import choose
from .process.nonblocking_console import Display


def main() -> None:
    """Run an agent as this process; does not return."""
    try:
        context = from_env(AGENT, AgentContext)
        code = _run(context)
    except ReknitError as error:
        print(f"reknit agent: {error}" + (f"\n  {error.hint}" if error.hint else ""), file=sys.stderr)  # noqa: T201
        code = error.exit_code
    sys.stdout.flush()
    sys.stderr.flush()
    # multiprocessing would wait for ever, at the interpreter's exit, for a worker that the kernel does not let go
    os._exit(code)


def _run(context: AgentContext) -> int:
    os.environ.pop(AGENT, None)
    log.setup("agent", node=context.node)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    display = Display()
    threads = _prepare_environment(context, display)
    adopt_orphans()
    # multiprocessing's folder, here and in all that is forked from here on
    vars(process.current_process())["_config"]["tempdir"] = socket_folder.make()
    forkserver = Forkserver(
        LastWill.write(context.endpoint, context.job, context.node), preload_torch=context.mode == "ring"
    )
    # from here on it loads torch, while we connect
    forkserver.ensure_running()
    telemetry.setup("reknit-agent", instance=context.node, job=context.job, run=context.run, node=context.node)
    try:
        return asyncio.run(supervise(context, forkserver, display, threads))
    finally:
        forkserver.stop(2.0)
        telemetry.flush()
        display.close(2.0)


def _prepare_environment(context: AgentContext, display: Display) -> int:
    """Make the environment that all workers inherit; return their number of threads."""
    if context.mode != "ring":
        return _prepare_rank_environment(context)
    found = strays(os.environ)
    for name in found:
        del os.environ[name]
    if found:
        display.say(context.node, f"removed from the workers' environment, set by another launcher: {some(found, 8)}")
    threads = choose(context.threads, os.environ)
    # read once by the libraries when the forkserver loads them
    os.environ["OMP_NUM_THREADS"] = str(threads.number)
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # huge pages where the kernel gives them only on request: weights and gradients are gone through in each step
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    display.say(context.node, f"{threads.number} intra-op thread{'s' * (threads.number > 1)} a worker ({threads.why})")
    return threads.number


def _prepare_rank_environment(context: AgentContext) -> int:
    """Set the thread count as torchrun does, and return the count for workers that select ring mode."""
    threads = choose(context.threads, os.environ).number
    if context.threads:
        os.environ["OMP_NUM_THREADS"] = str(threads)
    elif context.nproc - context.spares > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"] = ",".join(signal.Signals(n).name for n in context.ranks.stop_signals)
    return threads


async def supervise(context: AgentContext, forkserver: Forkserver, display: Display, threads: int) -> int:
    """Run an agent until its node's work is done; return its exit code.

    Raises:
        ControlPlaneUnreachable: the broker could not be reached at the start.
        UsageError: another agent of the node's name lives.
    """
    return await Agent(context, forkserver, display, threads).run()
