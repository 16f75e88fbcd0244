"""With `--attach`, the published training tools give the results of their own launchers."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require
from support.training_tools.inputs import STEPS, llamafactory_settings, trl_settings, write_inputs
from support.training_tools.tool_job import CONFIG, ToolJob, attached

pytestmark = pytest.mark.slow

LLAMAFACTORY = Path(__file__).parents[3] / "build" / "llamafactory"
TRL_SFT = ("-m", "trl.scripts.sft", "--config", CONFIG)
# This saves time. The test of LLaMA-Factory leaves all imports to the ranks and their standbys.
WITH_TRL = preloading("trl.trainer.sft_trainer")


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_inputs(tmp_path_factory.mktemp("inputs"))


@pytest.fixture(scope="module")
def trl_reference(tmp_path_factory: pytest.TempPathFactory, inputs: Path) -> ToolJob:
    require("trl")
    with Sandbox(tmp_path_factory.mktemp("trl")) as sandbox:
        job = ToolJob(sandbox, trl_settings(inputs))
        job.run(["trl", "sft", "--config", CONFIG, "--standalone", "--nproc_per_node", "2"])
    return job


@pytest.fixture
def llamafactory_reference(tmp_path_factory: pytest.TempPathFactory, inputs: Path) -> ToolJob:
    if not (LLAMAFACTORY / ".ready").exists():
        pytest.skip("LLaMA-Factory is not installed; run `make test-frameworks`")
    with Sandbox(tmp_path_factory.mktemp("llamafactory")) as sandbox:
        settings = llamafactory_settings(inputs)
        job = ToolJob(sandbox, settings, LLAMAFACTORY, FORCE_TORCHRUN="1", NPROC_PER_NODE="2")
        job.run(["llamafactory-cli", "train", CONFIG])
    return job


def test_trl_has_the_same_weights_after_two_kills_and_a_stop(
    sandbox: Sandbox, inputs: Path, trl_reference: ToolJob
) -> None:
    job = ToolJob(sandbox, trl_settings(inputs), **WITH_TRL)
    job.run_with_faults(attached(2, *TRL_SFT))
    assert job.weights() == trl_reference.weights()


def test_trl_has_the_same_samples_in_each_step_after_a_resize(
    sandbox: Sandbox, inputs: Path, trl_reference: ToolJob
) -> None:
    job = ToolJob(sandbox, trl_settings(inputs), **WITH_TRL)
    job.run_until(5, attached(2, *TRL_SFT))
    assert len(job.samples()) < STEPS
    job.run(attached(1, *TRL_SFT))
    assert len(job.samples()) == STEPS
    # The step after the stop's checkpoint has run twice.
    actual, expected = job.samples(), trl_reference.samples()
    repeated = [step for step in expected if actual[step] != expected[step]]
    assert len(repeated) <= 1
    assert all(actual[step] == sorted(2 * expected[step]) for step in repeated)


def test_llamafactory_has_the_same_weights_after_two_kills_and_a_stop(
    sandbox: Sandbox, inputs: Path, llamafactory_reference: ToolJob
) -> None:
    job = ToolJob(sandbox, llamafactory_settings(inputs), LLAMAFACTORY)
    job.run_with_faults(attached(2, "-m", "llamafactory.launcher", CONFIG))
    assert job.weights() == llamafactory_reference.weights()
