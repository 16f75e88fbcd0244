"""Private and undocumented APIs of the Python standard library that reknit uses.

``pyproject.toml`` limits the version of Python, and ``test_stdlib_internals.py`` checks these APIs
against the running interpreter. The forkserver and every worker import this module, so it imports
only the standard library.
"""

# ruff: noqa: SLF001
# mypy: disable-error-code="attr-defined"

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import atexit
import ctypes
import gc
import multiprocessing
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from multiprocessing import forkserver, process, reduction, resource_tracker, util
from types import FrameType, SimpleNamespace
from typing import Any

# The private class of a main process, captured when the forkserver imports this module.
_MAIN_PROCESS: type = type(multiprocessing.current_process())


# --- multiprocessing ---


def temp_dir() -> str:
    """Return the directory for the sockets of ``multiprocessing``, creating it if necessary."""
    return util.get_temp_dir()


def set_temp_dir(path: str | None) -> None:
    """Set that directory, also for descendants. With None, each process creates its own."""
    process.current_process()._config["tempdir"] = path


def reset_current_process() -> None:
    """Make ``multiprocessing`` treat this process as a main process, but keep its directory."""
    main = _MAIN_PROCESS()
    main._config["tempdir"] = process.current_process()._config.get("tempdir")
    process._current_process = main
    process._parent_process = None


def is_importing_parents_script() -> bool:
    """Return whether ``multiprocessing`` is importing the parent's script in this new process."""
    return getattr(process.current_process(), "_inheriting", False)


def resource_tracker_pid() -> int | None:
    """Return the PID of the resource tracker, or None if this process has not started one."""
    pid: int | None = resource_tracker._resource_tracker._pid
    return pid


def picklable_fd(fd: int) -> Any:
    """Wrap a file descriptor for a starting process, which gets its copy from ``detach()``."""
    return reduction.DupFd(fd)


def register_reducer(kind: type, reduce: Callable[[Any], Any]) -> None:
    """Set the function with which ``multiprocessing`` pickles the instances of a class."""
    reduction.ForkingPickler.register(kind, reduce)


# --- The forkserver ---


def start_forkserver() -> None:
    """Start the forkserver unless it is running, without waiting for its imports."""
    forkserver.ensure_running()


def keep_exit_handlers_in_forks() -> None:
    """Let the children of the forkserver in this process inherit its ``atexit`` handlers.

    Since Python 3.13, a forkserver clears them in each child. A preloaded module is not imported
    again, so the child would lose the handlers of ``logging``, ``weakref`` and torch.
    """
    forkserver.atexit = SimpleNamespace(**vars(atexit) | {"_clear": lambda: None})


def forkserver_pid() -> int | None:
    """Return the PID of the process that :func:`start_forkserver` has started, if any."""
    pid: int | None = forkserver._forkserver._forkserver_pid
    return pid


def forkserver_key() -> bytes:
    """Return the forkserver's authentication key, which is empty before Python 3.14."""
    return getattr(forkserver._forkserver, "_forkserver_authkey", None) or b""


def forkserver_address() -> str:
    """Return the address to which fork requests are sent."""
    address: str = forkserver._forkserver._forkserver_address
    return address


def switch_forkserver(address: str) -> str:
    """Send fork requests to the forkserver at ``address``, and return the previous address."""
    previous = forkserver_address()
    forkserver._forkserver._forkserver_address = address
    return previous


def forget_forkserver() -> None:
    """Disconnect this process from its forkserver, so that it can start a new one."""
    server = forkserver._forkserver
    if server._forkserver_alive_fd is not None:
        os.close(server._forkserver_alive_fd)
    server._forkserver_alive_fd = None
    server._forkserver_address = None
    server._inherited_fds = None
    server._preload_modules = ["__main__"]


def serve_forks(listener: int, alive: int, key: bytes) -> None:
    """Run a forkserver in this process.

    Args:
        listener: The descriptor of a listening Unix socket.
        alive: The forkserver exits when this descriptor reaches EOF.
        key: The result of :func:`forkserver_key` in the process that sends the fork requests.
    """
    options: dict[str, Any] = {}
    if key:
        options["authkey_r"], write_end = os.pipe()
        os.write(write_end, key)
        os.close(write_end)
    forkserver.main(listener, alive, (), **options)


def reserve_exit_code(child: process.BaseProcess) -> None:
    """Stop ``multiprocessing`` from consuming a child's exit status before `read_exit_code`.

    ``Process.start`` polls all earlier children, and the status of a forkserver's child can be read
    only once.
    """
    process._children.discard(child)


def read_exit_code(sentinel: int) -> int:
    """Read the exit status or negated signal number that the forkserver writes to a sentinel.

    Raises:
        EOFError: If the forkserver has exited without writing it. ``Process.exitcode`` would be 255
            in that case.
    """
    return int(forkserver.read_signed(sentinel))


# --- The interpreter ---


def thread_stack(thread_id: int) -> list[tuple[FrameType, int]]:
    """Return a thread's frames and line numbers, innermost first, or [] if it does not exist.

    Python 3.11 can collect garbage while it allocates a frame object. If a finalizer then releases
    the GIL, the other thread can leave the frame, and the interpreter crashes or deadlocks (see
    CPython issue 106883).
    """
    must_pause_collector = sys.version_info < (3, 12) and gc.isenabled()
    if must_pause_collector:
        gc.disable()
    try:
        innermost = sys._current_frames().get(thread_id)
        return list(traceback.walk_stack(innermost)) if innermost is not None else []
    finally:
        if must_pause_collector:
            gc.enable()


def calling_frames() -> Iterator[FrameType]:
    """Return the frames of the current thread, from that of the caller outward."""
    return (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))


def native_fields(value: object) -> bytes:
    """Return an object's C structure without its header. It has a built-in iterator's position."""
    header = object.__basicsize__
    return ctypes.string_at(id(value) + header, type(value).__basicsize__ - header)


def signal_handler(number: int) -> Callable[..., object] | None:
    """Return the Python function that handles a signal, or None if there is none.

    ``signal.getsignal`` is slower, because it raises and catches an exception internally.
    """
    handler = _signal.getsignal(number)
    return handler if callable(handler) else None
