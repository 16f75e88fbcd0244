"""The lifecycle of a ring mode worker process, from fork to exit."""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import importlib
import io
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from reknit._compat import stdlib_internals
from reknit._utils import process_title
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, StaleGeneration, UsageError
from reknit._utils.prctl import die_with_parent
from reknit.config.child_process_env import AGENT, ENDPOINT, WORKER, WorkerContext, from_env
from reknit.worker.process import (
    cpu_priority,
    current_session,
    device_lease,
    script_runner,
    script_snapshot,
    sigterm,
)
from reknit.worker.process.environment import foreign_variables
from reknit.worker.process.failure import (
    Interrupted,
    Left,
    failure,
    is_script_error,
    is_successful_exit,
    one_line,
)
from reknit.worker.process.initial_seed import seed_generators
from reknit.worker.process.liveness_lock import hold_as_worker
from reknit.worker.process.preloading import recorder
from reknit.worker.process.preloading.standby import stand_by
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.process.script_runner import WorkerSpec

_PUBLISH_TIMEOUT = 3.0
_USE_RESTART_MODE = "restart mode runs any torchrun script: start it without --ring"
_TERMINATED = 128 + signal.SIGTERM

# Parameters and values of mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_NEVER_TRIM = -1
_MAX_MMAP_THRESHOLD = 32 << 20


def main(
    spec: WorkerSpec, stdout: Connection, stderr: Connection, imports: socket.socket | None
) -> NoReturn:
    """Run the user's script in this newly forked process, and exit with the script's status.

    Args:
        spec: The script and the context of the run.
        stdout: Pipe to the agent for standard output.
        stderr: Pipe to the agent for standard error.
        imports: The channel that reports the script's imports to the agent, and on which the agent
            activates a standby. It is None if preloading is turned off.
    """
    os.setsid()
    die_with_parent(os.getppid())
    if spec.low_priority:
        cpu_priority.lower()
    script_runner.become_main_process()
    script_runner.reseed()
    _set_up_process(spec, stdout, stderr)

    context = from_env(WORKER, WorkerContext)
    name = f"{context.job}/{spec.worker} {Path(spec.script).name}"
    role = "worker" if spec.standby is None else "standby"
    process_title.set_title(f"reknit {role} {name}")
    device_lease.hide_other_gpus(context.device)
    seed_generators(context)

    directory = script_runner.script_directory(spec.script, module=spec.module)
    if imports is not None and spec.standby is not None:
        # A standby imports the script's packages, which must see the setup above. It then blocks
        # until the agent needs a worker.
        argv = spec.script, *spec.args
        activation, _ = stand_by(
            spec.standby, imports, argv=argv, script_directory=directory, until=imports
        )
        os.environ[WORKER] = activation.context
        process_title.set_title(f"reknit worker {name}")
        if activation.low_priority:
            cpu_priority.lower()

    device_lease.make_current(context.device)  # This covers the accelerators that cannot be hidden.
    _use_source_snapshot()
    if imports is not None:
        imports.set_inheritable(False)
        recorder.start(imports, directory)
    _finish(script_runner.run(spec.script, spec.args, module=spec.module))


def _set_up_process(spec: WorkerSpec, stdout: Connection, stderr: Connection) -> None:
    """Set up the streams, signals, environment and threads of a ring worker."""
    if spec.liveness_lock is not None:
        with suppress(OSError):  # The agent then notices the death of this process a little later.
            hold_as_worker(spec.liveness_lock)
    _redirect_streams(stdout, stderr)
    _install_signal_handlers()
    _set_environment(spec)
    _set_threads(spec.threads)
    _keep_freed_memory()


def _finish(error: BaseException | None) -> NoReturn:
    """Report the exception that ended the script, if any, and exit.

    It is an error if the script never joined.
    """
    if not current_session.has_joined() and not current_session.was_asked_to_leave():
        error = _explain_missing_join(error)
    code = _print_error_and_get_code(error)
    sys.stderr.flush()
    if error is not None and is_script_error(error):
        _try_to_publish_failure(error)
    _exit_like_interpreter(code)


def _explain_missing_join(error: BaseException | None) -> BaseException:
    """Return the error to report for a script that ended without joining the ring."""
    if error is None or is_successful_exit(error):
        return UsageError(
            "--ring was given, but the script never joined the ring", hint=_USE_RESTART_MODE
        )
    if isinstance(error, Exception) and not isinstance(error, ReknitError):
        error.add_note(f"hint: the script has not joined the ring; {_USE_RESTART_MODE}")
    return error


def _print_error_and_get_code(error: BaseException | None) -> int:
    """Print the script's exception as the interpreter would, and return the exit code."""
    if isinstance(error, Interrupted):
        return 0  # The run was stopped, and the script has nothing left to do.
    if isinstance(error, Left) and not current_session.has_trained():
        # The worker was asked to leave before it trained. Exit code 0 would wrongly indicate that
        # its script ran to the end.
        return _TERMINATED
    code = script_runner.report(error)
    # The worker does not publish these errors, so only the exit code can show that the script is
    # not at fault.
    if isinstance(error, ControlPlaneUnreachable | StaleGeneration):
        return error.exit_code
    return code


