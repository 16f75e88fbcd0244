from __future__ import annotations

import os
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.waiting import until
from reknit._utils.atomic_file import DurableFile
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.config.home import Home, NodeRun, ProcessId, read_secret, secret_check

HOLD = """
import sys
from pathlib import Path
from reknit.config.home import Home
job = Home(Path(sys.argv[1])).job("j")
with job.lock_broker("run") as mine, job.lock_node_name("n") as named:
    print(mine, named, flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.job("j").make()
    return home


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_job_files_are_private_to_owner(home: Home) -> None:
    job = home.job("j")
    job.save_endpoint(Endpoint(url="nats://127.0.0.1:1", password="p"))
    assert job.endpoint() == Endpoint(url="nats://127.0.0.1:1", password="p")
    job.secret()
    job.record_node(NodeRun(node="n", run="r", launcher=ProcessId.of(os.getpid())))
    assert {mode(job.path / name) for name in ("endpoint.json", "secret", "run.json")} == {0o600}
    assert {mode(path) for path in (job.path, job.logs, job.traces)} == {0o700}


def test_nodes_with_the_same_pid_can_write_the_same_file(tmp_path: Path) -> None:
    other_node = f"""
import os, pathlib
os.getpid = lambda: {os.getpid()}
from reknit._utils.atomic_file import DurableFile
with DurableFile(pathlib.Path("file")) as file:
    file.write(b"theirs")
"""
    with DurableFile(tmp_path / "file") as file:
        file.write(b"ours")
        subprocess.run([sys.executable, "-c", other_node], cwd=tmp_path, check=True)
    assert (tmp_path / "file").read_bytes() == b"ours"


def test_two_threads_of_a_launcher_can_save_the_endpoint(home: Home, monkeypatch) -> None:
    """The second thread writes the whole file while the first one waits for the disk."""
    directory = home.job("j")
    directory.make()
    first, second = Endpoint(url="nats://first:1"), Endpoint(url="nats://second:2")

    def save_second(_descriptor: int) -> None:
        monkeypatch.undo()
        with ThreadPoolExecutor() as threads:
            threads.submit(directory.save_endpoint, second).result()

    monkeypatch.setattr(os, "fsync", save_second)
    directory.save_endpoint(first)
    assert directory.endpoint() == first


def test_secret_is_created_once_under_concurrency(home: Home) -> None:
    found: list[str] = []
    threads = [
        threading.Thread(target=lambda: found.append(home.job("j").secret())) for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(found)) == 1
    assert len(found[0]) == 64
    assert not list(home.job("j").path.glob(".secret*"))


def test_secret_check_depends_on_secret_and_job() -> None:
    assert secret_check("a", "job") != secret_check("b", "job")
    assert secret_check("a", "job") != secret_check("a", "other")
    assert len(secret_check("a", "job")) == 64


@pytest.mark.parametrize("content", [None, "", " \n"])
def test_missing_or_empty_secret_file_is_rejected(tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "secret"
    if content is not None:
        file.write_text(content)
    with pytest.raises(UsageError, match="the secret file"):
        read_secret(file)


def test_locks_are_released_when_holder_dies(home: Home) -> None:
    job = home.job("j")
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(home.root)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline().split() == ["True", "True"]
        assert job.is_broker_locked
        assert job.holder() == f"run {holder.pid}"
        assert job.claimed() == {"n"}
        with job.lock_broker("read", wait=0.05) as acquired:
            assert not acquired
        with job.lock_node_name("n") as acquired:
            assert not acquired
    finally:
        holder.kill()
        holder.communicate()
    assert not job.is_broker_locked
    assert job.claimed() == set()
    with job.lock_broker("read") as acquired:
        assert acquired


def test_run_file_lists_only_live_launchers(home: Home) -> None:
    job = home.job("j")
    with subprocess.Popen(["sleep", "100"]) as other:
        job.record_node(NodeRun(node="a", run="r", launcher=ProcessId.of(other.pid)), "/somewhere")
        job.record_node(NodeRun(node="b", run="r", launcher=ProcessId.of(os.getpid())))
        assert set(job.runs().nodes) == {"a", "b"}
        other.kill()
    job.remove_node("c")
    assert set(job.runs().nodes) == {"b"}
    assert job.checkpoint_dir() == "/somewhere"
    job.remove_node("b", ended="completed")
    assert (job.runs().nodes, job.runs().ended) == ({}, "completed")


def test_process_mark_detects_pid_reuse() -> None:
    with subprocess.Popen(["sleep", "100"]) as process:
        mark = ProcessId.of(process.pid, "sleep")
        assert mark.alive
        assert not ProcessId(pid=process.pid, started=mark.started + 1).alive
        process.kill()
        until(lambda: not mark.alive, "a zombie counts as dead")
    assert not ProcessId.of(process.pid).alive


def test_jobs_are_listed_latest_first(home: Home) -> None:
    for i, name in enumerate(("old", "new", "middle")):
        job = home.job(name)
        job.make()
        job.remove_node("n")
        os.utime(job.run_file, (100 + i, (100, 300, 200)[i]))
    os.utime(home.job("j").path, (1, 1))
    assert [job.name for job in home.jobs()] == ["new", "middle", "old", "j"]
    home.job("old").record_node(NodeRun(node="n", run="r", launcher=ProcessId.of(os.getpid())))
    os.utime(home.job("old").run_file, (100, 100))
    assert [job.name for job in home.jobs()] == ["old", "new", "middle", "j"], (
        "running jobs must be listed first"
    )


def test_unwritable_state_directory_is_rejected() -> None:
    with pytest.raises(UsageError, match="failed to create"):
        Home(Path("/proc/none")).job("j").make()


def test_invalid_job_name_is_rejected(home: Home) -> None:
    with pytest.raises(UsageError, match="not a valid name"):
        home.job("../other")


def test_home_of_unknown_user_is_rejected() -> None:
    with pytest.raises(UsageError, match="home directory"):
        Home.at("~no-such-user/state")


def test_missing_endpoint_file_is_reported(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENDPOINT, f"@{home.up.endpoint_file}")
    with pytest.raises(UsageError, match=f"failed to read the file in {ENDPOINT}"):
        from_env(ENDPOINT, Endpoint)
