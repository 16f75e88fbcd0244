"""Restoring the batches that Lightning has prefetched."""

import collections
import dataclasses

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
