"""A resume refuses an edited setting until the user accepts it, and then follows that setting."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
import torch

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require, run_source, script_source

OLD = {"rate": 0.1, "decay": 0.01, "period": 12}
NEW = {"rate": 0.03, "decay": 0.5, "period": 20}
# Each case has a framework, a number of workers and flags.
CASES = {
    "State": ("torch", 1, ["--snapshot-every=1"]),
    "DeepSpeed": ("deepspeed", 1, ["--snapshot-every=1"]),
    "Trainer": ("transformers", 1, ["--attach", "--snapshot-every=1"]),
    "Lightning": ("lightning", 1, ["--attach", "--snapshot-every=1"]),
    "ring": ("ring", 2, ["--ring"]),
    "ring Trainer": ("transformers", 2, ["--ring", "--attach", "--slots=2"]),
}
# DeepSpeed reads RANK on import, so only the rank may import it.
MODULES = {"transformers": "transformers.trainer", "lightning": "lightning"}


def run(
    sandbox: Sandbox, case: str, settings: dict[str, Any], *flags: str, code: int = 0, end: str = ""
) -> str:
    framework, workers, mode = CASES[case]
    if framework != "ring":
        require(framework)
    (sandbox.directory / "settings.json").write_text(json.dumps(settings))
    launcher = reknit_run(workers, "--job=changed", "--checkpoint-every-steps=1", *mode, *flags)
    source = script_source("changed_settings") + end
    variables = preloading(MODULES.get(framework, "torch"))
    return run_source(sandbox, launcher, source, "train", framework, code=code, **variables).shown


def interrupt(sandbox: Sandbox, case: str) -> None:
    assert "injected failure" in run(sandbox, case, OLD | {"fail": 4}, "--max-restarts=0", code=1)


def plain_weights(switch: int) -> list[float]:
    """Train without reknit, with the options of a new optimizer and schedule from one step on."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(12):
        settings = OLD if step < switch else NEW
        cosine = torch.tensor(step / settings["period"] * torch.pi).double().cos().item()
        optimizer.param_groups[0]["lr"] = settings["rate"] * (1 + cosine) / 2
        optimizer.param_groups[0]["weight_decay"] = settings["decay"]
        optimizer.zero_grad()
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
    return model.weight.flatten().tolist()


@pytest.mark.parametrize("case", CASES)
def test_flag_applies_new_hyperparameters_once(sandbox: Sandbox, case: str) -> None:
    """The run with the flag survives a kill, then fails, and is repeated as by a scheduler."""
    interrupt(sandbox, case)
    refused = run(sandbox, case, NEW, "--resume=latest", code=1)
    assert "to use 0.03, add `--resume latest --new-hyperparameters`" in refused, refused
    assert "use restart mode" not in refused, refused

    flags = "--resume=latest", "--new-hyperparameters", "--max-restarts=1"
    changed = run(sandbox, case, NEW | {"kill": 6, "fail": 10}, *flags, code=1)
    assert "changed optimizer.lr from 0.1 to 0.03" in changed.replace("engine", "optimizer")
    assert "injected failure" in changed, changed
    assert "--new-hyperparameters cannot" not in run(sandbox, case, NEW, *flags)
    switch = min(map(int, re.findall(r"STEP (\d+)", changed)))
    assert 0 < switch <= 4, changed
    weights = json.loads((sandbox.directory / "weights.json").read_text())
    assert weights == pytest.approx(plain_weights(switch), abs=1e-5)


@pytest.mark.parametrize(
    ("case", "edit", "name"),
    [
        ("State", {"dropout": 0.5}, "model.dropout.0"),
        ("ring", {"dropout": 0.5}, "model.dropout.0"),
        ("ring Trainer", {"clip": 0.5}, "args.max_grad_norm"),
    ],
)
def test_edited_file_needs_an_explicit_resume(
    sandbox: Sandbox, case: str, edit: dict[str, float], name: str
) -> None:
    interrupt(sandbox, case)
    difference = f"saved with {name} = 0, but the script now starts it with 0.5"
    refused = run(sandbox, case, OLD | edit, code=1)
    assert f"{difference}, so its result would mix both values" in refused, refused
    accepted = run(sandbox, case, OLD | edit, "--resume=latest")
    assert f"{difference}, and continues with that value" in accepted, accepted


def test_lightning_refuses_an_edited_schedule(sandbox: Sandbox) -> None:
    interrupt(sandbox, "Lightning")
    refused = run(sandbox, "Lightning", OLD | {"period": 20}, "--resume=latest", code=1)
    assert "scheduler.T_max = 12, but the script now starts it with 20" in refused, refused
