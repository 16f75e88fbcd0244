"""The entry point of a rank process, which waits for its rank and runs the script like torchrun.

The agent forks the process before the ranks are assigned. It reaches `_start` in one of three ways:

- A plain process waits for the ``Start`` message, and sets variables such as ``RANK`` from it.
- A *standby* first imports the script's packages, with the variables of the rank that it expects.
  It then continues like a plain process.
- If a standby is assigned different variables, its packages may have cached the wrong values. It
  then executes a new interpreter, which enters at `continue_after_exec`.
"""

from __future__ import annotations

import dataclasses
import functools
import io
import json
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

import msgspec

from reknit._compat import flight_recorder
from reknit._utils.non_utf8_text import for_os
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import agent_channel, rank_exit, script_runner
from reknit.worker.process.initial_seed import seed_generators
from reknit.worker.process.preloading import recorder
from reknit.worker.process.preloading.standby import stand_by
from reknit.worker.process.script_runner import WorkerSpec

from . import hang_detection, rank_error
from .progress_reporter import ProgressReporter


def main(
    spec: WorkerSpec,
    stdout: Connection,
    stderr: Connection,
    agent: socket.socket,
    imports_channel: socket.socket | None,
    *,
    no_python: bool,
) -> NoReturn:
    """Wait for the agent's ``Start`` message, run the script, and exit with its exit code.

    Args:
        spec: The script and the context of the run.
        stdout: Pipe to the agent for standard output.
        stderr: Pipe to the agent for standard error.
        agent: The channel to the agent.
        imports_channel: The channel on which the agent learns the script's imports and activates a
            standby, if it uses them.
        no_python: Whether the script is a program to execute directly.
    """
    context = script_runner.set_up_process(spec)
    _restore_default_signal_handlers()
    for connection in (agent, stdout, stderr, imports_channel):
        if connection is not None:
            os.set_inheritable(connection.fileno(), False)
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    _set_up_interpreter()

    recording = None
    if imports_channel is not None:
        recording = _Recording(imports_channel, recorder.loaded_shared_modules())

    if imports_channel is not None and spec.standby is not None:
        start = _become_rank_from_standby(spec, context, agent, imports_channel)
    else:
        start = _wait_for_start(agent)
        _apply_assignment(spec, start)
        os.environ.update(_assigned_variables(start))
    _start(spec, start, agent, recording, no_python=no_python)


def _become_rank_from_standby(
    spec: WorkerSpec, context: WorkerContext, agent: socket.socket, imports_channel: socket.socket
) -> agent_channel.Start:
    """Import the script's packages, wait for a rank, and return the ``Start`` message.

    If the imports are invalid for that rank, this executes a new interpreter and does not return.
    """
    fresh = _Interpreter(dict(os.environ), list(sys.path))
    standby = _run_standby(spec, context, agent, imports_channel)
    os.environ[WORKER] = standby.context

    start = _wait_for_start(agent)
    _apply_assignment(spec, start)
    assigned = _assigned_variables(start)
    if not standby.can_become(assigned):
        environment = {**fresh.environment, WORKER: standby.context, **assigned}
        _reexec_interpreter(
            _Interpreter(environment, fresh.path), spec, start, agent, imports_channel
        )
    os.environ.update(standby.missing_variables(assigned))
    return start


def _apply_assignment(spec: WorkerSpec, start: agent_channel.Start) -> None:
    """Bind this process to the rank's CPUs, and create the rank's log directory."""
    bound_cpus = () if spec.standby is None else spec.standby.cpus
    if start.cpus and start.cpus != bound_cpus:
        os.sched_setaffinity(0, start.cpus)
    _create_log_directory(start.environment)


def _assigned_variables(start: agent_channel.Start) -> dict[str, str]:
    return {name: for_os(value) for name, value in start.environment.items()}


@dataclasses.dataclass(frozen=True, slots=True)
class _ActivatedStandby:
    """A process that has imported packages with the variables of the rank that it expected.

    For example, it expected ``RANK=1``. If it is assigned ``RANK=1 MASTER_PORT=29500``, only the
    port is missing. If it is assigned ``RANK=0``, it needs a new interpreter, unless no package can
    have read the rank.
    """

    context: str  # The worker's context from the activation, as JSON.
    expected: Mapping[str, str]
    may_have_read_variables: bool

    def can_become(self, assigned: Mapping[str, str]) -> bool:
        """Return whether the imported packages are valid for the rank with these variables."""
        if not self.may_have_read_variables:
            return True
        return all(assigned.get(name) == value for name, value in self.expected.items())

    def missing_variables(self, assigned: Mapping[str, str]) -> dict[str, str]:
        """Return the assigned variables that the standby did not set before its imports.

        Setting the remaining variables again would undo any change that a package has made to them.
        """
        return {name: value for name, value in assigned.items() if self.expected.get(name) != value}


