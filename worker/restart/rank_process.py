"""The entry point of a rank process, which waits to be assigned a rank and then runs the script as torchrun would."""

from __future__ import annotations

import ctypes
import dataclasses
import functools
import io
import os
import signal
import socket
import sys
import time
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import RankError
from reknit.runtime import _torch_compat, process_title
from reknit.runtime.errors import StateError, UsageError
from reknit.runtime.non_utf8_text import for_os
from reknit.runtime.prctl import die_with_parent
from reknit.worker.process import agent_channel, packages_to_preload, script_runner
from reknit.worker.process.failure import is_communication_error
from reknit.worker.process.initial_seed import seed_generators
from reknit.worker.process.script_runner import WorkerSpec

from . import hang_detection
from .progress_reporter import ProgressReporter, process_group_exists

_MAX_TRACEBACK_CHARACTERS = 16_000
_THREAD_TIMEOUT = 1.0


def main(
    order: WorkerSpec,
    stdout: Connection,
    stderr: Connection,
    agent: socket.socket,
    *,
    no_python: bool,
) -> NoReturn:
    """Wait for the agent's ``Start`` message, run the script, and exit with its exit code.

    Args:
        order: The script and the context of the run.
        stdout: Pipe to the agent for standard output.
        stderr: Pipe to the agent for standard error.
        agent: The channel to the agent.
        no_python: Whether the script is a program to execute directly.
    """
    os.setsid()
    die_with_parent(os.getppid())
    _restore_default_signal_handlers()
    os.environ[WORKER] = order.context
    context = from_env(WORKER, WorkerContext)
    process_title.set_title(f"reknit worker {context.job}/{order.worker} {Path(order.script).name}")
    script_runner.become_main_process()
    script_runner.reseed()
    for descriptor in (agent.fileno(), stdout.fileno(), stderr.fileno()):
        os.set_inheritable(descriptor, False)
    try:
        start, descriptors = agent_channel.receive(agent)
    except EOFError:
        os._exit(1)
    assert isinstance(start, agent_channel.Start)
    _open_standard_streams(
        {1: stdout.fileno(), 2: stderr.fileno()} | dict(zip(start.streams, descriptors, strict=True))
    )
    for descriptor in descriptors:
        os.close(descriptor)
    os.environ.update({name: for_os(value) for name, value in start.environment.items()})
    if start.saves_snapshot:
        order = dataclasses.replace(order, script="reknit.worker.state.save_after_failure", args=(), module=True)
    args = [argument.replace("${local_rank}", str(start.local_rank)) for argument in order.args]
    python_args = ["-u", *(["-m"] if order.module else []), order.script, *args]
    python = os.environ.get("PYTHON_EXEC")
    if start.require_hang_detection and (no_python or python):
        hang_detection.fail(agent, "reknit cannot observe a program that --no-python or PYTHON_EXEC starts")
    if no_python:
        _execute([order.script, *args])
    if python:
        _execute([python, *python_args])
    sys.orig_argv = [sys.executable, *python_args]
    _run_script(order, args, start, agent)


def _run_script(order: WorkerSpec, args: list[str], start: agent_channel.Start, agent: socket.socket) -> NoReturn:
    """Run the training script, report its progress and its exception to the agent, and exit."""
    pid, imports_file = os.getpid(), for_os(start.imports_file)
    record = functools.partial(packages_to_preload.save_imports, Path(imports_file)) if imports_file else None
    recorder = hang_detection.FlightRecorder(agent, required=start.require_hang_detection)
    reporter = ProgressReporter(agent, recorder, start.stall_after, record)
    # If this change of the environment were recorded as one by the script, torch could not be preloaded.
    _torch_compat.enable_flight_recorder()
    packages_to_preload.record_baseline()
    if imports_file:
        packages_to_preload.record_import_order(start.environment, process_group_exists)
    agent_channel.set_agent(agent)
    seed_generators(from_env(WORKER, WorkerContext))
    reporter.start()
    error = script_runner.run(order.script, args, module=order.module)
    if os.getpid() == pid:  # A child that the script forked with os.fork() also returns here.
        reporter.stop()
        if error is not None and not isinstance(error, SystemExit):
            with suppress(OSError):
                agent_channel.send(agent, agent_channel.Raised(describe(error)))
    if isinstance(error, KeyboardInterrupt) and agent_channel.planned_stop.is_set():
        error.__traceback__ = None  # It would only show where `State` waited. The script's excepthook still runs.
    code = script_runner.report(error)
    del error  # Its traceback keeps the script's objects alive, and they must be finalized.
    if code == 0 and "torch.distributed" in sys.modules:
        _wait_for_running_threads()
    # Finalize the interpreter: join threads, run exit handlers, and flush files that the script left open.
    # Returning would reach the `os._exit` with which multiprocessing ends its children.
    ctypes.pythonapi.Py_Exit(code)
    raise AssertionError("Py_Exit should have terminated the process, but it returned")


def _wait_for_running_threads() -> None:
    """Release the GIL until all other threads are blocked, for at most `_THREAD_TIMEOUT` seconds.

    A thread of gloo releases the tensors of a collective after the script has continued, and needs the GIL to do so. If
    the interpreter is finalizing by then, the process aborts with "terminate called without an active exception", and a
    completed job would be restarted.
    """
    deadline = time.monotonic() + _THREAD_TIMEOUT
    while time.monotonic() < deadline:
        time.sleep(0.001)
        states = []
        for task in Path("/proc/self/task").iterdir():
            with suppress(OSError):  # The thread has exited.
                states.append((task / "stat").read_bytes().rpartition(b")")[2].split()[0])
        if states.count(b"R") <= 1:
            return


def describe(error: BaseException) -> RankError:
    """Return the description of an exception that the membership service needs to find the root cause."""
    kind = type(error)
    name = (
        kind.__qualname__ if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}.{kind.__qualname__}"
    )
    message = traceback.format_exception_only(error)[0].partition(": ")[2].strip().partition("\n")[0]
    frames = traceback.extract_tb(error.__traceback__)
    quit_debugger = getattr(sys.modules.get("bdb"), "BdbQuit", ())
    return RankError(
        summary=f"{name}: {message[:500]}" if message else name,
        traceback="".join(traceback.format_exception(error))[-_MAX_TRACEBACK_CHARACTERS:],
        origin=f"{name} at {Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else name,
        communication=is_communication_error(error),
        fatal=isinstance(error, (UsageError, StateError, quit_debugger)),
    )


def _restore_default_signal_handlers() -> None:
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _open_standard_streams(descriptors: dict[int, int]) -> None:
    """Replace the standard streams. Output is unbuffered, as with ``python -u``."""
    for number, descriptor in descriptors.items():
        os.dup2(descriptor, number)
    encoding, errors = sys.stdout.encoding, sys.stdout.errors
    stdin = open(0, encoding=encoding, errors=errors, closefd=False)  # noqa: SIM115
    stdout = io.TextIOWrapper(io.FileIO(1, "w", closefd=False), encoding, errors, write_through=True)
    stderr = io.TextIOWrapper(io.FileIO(2, "w", closefd=False), encoding, "backslashreplace", write_through=True)
    for name, stream in (("stdin", stdin), ("stdout", stdout), ("stderr", stderr)):
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _execute(command: list[str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the program would inherit that.
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        print(f"failed to execute {command[0]}: {error.strerror}", file=sys.stderr)  # noqa: T201
        os._exit(127)
