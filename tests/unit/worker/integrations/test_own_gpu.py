"""Tests for assigning a GPU to each worker of a Trainer."""

import pytest

from reknit.worker.integrations.substitution import gpu_of_worker


@pytest.mark.parametrize(
    ("visible", "count", "each"),
    [("", 4, ["0", "1", "2"]), ("", 2, ["0", "1", "0"]), ("5, 2,GPU-8932f937", 3, ["5", "2", "GPU-8932f937"])],
)
def test_visible_gpus_are_assigned_round_robin(visible: str, count: int, each: list[str]) -> None:
    assert [gpu_of_worker(f"node-7-{number}", visible, count) for number in range(3)] == each
