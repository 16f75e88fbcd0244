"""A worker process from its fork to the last line of the user's script: as if `python script args…` had been typed.

The agent's forkserver calls `main`. Whatever the script could see of that is put right first: process group, standard
streams, signals, environment, `sys.argv`, `sys.path`, and multiprocessing's idea that this is somebody's child.
"""

from __future__ import annotations

import atexit
import faulthandler
import gc
import hashlib
import importlib
import io
import multiprocessing
import os
import runpy
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import forkserver, process
from multiprocessing.connection import Connection
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from reknit.core import process_title
from reknit.core.errors import ReknitError
from reknit.core.prctl import die_with_parent
from reknit.core.settings.child_process_env import AGENT, ENDPOINT, WORKER, WorkerContext, from_env
from reknit.worker.joining import cpu_priority
from reknit.worker.process import packages_to_preload, script_snapshot, sigterm
from reknit.worker.process.failure import Interrupted, failure, is_the_scripts, one_line
from reknit.worker.process.liveness_lock import Lifeline, hold_as_worker

from . import current_session

_REPORT_SECONDS = 3.0
_MAIN_PROCESS: type = type(multiprocessing.current_process())
"""What the main process of a program is, as the forkserver sees it that loads this file; the name itself is private."""
_TERMINATED = 128 + signal.SIGTERM


@dataclass(frozen=True, slots=True)
class Order:
    """What to run and how."""

    worker: str  # id
    context: str  # the WorkerContext as JSON, for `REKNIT_WORKER`
    script: str  # path, or module name
    args: tuple[str, ...]  # the user's, untouched
    module: bool  # `script` is a module's name
    threads: int  # intra-op threads
    lifeline: Lifeline | None = None  # to be held for life; the agent waits for it
    behind: bool = False  # stand back until it is a member


def main(order: Order, stdout: Connection, stderr: Connection) -> NoReturn:
    """Run the user's script in this freshly forked process; ends it with the script's exit status."""
    os.setsid()
    die_with_parent(os.getppid())
    if order.behind:
        cpu_priority.begin()
    if order.lifeline is not None:
        with suppress(OSError):  # then our death is noticed a little later
            hold_as_worker(order.lifeline)
    _take_streams(stdout, stderr)
    _take_signals()
    _take_environment(order)
    context = from_env(WORKER, WorkerContext)
    process_title.be(f"reknit worker {context.job}/{order.worker} {Path(order.script).name}")
    _be_the_main_process()
    _take_threads(order.threads)
    _take_chance(context)
    code = _run(order)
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
    bus_thread = importlib.import_module("reknit.core.bus.bus_thread")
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


def _run(order: Order) -> int:
    """Run the script as `__main__` and return its exit status, as the interpreter would."""
    sys.argv = [order.script, *order.args]
    try:
        sys.path.insert(0, str(Path.cwd() if order.module else Path(order.script).resolve().parent))
        _take_sources()
        packages_to_preload.begin()
        if from_env(WORKER, WorkerContext).ring:
            importlib.import_module("reknit.worker.frameworks.substitution").install()
        packages_to_preload.served()
        _as_typed(order)
    except SystemExit as error:
        return _status(error)
    except Interrupted:
        return 0  # the run was stopped, and the script has nothing to do after that
    except BaseException as error:  # noqa: BLE001  # whatever it is, it ended the script and must be told
        error.with_traceback(_users_frames(error.__traceback__))
        sys.excepthook(type(error), error, error.__traceback__)
        sys.stderr.flush()
        if is_the_scripts(error):
            _try_to_report(error)
        return 1
    return 0


def _as_typed(order: Order) -> None:
    if order.module:
        runpy.run_module(order.script, run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(order.script, run_name="__main__")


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


def _users_frames(frames: TracebackType | None) -> TracebackType | None:
    """Drop the frames that only led to the script: this file's and runpy's."""
    first = frames
    while first is not None:
        name = first.tb_frame.f_code.co_filename
        if name != __file__ and "runpy" not in name:
            return first
        first = first.tb_next
    # a SyntaxError has no frame in the script; its text names the line
    return None


def _status(error: SystemExit) -> int:
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF
    print(error.code, file=sys.stderr)  # noqa: T201
    return 1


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


def _take_environment(order: Order) -> None:
    os.environ.pop(AGENT, None)
    os.environ.pop(ENDPOINT, None)
    os.environ[WORKER] = order.context


def _take_threads(number: int) -> None:
    """Set torch's intra-op threads: before the script runs, and so the same in all workers."""
    torch = sys.modules.get("torch")
    # libraries that were loaded under OMP_NUM_THREADS have it right already, and setting it starts a pool at once
    if torch is not None and torch.get_num_threads() != number:
        torch.set_num_threads(number)


def _take_chance(context: WorkerContext) -> None:
    """What a script draws without a seed of its own: the same in all workers of a run, in late ones and after a resume.

    Else an unseeded `random_split` would give each of them other samples to train on, and a resume the test's.
    """
    if "torch" in sys.modules:
        batches = importlib.import_module("reknit.worker.data.batches")
        unseeded = f"{context.job}/{context.first_run or context.run}"
        root = unseeded if context.seed < 0 else f"seed/{context.seed}"
        seed = hashlib.sha256(root.encode()).digest()[:8]
        batches.seed_all(int.from_bytes(seed) >> 1)


def _be_the_main_process() -> None:
    """Let multiprocessing, and who asks it, take this process for the one that was typed.

    Otherwise the script's default start method would be `forkserver`, its logs would say `w0-1` for MainProcess, and a
    forkserver of its own would be the agent's, whose children are not ours and would outlive us.
    """
    multiprocessing.set_start_method(None, force=True)
    main = _MAIN_PROCESS()
    # the agent's folder for sockets: its path is short enough, and it is removed however this process ends
    main._config["tempdir"] = process.current_process()._config.get("tempdir")  # type: ignore[attr-defined]  # noqa: SLF001
    vars(process).update(_current_process=main, _parent_process=None)
    server: Any = vars(forkserver)["_forkserver"]
    if server._forkserver_alive_fd is not None:  # noqa: SLF001
        os.close(server._forkserver_alive_fd)  # noqa: SLF001
    server._forkserver_alive_fd = server._forkserver_address = server._inherited_fds = None  # noqa: SLF001
    server._preload_modules = ["__main__"]  # noqa: SLF001
