from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from harness.waiting import TIMEOUT, until
from reknit._utils import state_files
from reknit.deploy.process_supervisor import (
    Notice,
    ProcessSupervisor,
    Program,
)
from support.agents import alive


@pytest.fixture(autouse=True)
def _fewer_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reknit.deploy.process_supervisor._MAX_FAILURES", 3)


def python(name: str, source: str, **more: object) -> Program:
    return Program(name, (sys.executable, "-c", source), **more)  # type: ignore[arg-type]


async def wait_until(condition: object, what: str) -> None:
    await asyncio.to_thread(until, condition, what)  # type: ignore[arg-type]


async def test_killed_process_is_restarted_and_stop_ends_it() -> None:
    notices: list[Notice] = []
    others = psutil.Process().children()  # Earlier tests may have started a shared broker.
    supervisor = ProcessSupervisor(notices.append)
    await supervisor.start(python("p", "import time; time.sleep(1000)"))
    os.kill(notices[0].pid, signal.SIGKILL)
    await wait_until(lambda: len(notices) == 3, "the process to be restarted")
    assert [mark.what for mark in supervisor.process_ids] == ["p"]
    await supervisor.stop(TIMEOUT)
    assert [n.kind for n in notices] == ["started", "died", "started", "ended"]
    assert "SIGKILL" in str(notices[1])
    assert set(psutil.Process().children()) <= set(others)


async def test_crash_loop_is_abandoned_and_reports_last_output(tmp_path: Path) -> None:
    notices: list[Notice] = []
    supervisor = ProcessSupervisor(notices.append)
    await supervisor.start(python("p", "raise SystemExit('no such thing')", log=tmp_path / "log"))
    assert await supervisor.wait("p") == 1
    assert [n.kind for n in notices].count("died") == 2
    assert notices[-1].kind == "given up"
    assert "no such thing" in str(notices[-1])
    await supervisor.stop(1.0)


async def test_expected_exit_is_not_restarted() -> None:
    notices: list[Notice] = []
    supervisor = ProcessSupervisor(notices.append)

    async def final(code: int) -> bool:
        return code == 3

    await supervisor.start(python("p", "raise SystemExit(3)"), final)
    assert await supervisor.wait("p") == 3
    assert [n.kind for n in notices] == ["started", "ended"]


async def test_output_is_captured_including_long_and_unterminated_lines() -> None:
    output: list[tuple[bool, str]] = []
    supervisor = ProcessSupervisor(
        lambda _: None, lambda _name, error, lines: output.extend((error, line) for line in lines)
    )

    async def final(_code: int) -> bool:
        return True

    source = (
        "import sys; print('a'); print('b' * 300_000); print('err', file=sys.stderr); "
        "print('end', end='')"
    )
    await supervisor.start(python("p", source), final)
    await supervisor.wait("p")
    out = [line for error, line in output if not error]
    assert out[0] == "a"
    assert "".join(out[1:-1]) == "b" * 300_000
    assert out[-1].endswith("end")
    assert (True, "err") in output


async def test_stop_escalates_to_sigkill() -> None:
    supervisor = ProcessSupervisor(lambda _: None, lambda _n, _e, lines: ready.extend(lines))
    ready: list[str] = []
    ignores_sigterm = (
        "import signal, time; signal.signal(15, signal.SIG_IGN); print('r', flush=True); "
        "time.sleep(1000)"
    )
    await supervisor.start(python("stubborn", ignores_sigterm))
    await supervisor.start(
        python("frozen", "import time; print('r', flush=True); time.sleep(1000)")
    )
    await wait_until(lambda: len(ready) == 2, "both processes to start")
    supervisor.signal("frozen", signal.SIGSTOP)
    pids = [mark.pid for mark in supervisor.process_ids]
    await supervisor.stop(0.2)
    assert not any(alive(pid) for pid in pids)


async def test_kill_terminates_process_group() -> None:
    output: list[str] = []
    supervisor = ProcessSupervisor(lambda _: None, lambda _n, _e, lines: output.extend(lines))
    source = (
        "import subprocess, time; print(subprocess.Popen(['sleep', '1000']).pid, flush=True); "
        "time.sleep(1000)"
    )
    await supervisor.start(python("p", source))
    await wait_until(lambda: output, "grandchild")
    supervisor.kill()
    await asyncio.wait_for(supervisor.wait("p"), TIMEOUT)
    await wait_until(lambda: not alive(int(output[0])), "the grandchild to exit")


