"""The life of a ring worker's process, from its fork to its exit.

With ``--ring``, or once the job is known to be in ring mode, the agent's forkserver calls ``main``. Otherwise the
process starts as a rank, and the forkserver passes ``become_ring_worker`` and ``finish`` to it as a ``RingMode``.
"""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import gc
import importlib
import io
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from reknit.config.child_process_env import AGENT, ENDPOINT, WORKER, WorkerContext, from_env
from reknit.runtime import process_title
from reknit.runtime.errors import ReknitError, UsageError
from reknit.runtime.prctl import die_with_parent
from reknit.worker.data.initial_seed import seed_generators
from reknit.worker.process import cpu_priority, packages_to_preload, script_runner, script_snapshot, sigterm
from reknit.worker.process.environment import foreign_variables
from reknit.worker.process.failure import Interrupted, failure, is_the_scripts, one_line
from reknit.worker.process.liveness_lock import hold_as_worker
from reknit.worker.process.script_runner import WorkerSpec

from . import current_session

_REPORT_SECONDS = 3.0
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # Parameters of mallopt(3).
_USE_RESTART_MODE = (
    "restart mode runs any torchrun script: start it without --ring, and without importing reknit.transformers or "
    "reknit.lightning"
)
_TERMINATED = 128 + signal.SIGTERM


def main(order: WorkerSpec, stdout: Connection, stderr: Connection) -> NoReturn:
    """Run the user's script in this freshly forked process; ends it with the script's exit status."""
    os.setsid()
    die_with_parent(os.getppid())
    if order.behind:
        cpu_priority.begin()
    script_runner.become_main_process()
    script_runner.reseed()
    become_ring_worker(order, stdout, stderr)
    context = from_env(WORKER, WorkerContext)
    process_title.be(f"reknit worker {context.job}/{order.worker} {Path(order.script).name}")
    seed_generators(context)
    _take_sources()
    packages_to_preload.begin()
    if context.ring:
        importlib.import_module("reknit.worker.integrations.substitution").install()
    finish(script_runner.run(order.script, order.args, module=order.module), must_join=context.ring)


def become_ring_worker(order: WorkerSpec, stdout: Connection, stderr: Connection) -> None:
    """Set up the streams, signals, environment and threads of a ring worker. Must be called in the main thread."""
    if order.lifeline is not None:
        with suppress(OSError):  # The agent then notices the death of this process a little later.
            hold_as_worker(order.lifeline)
    _take_streams(stdout, stderr)
    _take_signals()
    _take_environment(order)
    _take_threads(order.threads)
    _keep_freed_memory()


def finish(error: BaseException | None, *, must_join: bool = False) -> NoReturn:
    """Report how the script of a ring worker ended, and exit.

    Args:
        error: The exception that ended the script, if any.
        must_join: Whether it is an error if the script never used the ring.
    """
    unused = must_join and not current_session.ever_joined() and not current_session.was_asked_to_leave()
    if unused and (error is None or (isinstance(error, SystemExit) and not error.code)):
        error = UsageError("ring mode was selected, but the script never joined the ring", hint=_USE_RESTART_MODE)
    elif unused and isinstance(error, Exception) and not isinstance(error, ReknitError):
        error.add_note(f"hint: the script has not joined the ring; {_USE_RESTART_MODE}")
    # After an interruption the run was stopped, and the script has nothing left to do.
    code = 0 if isinstance(error, Interrupted) else script_runner.report(error)
    sys.stderr.flush()
    if error is not None and is_the_scripts(error):
        _try_to_report(error)
    _leave(code)


def report_failure(error: BaseException) -> None:
    """Publish `worker.failed` through the session's connection, else through one of its own; gives up after 3 s."""
    context = from_env(WORKER, WorkerContext)
    current = current_session.current()
    if current is not None:
        current.failed(error)  # it may have told it already, when the script left it
        _flush(current)
        return
    event = failure(error, worker=context.worker, incarnation=context.incarnation)
    bus_thread = importlib.import_module("reknit.bus.bus_thread")
    bus = bus_thread.BusThread(context.endpoint, context.worker)
    bus.start()
    try:
        bus.post(context.job, event, id=f"failed/{event.worker}/{event.incarnation}")
    finally:
        bus.close(_REPORT_SECONDS)


def _flush(current: current_session.Live) -> None:
    """Let the session's outbox be sent: this process ends without the interpreter's own last calls."""
    if current.bus is not None:
        current.bus.close(_REPORT_SECONDS)


