"""The order of the sums of gradients, compared with that of stock DDP."""

from __future__ import annotations

import pytest

from support.launcher_comparison import (
    Outcome,
    forking_torchrun,
    run_in_sequence,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ddp_under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {"bucket_order": {}}
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), forking_torchrun(3), scripts)


def test_new_ddp_instance_with_restored_buckets_matches_stock_ddp(
    ddp_under_torchrun: dict[str, Outcome],
) -> None:
    """The assertions are in the script."""
    assert ddp_under_torchrun["bucket_order"].result == "RESULT passed"
