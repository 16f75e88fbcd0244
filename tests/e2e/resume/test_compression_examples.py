"""The hooks of docs/how-to/slow-networks.md resume to the result of torchrun without failures."""

from __future__ import annotations

import pytest

from harness.sandbox import Sandbox
from support.launcher_comparison import Outcome, forking_torchrun, run_in_sequence, run_with_kill
from support.saved_files import saved_files

EXAMPLES = ("example_powersgd", "example_local_sgd")
# If CUDA is available, the PowerSGD hook assumes that the gradients use it.
CPU_ONLY = {"CUDA_VISIBLE_DEVICES": ""}


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    return run_in_sequence(
        tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), dict.fromkeys(EXAMPLES, CPU_ONLY)
    )


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_resumes_bitwise_identically_when_killed_after_warmup(
    sandbox: Sandbox, under_torchrun: dict[str, Outcome], example: str
) -> None:
    """The warm-up has 10 steps.

    At the snapshot, each rank has its own PowerSGD errors or its own weights.
    """
    actual = run_with_kill(sandbox, example, under_torchrun[example], kill_at=45, **CPU_ONLY)
    assert "resuming after step 40 from memory" in actual.shown, actual.shown
    assert "resume verified" in actual.shown, actual.shown


def test_local_sgd_ranks_end_with_equal_weights_and_different_momentum(
    under_torchrun: dict[str, Outcome],
) -> None:
    """Otherwise the test above would not show that each rank's own state is restored."""
    first, second = saved_files(under_torchrun["example_local_sgd"].out).values()
    differing = {path for path in first if first[path] != second[path]}
    assert differing
    assert all(path.endswith("/momentum_buffer") for path in differing)