def _run_standby(
    spec: WorkerSpec, context: WorkerContext, agent: socket.socket, imports_channel: socket.socket
) -> _ActivatedStandby:
    """Import the script's packages, and become a worker when the agent activates this process."""
    assert spec.standby is not None
    seed_generators(context)
    local_rank = int(spec.standby.environment["LOCAL_RANK"])
    argv = [spec.script, *_arguments(spec, local_rank)]
    directory = script_runner.script_directory(spec.script, module=spec.module)
    activation, may_have_read_variables = stand_by(
        spec.standby, imports_channel, argv=argv, script_directory=directory, until=agent
    )
    script_runner.set_title(spec, context, "worker")
    return _ActivatedStandby(activation.context, spec.standby.environment, may_have_read_variables)


def _set_up_interpreter() -> None:
    """Perform the setup that is needed both after the fork and after an exec."""
    _open_output_streams()
    flight_recorder.enable_flight_recorder()


def _wait_for_start(agent: socket.socket) -> agent_channel.Start:
    """Receive the agent's ``Start`` message, and adopt the standard streams that it carries."""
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
    stdin = os.fdopen(0, encoding=sys.stdout.encoding, errors=sys.stdout.errors, closefd=False)
    _set_standard_stream("stdin", stdin)
    return start


def _create_log_directory(environment: Mapping[str, str]) -> None:
    """Create the directory of this rank's error file.

    The agent leaves this to the rank, because a slow disk must not block the agent's event loop.
    """
    if error_file := environment.get("TORCHELASTIC_ERROR_FILE"):
        # The agent receives errors through its channel, so the rank can train without it.
        with suppress(OSError):
            Path(for_os(error_file)).parent.mkdir(parents=True, exist_ok=True)


@dataclasses.dataclass(frozen=True, slots=True)
class _Recording:
    """Where the script's imports are reported, and which shared modules were inherited."""

    channel: socket.socket
    inherited: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class _Interpreter:
    """The settings of this process before it has imported any of the script's packages."""

    environment: dict[str, str]
    path: list[str]


@dataclasses.dataclass(frozen=True, slots=True)
class _Handover:
    """The arguments that a standby passes to its new interpreter."""

    spec: WorkerSpec
    start: agent_channel.Start
    has_hash_seed: bool  # Whether the script's environment includes PYTHONHASHSEED.

    def encode(self) -> bytes:
        """Serialize as JSON, which unlike msgpack can hold arguments that are not valid UTF-8."""
        fields = dataclasses.asdict(self.spec), msgspec.to_builtins(self.start), self.has_hash_seed
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, data: bytes) -> _Handover:
        """Reverse :meth:`encode`."""
        spec, start, has_hash_seed = json.loads(data)
        spec["args"] = tuple(spec["args"])
        return cls(WorkerSpec(**spec), msgspec.convert(start, agent_channel.Start), has_hash_seed)


def _reexec_interpreter(
    fresh: _Interpreter,
    spec: WorkerSpec,
    start: agent_channel.Start,
    agent: socket.socket,
    imports_channel: socket.socket,
) -> NoReturn:
    """Replace the interpreter of a standby whose packages may have read another rank or size.

    The process keeps its ID, which the job has already published.
    """
    with tempfile.TemporaryFile() as file:
        # The exec releases the liveness lock, and discards the standby's imports.
        plain_spec = dataclasses.replace(spec, liveness_lock=None, standby=None)
        has_hash_seed = "PYTHONHASHSEED" in fresh.environment
        file.write(_Handover(plain_spec, start, has_hash_seed).encode())
        file.seek(0)

        descriptors = file.fileno(), agent.fileno(), imports_channel.fileno()
        for descriptor in descriptors:
            os.set_inheritable(descriptor, True)
        _restore_default_signal_handlers()
        code = (
            f"import sys; sys.path[:] = {fresh.path!a}; import {__name__} as entry; "
            f"entry.continue_after_exec(*{descriptors})"
        )
        # The forkserver also defaults to this hash seed.
        variables = {"PYTHONHASHSEED": "0"} | fresh.environment
        os.execve(sys.executable, [sys.executable, "-c", code], variables)  # noqa: S606


