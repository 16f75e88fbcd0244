"""Restoring the batches that Lightning has prefetched."""

import collections
import dataclasses

import pytest
import torch

from reknit._utils.errors import StateError
from reknit.worker.integrations.lightning import batches


@dataclasses.dataclass
class Scaled:
    value: int
    factor: dataclasses.InitVar[int]

    def __post_init__(self, factor: int) -> None:
        self.original = self.value
        self.value *= factor


@dataclasses.dataclass
class WithFunction:
    value: int

    def __post_init__(self) -> None:
        self.read = lambda: self.value


class Shifted(collections.namedtuple("Shifted", "value")):
    __slots__ = ()

    def __new__(cls, value: int) -> "Shifted":
        return super().__new__(cls, value + 1)


class Counts(collections.defaultdict[str, int]):
    pass


def test_restore_does_not_repeat_post_init() -> None:
    assert vars(batches.unpack(batches.pack(Scaled(3, 2)))) == {"value": 6, "original": 3}


def test_constructor_recreates_an_attribute_that_cannot_be_saved() -> None:
    restored = batches.unpack(batches.pack(WithFunction(3)))
    restored.value = 4
    assert restored.read() == 4


def test_subclasses_of_containers_are_restored() -> None:
    for batch in (Shifted(1), Counts(int, a=1)):
        restored = batches.unpack(batches.pack(batch))
        assert (type(restored), restored) == (type(batch), batch)


@dataclasses.dataclass
class Output(collections.OrderedDict[str, int]):
    value: int

    def __post_init__(self) -> None:
        self.value *= 2
        self["key"] = self.value


class DoubledWithFunction(WithFunction):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.value *= 2


class Keywords(dict[str, int]):
    def __init__(self, *, value: int) -> None:
        super().__init__(value=value)


def test_mapping_dataclass_keeps_its_fields_and_items() -> None:
    restored = batches.unpack(batches.pack(Output(3)))
    assert (restored.value, dict(restored)) == (6, {"key": 6})


def test_batch_that_cannot_be_reproduced_is_rejected() -> None:
    class Local(list[int]):
        pass

    for cause, batch in {
        "changes the saved values": DoubledWithFunction(torch.ones(2)),
        "raised TypeError": Keywords(value=1),
        "<locals>": Local(),
    }.items():
        with pytest.raises(StateError, match=cause):
            batches.unpack(batches.pack(batch))


@dataclasses.dataclass
class Cyclic:
    value: int

    def __post_init__(self) -> None:
        self.stores = [self]


def test_constructor_recreates_an_attribute_that_refers_to_its_batch() -> None:
    restored = batches.unpack(batches.pack(Cyclic(3)))
    assert restored.value == 3
    assert restored.stores[0] is restored


@dataclasses.dataclass
class Tree:
    children: list["Tree"]

    def __post_init__(self) -> None:
        for child in self.children:
            child.parent = self


def test_unsavable_attribute_of_nested_batch_is_not_lost_silently() -> None:
    with pytest.raises(StateError, match="Tree cannot be restored"):
        batches.unpack(batches.pack(Tree([Tree([])])))


def test_local_class_is_reported_before_a_resume() -> None:
    @dataclasses.dataclass
    class Local:
        label: int

    warnings: list[str] = []
    batches.pack({"inputs": [Tree([]), Local(1)]}, warnings.append)
    [warning] = warnings
    assert "Local cannot be restored" in warning
