"""Loaders with worker processes resume by index.

The reference is always a plain `DataLoader` without interruption.
"""

from __future__ import annotations

import itertools
import multiprocessing
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler
from torch.utils.data._utils.pin_memory import pin_memory
from torchdata.stateful_dataloader import StatefulDataLoader

from reknit._compat.torch_internals import stop_loader_processes
from reknit.worker.restart.loops import iterators
from reknit.worker.restart.loops.iterators import LoaderIterator, WorkerLoaders, fresh_state
from reknit.worker.state import loaders
from reknit.worker.state.items import random_state
from support.augmented_data import Augmented, EagerSampler, LazyBatches, draw_offset
from support.loops import start_training

pytestmark = pytest.mark.filterwarnings(
    "ignore:This DataLoader will create", "ignore:.*fork.*:DeprecationWarning"
)

OPTIONS: dict[str, Callable[[], dict[str, Any]]] = {
    "shuffle": lambda: {
        "batch_size": 2,
        "shuffle": True,
        "num_workers": 3,
        "worker_init_fn": draw_offset,
    },
    "generator": lambda: {
        "batch_size": 2,
        "shuffle": True,
        "generator": torch.Generator().manual_seed(5),
    },
    "unbatched": lambda: {"batch_size": None, "sampler": range(11), "num_workers": 1},
    "eager": lambda: {"batch_size": 2, "sampler": EagerSampler(), "prefetch_factor": 1},
    "lazy lists": lambda: {"batch_sampler": LazyBatches(torch.Tensor.tolist)},
    "lazy arrays": lambda: {"batch_sampler": LazyBatches(torch.Tensor.numpy)},
}
"""Each loader has 11 batches."""


def build(seed: int, dataset: Augmented | None = None, **options: Any) -> DataLoader:
    for function in (torch.manual_seed, random.seed, np.random.seed):
        function(seed)
    return DataLoader(
        dataset or Augmented(), **{"num_workers": 2, "multiprocessing_context": "fork"} | options
    )


def steps(batches: Iterable[Any], count: int | None = None) -> list[Any]:
    """Return each batch with its type, and with a number from the global generator, as dropout
    would draw one.
    """
    return [
        (type(batch), [torch.as_tensor(field).tolist() for field in batch], torch.rand(()).item())
        for batch in itertools.islice(batches, count)
    ]


class Attempt:
    """The loaders of one process, with the warnings that they cause."""

    def __init__(self, idle: Any = None) -> None:
        self.warnings: list[str] = []
        self.differences: list[str] = []
        self.loaders = WorkerLoaders(
            idle or {}, lambda _, reason: self.warnings.append(reason), self.differences.append
        )

    def epoch(self, loader: DataLoader, saved: Any = None) -> LoaderIterator:
        batches = self.loaders.start_epoch(loader, saved)
        assert batches is not None
        return batches


def save_generators(loader: DataLoader) -> Callable[[DataLoader], None]:
    """Return a function that restores the generators, as `state.loop()` does."""
    shared = random_state.capture(None)
    own = None if loader.generator is None else loader.generator.get_state()

    def restore(other: DataLoader) -> None:
        random_state.restore(shared, None)
        if own is not None:
            other.generator.set_state(own)

    return restore


def assert_resumes(
    options: Callable[[], dict[str, Any]], stops: Iterable[tuple[int, int]], **more: Any
) -> None:
    """Interrupt at each epoch and batch in `stops`. The first epoch ends with `break`."""
    lengths = (4, None, None)
    loader = build(0, **options(), **more)
    expected = [step for length in lengths for step in steps(loader, length)]
    final = random_state.capture(None)
    for stop_epoch, stop in stops:
        loader, attempt, actual = build(0, **options(), **more), Attempt(), []
        for epoch, length in enumerate(lengths):
            at_start = save_generators(loader)
            batches, done = attempt.epoch(loader), 0
            if epoch == stop_epoch:
                actual += steps(batches, done := stop)
                saved, now = batches.state_dict(), random_state.capture(None)
                loader, attempt = build(1, **options(), **more), Attempt()
                at_start(loader)
                batches = attempt.epoch(loader, saved)
                iterators.advance(batches, stop - batches.position)
                random_state.restore(now, None)
            actual += steps(batches, length and length - done)
        assert actual == expected
        assert random_state.capture(None) == final
        assert attempt.warnings == []


