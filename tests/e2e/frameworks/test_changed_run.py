"""A resume reports a changed command, script and optimizer, and the documented recipes change the
learning rate.
"""

from __future__ import annotations

import re

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.documentation import recipe
from support.framework_jobs import preloading, require, run_source, script_source

PAGE = "docs/how-to/change-a-run.md"
HEADINGS = {
    "torch": "Set the rate in a loop",
    "deepspeed": "Set the rate in a loop",
    "transformers": "Set the rate in a transformers Trainer",
    "lightning": "Set the rate in a Lightning Trainer",
}
# DeepSpeed reads RANK on import, so only the rank may import it.
MODULES = {"transformers": "transformers.trainer", "lightning": "lightning"}


@pytest.mark.parametrize("framework", HEADINGS)
def test_resume_applies_the_rate_and_refuses_the_weight_decay(
    sandbox: Sandbox, framework: str
) -> None:
    require(framework)
    sandbox.env |= preloading(MODULES.get(framework, "torch"))
    source = script_source("changed_rate")
    code = recipe(PAGE, "Change the learning rate") + recipe(PAGE, HEADINGS[framework])
    launcher = reknit_run(1, "--job=changed", "--max-restarts=0", "--no-preload")
    failed = run_source(
        sandbox, launcher, source, "train", framework, "0.1", "0.01", code=1, RECIPE=code, FAIL="1"
    )
    assert "injected failure" in failed.shown, failed.shown

    launcher.append("--resume=latest")
    edited = sandbox, launcher, f"{source}# Edited.", "train", framework, "0.3"
    refused = run_source(*edited, "0.02", code=1, RECIPE=code).shown
    assert "weight_decay = 0.01, but the script now starts it with 0.02" in refused, refused
    shown = run_source(*edited, "0.01", RECIPE=code).shown
    assert "that run had a different" in refused, refused
    assert "the code in train.py has changed" in shown, shown
    assert "starts it with 0.3, and continues with that value" in shown, shown
    rates = {int(step): float(rate) for step, rate in re.findall(r"RATE (\d+) (\S+) 0.01", shown)}
    assert rates == pytest.approx({step: 0.3 / (1 + step) for step in range(6, 12)})
