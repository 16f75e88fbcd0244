"""A replacement is forked from a process that has loaded what the script imports, or what of it nobody would notice."""

import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from reknit.events import WorkerStarted
from support.agents import AgentUnderTest, until

Make = Callable[..., AgentUnderTest]

SCRIPT = """
import os, sys, time
from pathlib import Path
there = "heavy" in sys.modules
import heavy, beside
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import packages_to_preload
Path(f"there-{os.getpid()}").write_text(f"{there} {beside.__name__ in heavy.seen} {sys.argv == heavy.argv}")
packages_to_preload.keep(packages_to_preload.beside(from_env(WORKER, WorkerContext).sources))
time.sleep(100)
"""
HEAVY = """
import sys
seen = set(sys.modules)
argv = list(sys.argv)
class Flags:  # as tensorboard's: whatever they are asked, they read the command line, and fail
    def __getattribute__(self, name):
        raise ValueError(name)
flags = Flags()
from . import {}
""".format(", ".join(f"part{i}" for i in range(60)))


def package(folder: Path, name: str, source: str, parts: int = 0) -> Path:
    """Install a package; what to add to the path."""
    place = folder / "site-packages"
    (place / name).mkdir(parents=True)
    (place / name / "__init__.py").write_text(textwrap.dedent(source))
    for number in range(parts):
        (place / name / f"part{number}.py").write_text("")
    return place


def test_the_next_worker_has_them_loaded(make_agent: Make, tmp_path: Path) -> None:
    path = package(tmp_path, "heavy", HEAVY, 60)
    (tmp_path / "beside.py").write_text("")
    one = make_agent(SCRIPT, args=("--x",)).submit()
    one.start({"PYTHONPATH": str(path)})

    def said(started: WorkerStarted) -> str:
        file = tmp_path / f"there-{started.pid}"
        return until(lambda: file.exists() and file.read_text(), str(file))

    def loaded() -> list[psutil.Process]:
        return [p for p in one.descendants() if "has loaded what the script imports" in " ".join(p.cmdline())]

    first = one.started()
    assert said(first) == "False False True"
    server = until(loaded, "the second forkserver")[0]
    until(lambda: server.nice() == 0 and any(c.laddr for c in server.net_connections("unix")), "it has loaded them")
    count, newest = 1, first

    def forked_there() -> bool:
        """The agent may not have heard of it yet when it forks the next worker; then of the one after that."""
        nonlocal count, newest
        os.kill(newest.pid, signal.SIGKILL)
        count += 1
        newest = one.started(count)
        said(newest)
        return psutil.Process(newest.pid).ppid() == server.pid

    until(forked_there, "a worker of the second forkserver")
    assert said(newest) == "True False True"

    # that process is not missed: its workers end with it, and the next one is forked from the first forkserver
    server.kill()
    assert said(one.started(count + 1)).endswith("True")
    one.signal(signal.SIGTERM)
    one.wait()


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("import threading, time; threading.Thread(target=time.sleep, args=(9,), daemon=True).start()", "threads"),
        ("import os; home = os.environ.get('SOME_HOME')", "SOME_HOME, which the script or the launcher sets"),
        ("import os; home = 'SOME_HOME' in os.environ", "SOME_HOME, which the script or the launcher sets"),
        ("import random; x = random.random()", "random numbers"),
        ("try:\n    import utils\nexcept Exception:\n    pass", "utils, which is yours"),
        ("import other", "it imports other"),
        ("import taken", "it imports taken"),
        ("import os; os.environ.setdefault('LIBRARY', '1')", ""),
        ("import pyarrow", ""),  # whose allocator would start a thread
        ("raise RuntimeError", ""),
        ("import sys; sys.exit(3)", ""),
        ("", ""),
    ],
)
def test_what_a_worker_would_notice_is_left_out(tmp_path: Path, source: str, why: str) -> None:
    path = package(tmp_path, "outer", "import pack")
    package(tmp_path, "pack", source)
    package(tmp_path, "other", "")
    package(tmp_path, "taken", "")
    (tmp_path / "utils.py").write_text("")
    program = """
        import os
        from reknit.worker.agent import preloading_forkserver as it
        from reknit.worker.process.packages_to_preload import Imports, digest
        changed = {"SOME_HOME": digest("/x"), "LIBRARY": digest("1")}
        try:
            it.load(Imports(("outer", "pack"), ("utils",), ("taken",), ("a.py",), changed), frozenset({"other"}))
        except it.Unfit as unfit:
            assert {"outer", "pack"} & set(unfit.packages), unfit.packages
            print(unfit.why)
        os._exit(0)
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)],
        env=os.environ | {"PYTHONPATH": f"{path}:{tmp_path}", "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert why in done.stdout
    assert bool(done.stdout) == bool(why)


def test_a_package_that_got_something_of_ours_is_not_loaded_ahead(tmp_path: Path) -> None:
    path = package(tmp_path, "library", "class Trainer: pass")
    package(tmp_path, "builds_on_it", "from reknit.worker.process.failure import Left\nclass Better(Left): pass")
    package(tmp_path, "plain", "import library")
    program = """
        import pathlib, sys
        from reknit.worker.process import packages_to_preload as it
        it.begin()
        import library, builds_on_it, plain
        file = pathlib.Path(sys.argv[1])
        it.keep(file)
        found = it.read(file)
        assert {"library", "plain", "builds_on_it"} <= set(found.modules)
        assert found.taken == ("builds_on_it",), found.taken
    """
    command = [sys.executable, "-c", textwrap.dedent(program), str(tmp_path / "kept")]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(path)}, check=True)
