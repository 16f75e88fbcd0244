"""The entry point of a rank process, which waits to be assigned a rank and then runs the script as torchrun would."""

from __future__ import annotations

import ctypes
import dataclasses
import io
import json
import os
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

import msgspec

from reknit._compat import torch_internals
from reknit._utils import process_title
from reknit._utils.errors import StateError, UsageError
from reknit._utils.non_utf8_text import for_os
from reknit._utils.prctl import die_with_parent
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import RankError
from reknit.worker.process import agent_channel, script_runner
from reknit.worker.process.failure import is_communication_error
from reknit.worker.process.initial_seed import seed_generators
from reknit.worker.process.preloading import recorder
from reknit.worker.process.preloading.standby import stand_by
from reknit.worker.process.script_runner import WorkerSpec

from . import hang_detection
from .progress_reporter import ProgressReporter

_MAX_TRACEBACK_CHARACTERS = 16_000
_THREAD_TIMEOUT = 1.0


def main(
    order: WorkerSpec,
    stdout: Connection,
    stderr: Connection,
    agent: socket.socket,
    imports: socket.socket | None,
    *,
    no_python: bool,
) -> NoReturn:
    """Wait for the agent's ``Start`` message, run the script, and exit with its exit code.

    Args:
        order: The script and the context of the run.
        stdout: Pipe to the agent for standard output.
        stderr: Pipe to the agent for standard error.
        agent: The channel to the agent.
        imports: The channel on which the agent learns the script's imports and activates a standby,
            if it uses them.
        no_python: Whether the script is a program to execute directly.
    """
    os.setsid()
    die_with_parent(os.getppid())
    _restore_default_signal_handlers()
    os.environ[WORKER] = order.context
    context = from_env(WORKER, WorkerContext)
    _set_title(order, context, "worker" if order.standby is None else "standby")
    script_runner.become_main_process()
    script_runner.reseed()
    for connection in (agent, stdout, stderr, imports):
        if connection is not None:
            os.set_inheritable(connection.fileno(), False)
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    _open_output_streams()
    torch_internals.enable_flight_recorder()
    fresh = _Interpreter(dict(os.environ), list(sys.path))
    expected: dict[str, str] = {}
    is_bound = False
    inherited = recorder.loaded_shared_modules()
    if imports is not None and order.standby is not None:
        seed_generators(context)
        argv = [order.script, *_arguments(order, int(order.standby.environment["LOCAL_RANK"]))]
        directory = script_runner.script_directory(order.script, module=order.module)
        activation, is_bound = stand_by(
            order.standby, imports, argv=argv, script_directory=directory, until=agent
        )
        os.environ[WORKER] = fresh.environment[WORKER] = activation.context
        _set_title(order, context, "worker")
        expected = dict(order.standby.environment)
    try:
        start, descriptors = agent_channel.receive(agent)
        # The message can arrive before the signal that it announces.
        if isinstance(start, agent_channel.Terminating):
            os._exit(128 + signal.SIGTERM)
    except EOFError:
        os._exit(1)
    except KeyboardInterrupt:
        # No script has started, so a traceback would show only reknit's frames.
        os._exit(128 + signal.SIGINT)
    assert isinstance(start, agent_channel.Start)
    for number, descriptor in zip(start.streams, descriptors, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin = sys.__stdin__ = open(
        0, encoding=sys.stdout.encoding, errors=sys.stdout.errors, closefd=False
    )  # type: ignore[misc]  # noqa: SIM115
    if start.cpus and (order.standby is None or order.standby.cpus != start.cpus):
        os.sched_setaffinity(0, start.cpus)
    environment = {name: for_os(value) for name, value in start.environment.items()}
    _create_log_directory(start.environment)
    if is_bound and not expected.items() <= environment.items():
        assert imports is not None
        fresh.environment.update(environment)
        _start_afresh(fresh, order, start, agent, imports)
    # An import may have changed one of the variables that a standby already had.
    os.environ.update(environment.items() - expected.items())
    _start(
        order,
        start,
        agent,
        None if imports is None else _Recording(imports, inherited),
        no_python=no_python,
    )


def _create_log_directory(environment: Mapping[str, str]) -> None:
    """Create the directory of this rank's error file.

    The agent does not, because it must not wait for a disk.
    """
    if error_file := environment.get("TORCHELASTIC_ERROR_FILE"):
        # The agent receives errors through its channel, so the rank can train without it.
        with suppress(OSError):
            Path(for_os(error_file)).parent.mkdir(parents=True, exist_ok=True)


@dataclasses.dataclass(frozen=True, slots=True)
class _Recording:
    """Where the script's imports are reported, and the shared modules that this process has inherited."""

    channel: socket.socket
    inherited: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class _Interpreter:
    """The settings of this process before it has imported any of the script's packages."""

    environment: dict[str, str]
    path: list[str]


def _start_afresh(
    fresh: _Interpreter,
    order: WorkerSpec,
    start: agent_channel.Start,
    agent: socket.socket,
    imports: socket.socket,
) -> NoReturn:
    """Replace a standby whose packages may have read another rank or world size with a new interpreter.

    The process keeps its ID, which the job has already published.
    """
    with tempfile.TemporaryFile() as file:
        script = order.worker, order.context, order.script, order.args, order.module, order.threads
        # Unlike msgpack, JSON can hold arguments that are not valid UTF-8.
        file.write(
            json.dumps(
                [script, msgspec.to_builtins(start), "PYTHONHASHSEED" in fresh.environment]
            ).encode()
        )
        file.seek(0)
        descriptors = file.fileno(), agent.fileno(), imports.fileno()
        for descriptor in descriptors:
            os.set_inheritable(descriptor, True)
        _restore_default_signal_handlers()
        code = (
            f"import sys; sys.path[:] = {fresh.path!a}; import {__name__} as it; "
            f"it.continue_afresh{descriptors}"
        )
        # The forkserver was started with that seed.
        variables = {"PYTHONHASHSEED": "0"} | fresh.environment
        os.execve(sys.executable, [sys.executable, "-c", code], variables)  # noqa: S606


def continue_afresh(arguments: int, agent: int, imports: int) -> NoReturn:
    """Run the script in the interpreter that :func:`_start_afresh` has started.

    The arguments are descriptors.
    """
    with os.fdopen(arguments, "rb") as file:
        (worker, context, script, args, module, threads), fields, has_hash_seed = json.load(file)
    order = WorkerSpec(worker, context, script, tuple(args), module, threads)
    start = msgspec.convert(fields, agent_channel.Start)
    if not has_hash_seed:
        del os.environ["PYTHONHASHSEED"]
    for descriptor in (agent, imports):
        os.set_inheritable(descriptor, False)
    _set_title(order, from_env(WORKER, WorkerContext), "worker")
    _open_output_streams()
    torch_internals.enable_flight_recorder()
    _start(
        order,
        start,
        socket.socket(fileno=agent),
        _Recording(socket.socket(fileno=imports)),
        no_python=False,
    )


def _start(
    order: WorkerSpec,
    start: agent_channel.Start,
    agent: socket.socket,
    imports: _Recording | None,
    *,
    no_python: bool,
) -> NoReturn:
    args = _arguments(order, start.local_rank)
    python_args = ["-u", *(["-m"] if order.module else []), order.script, *args]
    python = os.environ.get("PYTHON_EXEC")
    if start.require_hang_detection and (no_python or python):
        hang_detection.fail(
            agent, "reknit cannot observe a program that --no-python or PYTHON_EXEC starts"
        )
    if no_python:
        _execute([order.script, *args])
    if python:
        _execute([python, *python_args])
    sys.orig_argv = [sys.executable, *python_args]
    _run_script(order, args, start, agent, imports)


def _arguments(order: WorkerSpec, local_rank: int) -> list[str]:
    return [argument.replace("${local_rank}", str(local_rank)) for argument in order.args]


def _set_title(order: WorkerSpec, context: WorkerContext, kind: str) -> None:
    process_title.set_title(f"reknit {kind} {context.job}/{order.worker} {Path(order.script).name}")


def _run_script(
    order: WorkerSpec,
    args: list[str],
    start: agent_channel.Start,
    agent: socket.socket,
    imports: _Recording | None,
) -> NoReturn:
    """Run the training script, report its progress and its exception to the agent, and exit."""
    pid = os.getpid()
    flight_recorder = hang_detection.FlightRecorder(agent, required=start.require_hang_detection)
    reporter = ProgressReporter(agent, flight_recorder, start.stall_after, recorder.finish)
    agent_channel.set_agent(agent)
    # A standby has done so before its imports, which may draw random numbers.
    if order.standby is None:
        seed_generators(from_env(WORKER, WorkerContext))
    if imports is not None:
        directory = script_runner.script_directory(order.script, module=order.module)
        recorder.start(imports.channel, directory, imports.inherited)
    reporter.start()
    error = script_runner.run(order.script, args, module=order.module)
    if os.getpid() == pid:  # A child that the script forked with os.fork() also returns here.
        reporter.stop()
        if error is not None and not isinstance(error, SystemExit):
            with suppress(OSError):
                agent_channel.send(agent, agent_channel.Raised(describe(error)))
    if isinstance(error, KeyboardInterrupt) and agent_channel.planned_stop.is_set():
        # It would only show where `State` waited. The script's excepthook still runs.
        error.__traceback__ = None
    code = script_runner.report(error)
    del error  # Its traceback keeps the script's objects alive, and they must be finalized.
    if os.getpid() == pid:
        while agent_channel.exit_handlers:
            agent_channel.exit_handlers.pop()(code)
    if code == 0 and "torch.distributed" in sys.modules:
        _wait_for_running_threads()
    # Finalize the interpreter: join threads, run exit handlers, and flush files that the script
    # left open. Returning would reach the `os._exit` with which multiprocessing ends its children.
    ctypes.pythonapi.Py_Exit(code)
    raise AssertionError("Py_Exit should have terminated the process, but it returned")


def _wait_for_running_threads() -> None:
    """Release the GIL until all other threads are blocked, for at most `_THREAD_TIMEOUT` seconds.

    A thread of gloo releases the tensors of a collective after the script has continued, and needs
    the GIL to do so. If the interpreter is finalizing by then, the process aborts with "terminate
    called without an active exception", and a completed job would be restarted.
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
        kind.__qualname__
        if kind.__module__ in {"builtins", "__main__"}
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    message = (
        traceback.format_exception_only(error)[0].partition(": ")[2].strip().partition("\n")[0]
    )
    frames = traceback.extract_tb(error.__traceback__)
    quit_debugger = getattr(sys.modules.get("bdb"), "BdbQuit", ())
    return RankError(
        summary=f"{name}: {message[:500]}" if message else name,
        traceback="".join(traceback.format_exception(error))[-_MAX_TRACEBACK_CHARACTERS:],
        origin=f"{name} at {Path(frames[-1].filename).name}:{frames[-1].lineno}"
        if frames
        else name,
        communication=is_communication_error(error),
        fatal=isinstance(error, (UsageError, StateError, quit_debugger)),
    )


def _restore_default_signal_handlers() -> None:
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _open_output_streams() -> None:
    """Make output unbuffered, as with ``python -u``.

    This precedes all imports, which may keep the streams.
    """
    encoding = sys.stdout.encoding
    errors = sys.stdout.errors
    stdout = io.TextIOWrapper(
        io.FileIO(1, "w", closefd=False), encoding, errors, write_through=True
    )
    stderr = io.TextIOWrapper(
        io.FileIO(2, "w", closefd=False), encoding, "backslashreplace", write_through=True
    )
    for name, stream in (("stdout", stdout), ("stderr", stderr)):
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _execute(command: list[str]) -> NoReturn:
    # Python ignores them, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        print(f"failed to execute {command[0]}: {error.strerror}", file=sys.stderr)  # noqa: T201
        os._exit(127)
