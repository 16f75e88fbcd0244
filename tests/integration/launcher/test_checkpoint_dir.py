"""The preflight check of the checkpoint directory."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from reknit._utils.errors import UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.events import JobSubmitted
from reknit.job.run.terms import LauncherLease
from reknit.launcher.storage_checks import (
    check_checkpoint_dir,
    describe_volatility,
    probe_directory,
)
from reknit.launcher.submission import joining_checkpoint_fault
from support.faulty_file_system import mount_or_skip


def test_check_creates_the_directory_and_leaves_it_empty(tmp_path: Path) -> None:
    assert probe_directory(tmp_path / "a" / "b", "j") is None
    assert list((tmp_path / "a" / "b").iterdir()) == []
    (tmp_path / "a" / "b" / "j").mkdir()
    check_checkpoint_dir(tmp_path / "a" / "b", "j")
    assert list((tmp_path / "a" / "b" / "j").iterdir()) == []


def test_check_follows_symbolic_links(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    assert probe_directory(tmp_path / "link" / "deeper", "j") is None


def test_check_names_the_path_that_is_not_a_directory(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    assert probe_directory(file, "j").startswith(f"{file} ")
    assert probe_directory(file / "deeper", "j").startswith(f"{file} ")
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "j").touch()
    assert probe_directory(tmp_path / "own", "j").startswith(f"{tmp_path}/own/j ")
    dangling = tmp_path / "dangling"
    dangling.symlink_to(tmp_path / "nowhere")
    for where in (dangling, dangling / "deeper"):
        assert f"{tmp_path}/nowhere" in probe_directory(where, "j")
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    assert "Too many levels of symbolic links" in probe_directory(loop, "j")


def test_check_fails_when_directory_cannot_be_created() -> None:
    assert "No such file or directory" in probe_directory(Path("/proc/x"), "j")


def test_concurrent_checks_succeed(tmp_path: Path) -> None:
    found: list[str | None] = []
    threads = [
        threading.Thread(target=lambda: found.append(probe_directory(tmp_path / "a" / "b", "j")))
        for _ in range(16)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert found == [None] * 16


# Mounts a read-only and a full file system in a private mount namespace.
_OWN_MOUNTS = """
import subprocess, sys
from pathlib import Path
from reknit.launcher.storage_checks import probe_directory
root = Path(sys.argv[1])
for name, options in (("locked", "size=1m,ro"), ("full", "size=16k")):
    (root / name).mkdir()
    argv = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", root / name]
    mounted = subprocess.run(argv, capture_output=True, text=True)
    if mounted.returncode:
        print("SKIP", mounted.stderr.strip()); sys.exit()
with open(root / "full" / "filler", "wb", buffering=0) as file:
    try:
        while True:
            file.write(b"x" * 4096)
    except OSError:
        pass
print(probe_directory(root / "locked", "j"))
print(probe_directory(root / "locked" / "deeper", "j"))
print(probe_directory(root / "full", "j"))
"""


def test_check_fails_when_file_system_is_read_only_or_full(tmp_path: Path) -> None:
    user = ["--user", "--map-root-user"] if os.geteuid() != 0 else []
    argv = [
        "unshare",
        *user,
        "--mount",
        "--propagation",
        "private",
        sys.executable,
        "-c",
        _OWN_MOUNTS,
        str(tmp_path),
    ]
    done = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=60)
    if "SKIP" in done.stdout or "unshare" in done.stderr:
        pytest.skip(f"no mount namespace here: {done.stdout}{done.stderr}")
    causes = ["Read-only file system", "Read-only file system", "No space left on device"]
    for cause, line in zip(causes, done.stdout.splitlines(), strict=True):
        assert cause in line, done.stdout + done.stderr


def test_joining_node_must_write_to_the_marked_directory(tmp_path: Path) -> None:
    spec = JobSubmitted(run="r", script="t.py", checkpoint_dir="/proc/x", max_nodes=2)
    assert "cannot write to /proc/x" in joining_checkpoint_fault(spec, "j")
    assert not joining_checkpoint_fault(replace(spec, checkpoints=False), "j")
    spec = replace(spec, checkpoint_dir=str(tmp_path))
    assert "does not share" in joining_checkpoint_fault(spec, "j")
    assert not joining_checkpoint_fault(replace(spec, max_nodes=1), "j")
    records = RunRecords.of(spec, "j")
    records.mark(spec.run, has_term=False)
    assert records.held_term(spec.run, "log") is None
    assert not joining_checkpoint_fault(spec, "j")


def test_check_fails_without_rename_but_passes_during_outage(tmp_path: Path) -> None:
    with mount_or_skip(tmp_path / "bucket") as bucket:
        bucket.refuse("rename")
        with pytest.raises(UsageError, match="failed to rename") as raised:
            check_checkpoint_dir(bucket.outside_path, "j")
        assert "object store URL" in raised.value.hint
        assert list(bucket.backing.iterdir()) == []
        bucket.fail()
        check_checkpoint_dir(bucket.outside_path, "j")


def test_lease_can_shrink_when_file_system_cannot_truncate(tmp_path: Path) -> None:
    with mount_or_skip(tmp_path / "bucket") as bucket:
        bucket.refuse("truncate")
        records = RunRecords(bucket.outside_path, "j")
        for node in ("a-long-name", "short"):
            lease = LauncherLease(
                node=node, broker="b", machine=None, pid=1, started=1, renewals=1, state="running"
            )
            records.renew(1, "0" * 16, lease)
            assert list(records.leases(1).values()) == [lease]


def test_directory_in_memory_is_volatile_also_through_a_link(tmp_path: Path) -> None:
    (tmp_path / "home").symlink_to("/dev/shm")
    assert "will not outlive" in describe_volatility(tmp_path / "home" / "missing")
