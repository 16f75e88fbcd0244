"""A loss spike raises an alert, protects a checkpoint and prints a rollback command."""

from __future__ import annotations

import re
import shlex

from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Sandbox
from support.launcher_comparison import forking_torchrun, result_line, run


def test_printed_command_undoes_the_spike_of_an_earlier_run(sandbox: Sandbox) -> None:
    expected = run(sandbox, forking_torchrun(2), "loss_spike", "", STEPS="200")
    launcher = reknit_run(2, "--job=spiky", "--checkpoint-every-steps=20", "--keep=2")
    first = run(sandbox, launcher, "loss_spike", "", STEPS="150", SPIKE_AT="70", **WITH_TORCH)
    assert "`reknit restart --job spiky --rollback-to " in first.shown

    resumed = run(
        sandbox, [*launcher, "--resume=latest"], "loss_spike", "", STEPS="200", **WITH_TORCH
    )
    assert result_line(resumed.out) != result_line(expected.out)
    (command,) = re.findall(r"`reknit (run .*--rollback-to.*)`", resumed.shown)

    repeated = sandbox.call(
        *shlex.split(command),
        env=sandbox.env | {"STEPS": "200", "OMP_NUM_THREADS": "1", **WITH_TORCH},
    )
    assert result_line(repeated.out) == result_line(expected.out)
    assert "the loss spiked" not in repeated.shown
