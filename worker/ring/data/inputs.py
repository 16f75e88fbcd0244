"""Validates the data passed to ``ring.steps`` and ``ring.evaluate``, and selects its reader."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Subset

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.job.sampling.sample_order import IndexedSchedule

from .batches import Batches, Collate, DatasetBatches, Draws, length_of
from .loader import batches_of_loader, custom_collate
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
    """Create the source of micro-batches from the arguments of ``ring.steps``.

    Raises:
        UsageError: If the type of ``data`` is not supported, or if another argument conflicts with
            it.
    """
    has_batching_options = micro_batch is not None or collate is not None
    if data is None:
        return _draws(steps, slots, seed, has_dataset_options=has_batching_options or epochs != 1)

    if isinstance(data, DataLoader) and has_batching_options:
        raise UsageError(
            "ring.steps does not accept micro_batch or collate together with a DataLoader",
            hint=(
                "remove these arguments: the loader's batch_size is the micro-batch size, and "
                "its collate_fn is used"
            ),
        )

    if isinstance(data, DataLoader):
        if not _is_stream(data.dataset):
            return batches_of_loader(data, slots=slots, epochs=epochs, seed=seed, steps=steps)
        return batches_of_stream(
            data,
            size=data.batch_size,
            slots=slots,
            epochs=epochs,
            seed=seed,
            collate=custom_collate(data),
            steps=steps,
        )
    if _is_stream(data):
        return batches_of_stream(
            DataLoader(data),
            size=_require_micro_batch(micro_batch),
            slots=slots,
            epochs=epochs,
            seed=seed,
            collate=collate,
            steps=steps,
        )

    schedule = IndexedSchedule(
        length_of(data), _require_micro_batch(micro_batch), slots, epochs, seed
    )
    if steps is not None:
        schedule = schedule.of_steps(steps)
    return DatasetBatches(data, schedule, collate)


def _require_micro_batch(micro_batch: int | None) -> int:
    if micro_batch is None:
        raise UsageError(
            "ring.steps requires micro_batch when it is given a dataset",
            hint="pass micro_batch=N, the number of samples in one forward pass",
        )
    return micro_batch


def _is_stream(dataset: Any) -> bool:
    """Return whether the dataset is an iterable without sample indices."""
    if isinstance(dataset, IterableDataset):
        return True
    is_map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    return hasattr(dataset, "__iter__") and not is_map_style


def _draws(steps: int | None, slots: int, seed: int, *, has_dataset_options: bool) -> Draws:
    if steps is None:
        raise UsageError(
            "ring.steps requires the number of steps when it is given no dataset",
            hint="use ring.steps(None, steps=…, slots=…) if the script generates its own batches",
        )
    if steps < 1:
        raise UsageError(
            f"steps must be at least 1, got {steps}",
            hint="pass a positive number of steps to ring.steps",
        )
    if has_dataset_options:
        raise UsageError(
            "ring.steps does not accept epochs, micro_batch or collate without a dataset",
            hint=(
                "use ring.steps(None, steps=…, slots=…), where slots is the number of "
                "micro-batches per step"
            ),
        )
    return Draws(steps, slots, seed)


def resolve_eval_inputs(
    data: Any, micro_batch: int | None, collate: Collate | None
) -> tuple[Any, int, Collate | None]:
    """Return the dataset, the micro-batch size and the collate function for ``ring.evaluate``.

    Raises:
        UsageError: If the loader has an iterable dataset or no batching, or if a dataset is given
            without ``micro_batch``.
    """
    if not isinstance(data, DataLoader):
        if micro_batch is None:
            raise UsageError(
                "ring.evaluate requires micro_batch when it is given a dataset",
                hint="pass micro_batch=N, the number of samples in one forward pass",
            )
        return data, micro_batch, collate

    if isinstance(data.dataset, IterableDataset) or data.batch_sampler is None:
        raise UnsupportedInRingMode(
            "ring.evaluate cannot split a loader that has an iterable dataset or batch_size=None",
            hint=(
                "pass a dataset with __len__ and __getitem__, or run your own evaluation loop on "
                "every worker"
            ),
        )

    batches = batches_of_loader(data, slots=1, epochs=1, seed=0)
    dataset = data.dataset
    drawn = batches.epoch_order(0)
    if drawn is not None:
        dataset = Subset(dataset, [index for batch in drawn.batches for index in batch])
    if not micro_batch:
        micro_batch = batches.schedule.micro_batch
    if not collate:
        collate = custom_collate(data)
    return dataset, micro_batch, collate