def _take_sources() -> None:
    """Run what the others run, also if somebody has edited it since."""
    file = from_env(WORKER, WorkerContext).sources
    for name in script_snapshot.use(Path(file)) if file else ():
        text = f"{name} has changed since the run began: this worker runs it as it was"
        print(f"reknit: {text}", file=sys.stderr)  # noqa: T201


def _try_to_report(error: BaseException) -> None:
    """The agent publishes our exit and last lines in any case; that this fails too is worth a line, no more."""
    try:
        report_failure(error)
    except Exception as second:  # noqa: BLE001  # it must not hide the script's own error
        print(f"reknit: the failure could not be reported: {one_line(second)}", file=sys.stderr)  # noqa: T201


def _leave(code: int) -> NoReturn:
    """End as the interpreter does: threads, exit functions, what the script left open, streams."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # we are going already; in an exit function it would only raise
    # What the interpreter calls first: pools are told to end when their work is done, then threads that are no daemons
    # are waited for. To join the threads alone would wait for ever for those of a pool that nobody shuts down.
    _as_at_exit(threading._shutdown)  # type: ignore[attr-defined]  # noqa: SLF001
    current = current_session.current()
    if current is not None:
        # joined without `with`, and never left
        with suppress(ReknitError):
            _flush(current)
    # a forked process never comes to the interpreter's own call of it
    _as_at_exit(atexit._run_exitfuncs)  # noqa: SLF001
    _as_at_exit(_write_out)
    _as_at_exit(gc.collect)  # what else is done when the last user of something goes
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def _write_out() -> None:
    """Write out the files that the script never closed.

    Not by the garbage collector alone: it ends the layers of a file in any order, and what an outer one still holds is
    lost if an inner one goes first. So text first, then compression, then buffers.
    """
    buffers = (io.BufferedWriter, io.BufferedRandom)
    layers: tuple[list[io.IOBase], ...] = ([], [], [])
    for found in gc.get_objects():
        kind = type(found)  # not isinstance: a proxy would be asked, and might begin to load what it stands for
        if issubclass(kind, io.TextIOBase):
            layers[0].append(found)
        elif issubclass(kind, io.BufferedIOBase) and not issubclass(kind, io.BytesIO):
            layers[2 if issubclass(kind, buffers) else 1].append(found)
    for number, layer in enumerate(layers):
        for file in layer:
            with suppress(ValueError):  # taken apart
                if not file.closed:
                    # the end of a compressed file is written by `close` only
                    _as_at_exit(file.close if number == 1 and file.writable() else file.flush)


def _as_at_exit(call: Callable[[], object]) -> None:
    """What goes wrong on the way out is told, and changes neither the exit status nor what follows."""
    try:
        call()
    except BaseException as error:  # noqa: BLE001  # as the interpreter does it
        sys.excepthook(type(error), error, error.__traceback__)


def _take_streams(stdout: Connection, stderr: Connection) -> None:
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    stdout.close()
    stderr.close()
    # through a pipe Python would keep 8 KiB back, and the last lines before a SIGKILL with them
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    # a crash in native code leaves a Python traceback in the log
    faulthandler.enable()


def _take_signals() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher decides what Ctrl-C means
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    sigterm.take(_drain)


def _drain() -> None:
    """SIGTERM: leave at a step boundary if a session runs, else at once; a script that was let go comes to its end."""
    current = current_session.current()
    if current is not None:
        current.drain("SIGTERM")
        return
    if current_session.let_go() or sigterm.scripts():
        return
    current_session.ask_to_leave()
    raise SystemExit(_TERMINATED)


def _take_environment(order: WorkerSpec) -> None:
    os.environ.pop(AGENT, None)
    os.environ.pop(ENDPOINT, None)
    for name in foreign_variables(os.environ):
        del os.environ[name]
    os.environ[WORKER] = order.context


def _take_threads(number: int) -> None:
    """Set torch's intra-op threads: results are only bitwise identical if all workers use the same number."""
    os.environ["OMP_NUM_THREADS"] = str(number)
    torch = sys.modules.get("torch")
    # libraries that were loaded under OMP_NUM_THREADS have it right already, and setting it starts a pool at once
    if torch is not None and torch.get_num_threads() != number:
        torch.set_num_threads(number)


def _keep_freed_memory() -> None:
    """Stop glibc from returning large activations to the kernel after each use, which costs a fifth of a step."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    for variable, parameter, value in (
        ("MALLOC_MMAP_THRESHOLD_", _M_MMAP_THRESHOLD, 32 << 20),
        ("MALLOC_TRIM_THRESHOLD_", _M_TRIM_THRESHOLD, -1),
    ):
        if mallopt is not None and variable not in os.environ:
            mallopt(parameter, value)
