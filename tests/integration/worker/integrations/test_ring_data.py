"""The micro-batches of a Trainer in ring mode, compared with those of the Trainer's own loop."""

from __future__ import annotations

import copy
import io
import itertools
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

from reknit._utils.errors import StateError
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.trainer.data.live import LiveBatches

pytestmark = pytest.mark.slow  # Importing transformers takes several seconds.

PROCESSES = {"dataloader_num_workers": 2}
PERSISTENT = PROCESSES | {"dataloader_persistent_workers": True}
IN_PROCESS = [
    "plain",
    "collator schedule",
    "counting collator",
    "dataset schedule",
    "resampling",
    "curriculum",
    "sampler reads the step",
    "cycle",
    "shuffled in place",
    "short epochs",
    "mixture",
    "shards",
    "resumable",
    "skip",
    "shuffle buffer",
]
CASES = [
    *(pytest.param(name, {}, id=name) for name in IN_PROCESS),
    *(
        pytest.param(name, PROCESSES, id=f"{name}, processes")
        for name in ("dataset schedule", "curriculum", "shards", "skip")
    ),
    *(
        pytest.param(name, PERSISTENT, id=f"{name}, persistent")
        for name in ("resampling", "shards")
    ),
]
Steps = list[list[list[int]]]


class Saved(NamedTuple):
    """What a worker receives with the state."""

    step: int
    position: Any
    attributes: list[dict[str, Any]]


def build(name: str, directory: Path, **arguments: Any) -> Any:
    from support import trainer_data

    return trainer_data.build(name, directory, **arguments)


def train_plainly(case: Any) -> Steps:
    steps: Steps = []
    original = case.trainer.get_batch_samples

    def record(*args: Any) -> Any:
        batches, items = original(*args)
        if batches:
            steps.append([batch["n"].tolist() for batch in batches])
        return batches, items

    case.trainer.get_batch_samples = record
    case.trainer.train()
    return steps


class Worker:
    """Loads the steps of a case, and calls its callbacks as the Trainer would."""

    def __init__(
        self, case: Any, saved: Saved | None = None, own: Sequence[int] = (), read: Any = range(3)
    ) -> None:
        """With `own`, it expects only these slots, but it fetches those in `read`."""
        from reknit.worker.integrations.transformers.items import attribute_roots
        from reknit.worker.integrations.transformers.ring.data import script_loader

        trainer = case.trainer
        torch.manual_seed(trainer.args.seed)
        trainer.callback_handler.train_dataloader = trainer.get_train_dataloader()
        trainer.state.max_steps = case.steps
        self.case = case
        loader = script_loader(trainer, accepts_other_data=case.accepts_other_data)
        self.data: Any = LiveBatches(loader, loader.schedule(slots=3, seed=42, steps=case.steps))
        self.data.fingerprint(0.01)
        self.own, self.read = own, read
        if own:
            self.data.expected_slots = lambda _step: own
            attributes = ChangedAttributes(attribute_roots(trainer), (), print, can_undo=True)
            self.data.loads.watch(attributes, [*attributes.watches])
        self.saves: list[Saved] = []
        self.is_resumed = saved is not None
        if saved:
            for owner, attributes in zip(self.owners(), saved.attributes, strict=False):
                vars(owner).update(copy.deepcopy(attributes))
            trainer.state.global_step = saved.step
            self.data.restore(saved.position, saved.step)

    def owners(self) -> list[Any]:
        owners = self.case.dataset, self.case.collator, self.case.sampler
        return [each for each in owners if type(each).__module__ == "support.trainer_data"]

    def attributes(self) -> list[dict[str, Any]]:
        kinds = int | list | torch.Generator | random.Random
        return [
            {name: copy.copy(each) for name, each in vars(owner).items() if isinstance(each, kinds)}
            for owner in self.owners()
        ]

    def save(self, step: int) -> None:
        self.saves.append(Saved(step, self.data.export(), self.attributes()))

    def steps(self, *, saves: bool = False) -> Iterator[list[list[int]]]:
        state = self.case.trainer.state
        try:
            while state.global_step < self.case.steps:
                epoch, _ = self.data.begin_epoch(state.global_step)
                if self.case.batch_sampler and epoch == self.data.schedule.epochs:
                    return
                if not self.is_resumed:  # Otherwise, the state has the effect of this callback.
                    self.case.before_epoch()
                self.is_resumed = False
                yield from self._epoch(state, saves=saves)
        finally:
            self.data.close()

    def _epoch(self, state: Any, *, saves: bool) -> Iterator[list[list[int]]]:
        while state.global_step < self.case.steps:
            step = state.global_step
            if self.data.has_epoch_ended(step):
                return
            if saves:
                self.save(step)
            if used := self.data.load(step):
                assert used <= self.data.used_slots(step)
                if self.own and self.data.inspect(step, min(self.own[0], used - 1)) is None:
                    self.data.load_in_order()
                self.data.start(step)
                if saves:
                    self.save(step)
                yield [
                    self.data.fetch(step, n).batch["n"].tolist()
                    for n in range(used)
                    if n in self.read
                ]
                state.global_step += 1
                self.case.after_step(state.global_step)


