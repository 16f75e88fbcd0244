"""Tests that a user's script runs in the same environment as with `python script args...`."""

import json
import multiprocessing
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.waiting import until
from reknit.config.child_process_env import WORKER, WorkerContext
from reknit.events import WorkerExited, WorkerFailed, WorkerStarted
from support.agents import AgentUnderTest

Make = Callable[..., AgentUnderTest]


def test_script_environment_matches_plain_python(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent(
        """
        import atexit, json, multiprocessing, os, signal, sys, threading, time
        import sibling  # a module next to the script
        atexit.register(lambda: open("atexit.txt", "w").write("ran"))
        from concurrent.futures import ThreadPoolExecutor
        def late(name="thread.txt"):
            time.sleep(0.2)
            open(name, "w").write("ran")
        threading.Thread(target=late).start()
        pool = ThreadPoolExecutor(2)  # never shut down
        pool.submit(late, "pool.txt")
        left_open = open("open.txt", "w")
        left_open.write("complete")
        def square(x):
            return x * x
        class Big:
            pass
        if __name__ == "__main__":
            import pickle
            pickle.loads(pickle.dumps(Big()))
            with multiprocessing.Pool(2) as pool:
                squares = pool.map(square, [1, 2, 3])
            with multiprocessing.get_context("forkserver").Pool(1) as pool:
                more = pool.map(square, [4])
                server = os.popen("ps -o ppid= -p %d" % pool._pool[0].pid).read().strip()
                server = os.popen("ps -o ppid= -p %s" % server).read().strip()
            gone = "RANK WORLD_SIZE MASTER_ADDR LOCAL_RANK SLURM_PROCID".split()
            gone += ["REKNIT_AGENT", "REKNIT_ENDPOINT"]
            json.dump({
                "argv": sys.argv, "path": sys.path[0], "cwd": os.getcwd(),
                "stray": [n for n in gone if n in os.environ],
                "job_id": os.environ.get("SLURM_JOB_ID"), "worker": os.environ["REKNIT_WORKER"],
                "omp": os.environ["OMP_NUM_THREADS"], "method": multiprocessing.get_start_method(),
                "process": multiprocessing.current_process().name,
                "parent": str(multiprocessing.parent_process()),
                "squares": squares + more, "server_is_mine": server == str(os.getpid()),
                "leader": os.getsid(0) == os.getpgid(0) == os.getpid(), "stdin": sys.stdin.read(),
                "int": signal.getsignal(signal.SIGINT) == signal.SIG_IGN, "file": __file__,
                "hup": signal.getsignal(signal.SIGHUP) == signal.SIG_IGN, "sibling": sibling.x,
            }, open("seen.json", "w"))
        """,
        args=("--nodes", "3", "--", "--x", "-v", ""),
    ).submit()
    (tmp_path / "sibling.py").write_text("x = 5")
    # The agent and the forkserver must not import these modules from the working directory.
    for name in ("ssl", "nats", "reknit", "msgspec", "uuid"):
        (tmp_path / f"{name}.py").write_text("raise ImportError('shadowed')")
    strays = {
        "RANK": "7",
        "WORLD_SIZE": "99",
        "MASTER_ADDR": "10.9.9.9",
        "SLURM_PROCID": "5",
        "LOCAL_RANK": "3",
    }
    agent.start(strays | {"SLURM_JOB_ID": "4711", "OMP_NUM_THREADS": "3"})
    code = agent.wait()
    assert code == 0, agent.output()
    seen: dict[str, Any] = json.loads((tmp_path / "seen.json").read_text())
    context = json.loads(seen.pop("worker"))
    assert context["worker"] == "w0-0"
    assert seen == {
        "argv": [str(agent.script), "--nodes", "3", "--", "--x", "-v", ""],
        "path": str(tmp_path),
        "cwd": str(tmp_path),
        "stray": [],
        "job_id": "4711",
        "omp": "3",
        "method": multiprocessing.get_all_start_methods()[0],  # the interpreter's default
        "process": "MainProcess",
        "parent": "None",
        "squares": [1, 4, 9, 16],
        "server_is_mine": True,
        "leader": True,
        "stdin": "",
        "int": True,
        "hup": True,
        "file": str(agent.script),
        "sibling": 5,
    }
    assert (tmp_path / "atexit.txt").exists()
    assert (tmp_path / "thread.txt").exists()
    assert (tmp_path / "pool.txt").exists()
    assert (tmp_path / "open.txt").read_text() == "complete"
    output = agent.output()
    assert output.count("removed another launcher's variables") == 1
    assert "LOCAL_RANK, MASTER_ADDR, RANK, SLURM_PROCID, WORLD_SIZE" in output
    assert "3 intra-op threads per worker (OMP_NUM_THREADS)" in output


def test_script_can_be_run_as_module(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent("", script="pack.train", module=True, args=("-x",)).submit()
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack" / "other.py").write_text("y = 6")
    (tmp_path / "pack" / "train.py").write_text(
        "import sys\nfrom .other import y\nprint('got', y, __name__, __package__, sys.argv, "
        "sys.path[0])"
    )
    agent.start()
    assert agent.wait() == 0, agent.output()
    file = tmp_path / "pack" / "train.py"
    assert f"[w0-0] got 6 __main__ pack ['{file}', '-x'] {tmp_path}\n" in agent.output()


@pytest.mark.parametrize(
    ("script", "code", "text", "failed"),
    [
        ("def f():\n    raise ValueError('boom')\nf()", 1, "ValueError: boom", "ValueError: boom"),
        ("def f(:\n    pass", 1, "SyntaxError: invalid syntax", "SyntaxError: invalid syntax"),
        (
            "import argparse\nargparse.ArgumentParser().parse_args(['--no'])",
            2,
            "unrecognized arguments: --no",
            None,
        ),
        (None, 1, "No such file or directory", "FileNotFoundError"),
        ("raise SystemExit('no data')", 1, "no data", None),
        ("import os\nos._exit(7)", 7, "", None),
        ("raise KeyboardInterrupt", 130, "KeyboardInterrupt", "KeyboardInterrupt"),
    ],
    ids=["raises", "syntax", "argparse", "missing", "exit text", "exit", "keyboard"],
)
@pytest.mark.slow
def test_startup_failure_is_reported(
    make_agent: Make, script: str | None, code: int, text: str, failed: str | None
) -> None:
    agent = make_agent(script or "").submit()
    if script is None:
        agent.script.unlink()
    agent.start()
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected) == (code, False)
    assert text in exited.stderr_tail
    assert "multiprocessing" not in exited.stderr_tail
    assert "runpy" not in exited.stderr_tail or script is None
    if failed is None:
        assert agent.events(WorkerFailed) == []
    else:
        reported = agent.event(WorkerFailed)
        assert reported.error.startswith(failed)
        assert (reported.worker, reported.incarnation) == (exited.worker, exited.incarnation)
        assert text in reported.traceback
    agent.finished("failed", "the script failed", "w0-0")
    assert agent.wait() == 1
    assert len(agent.events(WorkerStarted)) == 1
    last = agent.output().rstrip().splitlines()[-1]
    assert f"exited with code {code}" in last
    assert text in (last if failed else agent.output())


def test_traceback_starts_with_user_frames(make_agent: Make) -> None:
    agent = make_agent("def f():\n    raise ValueError('boom')\n\nf()\n").submit().start()
    lines = agent.event(WorkerExited).stderr_tail.splitlines()
    assert lines[0] == "Traceback (most recent call last):"
    assert lines[1] == f'  File "{agent.script}", line 4, in <module>'
    assert agent.event(WorkerFailed).traceback.splitlines()[1] == lines[1]


def test_failure_is_reported_through_current_session(make_agent: Make, tmp_path: Path) -> None:
    """If a session exists, it reports the failure, because it knows the current step."""
    agent = make_agent(
        """
        from reknit.worker.process import current_session
        class Current:
            bus = None
            def handle_failure(self, error):
                open("reported.txt", "w").write(repr(error))
        current_session.set_current(Current())
        raise ValueError("boom")
        """
    ).submit()
    agent.start()
    agent.event(WorkerExited)
    assert agent.events(WorkerFailed) == []
    assert (tmp_path / "reported.txt").read_text() == "ValueError('boom')"


def test_rejection_by_job_is_not_reported_as_script_failure(make_agent: Make) -> None:
    agent = make_agent(
        "from reknit._utils.errors import RefusedByJob\nraise RefusedByJob('seed is 1, the job "
        "has 0')"
    ).submit()
    agent.start()
    assert "seed is 1" in agent.event(WorkerExited).stderr_tail
    assert agent.events(WorkerFailed) == []


@pytest.mark.slow
def test_torch_is_preloaded_without_background_threads(make_agent: Make) -> None:
    agent = make_agent(
        """
        import sys
        warm = "torch" in sys.modules and "numpy" in sys.modules
        import os, numpy, torch
        tasks = len(os.listdir("/proc/self/task"))
        print("tasks", tasks, "warm", warm, "threads", torch.get_num_threads())
        print("drawn", numpy.random.randint(1 << 60))
        """,
        nproc=2,
        threads=2,
    ).submit()
    from reknit.worker.agent.preload import RING_MODULES

    agent.start({"REKNIT_PRELOAD_MODULES": ",".join(RING_MODULES)})
    # Importing torch is slow when tests run in parallel.
    assert agent.wait(100.0) == 0, agent.output()
    reported = agent.output()
    assert reported.count("tasks 1 warm True threads 2") == 2, reported
    assert "running in the forkserver" not in reported
    assert "failed to preload" not in reported
    assert "2 intra-op threads per worker (set by --threads)" in reported
    drawn = {line.split()[-1] for line in reported.splitlines() if "drawn" in line}
    assert len(drawn) == 1, "unseeded random numbers must be identical in all workers"


def test_script_output_is_captured(make_agent: Make) -> None:
    agent = make_agent(
        r"""
        import os, sys
        for i in range(100):
            print("line", i, file=sys.stderr)
        print("out", flush=True)
        sys.stderr.write("10%\r20%\rno end")
        sys.stderr.flush()
        os.write(2, b"\xff not utf-8")
        os.kill(os.getpid(), 11)
        """
    ).submit()
    agent.start()
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.signal) == (-signal.SIGSEGV, "SIGSEGV")
    tail = exited.stderr_tail.splitlines()
    assert len(tail) == 40
    assert "Fatal Python error: Segmentation fault" in exited.stderr_tail
    assert "20%" not in tail  # The next text has overwritten it.
    assert "no end" in exited.stderr_tail
    assert "[w0-0] out\n" in agent.out.read_text()
    until(lambda: "Segmentation fault" in agent.log(), "the end of the log")
    log = (agent.directory / "logs" / "w0-0.log").read_bytes()
    assert b"line 0\n" in log
    # stdout and stderr are separate pipes, so their output can interleave.
    assert b"10%\r20%\rno end\xff not utf-8" in log.replace(b"out\n", b"")
    assert exited.log == str(agent.directory / "logs" / "w0-0.log")


