"""The loss of a further node would be final, so the last one saves its state."""

from __future__ import annotations

import pytest

from harness.checkpoints import readable_checkpoints
from harness.sandbox import Sandbox
from support.runs.failover_job import FailoverJob


@pytest.mark.parametrize(("mode", "lost"), [("ring", "a"), ("ring", "b"), ("restart", "a")])
def test_last_node_writes_a_checkpoint(sandbox: Sandbox, mode: str, lost: str) -> None:
    job = FailoverJob(sandbox, mode)
    job.flags += ["--checkpoint-every-seconds=86400"]
    job.flags += ["--snapshot-every=1"] if mode == "restart" else []
    job.start_with_host("a", "b")
    job.wait_until_training("a", "b", steps=3)

    def saved_steps() -> list[int]:
        return [each.step for each in readable_checkpoints(job.checkpoint_dir, job.name)]

    step = job.steps()[-1].number
    job.kill_node(lost)
    (survivor,) = {"a", "b"} - {lost}
    job.wait_on([survivor], lambda: max(saved_steps(), default=-1) >= step, "a checkpoint")
    assert max(saved_steps()) < step + 20  # Unlike the final checkpoint.
    job.complete(survivor)
