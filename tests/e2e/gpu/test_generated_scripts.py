"""Generated training scripts with CUDA and NCCL.

SCRIPT_COUNT sets their number, and SCRIPT_SEED selects others.
"""

from __future__ import annotations

import itertools
import os
import sys

import pytest
import torch

from harness.sandbox import Sandbox
from support.generated_scripts.cases import CUDA_INTERRUPTIONS, Case, generate
from support.generated_scripts.comparison import assert_resumes_exactly, run_references
from support.launcher_comparison import Outcome

# One worker of pytest-xdist runs all scripts, because they share the jobs of their references.
pytestmark = [pytest.mark.gpu, pytest.mark.xdist_group("generated")]

SAMPLE = (("fsdp", "nccl_timeout"), ("tensor", "cuda_error"), ("pipeline", "out_of_memory"))
COUNT = int(os.environ.get("SCRIPT_COUNT", len(SAMPLE)))


def has_gpus_for(case: Case) -> bool:
    return "SHARED_GPU" in os.environ or case.ranks <= torch.cuda.device_count()


@pytest.fixture(scope="module")
def cases() -> list[Case]:
    """Return the sample, followed by cases that alternate between faults of the GPU and other
    interruptions.
    """
    generated = generate(int(os.environ.get("SCRIPT_SEED", "0")), "cuda")
    assert len(generated) >= COUNT, f"SCRIPT_COUNT can be at most {len(generated)} with this seed"
    sample = [
        next(case for case in generated if (case.parallelism, case.interruption) == pair)
        for pair in SAMPLE
    ]
    remaining = [case for case in generated if case not in sample]
    gpu_faults = [case for case in remaining if case.interruption in CUDA_INTERRUPTIONS]
    other_faults = [case for case in remaining if case not in gpu_faults]
    return sample + [
        case for pair in itertools.zip_longest(gpu_faults, other_faults) for case in pair if case
    ]


@pytest.fixture(scope="module")
def references(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, cases: list[Case]
) -> dict[str, Outcome]:
    selected = [
        cases[item.callspec.params["index"]]
        for item in request.session.items
        if item.path == request.path
    ]
    runnable = [case for case in selected if has_gpus_for(case)]
    return run_references(tmp_path_factory.mktemp("torchrun"), runnable)


@pytest.mark.parametrize("index", range(COUNT))
def test_interrupted_script_gives_result_of_torchrun(
    sandbox: Sandbox, cases: list[Case], references: dict[str, Outcome], index: int
) -> None:
    case = cases[index]
    print(case.name)
    if not has_gpus_for(case):
        pytest.skip(f"needs {case.ranks} GPUs")
    if case.interruption == "nccl_timeout" and "cuda_emulator" not in sys.modules:
        pytest.skip("needs the CUDA emulator to disconnect NCCL")
    assert_resumes_exactly(sandbox, case, references[case.name])
