"""Each example in the ring mode guides prints the same output with one worker and with two."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from support.pages import examples, run
from support.worker_group import WorkerGroup


def test_guides_contain_examples() -> None:
    assert len(examples()) >= 7


@pytest.mark.parametrize("name", examples())
@pytest.mark.slow
def test_example_output_is_same_with_one_and_two_workers(
    name: str, endpoint: Endpoint, tmp_path: Path
) -> None:
    expected = run(None, name)
    assert expected
    with WorkerGroup(endpoint, tmp_path, "support.pages:run", name=name, joins=False) as group:
        group.start("w0", "w1")
        group.world("w0", "w1")
        assert group.finish("w0", "w1") == {"w0": expected, "w1": ""}
