"""A job in either mode does not depend on its state directory, and uses no files on the loops that
send heartbeats.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from harness.job import Job
from harness.processes import AGENT_PROCESS, service_process
from harness.sandbox import WITH_TORCH, Sandbox, kill_control_plane, until_or_exit
from harness.state_directory import broker_working_directory
from harness.waiting import until
from support.faulty_file_system import mount_or_skip

_PREAMBLE = """
import os, sys, threading, time
from pathlib import Path
import torch, reknit

torch.manual_seed(0)

def report(step):
    bus_threads = [thread for thread in threading.enumerate() if "bus" in thread.name]
    threads = ",".join(str(thread.native_id) for thread in bus_threads)
    os.write(1, f"step={step} pid={os.getpid()} threads={threads}\\n".encode())
    if not Path("go").exists():
        time.sleep(0.4)

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
"""
SCRIPTS = {
    "restart": """
torch.distributed.init_process_group("gloo")
for step in reknit.State(model=model, optimizer=optimizer).loop(range(400)):
    torch.distributed.barrier()
    report(step)
torch.distributed.destroy_process_group()
""",
    "ring": """
data = torch.utils.data.TensorDataset(torch.ones(800, 2))
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=1, slots=2, epochs=1, seed=0):
        for (inputs,) in step:
            step.backward(model(inputs).square().sum())
        optimizer.step()
        report(step.index)
