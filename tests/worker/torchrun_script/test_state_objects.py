"""Tensors in a script's tables and attributes: those that have changed go along, however they were changed."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from reknit.worker.state import serialization
from reknit.worker.state.tracked import Tracked
from reknit.worker.torchrun_script.late_objects import dataset_settings
from reknit.worker.torchrun_script.late_objects.late_objects import LateObjects
from reknit.worker.torchrun_script.late_objects.object_graph import ObjectGraph
from reknit.worker.torchrun_script.script_state import array_changes, written_pages
from reknit.worker.torchrun_script.script_state.array_changes import FirstContents
from reknit.worker.torchrun_script.script_state.last_state import LastState
from reknit.worker.torchrun_script.script_state.state_objects import LooseTensors

SIZE = (1 << 24) + 5
Table = dict[str, torch.Tensor]


def another(table: Table) -> None:
    for name in table:
        table[name] = 0.5 * table[name] + 1


def in_place(table: Table) -> None:
    for tensor in table.values():
        tensor.mul_(0.5).add_(1)


def through_data(table: Table) -> None:
    for tensor in table.values():
        tensor.data.mul_(0.5).add_(1)


@pytest.mark.parametrize("change", [another, in_place, through_data])
@pytest.mark.parametrize("kind", [torch.float32, torch.float8_e4m3fn])
def test_an_average_goes_along_after_every_step(change: Callable[[Table], None], kind: torch.dtype) -> None:
    average = {"a": torch.zeros(100), "b": torch.zeros(300, 2).t()}
    table = {"same": torch.zeros(100).to(kind), "average": average}
    loose = LooseTensors(sys._getframe())
    assert not loose.state_dict()
    for _ in range(20):  # a new tensor soon has the place in memory of the first one
        change(average)
        assert len(loose.state_dict()) == 2
    assert table["average"] is average


def test_the_average_of_a_model_with_many_parameters_goes_along() -> None:
    average = {str(number): torch.zeros(100) for number in range(3000)}
    loose = LooseTensors(sys._getframe())
    another(average)
    assert len(loose.state_dict()) == 3000


def test_small_tensors_go_along_beside_large_ones() -> None:
    average = {"weight": torch.zeros(100), "bias": torch.zeros(2), "scale": torch.zeros(())}
    losses = [torch.zeros(()), torch.zeros(())]
    loose = LooseTensors(sys._getframe())
    another(average)
    losses[0] = torch.ones(())  # such a list goes along as a whole
    assert [path.rpartition("/")[2] for path in loose.state_dict()] == ["weight", "bias", "scale"]


def test_what_was_made_without_autograd_is_taken_over() -> None:
    with torch.inference_mode():
        table = {"a": torch.zeros(100)}
    loose = LooseTensors(sys._getframe())
    with torch.inference_mode():
        table["a"] += 1
    state = {path: tensor.clone() + 1 for path, tensor in loose.state_dict().items()}
    assert len(state) == 1
    loose.load_state_dict(state)
    assert table["a"].tolist() == [2.0] * 100


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    sizes, digest = list[int](), array_changes.digest

    def counted(array: Any) -> int:
        sizes.append(array.nbytes)
        return digest(array)

    monkeypatch.setattr(array_changes, "digest", counted)
    return sizes


@pytest.mark.parametrize("kernel_tells", [True, False])
@pytest.mark.parametrize("place", [1, 5_000_001, SIZE - 2])
def test_one_number_is_noticed(place: int, kernel_tells: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not kernel_tells:
        monkeypatch.setattr(written_pages, "_PAGEMAP_SCAN", 0)
    array = np.zeros(SIZE, np.uint8)
    for view in (array, array[::-1], torch.from_numpy(array)[None]):
        first = FirstContents(view)
        assert not first.differ_from(view)
        array[place] = 1
        FirstContents(array)  # protects the same pages again
        assert first.differ_from(view)
        array[place] = 0
        assert not first.differ_from(view)


def test_what_is_read_into_it_is_noticed(tmp_path: Path) -> None:
    array = np.zeros(SIZE, np.uint8)
    first = FirstContents(array)
    (tmp_path / "data").write_bytes(b"1")
    with (tmp_path / "data").open("rb", buffering=0) as file:
        assert file.readinto(array[70_001:].data) == 1
    assert first.differ_from(array)


def test_data_that_are_only_read_are_hashed_once(hashed: list[int]) -> None:
    data = torch.ones(SIZE, dtype=torch.uint8)
    if not written_pages.WrittenPages(*array_changes.addresses(data)).untouched():
        pytest.skip("needs Linux 6.7 with userfaultfd")
    first = FirstContents(data)
    assert data.numpy().all()
    assert not first.differ_from(data)
    assert hashed.count(SIZE) == 1


def test_a_read_only_file_is_never_hashed(hashed: list[int], tmp_path: Path) -> None:
    for name in "ab":
        with (tmp_path / name).open("wb") as file:
            file.truncate(SIZE)
    data, again, other = (np.asarray(np.memmap(tmp_path / name, mode="r")) for name in "aab")
    first = FirstContents(data)
    assert [first.differ_from(one) for one in (data, again, other)] == [False, False, True]
    assert SIZE not in hashed


def test_a_module_is_built_with_its_ties_and_with_what_all_have() -> None:
    theirs, ours, tied = (torch.nn.Linear(2, 2) for _ in range(3))
    sent = ObjectGraph({"model": theirs}, (), [])
    number = sent.describe(torch.nn.Sequential(theirs, tied, tied))
    built = ObjectGraph({"model": ours}, (), sent.nodes).build(number, None)
    assert built[0] is ours
    assert built[1] is built[2] is not tied
    assert torch.equal(built[1].weight, tied.weight)


def test_what_cannot_be_built_must_be_there_already() -> None:
    graph, same = ObjectGraph({}, (), []), functools.partial(os.getenv, "A")
    number = graph.describe(functools.partial(os.getenv, "A"))
    with pytest.raises(LookupError, match="partial"):
        graph.build(number, functools.partial(os.getenv, "B"))
    assert graph.build(number, same) is same


@pytest.mark.parametrize("name", ["subprocess:Popen", "os:system", "torch.nn.modules.module:torch.fx.GraphModule"])
def test_a_state_cannot_name_any_class(name: str) -> None:
    with pytest.raises(LookupError):
        ObjectGraph({}, (), [["object", name, 1], ["container", "dict", None]]).build(0, None)


def test_what_reading_a_dataset_writes_is_no_setting() -> None:
    class Files:
        def __init__(self) -> None:
            self.size, self.opened = 32, -1

        def __getitem__(self, number: int) -> None:
            self._open(number)

        def _open(self, number: int) -> None:
            self.opened = number

    assert [one.name for one in dataset_settings.settings(Files())] == ["size"]


def test_what_rank_0_gathers_to_save_is_not_in_the_state_that_all_write_together() -> None:
    model, frame = torch.nn.Linear(20, 20), sys._getframe()
    optimizer = torch.optim.Adam(model.parameters())
    late = LateObjects(frame, {"model": model, "optimizer": optimizer}, None, lambda _: False)
    loose = LooseTensors(frame, late=late.covers)
    model.weight.sum().backward()
    optimizer.step()
    _saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    _best = {"weight": model.weight.detach().clone()}
    assert not loose.state_dict()
    assert b"_best" in late.export(frame)


def test_the_last_state_is_put_in_place_and_the_script_gets_its_own_back() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.randn(3, 2)).sum().backward()
    optimizer.step()
    tracked = Tracked(model=model, optimizer=optimizer)
    with pytest.raises(MemoryError):
        LastState(tracked, 8)
    trained, last = serialization.digest(tracked), LastState(tracked, 1 << 20)
    optimizer.step()
    model[2] = torch.nn.Identity()
    model.half()
    converted = serialization.digest(tracked)
    with last.in_place():
        assert serialization.digest(tracked) == trained
    assert serialization.digest(tracked) == converted != trained
