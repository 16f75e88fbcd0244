"""Tests that run configurations are compared field by field and that the first difference is
reported.
"""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from reknit.events import RunConfiguration
from reknit.services.membership.ring.registration import (
    configuration_difference,
    forbidden_numerics_difference,
    numerics_difference,
)

JOB = RunConfiguration(
    slots=8,
    micro_batch=4,
    samples=100,
    epochs=2,
    seed=7,
    parameters=("fc.weight float32 32x4", "fc.bias float32 32", "bn.mean float32 32"),
    numerics={"torch": "2.13.0", "threads": "1"},
    verify=True,
)

ROWS: list[tuple[dict[str, Any], str]] = [
    ({}, None),
    ({"slots": 4}, "slots differs: the job has 8, this worker has 4"),
    ({"micro_batch": 5}, "micro_batch differs: the job has 4, this worker has 5"),
    ({"samples": 99}, "samples differs: the job has 100, this worker has 99"),
    ({"epochs": 3}, "epochs differs: the job has 2, this worker has 3"),
    ({"seed": 0}, "seed differs: the job has 7, this worker has 0"),
    ({"transport": "nccl"}, "transport differs: the job has tcp, this worker has nccl"),
    ({"gradient_dtype": "bf16"}, "gradient_dtype differs: the job has fp32, this worker has bf16"),
    ({"seed": 0, "slots": 1}, "slots differs: the job has 8, this worker has 1"),
    (
        {"parameters": ("fc.weight float32 33x4", *JOB.parameters[1:])},
        (
            "tensor 0 differs: the job has 'fc.weight float32 32x4', this worker has 'fc.weight "
            "float32 33x4'"
        ),
    ),
    (
        {"parameters": JOB.parameters[:2]},
        (
            "tensor 2 is missing: the job tracks 'bn.mean float32 32', but this worker tracks "
            "only 2 tensors"
        ),
    ),
    (
        {"parameters": (*JOB.parameters, "x int64 1")},
        "tensor 3 is unexpected: this worker tracks 'x int64 1', but the job tracks 3",
    ),
    (
        {"numerics": {"torch": "2.13.0", "threads": "2"}},
        "numerics.threads differs: the job has 1, this worker has 2",
    ),
    (
        {"numerics": {"torch": "2.13.0"}},
        "numerics.threads differs: the job has 1, this worker has nothing",
    ),
    (
        {"numerics": {**JOB.numerics, "isa": "avx2"}},
        "numerics.isa differs: the job has nothing, this worker has avx2",
    ),
    (
        {"numerics": {"torch": "2.13.1", "threads": "1"}},
        "numerics.torch differs: the job has 2.13.0, this worker has 2.13.1",
    ),
    ({"verify": False}, "verify_weights differs: the job has it on, this worker has it off"),
]


@pytest.mark.parametrize(("changes", "expected"), ROWS)
def test_first_difference_is_reported_as_numerical_or_as_incompatible(
    changes: dict[str, Any], expected: str | None
) -> None:
    worker = msgspec.structs.replace(JOB, **changes)
    differences = (configuration_difference(JOB, worker), numerics_difference(JOB, worker))
    if expected is not None and expected.startswith("numerics."):
        assert differences == (None, expected)
    else:
        assert differences == (expected, None)


ON_GPU = {
    "device": "cuda",
    "device_model": "A100",
    "machine": "x86_64",
    "cpu_capability": "AVX2",
    "torch": "2.13.0",
}


@pytest.mark.parametrize(
    ("deterministic", "changes", "forbidden"),
    [
        ((False, False), {"device_model": "H100"}, ""),
        ((False, False), {"cpu_capability": "SVE256", "machine": "aarch64"}, ""),
        ((False, False), {"device_model": "H100", "torch": "2.13.1"}, "numerics.torch"),
        ((True, True), {"device_model": "H100"}, "numerics.device_model"),
        ((True, True), {"cpu_capability": "AVX512"}, "numerics.cpu_capability"),
        ((True, False), {"device_model": "H100"}, "numerics.device_model"),
        ((False, True), {"device_model": "H100"}, "numerics.device_model"),
    ],
)
def test_hardware_may_differ_only_when_kernels_are_nondeterministic(
    deterministic: tuple[bool, bool], changes: dict[str, str], forbidden: str
) -> None:
    job = msgspec.structs.replace(JOB, numerics=ON_GPU, deterministic_kernels=deterministic[0])
    worker = msgspec.structs.replace(
        JOB, numerics=ON_GPU | changes, deterministic_kernels=deterministic[1]
    )
    assert configuration_difference(job, worker) is None
    assert (forbidden_numerics_difference(job, worker) or "").partition(" ")[0] == forbidden
    assert numerics_difference(job, worker), "the run must be marked as not bitwise reproducible"


@pytest.mark.parametrize("verify", [True, False])
def test_device_type_must_match_when_weights_are_compared(verify: bool) -> None:
    job, worker = (
        msgspec.structs.replace(JOB, numerics={"device": kind}, verify=verify)
        for kind in ("cuda", "cpu")
    )
    assert (
        "the job has cuda, this worker has cpu" in (configuration_difference(job, worker) or "")
    ) == verify