PARENT = """
import asyncio, sys
from reknit.deploy.process_supervisor import ProcessSupervisor, Program
async def main():
    supervisor = ProcessSupervisor(lambda n: print(n.pid, flush=True))
    await supervisor.start(Program("p", (sys.executable, "-c", "import time; time.sleep(1000)")))
    await asyncio.sleep(1000)
asyncio.run(main())
"""


def test_children_die_with_their_parent() -> None:
    parent = subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    child = int(parent.stdout.readline())
    until(
        lambda: "sleep(1000)" in " ".join(psutil.Process(child).cmdline()[-1:]),
        "the child is the program",
    )
    parent.kill()
    parent.communicate()
    until(lambda: not alive(child), "the child is gone")


SWEEPER = """
import subprocess, sys, time
from reknit._utils import processes
processes.adopt_orphans()
# Start a child that leaves an orphan in its own session, which has children of its own.
command = ["setsid", "sh", "-c", "sleep 99 & sleep 99"]
source = f"from subprocess import DEVNULL, Popen; Popen({command}, stdout=DEVNULL, stderr=DEVNULL)"
subprocess.run([sys.executable, "-c", source], check=True)
import psutil
deadline = time.monotonic() + 30
while len(psutil.Process().children(recursive=True)) < 3 and time.monotonic() < deadline:
    time.sleep(0.01)
before = [p.pid for p in psutil.Process().children(recursive=True)]
left = processes.kill_descendants(20.0)
print(left, len(before), [p.pid for p in psutil.Process().children(recursive=True)], flush=True)
"""


def test_sweep_finds_orphans_in_sessions_of_their_own() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SWEEPER], capture_output=True, text=True, timeout=90, check=True
    )
    assert done.stdout.split("\n")[0] == "[] 3 []", done.stdout


def test_sweep_without_children_does_nothing() -> None:
    code = "from reknit._utils.processes import kill_descendants as k; assert k(0.1) == []"
    subprocess.run([sys.executable, "-c", code], check=True)


async def test_exit_is_noticed_when_grandchild_holds_the_pipes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("reknit.deploy.process_supervisor._PIPE_CLOSE_TIMEOUT", 0.0)
    monkeypatch.setattr("reknit.deploy.process_supervisor._MAX_FAILURES", 1)
    notices: list[Notice] = []
    supervisor = ProcessSupervisor(notices.append)
    await supervisor.start(Program("p", ("/bin/sh", "-c", "sleep 1000 & exit 3")))
    try:
        await wait_until(lambda: notices[-1].kind == "given up", "the exit to be noticed")
    finally:
        os.killpg(notices[0].pid, signal.SIGKILL)
    assert await supervisor.wait("p") == 3


async def test_failure_to_spawn_a_replacement_is_reported() -> None:
    notices: list[Notice] = []
    supervisor = ProcessSupervisor(notices.append)
    env: dict[str, str] = {}
    await supervisor.start(python("p", "raise SystemExit(3)", env=env))
    env["TOO_LONG_FOR_EXEC"] = "x" * (4 << 20)
    assert await supervisor.wait("p") == 3
    assert [n.kind for n in notices] == ["started", "died", "given up"]
    assert "failed to start a new process" in str(notices[-1])


async def test_pause_before_a_restart_doubles_up_to_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pauses: list[float] = []

    async def record_pause(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr("reknit.deploy.process_supervisor._MAX_FAILURES", 6)
    monkeypatch.setattr("reknit.deploy.process_supervisor.MAX_PAUSE", 0.5)
    monkeypatch.setattr(asyncio, "sleep", record_pause)
    supervisor = ProcessSupervisor(lambda _: None)
    await supervisor.start(Program("p", ("/bin/sh", "-c", "exit 3")))
    assert await supervisor.wait("p") == 3
    assert pauses == pytest.approx([0.1, 0.2, 0.4, 0.5, 0.5])


async def test_log_has_a_size_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit = 1 << 20
    monkeypatch.setattr("reknit.deploy.process_supervisor._MAX_LOG_BYTES", limit)
    supervisor = ProcessSupervisor(lambda _notice: None)
    await supervisor.start(python("p", f"print('x' * {limit}, 'end')", log=tmp_path / "log"))
    await supervisor.wait("p")  # The program runs three times.
    state_files.writer.flush(TIMEOUT)
    older, newer = ((tmp_path / name).read_bytes() for name in ("log.1", "log"))
    assert max(len(older), len(newer)) <= limit
    assert (older + newer).endswith(b"end\n")
