"""Each example in the ring mode guides prints the same output with one worker and with two."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import Broker
from support.pages import examples, run
from support.worker_group import WorkerGroup


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    broker = Broker(tmp_path_factory.mktemp("broker"))
    try:
        yield broker.start()
    finally:
        broker.stop()


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def test_guides_contain_examples() -> None:
    assert len(examples()) >= 10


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
