"""Trainers whose data changes during the training. This module does not import reknit.

A sample is an integer. `build` returns new objects each time, as another process would have them.
"""

from __future__ import annotations

import dataclasses
import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import datasets
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler, get_worker_info
from transformers import Trainer, TrainerCallback, TrainingArguments


class Collator:
    """Adds a changeable offset, and counts its calls."""

    offset = 0
    calls = 0
    counts = True
    log: Any = None

    def __call__(self, samples: list[Any]) -> dict[str, torch.Tensor]:
        if self.counts:
            self.calls += 1
        numbers = [each["n"] if isinstance(each, dict) else each for each in samples]
        if self.log:
            self.log.write(str(numbers))
        return {"n": torch.tensor(numbers) + self.offset}


class AnnealedCollator(Collator):
    def __call__(self, samples: list[Any]) -> dict[str, torch.Tensor]:
        return {"n": super().__call__(samples)["n"] + 1000 * self.calls}


class Rows:
    def __init__(self, length: int = 45) -> None:
        self.rows = list(range(length))
        self.scale = 1

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> int:
        return self.rows[index] * self.scale


class ProcessRows(Rows):
    def __getitem__(self, index: int) -> int:
        return index + 100 * (info.id if (info := get_worker_info()) else 0)


class IteratedRows(Rows):
    """Ignores the index."""

    def __init__(self) -> None:
        super().__init__()
        self.numbers = itertools.count()

    def __getitem__(self, _index: int) -> int:
        return next(self.numbers)


class Mixture(IterableDataset[int]):
    """Has a position in each source, which depends on all earlier weights."""

    def __init__(self) -> None:
        self.weights = [1.0, 1.0]
        self.generator = random.Random(0)

    def __iter__(self) -> Iterator[int]:
        sources, weights = [itertools.count(), itertools.count(5000)], self.weights
        while True:
            yield next(self.generator.choices(sources, weights)[0])


class Shards(IterableDataset[int]):
    """Each loader process has a shard of another length."""

    def __init__(self) -> None:
        self.start = self.passes = 0

    def __iter__(self) -> Iterator[int]:
        number = info.id if (info := get_worker_info()) else 0
        self.passes += 1
        first = self.start + 100 * number + 10_000 * self.passes
        yield from range(first, first + 24 + 9 * number)