@pytest.mark.parametrize(("name", "persistent"), [("generator", True), ("unbatched", False)])
def test_loader_resumes_within_an_epoch(name: str, persistent: bool) -> None:
    assert_resumes(OPTIONS[name], [(1, 6)], persistent_workers=persistent)


# Workers that are not persistent start in every epoch, which is slow. They differ only in how the
# seed is drawn, so they are tested with the loaders that affect this draw.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "persistent"),
    [(name, True) for name in OPTIONS]
    + [("eager", False), ("generator", False), ("shuffle", False)],
)
def test_resumed_loader_equals_plain_loader(name: str, persistent: bool) -> None:
    assert_resumes(OPTIONS[name], [(0, 3), (1, 6), (1, 11)], persistent_workers=persistent)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_loader_resumes_when_workers_are_not_forked(method: str) -> None:
    more = {"persistent_workers": True, "multiprocessing_context": method}
    assert_resumes(lambda: OPTIONS["shuffle"]() | {"num_workers": 1}, [(1, 5)], **more)


@pytest.mark.parametrize("length", [3, pytest.param(None, marks=pytest.mark.slow)])
def test_idle_persistent_workers_are_restored(length: int | None) -> None:
    options = OPTIONS["shuffle"]() | {"persistent_workers": True}
    loader = build(0, **options)
    steps(loader, length)
    expected = steps(loader)

    loader, attempt = build(0, **options), Attempt()
    steps(attempt.epoch(loader), length)
    idle, restore = attempt.loaders.drain_and_save_idle_workers([]), save_generators(loader)
    # The second attempt fails before it uses the loader.
    attempt = Attempt(Attempt(idle).loaders.drain_and_save_idle_workers([]))
    restore(loader := build(1, **options))
    assert steps(attempt.epoch(loader)) == expected


@pytest.mark.parametrize("persistent", [pytest.param(False, marks=pytest.mark.slow), True])
def test_loader_behaves_the_same_outside_the_loop(persistent: bool) -> None:
    loader = build(0, **OPTIONS["shuffle"](), persistent_workers=persistent)
    expected = [steps(loader, length) for length in (3, 5, None, None)]
    del loader
    before = set(multiprocessing.active_children())

    loader, attempt = build(0, **OPTIONS["shuffle"](), persistent_workers=persistent), Attempt()
    attributes = {name: value for name, value in vars(loader).items() if name != "_iterator"}
    actual = [
        steps(attempt.epoch(loader), 3),
        steps(loader, 5),
        steps(attempt.epoch(loader)),
        steps(loader),
    ]
    assert actual == expected
    assert attributes.items() <= vars(loader).items()
    assert len(iter(loader)) == len(loader)
    del loader
    assert set(multiprocessing.active_children()) <= before


def test_error_reaches_the_script_unless_its_batch_was_only_prefetched() -> None:
    def run(epoch: Callable[[DataLoader], Iterable[Any]]) -> list[Any]:
        loader = build(0, Augmented(broken=8), batch_size=2, persistent_workers=True)
        first = steps(epoch(loader), 2)
        with pytest.raises(KeyError, match="DataLoader worker process 0"):
            steps(epoch(loader))
        last = steps(epoch(loader), 4)
        stop_loader_processes(loader, iter(loader))  # The exception keeps the iterator alive.
        return first + last

    assert run(Attempt().epoch) == run(iter)


class Constant(Augmented):
    def __getitem__(self, index: int) -> Any:
        if index == self.broken:
            raise KeyError(index)
        return (index,)


