"""Generated training scripts that contain every valid pair of choices.

Set SCRIPT_SEED to try other scripts.
"""

from __future__ import annotations

import os

import pytest

from harness.sandbox import Sandbox
from support.generated_scripts.cases import Case, generate
from support.generated_scripts.comparison import assert_resumes_exactly, run_references
from support.launcher_comparison import Outcome

CASES = generate(int(os.environ.get("SCRIPT_SEED", "0")))
SAMPLE = [
    next(case for case in CASES if (case.parallelism, case.interruption) == pair)
    for pair in (("ddp", "sigterm_one"), ("fsdp", "sigkill"), ("pipeline", "exception"))
]
"""The cases that `make test` runs."""


@pytest.fixture(scope="module")
def references(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> dict[str, Outcome]:
    selected = [
        item.callspec.params["case"] for item in request.session.items if item.path == request.path
    ]
    return run_references(tmp_path_factory.mktemp("torchrun"), selected)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=case.name, marks=() if case in SAMPLE else pytest.mark.slow)
        for case in CASES
    ],
)
def test_interrupted_script_gives_result_of_torchrun(
    sandbox: Sandbox, references: dict[str, Outcome], case: Case
) -> None:
    assert_resumes_exactly(sandbox, case, references[case.name])