def test_worker_context_is_passed_in_environment(make_agent: Make) -> None:
    agent = make_agent(
        "import os; print('context', os.environ['REKNIT_WORKER'])",
        secret="s",
        slots=4,
        checkpoint_dir="/c",
        host="127.0.0.1",
    ).submit()
    agent.start()
    assert agent.wait() == 0
    import msgspec

    line = next(line for line in agent.output().splitlines() if "context" in line)
    context = msgspec.json.decode(line.split("context ")[1], type=WorkerContext)
    started = agent.started()
    assert Path(context.sources).is_absolute(), (
        "the path must be in the agent's temporary directory"
    )
    assert context.asked_at > 0, "the time of the spawn request must be set"
    assert len(context.memory) == 2, "there must be two snapshot files"
    assert msgspec.structs.replace(context, sources="", asked_at=0, memory=()) == WorkerContext(
        endpoint=agent.endpoint,
        job=agent.job,
        run="run1",
        node="w0",
        worker="w0-0",
        incarnation=started.incarnation,
        secret="s",
        slots=4,
        grace=agent.context.grace,
        checkpoint_dir="/c",
    )
    assert WORKER == "REKNIT_WORKER"


TORCH_WITH_FOUR_GPUS = """
import os
from types import SimpleNamespace

def device_count():
    return len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))

version = SimpleNamespace(hip=None, xpu=None)
accelerator = cuda = SimpleNamespace(
    device_count=device_count,
    is_available=lambda: True,
    init=lambda: None,
    is_initialized=lambda: False
)
"""


@pytest.mark.slow
def test_ring_worker_sees_only_its_own_gpu(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent(
        """
        import json, os
        import torch  # This script does not use cuda:0.
        worker = json.loads(os.environ["REKNIT_WORKER"])["worker"]
        with open(worker + ".gpu", "w") as file:
            file.write(os.environ["CUDA_VISIBLE_DEVICES"])
        """,
        nproc=3,
    ).submit()
    (tmp_path / "torch.py").write_text(TORCH_WITH_FOUR_GPUS)
    agent.start({"CUDA_VISIBLE_DEVICES": "4,5,6,7"})
    assert agent.wait() == 0, agent.output()
    assert [(tmp_path / f"w0-{index}.gpu").read_text() for index in range(3)] == ["4", "5", "6"]