@pytest.mark.parametrize(
    ("kind", "broken", "differs"),
    [
        pytest.param(Augmented, 11, True, id="a worker's last batch"),
        pytest.param(Augmented, 5, False, id="an earlier batch"),
        pytest.param(Constant, 11, False, id="no random numbers"),
    ],
)
def test_failed_prefetch_is_a_difference_only_if_its_draws_are_lost(
    kind: type[Augmented], broken: int, differs: bool
) -> None:
    """The script takes two batches, and each of the two workers prefetches two more."""
    options = {"batch_size": 2, "persistent_workers": True}
    plain = build(0, kind(broken=broken), **options)
    steps(plain, 2)
    expected = steps(plain, 2)

    loader, attempt = build(0, kind(broken=broken), **options), Attempt()
    steps(attempt.epoch(loader), 2)
    idle, restore = attempt.loaders.drain_and_save_idle_workers([]), save_generators(loader)
    resumed = Attempt(idle)
    restore(other := build(1, kind(broken=broken), **options))
    actual = steps(resumed.epoch(other), 2)

    for one in plain, loader, other:
        stop_loader_processes(one, iter(one))
    assert attempt.differences == []
    assert (actual != expected) == bool(resumed.differences) == differs


def test_rest_of_epoch_resumes_after_a_resize() -> None:
    def rest() -> DataLoader:
        loader = build(
            0, batch_size=2, sampler=DistributedSampler(Augmented(), 2, 1), persistent_workers=True
        )
        return loaders.rest_of_epoch(loader, 6)

    expected = [batch.noise.tolist() for batch in rest()]
    loader = rest()
    batches = Attempt().epoch(loader, fresh_state(loader, 0))
    iterators.advance(batches, 3)
    assert (
        [batch.noise.tolist() for batch in Attempt().epoch(rest(), batches.state_dict())]
        == expected[2:]
        != []
    )


def test_late_resume_loads_no_skipped_sample() -> None:
    loader = build(0, dataset := Augmented(10**7), batch_size=None)
    batches = Attempt().epoch(loader, fresh_state(loader, 10**7 - 3))
    assert [sample.position for sample in batches] == list(range(10**7 - 4, 10**7))
    assert dataset.loaded.value == 4


def test_pinning_leaves_generator_states_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pinning needs an accelerator, so the test applies torch's function to what a worker sends."""
    pinned: list[torch.Tensor] = []
    monkeypatch.setattr(
        torch.Tensor, "pin_memory", lambda tensor, *_: pinned.append(tensor) or tensor
    )
    sent = next(Attempt().epoch(build(0, batch_size=2)).torch_iterator)
    batch, *rest = pin_memory(sent)
    assert (type(batch), rest) == (type(sent[0]), list(sent[1:]))
    assert list(map(id, pinned)) == list(map(id, sent[0]))


def test_sampler_that_yields_other_indices_is_detected() -> None:
    for name, differs in ("lazy lists", True), ("shuffle", False):
        batches = Attempt().epoch(build(0, **OPTIONS[name]()))
        steps(batches, 5)
        resumed = Attempt().epoch(build(0, **OPTIONS[name]()), batches.state_dict())
        iterators.advance(resumed, 5 - resumed.position)
        assert resumed.sampler.differs == differs


def test_persistent_workers_that_cannot_be_saved_are_reported() -> None:
    first, second, started = (
        build(0, batch_size=8, num_workers=1, persistent_workers=True) for _ in range(3)
    )
    attempt = Attempt()
    steps(attempt.epoch(first))
    attempt.loaders.drain_and_save_idle_workers([])
    steps(attempt.epoch(second))
    assert "cannot tell them apart" in attempt.warnings.pop()
    next(iter(started))
    assert attempt.loaders.start_epoch(started) is None
    assert "outside the loop" in attempt.warnings.pop()


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.usefixtures("local_ranks")
def test_subclass_keeps_its_own_iterator() -> None:
    loop = start_training().enter(StatefulDataLoader(Augmented(), num_workers=1))
    assert type(loop.iterator).__module__ == StatefulDataLoader.__module__


def test_discarding_reports_progress() -> None:
    items: Iterator[int] = itertools.count()
    messages: list[str] = []
    iterators.discard(items, 6, messages.append, clock=itertools.count(step=4).__next__)
    assert next(items) == 6
    assert messages[1:] == [
        "discarded 3 of 6 items; about 12 s remain",
        "discarded 6 of 6 items; about 0 s remain",
    ]
