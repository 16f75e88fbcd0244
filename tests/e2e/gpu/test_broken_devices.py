"""A spare replaces a node whose GPU stays broken. The device check uses the real nvidia-ml-py."""

from __future__ import annotations

import sysconfig

import pytest

from harness.events import job_events
from harness.sandbox import REKNIT
from support.gpu_jobs import JOB, LOOP, GpuJobs, results
from support.launcher_comparison import start
from support.restart_jobs import wait_for_worker_process

pytestmark = [pytest.mark.gpu(3, shared=False), pytest.mark.emulated]
DRIVER = f"{sysconfig.get_path('purelib')}/cuda_emulator"


def run_with_spare(jobs: GpuJobs, broken: str, fault: str) -> tuple[list[str], list[dict]]:
    """Check the job's weights, and return the nodes of each attempt and the verdicts."""
    launchers = []
    for gpu, node in enumerate("abc"):
        flags = [f"--job={JOB}", "--nnodes=2", f"--node={node}", "--hang-alert-after=2"]
        launcher = start(
            jobs.sandbox,
            [*REKNIT, "run", "--checkpoint-dir=checkpoints", *flags],
            LOOP,
            "out",
            "fault_after=spare-joined",
            fault,
            IS_BROKEN=str(node == broken),
            CUDA_VISIBLE_DEVICES=str(gpu),
            LD_LIBRARY_PATH=DRIVER,
        )
        launchers.append(launcher)
        if node == "a":
            wait_for_worker_process(jobs.sandbox, JOB, "a-0")
            events = job_events(jobs.sandbox, JOB, follow=True)
        elif node == "b":
            events.wait_for("world.changed", status="running")
    events.wait_for("node.ready", node="c")
    jobs.sandbox.open("spare-joined")
    events.wait_for("job.finished")
    for launcher in launchers:
        assert launcher.wait() == 0, launcher.shown
    assert results(*launchers) == results(jobs.reference())
    worlds = events.of("world.changed", status="running")
    layouts = ["".join(sorted(member["node"] for member in world["members"])) for world in worlds]
    return layouts, events.of("node.judged")


@pytest.mark.parametrize(
    ("node", "fault", "remaining", "evidence"),
    [
        ("b", "lost=5", "ac", "GPU 1 (GPU-emulated-1): GPU is lost"),
        ("a", "ecc=5,10,15,20", "bc", "uncorrectable ECC error"),
        ("b", "ecc_abort=5,10,15,20", "ac", "(SIGABRT): uncorrectable ECC error"),
    ],
)
def test_broken_gpu_costs_one_restart(
    gpu_jobs: GpuJobs, node: str, fault: str, remaining: str, evidence: str
) -> None:
    layouts, verdicts = run_with_spare(gpu_jobs, node, fault)
    assert layouts == ["ab", remaining]
    assert {verdict["node"] for verdict in verdicts} == {node}
    assert evidence in verdicts[-1]["evidence"]


@pytest.mark.parametrize(("action", "code"), [("1", 68), ("4", 1)], ids=["reset", "drain"])
def test_recovery_action_explains_a_failed_start(gpu_jobs: GpuJobs, action: str, code: int) -> None:
    gpu_jobs.sandbox.script("nvml-action-0", action)
    script = gpu_jobs.sandbox.script("fails.py", "raise RuntimeError('CUDA unknown error')")
    env = gpu_jobs.sandbox.env | {"LD_LIBRARY_PATH": DRIVER}
    launcher = gpu_jobs.sandbox.spawn([*REKNIT, "run", "--exit-on-bad-node", script], env=env)
    assert launcher.wait() == code, launcher.shown


def test_long_step_survives_an_unsupported_query_and_the_lost_gpu_of_another_job(
    gpu_jobs: GpuJobs,
) -> None:
    not_supported, lost = "3", "15"
    gpu_jobs.sandbox.script("nvml-error-0", not_supported)
    gpu_jobs.sandbox.script("nvml-error-2", lost)
    flags = "--hang-alert-after=2 --max-restarts=0"
    job = gpu_jobs.run("hang=5 seconds=6", flags=flags, LD_LIBRARY_PATH=DRIVER)
    assert results(job) == results(gpu_jobs.reference())