class Resumable(IterableDataset[int]):
    """Starts from a loaded state until it receives another one."""

    def __init__(self) -> None:
        self.start = self.next = 0

    def __iter__(self) -> Iterator[int]:
        for number in range(self.start, 300):
            self.next = number + 1
            READS.append(number)
            yield number

    def state_dict(self) -> dict[str, int]:
        return {"next": self.next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["next"]


READS: list[int] = []
calls = 0
generator = random.Random()


def count_globally() -> int:
    global calls  # noqa: PLW0603
    calls += 1
    return calls


def new_counter() -> Callable[[], int]:
    count = 0

    def count_in_closure() -> int:
        nonlocal count
        count += 1
        return count

    return count_in_closure


def shifting(shift: Callable[[], int]) -> Any:
    """Return a collator without attributes."""
    return lambda samples: {"n": torch.tensor(samples) + 1000 * shift()}


class Curriculum(Sampler[int]):
    """Draws below a limit, with a generator that continues in the next epoch."""

    def __init__(self, limit: Callable[[], int] | None = None) -> None:
        self.limit = 10
        self.read_limit = limit
        self.generator = torch.Generator().manual_seed(0)

    def __len__(self) -> int:
        return 45

    def __iter__(self) -> Iterator[int]:
        seen = 0
        for _ in range(len(self)):
            limit = self.read_limit() if self.read_limit else self.limit
            seen += int(torch.randint(limit, (), generator=self.generator))
            yield seen % 45


class Cycle(Sampler[int]):
    """Carries an iterator into the next epoch."""

    def __init__(self) -> None:
        self.indices = itertools.cycle(range(45))

    def __len__(self) -> int:
        return 20

    def __iter__(self) -> Iterator[int]:
        return itertools.islice(self.indices, 20)


class InPlace(Sampler[int]):
    """Shuffles a long list again in each epoch."""

    def __init__(self) -> None:
        self.indices = list(range(200_000))

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 45

    def __iter__(self) -> Iterator[int]:
        self.indices[:] = self.indices[7 + self.epoch :] + self.indices[: 7 + self.epoch]
        return (index % 45 for index in self.indices[:45])


class Resizing(Sampler[list[int]]):
    """Sets the dataset's scale for each batch, and yields fewer batches than it has promised."""

    def __init__(self, rows: Rows) -> None:
        self.rows = rows

    def __len__(self) -> int:
        return 16

    def __iter__(self) -> Iterator[list[int]]:
        for number in range(11):
            self.rows.scale = 1 + number % 3
            yield list(range(number, 2 * number + 1))


@dataclasses.dataclass
class Case:
    """The data of a Trainer, and what a callback does with it before a step or an epoch."""

    dataset: Any
    collator: Collator = dataclasses.field(default_factory=Collator)
    sampler: Any = None
    batch_sampler: Any = None
    after_step: Callable[[int], object] = lambda _step: None
    before_epoch: Callable[[], object] = lambda: None
    steps: int = 20
    trainer: Any = None
    accepts_other_data: bool = False


def _numbers(shards: list[int]) -> Iterator[dict[str, int]]:
    for shard in shards:
        yield from ({"n": number} for number in range(shard * 80, shard * 80 + 80))


def hugging_face_stream() -> Any:
    return datasets.IterableDataset.from_generator(_numbers, gen_kwargs={"shards": [0, 1, 2, 3]})


def _case(name: str) -> Case:  # noqa: C901
    global calls  # noqa: PLW0603
    case = Case(Rows())
    match name:
        case "global counter":
            calls = 0
            case.collator = shifting(count_globally)
        case "global generator":
            generator.seed(0)
            case.collator = shifting(lambda: generator.randrange(100))
        case "closure counter":
            case.collator = shifting(new_counter())
        case "stream with a closure":
            case = Case(Resumable(), shifting(new_counter()))
        case "collator schedule":
            case.after_step = lambda step: setattr(case.collator, "offset", 100 * step)
        case "counting collator":
            case.collator = AnnealedCollator()
        case "dataset schedule":
            case.after_step = lambda step: setattr(case.dataset, "scale", 1 + step // 3)
        case "resampling":
            case.before_epoch = lambda: setattr(
                case.dataset, "rows", [row + 100 for row in case.dataset.rows]
            )
        case "process number":
            case.dataset = ProcessRows()
        case "iterator":
            case.dataset = IteratedRows()
        case "curriculum":
            case.sampler = Curriculum()
            case.after_step = lambda step: setattr(case.sampler, "limit", 10 + step // 2)
        case "sampler reads the step":
            case.sampler = Curriculum(lambda: 10 + case.trainer.state.global_step)
        case "cycle":
            case.sampler = Cycle()
        case "shuffled in place":
            case.sampler = InPlace()
        case "short epochs":
            case.batch_sampler = Resizing(case.dataset)
            case.steps = 10
        case "mixture":
            case.dataset = Mixture()
            case.after_step = lambda step: case.dataset.weights.__setitem__(1, step // 4)
        case "shards":
            case.dataset = Shards()
            case.before_epoch = lambda: setattr(case.dataset, "start", case.dataset.start + 1000)
        case "resumable":
            case = Case(Resumable(), steps=60)
        case "skip":
            case = Case(hugging_face_stream().skip(32), steps=60)
        case "shuffle buffer":
            case = Case(hugging_face_stream().shuffle(seed=1, buffer_size=20), steps=60)
        case _:
            assert name == "plain"
    return case


class Model(torch.nn.Linear):
    def forward(self, n: torch.Tensor) -> dict[str, torch.Tensor]:  # type: ignore[override]
        inputs = torch.stack([n % 7, n % 11], dim=1) / 10
        return {"loss": (super().forward(inputs) - 1).square().mean()}


def build(name: str, directory: Any, **arguments: Any) -> Case:
    """Return a case with its Trainer, which has three slots of two samples."""
    case = _case(name)

    class Schedule(TrainerCallback):
        def on_epoch_begin(self, *_: Any, **__: Any) -> None:
            case.before_epoch()

        def on_step_end(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
            case.after_step(state.global_step)

    class Subclass(Trainer):
        def _get_train_sampler(self, *args: Any) -> Any:
            return case.sampler or super()._get_train_sampler(*args)

        def get_train_dataloader(self) -> Any:
            if case.batch_sampler is None:
                return super().get_train_dataloader()
            return DataLoader(
                case.dataset, batch_sampler=case.batch_sampler, collate_fn=case.collator
            )

    options = {
        "max_steps": case.steps,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 3,
        "learning_rate": 1e-2,
        "logging_steps": 4,
        "save_strategy": "no",
        "remove_unused_columns": False,
        "dataloader_pin_memory": False,
        "disable_tqdm": True,
        "report_to": "none",
        "use_cpu": True,
    }
    torch.manual_seed(0)
    case.trainer = Subclass(
        Model(2, 1),
        TrainingArguments(str(directory), **options | arguments),
        case.collator,
        case.dataset,
        callbacks=[Schedule()],
    )
    return case
