"""A requeue repeats a command with its `--resume` option, on a node without the event log."""

from __future__ import annotations

import itertools

from harness.checkpoints import latest_run
from harness.sandbox import WITH_TORCH, Sandbox

SCRIPT = """
import reknit, torch

state = reknit.State(model=torch.nn.Linear(1, 1))
for count, step in enumerate(state.loop(range(100))):
    print(step)
    if count == 5:
        break
"""


def test_only_a_new_slurm_job_applies_the_resume_option_again(sandbox: Sandbox) -> None:
    script = sandbox.script("train.py", SCRIPT)
    directory = sandbox.directory / "checkpoints"
    homes = (str(sandbox.directory / f"disk-{number}") for number in itertools.count())

    def first_step(slurm_job: str, resume: str) -> int:
        env = sandbox.env | WITH_TORCH | {"SLURM_JOB_ID": slurm_job, "REKNIT_HOME": next(homes)}
        flags = "--job=j", f"--checkpoint-dir={directory}", "--keep=10", "--snapshot-every=1"
        node = sandbox.start("run", *flags, f"--resume={resume}", str(script), env=env)
        assert node.wait() == 0, node.shown
        return int(node.out[0])

    assert first_step("1", "never") == 0
    first_run = latest_run(directory, "j").id
    assert first_step("1", "never") == 5
    assert first_step("2", first_run) == 5
    assert first_step("2", first_run) == 10
    assert first_step("3", "never") == 0


def test_repeated_command_of_a_batch_script_runs_unless_a_requeue_repeats_it(
    sandbox: Sandbox,
) -> None:
    script = sandbox.script("train.py", "print('trained')")

    def trains(requeues: int, *flags: str) -> bool:
        slurm = {"SLURM_JOB_ID": "1", "SLURM_RESTART_COUNT": str(requeues)}
        node = sandbox.call("run", "--job=j", *flags, str(script), env=sandbox.env | slurm)
        return "trained" in node.out

    assert [trains(0), trains(0)] == [True, True]
    assert [trains(1), trains(1), trains(1)] == [False, False, True]
    # A restarted pod has the ID of its Kubernetes Job.
    assert [trains(1, "--run-id=uid"), trains(1, "--run-id=uid")] == [True, False]
