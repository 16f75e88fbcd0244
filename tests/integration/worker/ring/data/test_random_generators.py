"""Tests for per-slot seeding of a dataset's own random generators, and for content digests of
samples.
"""

from __future__ import annotations

import functools
import random
import subprocess
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import reknit
from reknit.events import DatasetFingerprint
from reknit.job.sampling.dataset_content import find_differences
from reknit.job.sampling.sample_order import IndexedSchedule
from reknit.worker.ring.data.batches import Batches, find_generators
from reknit.worker.state.tensors import content_digest


class Noisy:
    """A dataset that adds noise from its own generator, which is created on first access if `lazy`
    is set.
    """

    def __init__(
        self, make: Callable[[], Any], draw: Callable[[Any], float], *, lazy: bool = False
    ) -> None:
        self.make, self.draw = make, draw
        self.inner = SimpleNamespace(own=None if lazy else make())
        self.fetched = 0

    def __len__(self) -> int:
        return 24

    def __getitem__(self, sample: int) -> torch.Tensor:
        self.fetched += 1
        self.inner.own = self.inner.own or self.make()
        return torch.tensor([sample + self.draw(self.inner.own)], dtype=torch.float64)


KINDS: dict[str, tuple[Callable[[], Any], Callable[[Any], float]]] = {
    "numpy.random.Generator": (lambda: np.random.default_rng(0), lambda g: float(g.random())),
    "numpy.random.RandomState": (lambda: np.random.RandomState(0), lambda g: float(g.rand())),
    "random.Random": (lambda: random.Random(0), lambda g: g.random()),
    "torch.Generator": (torch.Generator, lambda g: float(torch.rand(1, generator=g))),
}


@pytest.mark.parametrize("kind", KINDS)
def test_slot_data_does_not_depend_on_earlier_fetches(kind: str) -> None:
    schedule = IndexedSchedule(24, 4, 3, 2, 7)
    one, other = (Batches(Noisy(*KINDS[kind]), schedule) for _ in range(2))
    for slot in (2, 0, 1):
        other.fetch(1, slot)
    for slot in range(3):
        assert torch.equal(one.fetch(0, slot).batch, other.fetch(0, slot).batch)
    assert not torch.equal(one.fetch(0, 1).batch - one.fetch(0, 0).batch, torch.zeros(4, 1)), (
        "different slots must get different data"
    )


def test_lazily_created_generator_is_seeded() -> None:
    schedule = IndexedSchedule(24, 4, 3, 2, 7)
    one, other = (Batches(Noisy(*KINDS["random.Random"], lazy=True), schedule) for _ in range(2))
    one.fetch(0, 0)
    other.fetch(1, 2), other.fetch(0, 0)
    assert torch.equal(one.fetch(0, 1).batch, other.fetch(0, 1).batch)


def test_generators_in_closures_and_partials_are_found() -> None:
    own = np.random.default_rng(0)

    def collate(items: list[Any], rng: Any) -> Any:
        return items, rng, own

    bound = random.Random(0)
    assert find_generators({"collate": functools.partial(collate, rng=bound)}) == [
        bound,
        own,
    ]


def fingerprint_of(dataset: Any, seconds: float = 60.0) -> DatasetFingerprint:
    return Batches(dataset, IndexedSchedule(len(dataset), 1, 1, 1, 0)).fingerprint(seconds)


def test_fingerprint_detects_swapped_samples_within_time_budget() -> None:
    rows = [(torch.tensor([float(n)]), f"word {n}", {n, "x"}) for n in range(300)]
    swapped = [*rows]
    swapped[17], swapped[203] = rows[203], rows[17]
    one, other = (fingerprint_of(data, seconds=60.0) for data in (rows, swapped))
    assert find_differences(one, fingerprint_of(rows, seconds=60.0)) is None
    assert find_differences(one, other) == (17, 203)
    few = fingerprint_of(rows, seconds=0.0)
    assert len(few.samples) == 1, "at least one sample must be digested"
    assert find_differences(few, one) is None


def test_nondeterministic_dataset_has_empty_fingerprint() -> None:
    noisy = Noisy(random.SystemRandom, lambda generator: generator.random())
    fingerprint = fingerprint_of(noisy)
    assert (fingerprint.samples, fingerprint.sums, noisy.fetched) == ({}, {}, 2)


def test_fingerprint_tolerates_sample_that_raises() -> None:
    class Broken(Noisy):
        def __getitem__(self, sample: int) -> torch.Tensor:
            if sample == 5:
                raise OSError("truncated")
            return torch.tensor(sample)

    make = KINDS["random.Random"]
    one, other = (fingerprint_of(Broken(*make), seconds=60.0) for _ in range(2))
    assert one.sums
    assert find_differences(one, other) is None


