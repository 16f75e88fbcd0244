"""A ring worker's process from its fork to its exit, and ``Ring.once``.

The agent imports this module, so it must not import torch.
"""

from __future__ import annotations

import ctypes
import faulthandler
import fcntl
import importlib
import io
import os
import re
import signal
import socket
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, UsageError
from reknit.config.child_process_env import AGENT, ENDPOINT, WORKER, WorkerContext, worker_context
from reknit.worker.device import selection
from reknit.worker.leases import weight_files
from reknit.worker.process import (
    appended_files,
    cpu_priority,
    current_session,
    dry_setup,
    input_record,
    os_exit,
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
from reknit.worker.process.liveness_lock import hold_as_worker
from reknit.worker.process.lock_files import open_lock_file
from reknit.worker.process.preloading import recorder
from reknit.worker.process.preloading.standby import stand_by
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.process.script_runner import WorkerSpec, seed_generators

_PUBLISH_TIMEOUT = 3.0
_USE_RESTART_MODE = (
    "restart mode runs any torchrun script: start it without --ring; to train a Trainer of "
    "transformers in ring mode, add --attach"
)
_RUN_MODULE = (
    "if the command trains in another process, as `trl sft` does, run that one, as in "
    "`-m trl.scripts.sft`"
)
_NEEDS_TORCHRUN = re.compile(
    r"torch[./]distributed|distributed training|\b(RANK|LOCAL_RANK|WORLD_SIZE|MASTER_ADDR)\b"
)
TERMINATED = 128 + signal.SIGTERM

# The arguments of mallopt(3) that stop glibc from returning freed memory to the kernel, which would
# cause page faults in every step: the highest threshold for mmap, and no trimming.
_MALLOC_OPTIONS = {"MALLOC_MMAP_THRESHOLD_": (-3, 32 << 20), "MALLOC_TRIM_THRESHOLD_": (-1, -1)}


def main(
    spec: WorkerSpec,
    stdout: Connection,
    stderr: Connection,
    imports: socket.socket | None,
    terminal: Connection | None,
) -> NoReturn:
    """Run the script in this newly forked process, and exit with its status.

    On ``imports``, the agent learns the script's imports and activates a standby, if it preloads.
    ``terminal`` is the launcher's standard input, if that is a terminal.
    """
    context = script_runner.set_up_process(spec)
    _set_up_worker(spec, stdout, stderr)
    selection.hide_other_gpus(context.device)
    seed_generators(context)
    directory = script_runner.script_directory(spec.script, module=spec.module)
    if imports and spec.standby:
        # A standby imports the script's packages, which must see the setup above.
        argv = spec.script, *spec.args
        activation, _ = stand_by(
            spec.standby, imports, argv=argv, script_directory=directory, until=imports
        )
        os.environ[WORKER] = activation.context
        context = worker_context()
        script_runner.set_title(spec, context, "worker")
        if activation.low_priority:
            cpu_priority.lower()

    selection.make_current(context.device)  # This covers the accelerators that cannot be hidden.
    if context.sources:
        for name in script_snapshot.activate(Path(context.sources)):
            print_notice(
                f"{name} has changed since the run started; this worker runs the original version"
            )
    if terminal:
        os.set_inheritable(terminal.fileno(), False)
        sys.stdin = _TerminalInput(io.FileIO(terminal.fileno(), closefd=False))
    sys.orig_argv = [sys.executable, *(["-m"] if spec.module else []), spec.script, *spec.args]
    if context.attach:
        # Only these workers should pay for the import of wrapt.
        from reknit.worker.process.auto_attach import AutoAttach  # noqa: PLC0415

        AutoAttach().install()
        current_session.history.is_attached = True
    current_session.history.worker_pid = os.getpid()
    if context.attach or "reknit.transformers" in sys.modules:  # A standby may have imported it.
        importlib.import_module("reknit.worker.integrations.ring_setup").install()
    if not context.attach:  # A Trainer has no leases, and the hook slows down calls such as `id()`.
        weight_files.watch()
    if imports:
        imports.set_inheritable(False)
        recorder.start(imports, directory)
    inputs = input_record.start(context, spec, spec.args)
    os_exit.before_success(inputs.finish)
    appended_files.watch(context)
    if context.is_probe:
        dry_setup.install()

    # No variable keeps the exception, whose traceback would prevent the finalization of files.
    code = report_end(script_runner.run(spec.script, spec.args, module=spec.module), context)
    if code == 0 and not current_session.history.has_left:
        inputs.finish()
    script_runner.exit_interpreter(code)


class _TerminalInput(io.TextIOWrapper):
    """Ends the prompt of a debugger before reading, because the agent shows only whole lines."""

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        sys.stdout.write("\n")
        return super().readline(size)


def _set_up_worker(spec: WorkerSpec, stdout: Connection, stderr: Connection) -> None:
    if spec.low_priority:
        cpu_priority.lower()
    if spec.liveness_lock is not None:
        with suppress(OSError):  # The agent then notices the death of this process a little later.
            hold_as_worker(spec.liveness_lock)

    for pipe, stream in ((stdout, sys.stdout), (stderr, sys.stderr)):
        os.dup2(pipe.fileno(), stream.fileno())
        pipe.close()
        # On a pipe, Python buffers 8 KiB, so the last lines before a SIGKILL would be lost.
        stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    # This logs a Python traceback after a crash in native code.
    if sys.version_info < (3, 14):
        faulthandler.enable()
    else:  # The C stack would push that traceback out of the last lines, which the agent reports.
        faulthandler.enable(c_stack=False)

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The launcher handles Ctrl-C.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    sigterm.install_handler(_drain)

    for name in (AGENT, ENDPOINT, *foreign_variables(os.environ)):
        os.environ.pop(name, None)
    # Bitwise identical results need the same number of threads everywhere.
    os.environ["OMP_NUM_THREADS"] = str(spec.threads)
    torch = sys.modules.get("torch")
    if torch and torch.get_num_threads() != spec.threads:  # Setting it starts a thread pool.
        torch.set_num_threads(spec.threads)

    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    for variable, arguments in _MALLOC_OPTIONS.items():
        if mallopt and variable not in os.environ:
            mallopt(*arguments)


def _drain() -> None:
    """Handle SIGTERM. A script that has left the run, or that has a handler, keeps running."""
    if session := current_session.current():
        session.drain("SIGTERM")
    elif not current_session.history.has_left and not sigterm.has_script_handler():
        if current_session.history.is_attached:
            os._exit(TERMINATED)  # As under `python`, no `finally` block saves untrained weights.
        current_session.history.must_leave = True
        raise SystemExit(TERMINATED)


def report_end(error: BaseException | None, context: WorkerContext) -> int:
    """Print and publish the exception that has ended the script, and return the exit code."""
    # The script may have called `join` without a `with` statement.
    script_runner.at_exit(flush_events)
    if isinstance(error, Exception) and (restart := current_session.history.review_error(error)):
        current_session.at_script_end.pop_all()  # The next main process ends the run.
        error = restart
    current_session.at_script_end.__exit__(type(error) if error else None, error, None)
    # `_drain` could interrupt the traceback or the cleanup.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if not current_session.history.has_joined and not current_session.history.must_leave:
        problem, hint = "--ring was given, but the script never joined the ring", _USE_RESTART_MODE
        if context.attach:
            problem = "--ring --attach was given, but no Trainer of transformers has trained"
            # A script may fail while it creates its Trainer.
            has_trainer = "transformers.trainer" in sys.modules and not is_successful_exit(error)
            hint = current_session.restart_mode_hint(has_trainer=has_trainer)
            if "transformers.trainer" not in sys.modules:
                hint = f"{_RUN_MODULE}; otherwise, {hint}"
        if is_successful_exit(error):
            error = UsageError(problem, hint=hint)
        elif isinstance(error, Exception) and _needs_torchrun(error):
            error.add_note(f"hint: the script has not joined the ring; {hint}")
    if error is None or isinstance(error, Interrupted):
        return 0
    if isinstance(error, Left) and not current_session.history.has_trained:
        return TERMINATED  # The code 0 would indicate that the script has run to its end.

    code = script_runner.report(error)
    if isinstance(error, ControlPlaneUnreachable):
        return error.exit_code  # Only the code shows the agent that the script is not at fault.
    if is_script_error(error):
        try:
            _publish_failure(error, context)
        except Exception as cause:  # noqa: BLE001 - The agent still publishes the exit status.
            print_notice(f"the failure could not be reported: {one_line(cause)}")
    return code


def _needs_torchrun(error: Exception) -> bool:
    """Return whether an error concerns torchrun's variables or process group, which rings lack."""
    if isinstance(error, ReknitError):
        return False
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any(map(_NEEDS_TORCHRUN.search, [*traceback.format_exception_only(error), *files]))


def _publish_failure(error: BaseException, context: WorkerContext) -> None:
    if session := current_session.current():
        session.handle_failure(error)  # This does nothing if it has already reported the error.
        flush_events()
        return
    event = failure(error, worker=context.worker, incarnation=context.incarnation)
    bus_thread = importlib.import_module("reknit.bus.bus_thread")
    bus = bus_thread.BusThread(context.endpoint, context.worker)
    bus.start()
    try:
        bus.post(context.job, event, id=f"failed/{event.worker}/{event.incarnation}")
    finally:
        bus.close(_PUBLISH_TIMEOUT)


def flush_events() -> None:
    """Publish the queued events of a process that is about to exit."""
    session = current_session.current()
    if session and session.bus:
        with suppress(ReknitError):
            session.bus.close(_PUBLISH_TIMEOUT)


@contextmanager
def once(name: str, run: str) -> Iterator[bool]:
    """Yield whether this process must run a block, after any other on its machine has tried it."""
    with open_lock_file(f"{run}/{name}") as file:
        # The kernel releases the lock after a SIGKILL. Unlike with `flock`, no fork inherits it.
        fcntl.lockf(file, fcntl.LOCK_EX)
        file.seek(0)
        if not file.read():
            # Random draws in the block must not make this worker differ from its peers.
            with importlib.import_module("reknit.worker.device.generators").preserve_rng():
                yield True
            file.write(b"done")
            return
    yield False
