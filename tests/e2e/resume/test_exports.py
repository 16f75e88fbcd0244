"""An export has the weights that the script had, or the user must select a rank or a step."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

import reknit
from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Sandbox
from reknit.errors import UsageError
from support.launcher_comparison import run


def train(sandbox: Sandbox, ranks: int, script: str, **variables: str) -> str:
    flags = "--job=j", "--checkpoint-dir=saved", "--checkpoint-every-steps=2"
    return run(sandbox, reknit_run(ranks, *flags), script, "", **WITH_TORCH, **variables).shown


def assert_weights_of(sandbox: Sandbox, rank: int, weights: dict[str, torch.Tensor]) -> None:
    expected = torch.load(sandbox.directory / f"weights-{rank}.pt")
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)


def test_rank_is_required_when_each_has_its_own_experts(sandbox: Sandbox) -> None:
    train(sandbox, 2, "state_experts", EXPERTS="1")
    saved = sandbox.directory / "saved"
    with pytest.raises(UsageError, match=r"differ between ranks: model\.1\.bias"):
        reknit.load(saved)
    with pytest.raises(UsageError, match="has no rank 2"):
        reknit.load(saved, rank=2)
    assert_weights_of(sandbox, 0, reknit.load(saved, rank=0)["model"])

    export = "checkpoints", "export", "saved", "--to=model.safetensors"
    assert "--rank N" in sandbox.call(*export, code=UsageError.exit_code).shown
    sandbox.call(*export, "--rank=1")
    assert_weights_of(sandbox, 1, load_file(sandbox.directory / "model.safetensors"))


def test_model_loads_when_only_buffers_and_optimizer_states_differ(sandbox: Sandbox) -> None:
    train(sandbox, 2, "state_experts", EXPERTS="")
    with pytest.warns(UserWarning, match="optimizer: its state differs between ranks"):
        state = reknit.load(sandbox.directory / "saved")
    assert "optimizer" not in state
    assert_weights_of(sandbox, 0, state["model"])

    state = reknit.load(sandbox.directory / "saved", rank=1)
    assert state["optimizer"]["state"][2]["owner"] == 1
    assert_weights_of(sandbox, 1, state["model"])


@pytest.mark.parametrize("ranks", [1, 2])
def test_final_weights_are_exported_after_a_break(sandbox: Sandbox, ranks: int) -> None:
    shown = train(sandbox, ranks, "state_early_exit")
    assert "the weights of step 20, in which the loop was left, are saved" in shown
    assert "reknit checkpoints export" in shown
    assert "has not saved the final weights" not in shown
    export = sandbox.call("checkpoints", "export", "saved", "--to=model.safetensors", "--rank=0")
    assert "at step 20" in export.shown
    weights = load_file(sandbox.directory / "model.safetensors")
    assert f"RESULT {weights['weight'].tolist()}" in shown


def test_earlier_step_must_be_named_if_the_final_weights_are_not_saved(sandbox: Sandbox) -> None:
    shown = train(sandbox, 1, "state_early_exit", LEAVE="os._exit", LEAVE_AT="20")
    assert "reknit has not saved the final weights" in shown
    with pytest.raises(UsageError, match="left its training loop early") as refusal:
        reknit.load(sandbox.directory / "saved")
    assert reknit.load(refusal.value.hint.split()[-1])["step"] == 19