def _publish_failure(error: BaseException) -> None:
    """Publish ``worker.failed`` through the session's connection, or a new one.

    This times out after `_PUBLISH_TIMEOUT` seconds.
    """
    context = from_env(WORKER, WorkerContext)
    session = current_session.current()
    if session is not None:
        # This does nothing if the session has already reported the error.
        session.handle_failure(error)
        _flush(session)
        return

    event = failure(error, worker=context.worker, incarnation=context.incarnation)
    bus_thread = importlib.import_module("reknit.bus.bus_thread")
    bus = bus_thread.BusThread(context.endpoint, context.worker)
    bus.start()
    try:
        bus.post(context.job, event, id=f"failed/{event.worker}/{event.incarnation}")
    finally:
        bus.close(_PUBLISH_TIMEOUT)


def _flush(session: current_session.ActiveSession) -> None:
    """Send the session's pending events, because this process skips interpreter finalization."""
    if session.bus is not None:
        session.bus.close(_PUBLISH_TIMEOUT)


def _use_source_snapshot() -> None:
    """Run the same source files as the other workers, even if they were edited during the run."""
    # The context is read again, because the activation of a standby replaces it.
    sources = from_env(WORKER, WorkerContext).sources
    if not sources:
        return
    for name in script_snapshot.activate(Path(sources)):
        print_notice(
            f"{name} has changed since the run started; this worker runs the original version"
        )


def _try_to_publish_failure(error: BaseException) -> None:
    """Publish a failure if possible.

    The agent publishes the exit status and the last output in any case.
    """
    try:
        _publish_failure(error)
    except Exception as publish_error:  # noqa: BLE001 - It must not hide the script's own error.
        print_notice(f"the failure could not be reported: {one_line(publish_error)}")


def _exit_like_interpreter(code: int) -> NoReturn:
    """Run the interpreter's shutdown steps, which a forked process otherwise skips, and exit."""
    # The SIGTERM handler could raise `SystemExit` in the middle of the cleanup below.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # This shuts down thread pools before it joins non-daemon threads. Joining alone would wait
    # forever for a pool that the script has not shut down.
    _run_at_exit(stdlib_internals.shut_down_threads)
    session = current_session.current()
    if session is not None:
        # The script called `join` without a `with` statement.
        with suppress(ReknitError):
            _flush(session)
    _run_at_exit(stdlib_internals.run_exit_functions)
    _run_at_exit(_flush_open_files)
    _run_at_exit(gc.collect)  # This runs the remaining finalizers.
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def _flush_open_files() -> None:
    """Flush the script's open files: first text layers, then compression, then buffers.

    The garbage collector finalizes these layers in any order, and loses the data of an outer layer
    if it closes an inner layer first.
    """
    text_layers = []
    compressors = []
    buffers = []
    for instance in gc.get_objects():
        # `isinstance` would query a proxy, which could start to load its target.
        kind = type(instance)
        if issubclass(kind, io.TextIOBase):
            text_layers.append(instance)
        elif issubclass(kind, io.BufferedWriter | io.BufferedRandom):
            buffers.append(instance)
        elif issubclass(kind, io.BufferedIOBase) and not issubclass(kind, io.BytesIO):
            compressors.append(instance)

    for file in text_layers:
        _flush_file(file)
    for file in compressors:
        _flush_file(file, close=True)  # Only `close` writes the trailer of a compressed file.
    for file in buffers:
        _flush_file(file)


def _flush_file(file: io.IOBase, *, close: bool = False) -> None:
    with suppress(ValueError):  # The file is detached.
        if file.closed:
            return
        if close and file.writable():
            _run_at_exit(file.close)
        else:
            _run_at_exit(file.flush)


def _run_at_exit(call: Callable[[], object]) -> None:
    """Call a cleanup function at exit.

    An exception is printed and otherwise ignored, as ``atexit`` does.
    """
    try:
        call()
    except BaseException as error:  # noqa: BLE001
        sys.excepthook(type(error), error, error.__traceback__)


def _redirect_streams(stdout: Connection, stderr: Connection) -> None:
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    stdout.close()
    stderr.close()
    # On a pipe, Python buffers 8 KiB, so the last lines before a SIGKILL would be lost.
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    # This logs a Python traceback after a crash in native code.
    faulthandler.enable()


def _install_signal_handlers() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The launcher handles Ctrl-C.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    sigterm.install_handler(_drain)


def _drain() -> None:
    """Handle SIGTERM: leave gracefully if a session is open, and otherwise exit.

    The script keeps running if the worker has already left, or if the script handles SIGTERM.
    """
    session = current_session.current()
    if session is not None:
        session.drain("SIGTERM")
        return
    if current_session.has_left() or sigterm.has_script_handler():
        return
    current_session.mark_asked_to_leave()
    raise SystemExit(_TERMINATED)


def _set_environment(spec: WorkerSpec) -> None:
    os.environ.pop(AGENT, None)
    os.environ.pop(ENDPOINT, None)
    for name in foreign_variables(os.environ):
        del os.environ[name]
    os.environ[WORKER] = spec.context


def _set_threads(number: int) -> None:
    """Set torch's intra-op threads. Bitwise identical results need the same number everywhere."""
    os.environ["OMP_NUM_THREADS"] = str(number)
    torch = sys.modules.get("torch")
    # Setting the number starts a thread pool, so skip it if OMP_NUM_THREADS has already set it.
    if torch is not None and torch.get_num_threads() != number:
        torch.set_num_threads(number)


def _keep_freed_memory() -> None:
    """Stop glibc from returning freed memory to the kernel, to avoid page faults in every step."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return
    if "MALLOC_MMAP_THRESHOLD_" not in os.environ:
        mallopt(_M_MMAP_THRESHOLD, _MAX_MMAP_THRESHOLD)
    if "MALLOC_TRIM_THRESHOLD_" not in os.environ:
        mallopt(_M_TRIM_THRESHOLD, _NEVER_TRIM)
