"""The data order of wrapped loaders and nested samplers.

The reference is the same iterable without interruption.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools
import random
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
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
from reknit.worker.restart.loops.data_order import Context, DataOrder
from reknit.worker.restart.loops.open_loop import Frame, OpenLoop
from reknit.worker.restart.loops.pipeline import Histories, Pipeline
from reknit.worker.state.items import _compat, random_state
from reknit.worker.state.loaders import length
from support.loops import create_session, start_training

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
    pytest.mark.usefixtures("local_ranks"),
]

SAMPLES: Any = range(24)


class Attempt:
    """Runs the epochs of one process as `Loops` does, and records what they report."""

    def __init__(self, saved: dict[str, Any] | None = None) -> None:
        torch.manual_seed(0)
        self.differences: list[str] = []
        self.warnings: list[str] = []
        self.is_checked = False
        self.saved = copy.deepcopy(saved or {})
        session = create_session()
        session.resume_check.report_difference = lambda *parts: self.differences.append(
            ". ".join(map(str, parts))
        )
        session.resume_check.note_data_order_checked = self.note_data_order_checked
        self.group = session.group
        self._context: Any = Context(session)
        self._context.warn = lambda _, text: self.warnings.append(text)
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
        frame = Frame(0, random_state.capture(None), None, None, continues_stream=False)
        loop = OpenLoop(self._context, iterable, frame, order, None, replay=False, resizable=False)
        saved = self.saved
        if count := saved.get("count", 0):
            order.resume(saved["order"], rank_is_new=rank_is_new)
            order.check_lengths(saved["order"], count, may_be_sharded=False)
            frame.started = count
            random_state.restore(at_start := saved["at_start"], None)
            with order.comparing(saved["order"], count):
                loop.open(iterable, saved["position"])
            random_state.restore(saved["random"], None)
        else:
            order.start()
            at_start = random_state.capture(None)
            loop.open(iterable)
        batches = []
        for batch in itertools.islice(loop.iterator, stop):
            order.watch()
            batches += steps([batch])
        count += len(batches)
        self.saved = {"random": random_state.capture(None)}
        if stop is None:
            order.check_exhausted(count, length(iterable), epoch=2)
            order.end(count, length(iterable))
        else:
            self.saved |= {
                "count": count,
                "position": iterable.state_dict() if isinstance(iterable, Sticky) else None,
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


class Reseeding(Sampler):
    seed = 0

    def __iter__(self) -> Iterator[int]:
        self.seed += 1000
        return iter(random.Random(self.seed).sample(SAMPLES, 24))


class Cursor(IterableDataset):
    """A stream whose position the script resets."""

    position = 0

    def __iter__(self) -> Iterator[int]:
        while self.position < 24:
            yield self.position
            self.position += 1


class Sticky:
    """A stream that starts every epoch at the position that it has loaded."""

    start = 0

    def __len__(self) -> int:
        return 8

    def __iter__(self) -> Iterator[int]:
        for index in range(self.start, 8):
            self.position = index + 1
            yield index

    def state_dict(self) -> int:
        return self.position

    def load_state_dict(self, position: int) -> None:
        self.start = position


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
    "reseeding sampler": lambda: DataLoader(SAMPLES, 3, sampler=Reseeding()),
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
    assert {variable.is_integer for variable in Pipeline(wrapper, Histories()).variables} == {True}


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

        def __iter__(self) -> Any:
            return iter(self.inner)

        def __len__(self) -> int:
            return len(self.inner)

    assert str(list(start_training().run(Prefetcher()))) == str(list(seeded()))


def test_position_is_not_restored_after_a_single_epoch() -> None:
    attempt = Attempt()
    attempt.epoch(DataLoader(Cursor(), 3))
    assert len(Attempt(attempt.saved).epoch(DataLoader(Cursor(), 3))) == 8


def test_long_index_list_is_restored() -> None:
    def shuffle(indices: Any) -> Any:
        np.random.shuffle(indices[:24])
        return indices[:24]

    assert_resumes(lambda: loader(np.arange(3_000_000), shuffle), WRAPPERS["none"], [None, 3, None])


def test_loaded_position_that_shortens_the_next_epoch_is_an_error() -> None:
    attempt = Attempt()
    attempt.epoch(Sticky(), 5)
    attempt = Attempt(attempt.saved)
    attempt.epoch(stream := Sticky())
    with pytest.raises(StateError, match="only 3 of its 8 batches in epoch 2"):
        attempt.epoch(stream)


def test_stream_that_replays_other_items_is_advised_to_save_its_position() -> None:
    attempt = Attempt()
    attempt.epoch(forward(range(9)), 5)
    attempt = Attempt(attempt.saved)
    attempt.epoch(forward(range(1, 9)))
    assert "needs state_dict()" in attempt.differences[0]


@pytest.mark.slow
def test_litdata_resumes_when_its_epochs_are_not_read_past_their_end(tmp_path: Path) -> None:
    litdata = pytest.importorskip("litdata")
    writer = litdata.streaming.writer.BinaryWriter(str(tmp_path), chunk_size=4)
    for index in SAMPLES:
        writer[index] = index
    writer.done()
    writer.merge()
    original, restarted = (
        litdata.StreamingDataLoader(
            litdata.StreamingDataset(str(tmp_path), shuffle=True), batch_size=3
        )
        for _ in range(2)
    )
    assert _compat.can_clear_loaded_position(original)
    batches = iter(original)
    steps(itertools.islice(batches, 5))
    position, generators = original.state_dict(), random_state.capture(None)
    expected = steps(itertools.islice(batches, 3)) + steps(original)

    loops = start_training()
    loop = loops.enter(restarted)
    loop.frame.started = 5
    loop.open(restarted, position)
    random_state.restore(generators, None)
    actual = steps(loops.advance(loop) for _ in range(3))
    loops.leave(loop)
    assert actual + steps(loops.run(restarted)) == expected


def test_litdata_without_its_flag_causes_a_warning(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "litdata", SimpleNamespace(StreamingDataLoader=Sticky))
    loops = start_training()
    loop = loops.enter(stream := Sticky())
    loop.open(stream, position=1)
    loops.leave(loop)
    assert "no `restore` flag" in "".join(capfd.readouterr())
    assert not hasattr(stream, "restore")
