"""Validates the data arguments of ``ring.steps`` and ``ring.evaluate``, and selects the source of micro-batches."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Subset

from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.sampling.sample_order import SampleSchedule

from .batches import Batches, Collate, Draws, length_of
from .loader import batches_of_loader, own_collate
from .stream import batches_of_stream


def batches_of(
    data: Any,
    *,
    micro_batch: int | None,
    slots: int,
    epochs: int,
    seed: int,
    collate: Collate | None,
    steps: int | None = None,
) -> Batches:
    """Return the micro-batches of whatever `ring.steps` was given; see there.

    Raises:
        UsageError: it is nothing that can be trained on so, or something else that was said does not fit it.
    """
    if data is None:
        return _draws(steps, slots, seed, other=micro_batch is not None or collate is not None or epochs != 1)
    if isinstance(data, DataLoader) and (micro_batch is not None or collate is not None):
        raise UsageError(
            "ring.steps was given a DataLoader, and micro_batch= or collate= besides",
            hint="the loader says both: its batch_size is what one worker computes at once, its collate_fn is used",
        )
    stream = _stream_of(data)
    if stream is not None:
        bare = not isinstance(data, DataLoader)
        return batches_of_stream(
            DataLoader(stream) if bare else data,
            size=_size(micro_batch) if bare else data.batch_size,
            slots=slots,
            epochs=epochs,
            seed=seed,
            collate=collate if bare else own_collate(data),
            steps=steps,
        )
    if isinstance(data, DataLoader):
        return batches_of_loader(data, slots=slots, epochs=epochs, seed=seed, steps=steps)
    course = SampleSchedule(length_of(data), _size(micro_batch), slots, epochs, seed)
    return Batches(data, course if steps is None else course.of_steps(steps), collate)


def _size(micro_batch: int | None) -> int:
    if micro_batch is None:
        raise UsageError("ring.steps was not told how many samples a worker computes at once", hint="say micro_batch=…")
    return micro_batch


def _stream_of(data: Any) -> Any:
    """What is gone through from its beginning, since its samples have no numbers; None if they have."""
    dataset = data.dataset if isinstance(data, DataLoader) else data
    numbered = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if isinstance(dataset, IterableDataset) or (hasattr(dataset, "__iter__") and not numbered):
        return dataset
    return None


def _draws(steps: int | None, slots: int, seed: int, *, other: bool) -> Draws:
    if steps is None:
        raise UsageError(
            "ring.steps was given no dataset, and not told how many steps there are",
            hint="ring.steps(None, steps=…, slots=…) is for scripts that draw their batches themselves",
        )
    if steps < 1:
        raise UsageError(f"steps is {steps}, must be at least 1", hint="check steps")
    if other:
        raise UsageError(
            "without a dataset there are no epochs, and no samples to cut or collate",
            hint="ring.steps(None, steps=…, slots=…): each slot is one draw of the script's",
        )
    return Draws(steps, slots, seed)


def evaluated(data: Any, micro_batch: int | None, collate: Collate | None) -> tuple[Any, int, Collate | None]:
    """Return the dataset, samples of a micro-batch, and the collate function.

    Raises:
        UsageError: a loader over a stream, or over whole batches; nobody said how large a micro-batch is.
    """
    if not isinstance(data, DataLoader):
        if micro_batch is None:
            raise UsageError(
                "ring.evaluate was not told how many samples are measured at once", hint="say micro_batch=…"
            )
        return data, micro_batch, collate
    if isinstance(data.dataset, IterableDataset) or data.batch_sampler is None:
        raise UnsupportedInRingMode(
            "ring.evaluate was given a loader whose samples cannot be shared: a stream, or whole batches",
            hint="give it a dataset with __len__ and __getitem__, or measure on every worker by yourself",
        )
    batches = batches_of_loader(data, slots=1, epochs=1, seed=0)
    dataset, drawn = data.dataset, batches.drawn(0)
    if drawn is not None:
        dataset = Subset(dataset, [index for batch in drawn.batches for index in batch])
    return dataset, micro_batch or batches.course.micro_batch, collate or own_collate(data)
