"""The life of a rank process, which waits for its rank and runs the script like torchrun.

The agent forks the process before the ranks are assigned. A *standby* uses that time to import the
script's packages, with the variables of the rank that it expects. If it is assigned other
variables, those packages may have cached wrong values, so it executes a new interpreter.
"""

from __future__ import annotations

import dataclasses
import io
import json
import os
import signal
import socket
import sys
import tempfile
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from textwrap import indent
from typing import NoReturn

import msgspec

from reknit._compat import flight_recorder, torch_internals
from reknit._utils import printed_tracebacks
from reknit.config.child_process_env import WORKER, WorkerContext, worker_context
from reknit.worker.process import (
    agent_channel,
    appended_files,
    dry_setup,
    input_record,
    os_exit,
    script_runner,
)
from reknit.worker.process.failure import rank_error
from reknit.worker.process.preloading import recorder
from reknit.worker.process.preloading.standby import stand_by
from reknit.worker.process.script_runner import WorkerSpec

from . import hang_detection
from .progress_reporter import ProgressReporter
from .setup_seeds import SetupSeeds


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

    On ``imports_channel``, the agent learns the script's imports and activates a standby. With
    ``no_python``, the script is a program to execute directly.
    """
    context = script_runner.set_up_process(spec)
    _restore_default_signal_handlers()
    for connection in (agent, stdout, stderr, imports_channel):
        if connection is not None:
            os.set_inheritable(connection.fileno(), False)
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    _set_up_interpreter()
    inherited = recorder.loaded_shared_modules()
    seeds = SetupSeeds()

    if imports_channel is not None and spec.standby is not None:
        start = _wait_as_standby(spec, context, agent, imports_channel)
    else:
        start = _wait_for_start(agent)
        os.environ.update(start.environment)

    if no_python:
        _execute([spec.script, *_arguments(spec, start.local_rank)], start, agent)
    if context.seed < 0:
        seeds.apply(start.seed)
    _run_script(spec, start, agent, imports_channel, inherited)


def _wait_for_start(agent: socket.socket, bound_cpus: tuple[int, ...] = ()) -> agent_channel.Start:
    """Receive the ``Start`` message, and adopt its standard streams, CPUs and log directory."""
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
    if start.cpus and start.cpus != bound_cpus:
        os.sched_setaffinity(0, start.cpus)
    # The agent leaves this to the rank, because a slow disk must not block the agent. It receives
    # errors through its channel, so the rank can train without the directory.
    if error_file := start.environment.get("TORCHELASTIC_ERROR_FILE"):
        with suppress(OSError):
            Path(error_file).parent.mkdir(parents=True, exist_ok=True)
    return start


def _wait_as_standby(
    spec: WorkerSpec, context: WorkerContext, agent: socket.socket, imports_channel: socket.socket
) -> agent_channel.Start:
    """Import the script's packages and wait for a rank. Return only if they are valid for it."""
    assert spec.standby is not None
    expected = spec.standby.environment
    original_environment = dict(os.environ)
    original_path = list(sys.path)
    script_runner.seed_generators(context)  # The imports may draw random numbers.
    activation, may_have_read_variables = stand_by(
        spec.standby,
        imports_channel,
        argv=[spec.script, *_arguments(spec, int(expected["LOCAL_RANK"]))],
        script_directory=script_runner.script_directory(spec.script, module=spec.module),
        until=agent,
    )
    script_runner.set_title(spec, context, "worker")
    start = _wait_for_start(agent, spec.standby.cpus)

    assigned = {WORKER: activation.context} | start.environment
    if may_have_read_variables and expected.items() - assigned.items():
        channels = agent.fileno(), imports_channel.fileno()
        _replace_interpreter(spec, start, original_environment | assigned, original_path, channels)
    # Setting the expected variables again would undo any change that a package has made to them.
    os.environ.update(sorted(assigned.items() - expected.items()))
    return start


def _replace_interpreter(
    spec: WorkerSpec,
    start: agent_channel.Start,
    environment: dict[str, str],
    path: list[str],
    channels: tuple[int, int],
) -> NoReturn:
    """Continue at `continue_after_exec`, with the process ID that the job has already published."""
    with tempfile.TemporaryFile("w+") as file:
        # The exec releases the liveness lock, and discards the standby's imports.
        spec = dataclasses.replace(spec, liveness_lock=None, standby=None)
        # Unlike msgpack, JSON can hold arguments that are not valid UTF-8.
        json.dump(msgspec.to_builtins([spec, start, "PYTHONHASHSEED" in environment]), file)
        file.seek(0)
        descriptors = file.fileno(), *channels
        for descriptor in descriptors:
            os.set_inheritable(descriptor, True)
        _restore_default_signal_handlers()
        code = (
            f"import sys; sys.path[:] = {path!a}; import {__name__} as entry; "
            f"entry.continue_after_exec(*{descriptors})"
        )
        # The forkserver also defaults to this hash seed.
        variables = {"PYTHONHASHSEED": "0"} | environment
        os.execve(sys.executable, [sys.executable, "-c", code], variables)  # noqa: S606


def continue_after_exec(arguments: int, agent: int, imports_channel: int) -> NoReturn:
    """Repeat the setup of `main` that an exec discards. The arguments are file descriptors."""
    with os.fdopen(arguments) as file:
        spec_fields, start_fields, has_hash_seed = json.load(file)
    spec_fields["args"] = tuple(spec_fields["args"])
    spec = WorkerSpec(**spec_fields)
    start = msgspec.convert(start_fields, agent_channel.Start)
    if not has_hash_seed:
        del os.environ["PYTHONHASHSEED"]
    for descriptor in (agent, imports_channel):
        os.set_inheritable(descriptor, False)
    context = worker_context()
    script_runner.set_title(spec, context, "worker")
    _set_up_interpreter()
    if context.seed < 0:
        SetupSeeds().apply(start.seed)
    _run_script(spec, start, socket.socket(fileno=agent), socket.socket(fileno=imports_channel), ())


