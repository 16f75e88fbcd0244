"""A rank behaves like `python -u script.py`, which is the reference in each test."""

from __future__ import annotations

import subprocess
import sys
import zipapp

import pytest

from harness.sandbox import Sandbox

PROBE = """
import atexit, gzip, logging.handlers, multiprocessing, os, pickle, signal, sys, threading, time

class Result:
    pass

def child(queue):
    queue.put(Result())

def late():
    time.sleep(0.2)
    print("thread finished")

if __name__ == "__main__":
    print(sys.argv, sys.path[0], sys.orig_argv[1:])
    print(__file__, __package__, __spec__ and __spec__.name, sorted(globals()))
    print(multiprocessing.current_process().name, multiprocessing.get_start_method())
    print(len(threading.enumerate()), sys.stdout.write_through)
    for name in "SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGCHLD":
        print(signal.getsignal(signal.Signals[name]))
    print(signal.pthread_sigmask(signal.SIG_BLOCK, []), signal.set_wakeup_fd(-1))
    print("torch" in sys.modules, "numpy" in sys.modules, sys.stdin.read())
    if __spec__ is None or __spec__.name == "probe":
        context = multiprocessing.get_context("spawn")
        queue = context.SimpleQueue()
        context.Process(target=child, args=(queue,)).start()
        print(type(queue.get()) is Result)
    never_closed = open("text", "w")
    never_closed.write("flushed at exit")
    atexit.register(lambda: print("atexit", len(pickle.dumps(Result()))))
    log = logging.getLogger("probe")
    log.addHandler(logging.handlers.MemoryHandler(9, target=logging.StreamHandler(sys.stdout)))
    log.warning("flushed by the exit handler of logging, which the forkserver has imported")
    sys.stdout.write("no newline")
    threading.Thread(target=late).start()
"""


@pytest.mark.parametrize("command", [("probe.py",), ("-m", "probe"), ("package.pyz",)])
def test_script_sees_what_python_gives_it(sandbox: Sandbox, command: tuple[str, ...]) -> None:
    sandbox.script("probe.py", PROBE)
    (sandbox.directory / "package").mkdir()
    sandbox.script("package/__main__.py", PROBE)
    zipapp.create_archive(sandbox.directory / "package")
    arguments = (*command, "--lr", "0.1")
    expected = subprocess.run(
        # The background jobs of a shell ignore SIGINT.
        ["env", "--default-signal=INT", sys.executable, "-u", *arguments],
        cwd=sandbox.directory,
        input="",
        capture_output=True,
        text=True,
        check=True,
    )
    (sandbox.directory / "text").unlink()
    assert sandbox.call("run", *arguments).out == expected.stdout.splitlines()
    assert (sandbox.directory / "text").read_text() == "flushed at exit"


def test_output_is_complete_when_the_reader_is_slow(sandbox: Sandbox) -> None:
    sandbox.script(
        "train.py",
        "for line in range(200_000):\n    print(f'{line:099}')\nopen('printed', 'w').close()",
    )
    slow_reader = f"{sys.executable} -m reknit run train.py 2>/dev/null | (sleep 8; wc -c)"
    counted = subprocess.run(
        ["sh", "-c", slow_reader],
        cwd=sandbox.directory,
        env=sandbox.env,
        capture_output=True,
        check=True,
    )
    assert int(counted.stdout) == 200_000 * 100