def continue_after_exec(arguments: int, agent: int, imports_channel: int) -> NoReturn:
    """Run the script in the interpreter that :func:`_reexec_interpreter` has started.

    The arguments are file descriptors. This repeats the setup of `main` that an exec discards. The
    session, the CPU affinity and the redirection of the standard streams survive the exec.
    """
    with os.fdopen(arguments, "rb") as file:
        handover = _Handover.decode(file.read())
    spec = handover.spec
    if not handover.has_hash_seed:
        del os.environ["PYTHONHASHSEED"]

    for descriptor in (agent, imports_channel):
        os.set_inheritable(descriptor, False)
    script_runner.set_title(spec, from_env(WORKER, WorkerContext), "worker")
    _set_up_interpreter()
    recording = _Recording(socket.socket(fileno=imports_channel))
    channel = socket.socket(fileno=agent)
    _start(spec, handover.start, channel, recording, no_python=False)


def _start(
    spec: WorkerSpec,
    start: agent_channel.Start,
    agent: socket.socket,
    recording: _Recording | None,
    *,
    no_python: bool,
) -> NoReturn:
    """Run the script here, or execute the program of ``--no-python`` or ``PYTHON_EXEC``."""
    args = _arguments(spec, start.local_rank)
    flags = ["-u", "-m"] if spec.module else ["-u"]
    python_args = [*flags, spec.script, *args]
    python = os.environ.get("PYTHON_EXEC")
    runs_other_program = no_python or bool(python)
    if start.require_hang_detection and runs_other_program:
        hang_detection.fail(
            agent, "reknit cannot observe a program that --no-python or PYTHON_EXEC starts"
        )
    if no_python:
        _execute([spec.script, *args])
    if python:
        _execute([python, *python_args])
    sys.orig_argv = [sys.executable, *python_args]
    pid = os.getpid()
    code = _run_script(spec, args, start, agent, recording)
    if os.getpid() == pid:  # The handlers do not apply to a child that the script has forked.
        rank_exit.run_handlers(code)
    script_runner.exit_interpreter(code)


def _arguments(spec: WorkerSpec, local_rank: int) -> list[str]:
    return [argument.replace("${local_rank}", str(local_rank)) for argument in spec.args]


def _run_script(
    spec: WorkerSpec,
    args: list[str],
    start: agent_channel.Start,
    agent: socket.socket,
    recording: _Recording | None,
) -> int:
    """Run the script, report its progress and exception to the agent, and return its exit code."""
    pid = os.getpid()
    on_unavailable = None
    if start.require_hang_detection:
        on_unavailable = functools.partial(hang_detection.fail, agent)
    collectives = hang_detection.FlightRecorder(agent, on_unavailable)
    reporter = ProgressReporter(agent, collectives, start.stall_after, recorder.finish)
    agent_channel.set_agent(agent)
    # A standby was seeded before its imports, which may draw random numbers.
    if spec.standby is None:
        seed_generators(from_env(WORKER, WorkerContext))
    if start.attach:
        # Only these ranks should pay for the import of wrapt.
        from reknit.worker.integrations.trainers import AutoAttach  # noqa: PLC0415

        AutoAttach().install()
    if recording is not None:
        directory = script_runner.script_directory(spec.script, module=spec.module)
        recorder.start(recording.channel, directory, recording.inherited)

    reporter.start()
    error = script_runner.run(spec.script, args, module=spec.module)
    if os.getpid() == pid:  # A child that the script forked with os.fork() also returns here.
        reporter.stop()
        if error is not None and not isinstance(error, SystemExit):
            with suppress(OSError):
                agent_channel.send(agent, agent_channel.Raised(rank_error.describe(error)))
    if isinstance(error, KeyboardInterrupt) and rank_exit.is_stop_signal_expected():
        # The traceback would only show where `State` waited. The script's excepthook still runs.
        error.__traceback__ = None
    code = script_runner.report(error)
    del error  # Its traceback keeps the script's objects alive, and they must be finalized.
    return code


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
    _set_standard_stream("stdout", stdout)
    _set_standard_stream("stderr", stderr)


def _set_standard_stream(name: str, stream: io.TextIOWrapper) -> None:
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)


def _execute(command: list[str]) -> NoReturn:
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        print(f"failed to execute {command[0]}: {error.strerror}", file=sys.stderr)  # noqa: T201
        os._exit(127)
