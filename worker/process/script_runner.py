"""Runs the user's script in a forked process as ``python script.py`` would.

Both restart mode and ring mode use this module.
"""

from __future__ import annotations

import atexit
import builtins
import ctypes
import hashlib
import importlib.machinery
import importlib.util
import io
import multiprocessing
import os
import pkgutil
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import TYPE_CHECKING, Any, NoReturn

from reknit._compat import stdlib_internals
from reknit._utils import processes, procfs
from reknit._utils.processes import die_with_parent
from reknit.config.child_process_env import WORKER, WorkerContext, worker_context
from reknit.config.sockets import is_outside_tmpdir, restore_socket_directory

if TYPE_CHECKING:
    from .liveness_lock import LivenessLock
    from .preloading.standby import StandbyPlan

_THREAD_TIMEOUT = 1.0  # Seconds to wait at exit for the threads of gloo to become idle.
_CLOCK_OF_FILES = 5  # CLOCK_REALTIME_COARSE, which lags behind `time.time`.

# A rank calls these with the script's exit code, the latest first. Unlike `atexit` handlers, they
# run while threads can still be started.
exit_handlers: list[Callable[[int], None]] = []
# Set once the files that the script's `atexit` handlers write are needed. See `at_exit`.
awaits_exit_handlers = False
_last_handlers = ExitStack()
# A rank calls these with the exception that has ended its script. They need not return.
error_handlers: list[Callable[[BaseException], None]] = []
# Set once a rank has saved its state for a graceful stop.
stop_signal_expected = threading.Event()
# The Unix time in nanoseconds at which the script started. No file that it writes is older.
started = 0


def set_up_process(spec: WorkerSpec) -> WorkerContext:
    """Replace the identity and the state that this process has inherited from the forkserver."""
    os.setsid()
    die_with_parent(os.getppid())
    os.environ[WORKER] = spec.context
    context = worker_context()
    kind = "worker" if spec.standby is None else "standby"
    set_title(spec, context, kind)
    become_main_process()
    _reseed()
    return context


def set_title(spec: WorkerSpec, context: WorkerContext, kind: str) -> None:
    """Name this process as a "worker" or a "standby" in the output of ``ps``."""
    processes.set_title(f"reknit {kind} {context.job}/{spec.worker} {Path(spec.script).name}")


def become_main_process() -> None:
    """Make ``multiprocessing`` treat this forked process as the main process of a program.

    Otherwise the script's default start method would be ``forkserver``, and its child processes
    would be forked by the agent's forkserver and outlive the script.
    """
    multiprocessing.set_start_method(None, force=True)
    stdlib_internals.reset_current_process()
    stdlib_internals.forget_forkserver()
    if is_outside_tmpdir(stdlib_internals.temp_dir()):
        # TMPDIR is unsuitable for sockets, so the script uses the agent's directory.
        with suppress(OSError):
            restore_socket_directory()
    else:
        # As under torchrun, each loader worker creates a directory, even after a cleanup of TMPDIR.
        stdlib_internals.set_temp_dir(None)


def _reseed() -> None:
    """Give preloaded libraries new random seeds, as a new interpreter would.

    Python reseeds ``random`` itself.
    """
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.seed()


def run(script: str, args: Sequence[str], *, module: bool) -> BaseException | None:
    """Run a script as ``__main__``, and return the exception or ``SystemExit`` that ended it.

    Unlike ``runpy``, this leaves the script's module in ``sys.modules``, where exit handlers and
    pickle expect it.

    Args:
        script: Path of a source file, bytecode file, directory or zip file; or a module name.
        args: The script's arguments.
        module: Whether ``script`` is a module name, as with ``python -m``.
    """
    global started  # noqa: PLW0603
    started = time.clock_gettime_ns(_CLOCK_OF_FILES)
    # The first finalizer registers the exit handler of all, which closes the storage's clients.
    weakref.finalize(_last_handlers, lambda: None)
    atexit.register(_last_handlers.close)
    main = ModuleType("__main__")
    vars(main).update(__builtins__=builtins)
    # Later versions evaluate annotations lazily, and this entry would hide them.
    if sys.version_info < (3, 14):
        vars(main).update(__annotations__={})
    sys.modules["__main__"] = main
    sys.modules["__mp_main__"] = main
    sys.argv = [script, *args]

    load = _load_module if module else _load_path
    try:
        sys.path.insert(0, script_directory(script, module=module))
        exec(load(main, script), vars(main))  # noqa: S102
    except BaseException as error:  # noqa: BLE001 - The caller reports it.
        frames = error.__traceback__
        while frames is not None and is_launcher_frame(frames.tb_frame):
            frames = frames.tb_next
        return error.with_traceback(frames)
    return None