""",
}


class TrainingJob(Job):
    """A job with two workers, which is training when the constructor returns."""

    def __init__(self, sandbox: Sandbox, mode: str, wrap: tuple[str, ...] = ()) -> None:
        super().__init__(sandbox, "j")
        script = sandbox.script("train.py", _PREAMBLE + SCRIPTS[mode])
        flags = ["--nproc-per-node=2", "--checkpoint-dir=checkpoints", "--preempt-file=notice"]
        flags.append("--ring" if mode == "ring" else "--tee=3")
        env = sandbox.env if mode == "ring" else sandbox.env | WITH_TORCH
        self.launcher = self.launch(*flags, script, env=env, wrap=wrap)
        self.launcher.until("step=10 ")

    def first_steps(self) -> dict[int, int]:
        """Return the first step of each process."""
        steps = re.findall(r"step=(\d+) pid=(\d+)", self.launcher.shown)
        return {int(pid): int(step) for step, pid in reversed(steps)}

    def kill_worker_and_wait_for_resume(self) -> None:
        before = self.first_steps()
        os.kill(int(re.findall(r"pid=(\d+)", self.launcher.shown)[-1]), signal.SIGKILL)
        until_or_exit(
            [self.launcher],
            lambda: self.first_steps().keys() - before.keys(),
            "a new worker to train",
        )
        assert all(step > 0 for pid, step in self.first_steps().items() if pid not in before)

    def complete(self) -> None:
        self.sandbox.open("go")
        assert self.launcher.wait() == 0, self.launcher.shown


@pytest.mark.parametrize(
    ("mode", "code"),
    [("restart", None), ("ring", errno.EIO), ("restart", errno.EDQUOT)],
    ids=["restart-hang", "ring-error", "restart-quota"],
)
def test_job_recovers_and_completes_while_the_state_directory_fails(
    sandbox: Sandbox, mode: str, code: int | None
) -> None:
    with mount_or_skip(sandbox.home) as home:
        job = TrainingJob(sandbox, mode, home.wrap)
        if code is None:
            home.hang()
        elif code == errno.EDQUOT:
            home.fill(code)
        else:
            home.fail(code)
        cause = "not responding" if code is None else os.strerror(code)
        job.launcher.until("state-directory-failing")
        assert cause in job.launcher.shown
        assert len(job.first_steps()) == 2, "the fault has restarted a worker"
        job.kill_worker_and_wait_for_resume()
        if code == errno.EDQUOT:
            assert cause in sandbox.call("status", wrap=home.wrap, code=None).shown
        job.complete()
        if code == errno.EDQUOT:
            assert "completed" in sandbox.call("status", wrap=home.wrap).shown
        home.heal()
        assert "completed" in sandbox.call("status", wrap=home.wrap).shown
        assert "goodput" in sandbox.call("report", wrap=home.wrap).shown.lower()
        assert not broker_working_directory(home.backing, "j").exists()


@pytest.mark.parametrize("full", ["both", "temporary"])
def test_job_recovers_and_completes_when_the_disk_of_the_broker_is_full(
    sandbox: Sandbox, full: str
) -> None:
    """The broker uses its reserve if TMPDIR and the state directory share the disk, and otherwise
    leaves TMPDIR.
    """
    disk = sandbox.home if full == "both" else sandbox.directory / "disk"
    disk.mkdir(exist_ok=True)
    mount = 'mount -t tmpfs -o size=270m tmpfs "$0" && TMPDIR="$0" exec "$@"'
    wrap = ("unshare", "--map-root-user", "--mount", "sh", "-c", mount, str(disk))
    if subprocess.run([*wrap, "true"], check=False).returncode:
        pytest.skip("mount namespaces are not available")
    job = TrainingJob(sandbox, "restart", wrap)
    filler = Path(f"/proc/{job.launcher.pid}/root{disk}/filler")
    with contextlib.suppress(OSError), filler.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    job.kill_worker_and_wait_for_resume()
    job.complete()
    assert "space left on device" in job.launcher.shown


def test_job_continues_when_its_broker_restarts_from_an_outdated_copy(sandbox: Sandbox) -> None:
    """The broker's machine is lost with its TMPDIR, and the copy in the state directory lacks a
    whole recovery.
    """
    with mount_or_skip(sandbox.home) as home:
        sandbox.call("up", wrap=home.wrap)
        job = TrainingJob(sandbox, "restart", home.wrap)
        home.fill()
        job.kill_worker_and_wait_for_resume()
        kill_control_plane(sandbox)
        shutil.rmtree(broker_working_directory(home.backing))
        home.heal()
        sandbox.call("up", wrap=home.wrap)
        job.launcher.until("the broker has a new event log")
        job.complete()
        assert list(job.first_steps().values()).count(0) == 2
        sandbox.call("down", wrap=home.wrap)


@contextlib.contextmanager
def tracing(threads: Iterable[int], output: Path) -> Iterator[None]:
    """Record the system calls in which some threads use a path or a descriptor."""
    arguments = [f"--attach={thread}" for thread in threads]
    command = ["strace", "-y", "-s0", "-e", "trace=%file,%desc", "-o", str(output), *arguments]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracer:
        try:
            for _ in arguments:
                if "attached" not in (line := tracer.stderr.readline()):
                    pytest.skip(line)
            yield
        finally:
            tracer.terminate()


def file_operations(trace: Path) -> list[str]:
    """Return the traced calls that use a file which a disk or a file server may hold."""
    on_disk = re.compile(r'(\d<|")/(?!proc\b|sys/|dev\b|memfd:)|AT_FDCWD[^,]*, "[^/"]')
    return [line for line in trace.read_text().splitlines() if on_disk.search(line)]


needs_strace = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")


@needs_strace
def test_trace_detects_a_write_to_a_file_that_is_already_open(tmp_path: Path) -> None:
    with (
        (tmp_path / "log").open("w") as log,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log) as cat,
        tracing([cat.pid], tmp_path / "trace"),
    ):
        cat.communicate(b"x")
        until(
            lambda: any("/log>" in call for call in file_operations(tmp_path / "trace")),
            "the traced write",
        )


@needs_strace
@pytest.mark.parametrize("mode", SCRIPTS)
def test_event_loops_use_no_files_during_training_and_recovery(sandbox: Sandbox, mode: str) -> None:
    sandbox.call("secure", "init")  # Credentials are files, too.
    job = TrainingJob(sandbox, mode)
    job.launcher.until("dashboard")
    [agent] = [
        pid for pid, command in sandbox.processes().items() if f"-m {AGENT_PROCESS}" in command
    ]
    services = sandbox.pids(service_process())
    bus_threads = {int(thread) for thread in re.findall(r"threads=(\d+)", job.launcher.shown)}
    assert services
    assert bus_threads or mode == "restart"
    trace = sandbox.directory / "trace"
    with tracing([job.launcher.pid, agent, *services, *bus_threads], trace):
        job.kill_worker_and_wait_for_resume()
        job.launcher.until(f"step={max(job.first_steps().values()) + 15} ")
    assert "\n".join(file_operations(trace)) == ""