def _run_script(
    spec: WorkerSpec,
    start: agent_channel.Start,
    agent: socket.socket,
    imports_channel: socket.socket | None,
    inherited: tuple[str, ...],
) -> NoReturn:
    """Run the script, report its progress and its exception to the agent, and exit."""
    args = _arguments(spec, start.local_rank)
    flags = ["-u", "-m"] if spec.module else ["-u"]
    python_args = [*flags, spec.script, *args]
    if python := os.environ.get("PYTHON_EXEC"):
        _execute([python, *python_args], start, agent)
    sys.orig_argv = [sys.executable, *python_args]

    reporter = ProgressReporter(agent, start)
    agent_channel.set_agent(agent)
    if spec.standby is None:
        script_runner.seed_generators(worker_context())
    if start.attach:
        # Only these ranks should pay for the import of wrapt.
        from reknit.worker.process.auto_attach import AutoAttach  # noqa: PLC0415

        AutoAttach().install()
    if imports_channel is not None:
        directory = script_runner.script_directory(spec.script, module=spec.module)
        recorder.start(imports_channel, directory, inherited)
    _observe_inputs(spec, start, args)

    pid = os.getpid()
    stderr = _identify_stderr()
    reporter.start()
    error = script_runner.run(spec.script, args, module=spec.module)
    is_rank = os.getpid() == pid  # A child that the script forked with os.fork() also returns here.

    if is_rank:
        reporter.stop()
        if error is not None:
            _handle_error(error, agent)
    if isinstance(error, KeyboardInterrupt) and script_runner.stop_signal_expected.is_set():
        # The traceback would only show where `State` waited. The script's excepthook still runs.
        error.__traceback__ = None
    # A script that has redirected stderr or set an excepthook decides itself what is printed.
    is_stock = stderr and _identify_stderr() == stderr and torch_internals.has_stock_excepthook()
    if is_stock and start.printed_tracebacks and isinstance(error, Exception | KeyboardInterrupt):
        code = _report_once(error, start)
    else:
        code = script_runner.report(error)
    del error  # Its traceback keeps the script's objects alive, and they must be finalized.
    while is_rank and script_runner.exit_handlers:
        script_runner.exit_handlers.pop()(code)
    if input_record.current and code == 0:
        input_record.current.finish()
    script_runner.exit_interpreter(code)


def _handle_error(error: BaseException, agent: socket.socket) -> None:
    for handler in script_runner.error_handlers:
        handler(error)
    if not isinstance(error, SystemExit):
        agent_channel.notify(agent, agent_channel.Raised(rank_error(error)))


def _observe_inputs(spec: WorkerSpec, start: agent_channel.Start, args: list[str]) -> None:
    context = worker_context()
    if start.environment.get("RANK") == "0":
        os_exit.before_success(input_record.start(context, spec, args).finish)
        input_record.keep_output(start.output_dir, context)
        appended_files.watch(context)
    if context.is_probe:
        dry_setup.install()


def _identify_stderr() -> object:
    with suppress(AttributeError, OSError, ValueError):
        if sys.stderr is sys.__stderr__ and sys.stderr is not None:
            return sys.stderr.write, os.fstat(sys.stderr.fileno()).st_ino
    return None


def _report_once(error: BaseException, start: agent_channel.Start) -> int:
    """Report an exception, but omit its frames if another rank of this node prints the same."""
    record = start.printed_tracebacks
    if printed_tracebacks.add(record, f"claimed: {traceback.format_exception(error)}"):
        code = script_runner.report(error)
        # If this rank is killed before this point, the launcher prints the traceback.
        printed_tracebacks.add(record, rank_error(error).traceback)
        return code
    # The excepthook of torch.distributed adds this prefix.
    rank = start.environment.get("RANK")
    prefix = f"[rank{rank}]: " if rank and sys.excepthook is not sys.__excepthook__ else ""
    with suppress(OSError):
        sys.stderr.write(indent("".join(traceback.format_exception(error, limit=0)), prefix))
    return 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1


def _execute(command: list[str], start: agent_channel.Start, agent: socket.socket) -> NoReturn:
    if start.require_hang_detection:
        hang_detection.fail(
            agent, "reknit cannot observe a program that --no-python or PYTHON_EXEC starts"
        )
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        print(f"failed to execute {command[0]}: {error.strerror}", file=sys.stderr)  # noqa: T201
        os._exit(127)


def _arguments(spec: WorkerSpec, local_rank: int) -> list[str]:
    return [argument.replace("${local_rank}", str(local_rank)) for argument in spec.args]


def _restore_default_signal_handlers() -> None:
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _set_up_interpreter() -> None:
    # Output is unbuffered, as with `python -u`. This precedes all imports, which may keep a stream.
    for name, number, errors in ("stdout", 1, sys.stdout.errors), ("stderr", 2, "backslashreplace"):
        file = io.FileIO(number, "w", closefd=False)
        stream = io.TextIOWrapper(file, sys.stdout.encoding, errors, write_through=True)
        _set_standard_stream(name, stream)
    flight_recorder.enable_flight_recorder()


def _set_standard_stream(name: str, stream: io.TextIOWrapper) -> None:
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)
