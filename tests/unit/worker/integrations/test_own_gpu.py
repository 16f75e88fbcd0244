"""Which GPU the worker of a Trainer sees."""

import pytest

from reknit.worker.integrations.substitution import gpu_of_worker


@pytest.mark.parametrize(
    ("visible", "count", "each"),
    [("", 4, ["0", "1", "2"]), ("", 2, ["0", "1", "0"]), ("5, 2,GPU-8932f937", 3, ["5", "2", "GPU-8932f937"])],
)
def test_workers_take_those_that_the_platform_has_given_in_turn(visible: str, count: int, each: list[str]) -> None:
    assert [gpu_of_worker(f"node-7-{number}", visible, count) for number in range(3)] == each
