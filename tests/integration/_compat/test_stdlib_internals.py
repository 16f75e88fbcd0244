"""The private APIs of the standard library that reknit uses exist in this Python, and do what
reknit expects.
"""

from __future__ import annotations

import inspect
import itertools
import signal
import subprocess
import sys
import tempfile
import threading
from multiprocessing import Pipe
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._compat import stdlib_internals

# Nearly every allocation of the sampler starts a collection, which releases the GIL as a tensor's
# finalizer does.
SAMPLER = """
import gc, threading, time
from reknit._compat.stdlib_internals import thread_stack

main, stacks = threading.get_ident(), []

def release_gil(phase, info):
    if threading.get_ident() != main:
        time.sleep(0.0005)

def sample():
    for _ in range(400):
        time.sleep(0.001)
        stacks.append([frame.f_code.co_name for frame, _ in thread_stack(main)])

def recurse(depth):
    return recurse(depth - 1) if depth else time.sleep(0.001)

def train():
    while sampler.is_alive():
        recurse(800)
        time.sleep(0.001)

gc.set_threshold(1, 10**9)
gc.callbacks.append(release_gil)
sampler = threading.Thread(target=sample)
sampler.start()
train()
assert len(stacks) == 400 and any("recurse" in stack for stack in stacks)
assert gc.isenabled()
"""
FORKSERVERS = """
import multiprocessing, os, socket, sys
from multiprocessing import forkserver
from reknit._compat import stdlib_internals as compat

class Descriptor:
    def __init__(self, fd):
        self.fd = fd
    def __reduce__(self):
        return Descriptor, (compat.picklable_fd(self.fd),)

def report_parent(pipe):
    os.write(pipe.fd.detach(), str(os.getppid()).encode())
    sys.exit(7)

def parent_of_next_fork():
    read_end, write_end = os.pipe()
    child = multiprocessing.get_context("forkserver").Process(
        target=report_parent, args=(Descriptor(write_end),)
    )
    child.start()
    assert compat.read_exit_code(child.sentinel) == 7
    return int(os.read(read_end, 20))

def serve(listener, alive, key):
    compat.serve_forks(listener.detach(), os.dup(alive.fileno()), key)

def become_main(directory):
    # An assignment to a private attribute would not fail if Python renamed the attribute.
    attributes = set(vars(forkserver._forkserver))
    compat.reset_current_process()
    compat.forget_forkserver()
    assert set(vars(forkserver._forkserver)) == attributes
    assert multiprocessing.current_process().name == "MainProcess"
    assert multiprocessing.parent_process() is None
    assert compat.temp_dir() == directory
    assert parent_of_next_fork() == compat.forkserver_pid() != os.getppid()

if __name__ == "__main__":
    context, directory = multiprocessing.get_context("forkserver"), sys.argv[1]
    compat.set_temp_dir(directory)
    assert compat.forkserver_pid() is compat.resource_tracker_pid() is None
    compat.start_forkserver()
    assert compat.resource_tracker_pid()
    assert bool(compat.forkserver_key()) == (sys.version_info >= (3, 14))
    assert parent_of_next_fork() == compat.forkserver_pid()

    listener = socket.create_server(f"{directory}/second", family=socket.AF_UNIX)
    alive, keep_alive = context.Pipe(duplex=False)
    second = context.Process(
        target=serve, args=(listener, alive, compat.forkserver_key()), daemon=True
    )
    second.start()
    first = compat.switch_forkserver(listener.getsockname())
    assert os.path.dirname(first) == directory
    assert compat.forkserver_address() == listener.getsockname()
    assert parent_of_next_fork() == second.pid
    keep_alive.close()
    second.join()

    compat.switch_forkserver(first)
    child = context.Process(target=become_main, args=(directory,))
    child.start()
    child.join()
    assert child.exitcode == 0
"""


def run_python(*arguments: str | Path) -> str:
    """Run Python until it and all of its descendants have closed their output, and return that
    output.
    """
    result = subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_forkserver_functions(tmp_path: Path) -> None:
    script = tmp_path / "forkservers.py"
    script.write_text(FORKSERVERS)
    # `tmp_path` can be too long for a socket.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        run_python(script, directory)


def test_child_of_a_forkserver_keeps_the_exit_handler_of_a_preloaded_module(tmp_path: Path) -> None:
    (tmp_path / "preloaded.py").write_text("""
import atexit
from reknit._compat.stdlib_internals import keep_exit_handlers_in_forks

keep_exit_handlers_in_forks()
calls = []
atexit.register(calls.append, "handler")
""")
    script = tmp_path / "script.py"
    script.write_text("""
import atexit, multiprocessing, os, sys

def report():
    atexit._run_exitfuncs()
    print(sys.modules["preloaded"].calls, flush=True)

if __name__ == "__main__":
    os.environ["PYTHONPATH"] = sys.path[0]
    multiprocessing.set_forkserver_preload(["preloaded"])
    multiprocessing.get_context("forkserver").Process(target=report).start()
""")
    assert run_python(script) == "['handler']\n"


def test_registered_reducer_applies_to_pipes() -> None:
    class Local: ...

    stdlib_internals.register_reducer(Local, lambda _: (str, ("reduced",)))
    receiver, sender = Pipe(duplex=False)
    with receiver, sender:
        sender.send(Local())
        assert receiver.recv() == "reduced"


def test_thread_stack_starts_with_the_innermost_frame_of_the_thread() -> None:
    _, (caller, _), *_ = stdlib_internals.thread_stack(threading.get_ident())
    assert caller is inspect.currentframe()
    assert stdlib_internals.thread_stack(0) == []


def test_thread_stack_does_not_crash_when_a_collection_releases_the_gil() -> None:
    subprocess.run([sys.executable, "-c", SAMPLER], check=True, timeout=TIMEOUT)


def test_calling_frames_start_with_the_caller() -> None:
    def inner() -> list[str]:
        frames = stdlib_internals.calling_frames()
        return [next(frames).f_code.co_name, next(frames).f_code.co_name]

    assert inner() == ["inner", "test_calling_frames_start_with_the_caller"]


def test_signal_handler_returns_the_installed_handler() -> None:
    def handler(*_: object) -> None: ...

    assert stdlib_internals.signal_handler(signal.SIGUSR2) is None
    previous = signal.signal(signal.SIGUSR2, handler)
    try:
        assert stdlib_internals.signal_handler(signal.SIGUSR2) is handler
    finally:
        signal.signal(signal.SIGUSR2, previous)


@pytest.mark.parametrize("iterator", [itertools.count(), iter(range(9)), iter([0, 0])])
def test_native_fields_change_only_when_an_iterator_advances(iterator) -> None:
    before = stdlib_internals.native_fields(iterator)
    references = [iterator] * 3
    assert stdlib_internals.native_fields(references[0]) == before
    next(iterator)
    assert stdlib_internals.native_fields(iterator) != before


def test_only_a_starting_child_is_importing_its_parents_script(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("""
import multiprocessing
from reknit._compat.stdlib_internals import is_importing_parents_script

def report():
    print(is_importing_parents_script(), flush=True)

report()
if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process(target=report).start()
""")
    printed = subprocess.check_output([sys.executable, script], text=True, timeout=TIMEOUT)
    assert printed.split() == ["False", "True", "False"]