@pytest.mark.parametrize(("name", "arguments"), CASES)
def test_worker_has_the_batches_of_the_trainer_wherever_it_joins(
    name: str, arguments: dict[str, Any], tmp_path: Path
) -> None:
    reference = build(name, tmp_path, **arguments)
    expected = train_plainly(reference)
    first = Worker(build(name, tmp_path, **arguments))
    assert list(first.steps(saves=True)) == expected
    assert first.case.collator.calls == reference.collator.calls

    is_slow = arguments or len(expected) > 20 or name == "shuffled in place"
    for saved in first.saves[:: len(first.saves) // 8 | 1 if is_slow else 1]:
        # The second worker passes its own position on, after two steps.
        second = Worker(build(name, tmp_path, **arguments), saved)
        steps = list(itertools.islice(second.steps(saves=True), 3))
        assert steps == expected[saved.step : saved.step + 3], saved.step
        third = Worker(build(name, tmp_path, **arguments), latest := second.saves[-2])
        assert list(third.steps()) == expected[latest.step :], saved.step
        assert third.case.collator.calls == reference.collator.calls, saved.step


def build_without_counter(name: str, directory: Path, **arguments: Any) -> Any:
    case = build(name, directory, **arguments)
    case.collator.counts = False
    return case


@pytest.mark.parametrize(("name", "arguments"), CASES)
def test_slots_of_a_peer_are_loaded_as_they_were_drawn(
    name: str, arguments: dict[str, Any], tmp_path: Path
) -> None:
    expected = train_plainly(build_without_counter(name, tmp_path, **arguments))
    first = Worker(build_without_counter(name, tmp_path, **arguments), own=[1])
    steps = []
    for batches in first.steps(saves=True):
        first.data._fetched_slots[-1].clear()  # Otherwise, it would soon expect all slots.
        steps.append(batches)
    assert steps == expected
    assert first.data.loads.mode == ("divided" if first.data.is_divisible else "whole")

    saved = first.saves[len(first.saves) // 2]
    second = Worker(build_without_counter(name, tmp_path, **arguments), saved, own=[2])
    assert list(second.steps()) == expected[saved.step :]


@pytest.mark.parametrize("name", ["plain", "curriculum", "resumable"])
def test_worker_loads_only_its_slots_after_the_first_step(name: str, tmp_path: Path) -> None:
    case = build_without_counter(name, tmp_path)
    case.collator.log = collated = io.StringIO()  # A list would make every worker load everything.
    steps = Worker(case, own=[1], read=[1]).steps()
    next(steps)
    collated.seek(collated.truncate(0))
    assert "".join(str(batch) for step in steps for batch in step) == collated.getvalue()


@pytest.mark.parametrize("arguments", [{}, PROCESSES])
def test_counting_collator_is_loaded_in_order(tmp_path: Path, arguments: dict[str, Any]) -> None:
    reference = build("counting collator", tmp_path, **arguments)
    expected = [step[1:2] for step in train_plainly(reference)]
    worker = Worker(build("counting collator", tmp_path, **arguments), own=[1], read=[1])
    assert list(worker.steps()) == expected
    assert worker.case.collator.calls == reference.collator.calls


@pytest.mark.parametrize("arguments", [{}, PROCESSES])
@pytest.mark.parametrize(
    "name", ["global counter", "global generator", "closure counter", "stream with a closure"]
)
def test_collator_that_changes_a_variable_is_loaded_in_order(
    name: str, arguments: dict[str, Any], tmp_path: Path
) -> None:
    expected = [step[1:2] for step in train_plainly(build(name, tmp_path, **arguments))]
    assert list(Worker(build(name, tmp_path, **arguments), own=[1], read=[1]).steps()) == expected


def test_collator_that_starts_to_count_later_counts_each_call_once(tmp_path: Path) -> None:
    def case() -> Any:
        built = build_without_counter("counting collator", tmp_path)
        built.after_step = lambda step: setattr(built.collator, "counts", step >= 5)
        return built

    reference = case()
    expected = train_plainly(reference)
    worker = Worker(case(), own=[1])
    assert list(worker.steps()) == expected
    assert worker.case.collator.calls == reference.collator.calls > 0


def test_sample_may_depend_on_its_loader_process(tmp_path: Path) -> None:
    expected = train_plainly(build_without_counter("process number", tmp_path, **PROCESSES))
    case = build_without_counter("process number", tmp_path, **PROCESSES)
    assert list(Worker(case, own=[1], read=[1]).steps()) == [step[1:2] for step in expected]


def test_dataset_with_an_iterator_is_loaded_in_order(tmp_path: Path) -> None:
    worker = Worker(build_without_counter("iterator", tmp_path), own=[1], read=[1])
    firsts = [step[0][0] for step in itertools.islice(worker.steps(), 4)]
    assert [number - firsts[0] for number in firsts] == [0, 6, 12, 18]


@pytest.mark.parametrize("name", ["plain", "cycle", "skip"])
@pytest.mark.parametrize("step", [1, 8, 11])
def test_worker_skips_to_a_step_without_a_position(name: str, step: int, tmp_path: Path) -> None:
    expected = train_plainly(build(name, tmp_path))
    worker = Worker(build(name, tmp_path), Saved(step, None, []))
    assert list(worker.steps(saves=True)) == expected[step:]
    for saved in worker.saves[:4]:
        assert list(Worker(build(name, tmp_path), saved).steps()) == expected[saved.step :]


def saved_at(case: Any, step: int) -> Saved:
    worker = Worker(case)
    list(itertools.islice(worker.steps(saves=True), step + 1))
    return worker.saves[-2]


def test_joining_worker_loads_the_state_of_a_stream(tmp_path: Path) -> None:
    from support.trainer_data import READS

    saved = saved_at(build("resumable", tmp_path), 40)
    READS.clear()
    next(Worker(build("resumable", tmp_path), saved).steps())
    assert READS[0] == 32 * 6


def test_joining_worker_draws_one_epoch_of_a_standard_sampler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = saved_at(build("plain", tmp_path), 19)
    lengths = []
    original = torch.randperm
    monkeypatch.setattr(torch, "randperm", lambda n, **kw: lengths.append(n) or original(n, **kw))
    next(Worker(build("plain", tmp_path), saved).steps())
    assert lengths == [45]


@pytest.mark.parametrize("is_accepted", [False, True])
def test_replay_with_other_samples_is_refused(tmp_path: Path, *, is_accepted: bool) -> None:
    def case(limit: int) -> Any:
        built = build("curriculum", tmp_path)
        built.accepts_other_data = is_accepted
        built.sampler.read_limit = lambda: limit
        return built

    steps = Worker(case(20), saved_at(case(30), 5)).steps()
    if is_accepted:
        assert len(list(steps)) == 15
    else:
        with pytest.raises(StateError, match=r"Curriculum has yielded other samples.*a closure"):
            next(steps)


@pytest.mark.parametrize("arguments", [{}, PROCESSES])
def test_generator_of_a_first_call_has_the_seed_of_its_slot(
    tmp_path: Path, arguments: dict[str, Any]
) -> None:
    from support.trainer_data import Collator

    class Lazy(Collator):
        generator = None

        def __call__(self, samples: list[Any]) -> dict[str, torch.Tensor]:
            self.generator = self.generator or torch.Generator().manual_seed(1)
            return {"n": super().__call__(samples)["n"] + torch.rand((), generator=self.generator)}

    results = []
    for generator in (None, torch.Generator()):
        case = build("plain", tmp_path, **arguments)
        case.trainer.data_collator = collator = Lazy()
        collator.generator = generator
        results.append((list(Worker(case).steps()), collator.calls))
    assert results[0] == results[1]
