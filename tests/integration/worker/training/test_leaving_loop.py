"""Scripts that leave their loop before its last step: together, or not all."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFinished, WorkerLeaving
from reknit.launcher.embedded_broker import Broker
from support.scripts.leavers import train
from support.worker_group import Crew, Gate, until

SCRIPT = "support.scripts.leavers:train"
JOINED = 250
"""By then a newcomer has long joined: steps take at least 5 ms."""


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    broker = Broker(tmp_path_factory.mktemp("broker"))
    try:
        yield broker.start()
    finally:
        broker.stop()


@pytest.mark.parametrize("size", [1, 3])
def test_all_leave_at_the_same_step(endpoint: Endpoint, tmp_path: Path, size: int) -> None:
    names = [f"w{number}" for number in range(size)]
    leaves = dict.fromkeys(("w0", "w1", "w2", "solo"), 7)
    step, calm, _ = train(Gate(tmp_path, "solo"), leaves=leaves)
    with Crew(endpoint, tmp_path, SCRIPT, joins=False, leaves=leaves) as crew:
        crew.start(*names)
        crew.world(*names)
        assert crew.finish(*names) == {name: [7, calm, name == "w0"] for name in names}
        until(lambda: len(crew.of(WorkerFinished)) == size, crew.story)
        assert {event.step for event in crew.of(WorkerFinished)} == {8}
        assert len(crew.worlds) == 1, "no ring was broken"
    assert step == 7


def test_a_newcomer_ends_where_the_others_leave_and_not_alone(endpoint: Endpoint, tmp_path: Path) -> None:
    leaves = {"w0": JOINED, "w1": JOINED}
    with Crew(endpoint, tmp_path, SCRIPT, joins=False, leaves=leaves, pause=0.005, epochs=200) as crew:
        crew.start("w0", "w1")
        crew.world("w0", "w1")
        until(lambda: crew.pulses.get("w0") is not None and crew.pulses["w0"].step > 3, crew.story)
        crew.join("w2", "w0", "w1")
        results = crew.finish("w0", "w1", "w2")
        calm = results["w0"][1]
        # whether it has come out of the loop itself when it hears that the others have is its luck
        assert results.pop("w2") in ([-1, calm, False], [JOINED, calm, False])
        assert results == {"w0": [JOINED, calm, True], "w1": [JOINED, calm, False]}


def test_a_newcomer_that_leaves_alone_ends_nobody_elses_training(endpoint: Endpoint, tmp_path: Path) -> None:
    leaves = {"w2": JOINED}
    with Crew(endpoint, tmp_path, SCRIPT, joins=False, leaves=leaves, pause=0.005, epochs=60) as crew:
        crew.start("w0", "w1")
        crew.world("w0", "w1")
        until(lambda: crew.pulses.get("w0") is not None and crew.pulses["w0"].step > 3, crew.story)
        crew.start("w2")
        until(lambda: crew.caught_up("w2"), crew.story)
        crew.world("w0", "w2", "w1", planned=True)  # between two that go on: there it passes on what they send
        until(lambda: any(e.worker == "w2" and e.idle for e in crew.of(WorkerLeaving)), crew.story)
        crew.world("w0", "w1", planned=True)
        results = crew.finish("w0", "w1", "w2")
        calm = results["w0"][1]
        assert results["w0"] == [299, calm, True]
        assert results["w1"] == [299, calm, False]
        assert (results["w2"][0], results["w2"][2]) == (JOINED, False)
        assert {event.worker for event in crew.of(WorkerFinished)} == {"w0", "w1"}