def at_exit(handler: Callable[..., object], *args: object) -> None:
    """After the script's last line, register a call for when its threads have ended.

    The call precedes the script's own handlers, which may crash, unless `awaits_exit_handlers`.
    """
    register = _last_handlers.callback if awaits_exit_handlers else atexit.register
    register(handler, *args)


def script_directory(script: str, *, module: bool) -> str:
    """Return the entry that :func:`run` puts at the front of ``sys.path``."""
    if module:
        return str(Path.cwd())
    path = Path(script).absolute()
    if pkgutil.get_importer(str(path)) is not None:  # A directory or a zip file.
        return str(path)
    return str(path.resolve().parent)


def is_launcher_frame(frame: FrameType) -> bool:
    """Return whether a frame belongs to the code that starts the script.

    Tracebacks omit such frames.
    """
    return frame.f_globals is globals()


def report(error: BaseException | None) -> int:
    """Print the exception that ended a script as Python would, and return the exit code."""
    if error is None:
        return 0
    if not isinstance(error, SystemExit):
        sys.excepthook(type(error), error, error.__traceback__)
        return 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF
    print(error.code, file=sys.stderr)  # noqa: T201
    return 1


def exit_interpreter(code: int) -> NoReturn:
    """Exit as the interpreter does at the end of a script."""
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
        if _count_running_threads() <= 1:
            return


def _count_running_threads() -> int:
    threads = procfs.table(procfs.threads(os.getpid()))
    return sum(thread.state == "R" for thread in threads.values())


def _load_path(main: ModuleType, script: str) -> CodeType:
    path = str(Path(script).absolute())
    if (importer := pkgutil.get_importer(path)) is not None:  # A directory or a zip file.
        return _load_spec(
            main, importer.find_spec("__main__"), f"can't find '__main__' module in {path!r}"
        )
    vars(main).update(__file__=path, __cached__=None)
    if path.endswith(".pyc"):
        loader = importlib.machinery.SourcelessFileLoader("__main__", path)
        main.__loader__ = loader
        code = loader.get_code("__main__")
        assert code is not None
        return code
    main.__loader__ = importlib.machinery.SourceFileLoader("__main__", path)
    with io.open_code(path) as file:
        return compile(file.read(), path, "exec", dont_inherit=True)


def _load_module(main: ModuleType, name: str) -> CodeType:
    spec = importlib.util.find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = importlib.util.find_spec(f"{name}.__main__")
    code = _load_spec(main, spec, f"No module named {name}")
    sys.argv[0] = main.__file__ or name
    return code


def _load_spec(
    main: ModuleType, spec: importlib.machinery.ModuleSpec | None, error_message: str
) -> CodeType:
    if spec is None or spec.loader is None:
        raise SystemExit(f"{sys.executable}: {error_message}")
    loader: Any = spec.loader
    code: CodeType | None = loader.get_code(spec.name)
    if code is None:
        raise SystemExit(f"{sys.executable}: {error_message}")

    vars(main).update(
        __file__=spec.origin,
        __cached__=spec.cached,
        __loader__=loader,
        __package__=spec.parent,
        __spec__=spec,
    )
    return code


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """The script to run in a worker process, and the settings of that process."""

    # The worker ID.
    worker: str
    # The `WorkerContext` as JSON, for `REKNIT_WORKER`.
    context: str
    # Path of the script, or a module name.
    script: str
    # The user's arguments, unmodified.
    args: tuple[str, ...]
    # Whether `script` is a module name.
    module: bool
    # Number of intra-op threads.
    threads: int
    # The liveness lock that the worker holds and the agent waits on.
    liveness_lock: LivenessLock | None = None
    # Whether to run at lower CPU priority until the worker is a member.
    low_priority: bool = False
    # If given, the process imports packages and waits for its activation.
    standby: StandbyPlan | None = None


def seed_generators(context: WorkerContext) -> None:
    """With ``--seed`` or ``--ring``, seed Python, NumPy and torch identically in all processes.

    Without a seed, a call such as ``random_split`` would give each ring worker different samples.

    ``--ring`` alone does not import torch just to seed it. The forkserver of ring mode has already
    imported torch, unless ``REKNIT_PRELOAD_MODULES`` omits it, as in tests that do not train.
    """
    # The seed is negative unless `--seed` was given.
    if context.seed >= 0:
        root = f"seed/{context.seed}"
    elif context.mode == "ring" and "torch" in sys.modules:
        # A resumed run needs the seed of the original run, so that it splits the data identically.
        run = context.first_run or context.run
        root = f"{context.job}/{run}"
    else:
        return

    from reknit.worker.device.generators import seed_all  # noqa: PLC0415 - It imports torch.

    digest = hashlib.sha256(root.encode()).digest()
    seed = int.from_bytes(digest[:8]) >> 1  # A nonnegative 64-bit integer.
    seed_all(seed)
