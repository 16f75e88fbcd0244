"""The data order of wrapped loaders and nested samplers.

The reference is the same iterable without interruption.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools
import random
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Sampler,
)
from tqdm import tqdm

from reknit._utils.errors import StateError
from reknit.worker.state.group import Group
from reknit.worker.state.items import random_state
from reknit.worker.state.items.items import Items
from reknit.worker.state.loops import skipping
from reknit.worker.state.loops.data_order import DataOrder
from reknit.worker.state.loops.order_context import OrderContext
from reknit.worker.state.loops.pipeline import IntegerVariable, Pipeline
from reknit.worker.state.loops.pipeline_state import Histories
from reknit.worker.state.stopping import DeferredSigterm

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

SAMPLES: Any = range(24)


class Attempt:
    """Runs the epochs of one process as `Loops` does, and records what would be reported to the
    session.
    """

    allows_dataset_change = False

    def __init__(self, saved: dict[str, Any] | None = None) -> None:
        torch.manual_seed(0)
        self.group = Group()
        self.protecting_workers = DeferredSigterm(lambda: False).protecting_workers
        self.differences: list[str] = []
        self.report_difference = self.differences.append
        self.warnings: list[str] = []
        self.is_checked = False
        self.saved = copy.deepcopy(saved or {})
        session: Any = self
        self.resume_check = self
        self._context = OrderContext(
            Items({}), session, lambda _, text: self.warnings.append(text), Histories()
        )
        self.start_training()
        if saved:
            self._epochs.resume(self.saved["epochs"], rank_is_new=False)
            random_state.restore(saved["random"], None)

    def start_training(self, iterable: Any = range(9)) -> DataOrder:
        self._epochs = DataOrder(self._context, iterable, None, 0)
        return self._epochs

    def note_data_order_checked(self) -> None:
        self.is_checked = True

    def epoch(
        self, iterable: Any, stop: int | None = None, *, rank_is_new: bool = False
    ) -> list[str]:
        order = DataOrder(self._context, iterable, self._epochs, 0)
        observe = (
            order.digest.observe_indices
            if skipping.skips_without_loading(iterable)
            else order.digest.observe_items
        )
        saved = self.saved
        if count := saved.get("count", 0):
            order.resume(saved["order"], rank_is_new=rank_is_new)
            order.check_lengths(saved["order"], count, may_depend_on_world_size=False)
            random_state.restore(at_start := saved["at_start"], None)
            with order.comparing(saved["order"], count):
                iterator = skipping.start_at(iterable, count, observe=observe)
            random_state.restore(saved["random"], None)
        else:
            order.start()
            at_start = random_state.capture(None)
            iterator = skipping.start_at(iterable, 0, observe=observe)
        batches = steps(itertools.islice(iterator, stop))
        count += len(batches)
        self.saved = {"random": random_state.capture(None)}
        if stop is None:
            order.check_exhausted(count, skipping.length(iterable))
            order.end(count, skipping.length(iterable))
        else:
            self.saved |= {
                "count": count,
                "at_start": at_start,
                "order": order.state_dict(count, ended=False),
            }
        self.saved["epochs"] = self._epochs.state_dict(0, ended=False)
        return batches


def steps(batches: Any) -> list[str]:
    """Describe each batch with a number from the global generator, as dropout would draw one."""
    return [f"{batch} {torch.rand(())}" for batch in batches]


class Permuting(Sampler):
    def __init__(self, state: Any, permute: Callable[[Any], Any]) -> None:
        self.state = state
        self.permute = permute

    def __len__(self) -> int:
        return len(SAMPLES)

    def __iter__(self) -> Iterator[int]:
        return map(int, self.permute(self.state))


class Counting(IterableDataset):
    passes = 0

    def __iter__(self) -> Iterator[int]:
        self.passes += 1
        return iter(random.Random(self.passes).sample(SAMPLES, 24))


@dataclasses.dataclass(slots=True)
class Wrapper:
    inner: Any

    def __iter__(self) -> Iterator[Any]:
        yield from self.inner


class Augmented(Dataset):
    def __init__(self, noise: Callable[[], Any]) -> None:
        self.noise = noise

    def __len__(self) -> int:
        return len(SAMPLES)

    def __getitem__(self, index: int) -> Any:
        return self.noise(), index


def loader(state: Any, permute: Callable[[Any], Any]) -> DataLoader:
    return DataLoader(
        SAMPLES, batch_sampler=BatchSampler(Permuting(state, permute), 3, drop_last=False)
    )


def seeded(seed: int = 1) -> DataLoader:
    return loader(random.Random(seed), lambda rng: rng.sample(SAMPLES, 24))


def shuffle_buckets(buckets: dict[int, Any]) -> list[int]:
    for bucket in buckets.values():
        np.random.shuffle(bucket)
    return [index for bucket in buckets.values() for index in bucket]


def forward(batches: Any) -> Iterator[Any]:
    yield from batches


def fabric_loader(**options: Any) -> Any:
    fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu")
    return fabric.setup_dataloaders(
        DataLoader(SAMPLES, 3, sampler=DistributedSampler(SAMPLES, 1, 0), **options)
    )


def combined_loader() -> Any:
    combined = pytest.importorskip("lightning.pytorch.utilities").CombinedLoader
    return combined({"first": fabric_loader(), "second": seeded()})


LOADERS: dict[str, Callable[[], Any]] = {
    "python": seeded,
    "torch": lambda: loader(torch.Generator(), lambda rng: torch.randperm(24, generator=rng)),
    "numpy": lambda: loader(np.random.default_rng(1), lambda rng: rng.permutation(24)),
    "legacy numpy": lambda: loader(np.random.RandomState(1), lambda rng: rng.permutation(24)),
    "in place": lambda: loader({0: list(range(12)), 1: np.arange(12, 24)}, shuffle_buckets),
    "counting sampler": lambda: DataLoader(SAMPLES, 3, sampler=Counting()),
    "counting stream": lambda: DataLoader(Counting(), 3),
}
WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "none": lambda one: one,
    "slots": Wrapper,
    "tqdm": tqdm,
    "yield": forward,
}


def assert_resumes(
    build: Callable[[], Any], wrap: Callable[[Any], Any], stops: list[int | None]
) -> Attempt:
    """Restart after each of `stops`, which is a number of batches or the end of the epoch."""
    np.random.seed(0)
    torch.manual_seed(0)
    iterable = build()
    expected = [step for _ in range(stops.count(None)) for step in steps(wrap(iterable))]
    np.random.seed(0)
    attempt = Attempt()
    actual = []
    for stop in stops:
        attempt = Attempt(attempt.saved)
        actual += attempt.epoch(wrap(build()), stop)
        assert attempt.differences == []
    assert actual == expected
    return attempt


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("name", LOADERS)
def test_order_survives_restarts_within_and_between_epochs(name: str, wrapper: str) -> None:
    attempt = assert_resumes(LOADERS[name], WRAPPERS[wrapper], [None, 1, 4, None, None, 5, None])
    assert attempt.is_checked
    assert attempt.warnings == []


@pytest.mark.slow
@pytest.mark.parametrize("build", [fabric_loader, combined_loader])
def test_order_of_lightning_loader_survives_restarts(build: Callable[[], Any]) -> None:
    assert assert_resumes(build, WRAPPERS["none"], [None, 1, 4, None, 5, None]).is_checked


def resume_in_second_epoch(before: Any, after: Any, **options: Any) -> Attempt:
    attempt = Attempt()
    attempt.epoch(before)
    attempt.epoch(before, 5)
    attempt = Attempt(attempt.saved)
    attempt.epoch(after, **options)
    return attempt


def test_order_survives_wrapped_persistent_workers() -> None:
    options = {
        "shuffle": True,
        "num_workers": 1,
        "persistent_workers": True,
        "multiprocessing_context": "fork",
    }
    assert resume_in_second_epoch(
        *(Wrapper(DataLoader(SAMPLES, 3, **options)) for _ in range(2))
    ).is_checked


@pytest.mark.parametrize("wrapper", ["none", "slots"])
def test_order_that_differs_only_in_later_batches_is_reported(wrapper: str) -> None:
    wrap = WRAPPERS[wrapper]
    changed = loader(None, lambda _: [*range(9), *range(23, 8, -1)])
    attempt = resume_in_second_epoch(wrap(loader(None, lambda _: SAMPLES)), wrap(changed))
    assert len(attempt.differences) == 1
    assert not attempt.is_checked


@pytest.mark.parametrize("wrapper", ["none", "slots"])
@pytest.mark.parametrize("noise", [lambda: torch.rand(()), random.SystemRandom().random])
def test_random_augmentation_is_not_reported(noise: Callable[[], Any], wrapper: str) -> None:
    loaders = [WRAPPERS[wrapper](DataLoader(Augmented(noise), 3, shuffle=True)) for _ in range(2)]
    assert resume_in_second_epoch(*loaders).differences == []


def test_sampler_that_draws_between_steps_is_not_reported() -> None:
    def build() -> DataLoader:
        return loader(None, lambda _: (torch.randint(24, ()) for _ in SAMPLES))

    assert_resumes(build, WRAPPERS["none"], [None, 5, None])


@pytest.mark.parametrize(("before", "reports"), [(24, 1), (18, 0)])
def test_short_epoch_is_reported_unless_the_length_is_an_estimate(
    before: int, reports: int
) -> None:
    attempt = resume_in_second_epoch(
        loader(None, lambda _: range(before)), loader(None, lambda _: range(18))
    )
    assert len(attempt.differences) == reports


def test_configuration_is_not_overwritten() -> None:
    sampler: Any = DistributedSampler(SAMPLES, 2, 1, seed=7)
    after: Any = DataLoader(SAMPLES, 2, sampler=sampler)
    resume_in_second_epoch(DataLoader(SAMPLES, 3, sampler=DistributedSampler(SAMPLES, 1, 0)), after)
    assert (sampler.rank, sampler.num_replicas, sampler.seed, after.batch_sampler.batch_size) == (
        1,
        2,
        7,
        2,
    )


@pytest.mark.parametrize("seed", [1, 2])
def test_new_rank_restores_only_a_generator_with_the_same_seed(seed: int) -> None:
    assert resume_in_second_epoch(seeded(1), seeded(seed), rank_is_new=True).is_checked == (
        seed == 1
    )


def test_loader_that_each_epoch_creates_is_not_restored_between_epochs() -> None:
    attempt = Attempt()
    attempt.epoch(seeded())
    attempt.epoch(seeded())
    saved = copy.deepcopy(attempt.saved)
    assert attempt.epoch(seeded()) == Attempt(saved).epoch(seeded())


def test_wrong_assumption_after_a_single_epoch_is_reported() -> None:
    attempt = Attempt()
    attempt.epoch(seeded())
    attempt = Attempt(attempt.saved)
    attempt.epoch(seeded())
    attempt.epoch(seeded())
    assert len(attempt.differences) == 1


@pytest.mark.parametrize(
    ("batches", "epochs", "warns"), [(1, 1, True), (1, 2, False), (2, 1, False)]
)
def test_epoch_counter_of_a_short_loop_is_restored_or_causes_a_warning(
    batches: int, epochs: int, warns: bool
) -> None:
    plain, before, after = (DataLoader(Counting(), 24 // batches) for _ in range(3))
    torch.manual_seed(0)
    expected = [steps(plain) for _ in range(epochs + 1)]
    attempt = Attempt()
    for _ in range(epochs):
        attempt.epoch(before)
    assert attempt.warnings == []

    attempt = Attempt(attempt.saved)
    differs = attempt.epoch(after) != expected[-1]
    assert differs == warns
    assert any("passes was not restored" in text for text in attempt.warnings) == warns


def test_alternating_loaders_cause_a_warning() -> None:
    attempt = Attempt()
    for one in [seeded(1), seeded(2)] * 2:
        attempt.epoch(one)
    assert attempt.warnings


def test_dataset_of_another_length_is_rejected() -> None:
    with pytest.raises(StateError, match="23 samples, but it had 24"):
        resume_in_second_epoch(Wrapper(DataLoader(SAMPLES, 3)), Wrapper(DataLoader(SAMPLES[1:], 3)))


def test_search_enters_neither_datasets_nor_modules_and_ends_in_cycles() -> None:
    dataset: Any = Augmented(random.random)
    model: Any = torch.nn.Sequential()
    dataset.rng = model.rng = random.Random()
    wrapper = Wrapper([DataLoader(dataset), model, torch.arange(9)])
    wrapper.inner.append(wrapper)
    assert {type(variable) for variable in Pipeline(wrapper).variables} == {IntegerVariable}


def test_loader_is_freed_after_its_loop() -> None:
    attempt = Attempt()
    one = seeded()
    reference = weakref.ref(one)
    attempt.epoch(one)
    del one
    assert reference() is None


def test_loader_of_a_finished_training_causes_a_warning_in_the_next_one() -> None:
    attempt = Attempt()
    attempt.epoch(seeded())
    attempt = Attempt(attempt.saved)
    attempt.start_training()
    attempt.epoch(seeded())
    assert attempt.warnings


@pytest.mark.parametrize(("second_seed", "warns"), [(1, False), (2, True)])
def test_loader_of_a_skipped_training_causes_a_warning_unless_it_has_resumed(
    second_seed: int, warns: bool
) -> None:
    first = Attempt()
    first.epoch(seeded(1))
    second = Attempt()
    second.epoch(seeded(second_seed), 3)
    attempt = Attempt(first.saved)
    attempt.saved = second.saved
    attempt.start_training().resume(second.saved["epochs"], rank_is_new=False)
    attempt.epoch(seeded(second_seed))
    attempt.start_training()
    attempt.epoch(seeded(1))
    assert bool(attempt.warnings) == warns


def test_epoch_counter_survives_several_skipped_trainings() -> None:
    before = Attempt()
    after = Attempt()
    original = Counting()
    restarted = Counting()
    for _ in range(3):
        order = before.start_training(original)
        order.start()
        saved = order.state_dict(len(list(original)), ended=True)
        after.start_training(restarted).resume(saved, rank_is_new=False)
    assert list(restarted) == list(original)


@pytest.mark.parametrize("is_shared", [True, False])
def test_shared_loader_causes_a_notice_before_any_restart(
    is_shared: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempt = Attempt()
    notices: list[str] = []
    monkeypatch.setattr(attempt.group, "report_once", notices.append)
    first = seeded()
    attempt.epoch(first)
    attempt.epoch(first)
    attempt.start_training()
    attempt.epoch(first if is_shared else seeded())
    assert bool(notices) == is_shared


def test_loader_subclass_without_base_constructor_is_treated_as_wrapper() -> None:
    class Prefetcher(DataLoader):
        def __init__(self) -> None:
            self.inner = seeded()

    wrapper = Prefetcher()
    with Attempt().protecting_workers(wrapper):
        assert skipping.resume_warning(wrapper, replay=False) is None
        assert not skipping.is_indexed(wrapper)
        assert not skipping.is_replayed_stream(wrapper)