VALUES = """
import dataclasses, enum, numpy as np, torch
from reknit.worker.state.tensors import content_digest
@dataclasses.dataclass
class Box:
    name: str
    corners: tuple
class Colour(enum.Enum):
    RED = 1
class Graph:
    def __init__(self): self.nodes, self.text = torch.arange(3), "ü"
values = [
    {"red", "green", "blue"}, frozenset({1, 2}), {"a": 1.5, "b": None},
    [np.float32(1), np.arange(4)[::2]], Box("x", (1, 2)), Colour.RED, Graph(),
    torch.ones(2, 3).T, torch.tensor([1 + 2j]).conj(), b"bytes", True, 10**30,
    np.array(["a", None], dtype=object), torch.float16, torch.eye(3).to_sparse(), float("nan"),
]
print([content_digest.digest(v) for v in values])
"""


@pytest.mark.slow
def test_digests_do_not_depend_on_the_process() -> None:
    def digests(seed: str) -> list[int]:
        env = {"PYTHONHASHSEED": seed, "OMP_NUM_THREADS": "1"}
        out = subprocess.run(
            [sys.executable, "-c", VALUES], env=env, capture_output=True, text=True, check=True
        )
        return list(map(int, out.stdout.strip()[1:-1].split(",")))

    first = digests("1")
    assert digests("2") == first
    assert 0 not in first
    assert len(set(first)) == len(first)


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64, torch.uint8, torch.bfloat16])
def test_plain_tensor_has_the_same_digest_as_a_subclass(dtype: torch.dtype) -> None:
    """Only plain tensors are hashed through NumPy.

    Checkpoints store digests, so both methods must agree.
    """
    matrix = torch.arange(6).reshape(2, 3).to(dtype)
    for tensor in (
        matrix,
        matrix.T,
        matrix[1, 1],
        matrix[:0],
        matrix[:, 1],
        matrix[0].expand(2, 3),
    ):
        assert (
            content_digest.digest(tensor)
            == content_digest.digest(torch.nn.Parameter(tensor, False))
            != 0
        )


def test_stride_of_a_single_element_does_not_affect_the_digest() -> None:
    column = torch.ones(1, 3, dtype=torch.float16)[:, 1]
    expected = content_digest.digest(torch.ones(1, dtype=torch.float16))
    assert content_digest.digest(column) == expected != content_digest.UNREADABLE


def test_opaque_values_have_no_digest() -> None:
    assert content_digest.digest([1, iter([])]) == 0
    assert content_digest.digest({"f": print}) == 0
    endless: list[Any] = []
    endless.append(endless)
    assert content_digest.digest(endless) == 0
    assert content_digest.digest(1) != content_digest.digest(1.0) != content_digest.digest(True)
    assert content_digest.digest(torch.zeros(2)) != content_digest.digest(torch.zeros(2, 1))


class SavesItsGenerator:
    def __init__(self) -> None:
        self.rng = np.random.default_rng(0)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Any) -> None:
        pass


def test_tracked_generators_do_not_depend_on_earlier_draws(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A generator that is part of a tracked object's state is not reseeded."""

    def draws(skipped: int) -> tuple[list[float], float]:
        rng, model, stateful = (
            np.random.default_rng(0),
            torch.nn.Sequential(torch.nn.Linear(1, 1)),
            SavesItsGenerator(),
        )
        model[0].noise = random.Random(0)
        for _ in range(skipped):
            rng.random(), model[0].noise.random()
        found = []
        with reknit.join(reknit.State(model=model, stateful=stateful, rng=rng)) as ring:
            for step in ring.steps(range(24), micro_batch=2, slots=3):
                found += [rng.random(), model[0].noise.random()]
                for _ in step:
                    step.skip()
                found += [rng.random(), model[0].noise.random()]
        return found, stateful.rng.random()

    one, other = draws(0), draws(3)
    assert one == other
    assert len(set(one[0])) == len(one[0])
    assert one[1] == np.random.default_rng(0).random()


@pytest.mark.parametrize("kind", KINDS)
def test_untracked_generator_is_not_reseeded(kind: str) -> None:
    make, draw = KINDS[kind]
    forgotten, reference, dataset = make(), make(), Noisy(make, draw)
    expected, found = [draw(reference) for _ in range(4)], []
    with reknit.join(reknit.State(model=torch.nn.Linear(1, 1))) as ring:
        for step in ring.steps(dataset, micro_batch=2, slots=3):
            for _ in step:
                step.skip()
            found.append(draw(forgotten))
    assert found == expected
