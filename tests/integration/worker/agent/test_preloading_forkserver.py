"""Tests for forking replacement workers from a process that has preloaded the script's imports, where safe."""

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
import heavy, sibling
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import packages_to_preload
Path(f"there-{os.getpid()}").write_text(f"{there} {sibling.__name__ in heavy.seen} {sys.argv == heavy.argv}")
packages_to_preload.save_imports(packages_to_preload.imports_path(from_env(WORKER, WorkerContext).sources))
time.sleep(100)
"""
HEAVY = """
import sys
seen = set(sys.modules)
argv = list(sys.argv)
class Flags:  # Like TensorBoard's flags, these fail on any attribute access.
    def __getattribute__(self, name):
        raise ValueError(name)
flags = Flags()
from . import {}
""".format(", ".join(f"part{i}" for i in range(60)))


def package(directory: Path, name: str, source: str, parts: int = 0) -> Path:
    """Create a package and return the directory to add to the import path."""
    place = directory / "site-packages"
    (place / name).mkdir(parents=True)
    (place / name / "__init__.py").write_text(textwrap.dedent(source))
    for number in range(parts):
        (place / name / f"part{number}.py").write_text("")
    return place


@pytest.mark.slow
def test_replacement_worker_has_script_imports_preloaded(make_agent: Make, tmp_path: Path) -> None:
    path = package(tmp_path, "heavy", HEAVY, 60)
    (tmp_path / "sibling.py").write_text("")
    agent = make_agent(SCRIPT, args=("--x",)).submit()
    agent.start({"PYTHONPATH": str(path)})

    def result_of(started: WorkerStarted) -> str:
        file = tmp_path / f"there-{started.pid}"
        return until(lambda: file.exists() and file.read_text(), str(file))

    def loaded() -> list[psutil.Process]:
        return [p for p in agent.descendants() if "preloaded the script's imports" in " ".join(p.cmdline())]

    first = agent.started()
    assert result_of(first) == "False False True"
    server = until(loaded, "the second forkserver")[0]
    until(
        lambda: server.nice() == 0 and any(c.laddr for c in server.net_connections("unix")),
        "the second forkserver is ready",
    )
    count, latest = 1, first

    def forked_from_preloader() -> bool:
        """Kill the worker and check its replacement's parent. The agent may not use the new forkserver at once."""
        nonlocal count, latest
        os.kill(latest.pid, signal.SIGKILL)
        count += 1
        latest = agent.started(count)
        result_of(latest)
        return psutil.Process(latest.pid).ppid() == server.pid

    until(forked_from_preloader, "a worker of the second forkserver")
    assert result_of(latest) == "True False True"

    # If the second forkserver dies, its workers exit and the next worker is forked from the first one.
    server.kill()
    assert result_of(agent.started(count + 1)).endswith("True")
    agent.signal(signal.SIGTERM)
    agent.wait()


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("import threading, time; threading.Thread(target=time.sleep, args=(9,), daemon=True).start()", "threads"),
        ("import os; home = os.environ.get('SOME_HOME')", "SOME_HOME, which the script or the launcher sets"),
        ("import os; home = 'SOME_HOME' in os.environ", "SOME_HOME, which the script or the launcher sets"),
        ("import random; x = random.random()", "random numbers"),
        ("try:\n    import utils\nexcept Exception:\n    pass", "utils, one of your own modules"),
        ("import other", "it imports other"),
        ("import importlib.util; importlib.util.find_spec('other')", ""),
        ("import taken", "it imports taken"),
        ("import os; os.environ.setdefault('LIBRARY', '1')", ""),
        ("import pyarrow", ""),  # Its allocator would start a thread.
        ("raise RuntimeError", ""),
        ("import sys; sys.exit(3)", ""),
        ("", ""),
    ],
)
@pytest.mark.slow
def test_package_with_import_side_effects_is_not_preloaded(tmp_path: Path, source: str, why: str) -> None:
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
        except it.NotPreloadable as error:
            assert {"outer", "pack"} & set(error.packages), error.packages
            print(error.why)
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


def test_package_that_imports_reknit_is_not_preloaded(tmp_path: Path) -> None:
    path = package(tmp_path, "library", "class Trainer: pass")
    package(tmp_path, "builds_on_it", "from reknit.worker.process.failure import Left\nclass Better(Left): pass")
    package(tmp_path, "plain", "import library")
    program = """
        import pathlib, sys
        from reknit.worker.process import packages_to_preload as it
        it.record_baseline()
        import library, builds_on_it, plain
        file = pathlib.Path(sys.argv[1])
        it.save_imports(file)
        found = it.read(file)
        assert {"library", "plain", "builds_on_it"} <= set(found.modules)
        assert found.taken == ("builds_on_it",), found.taken
    """
    command = [sys.executable, "-c", textwrap.dedent(program), str(tmp_path / "kept")]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(path)}, check=True)
