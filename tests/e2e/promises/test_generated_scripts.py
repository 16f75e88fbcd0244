"""A sample of generated training scripts that together contain every valid pair of choices.

SCRIPT_COUNT sets the size of the sample, and SCRIPT_SEED generates other scripts.
"""

from __future__ import annotations

import os

import pytest

from harness.sandbox import Sandbox
from support.generated_scripts.cases import CHOICES, Case, generate
from support.generated_scripts.comparison import assert_resumes_exactly, run_references
from support.launcher_comparison import Outcome

COUNT = int(os.environ.get("SCRIPT_COUNT", "8"))
REQUIRED_PAIRS = (
    {("parallelism", "fsdp"), ("evaluation", "periodic")},
    {("parallelism", "fsdp"), ("accumulation", "across_steps_no_sync")},
    {("parallelism", "ddp"), ("interruption", "sigterm_one")},
    {("optimizer", "flattened"), ("declared_first", "model")},
)
"""The combinations that serve as regression tests, and that every sample therefore starts with."""


def choices_of(case: Case) -> set[tuple[str, str]]:
    return {(name, getattr(case, name)) for name in CHOICES}


def most_novel(candidates: list[Case], sample: list[Case]) -> Case:
    """Return the candidate with the most choices that the sample lacks."""
    covered = {choice for case in sample for choice in choices_of(case)}
    remaining = [case for case in candidates if case not in sample]
    return max(remaining, key=lambda case: len(choices_of(case) - covered))


@pytest.fixture(scope="module")
def cases() -> list[Case]:
    generated = generate(int(os.environ.get("SCRIPT_SEED", "0")))
    assert len(generated) >= COUNT, f"SCRIPT_COUNT can be at most {len(generated)} with this seed"
    # An interruption in the first epoch may precede the first snapshot.
    generated.sort(key=lambda case: case.epoch == "first")
    sample: list[Case] = []
    for pair in REQUIRED_PAIRS:
        first = next(case for case in generated if pair <= choices_of(case))
        if first not in sample:
            sample.append(first)
    while len(sample) < COUNT:
        sample.append(most_novel(generated, sample))
    return sample[:COUNT]


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory, cases: list[Case]) -> dict[str, Outcome]:
    return run_references(tmp_path_factory.mktemp("torchrun"), cases)


@pytest.mark.slow
@pytest.mark.parametrize("index", range(COUNT))
def test_interrupted_script_gives_result_of_torchrun(
    sandbox: Sandbox, cases: list[Case], references: dict[str, Outcome], index: int
) -> None:
    case = cases[index]
    print(case.name)
    assert_resumes_exactly(sandbox, case, references[case.name])
