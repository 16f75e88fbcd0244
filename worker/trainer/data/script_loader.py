"""Describes the loader of a Trainer, and reads the script's objects behind it."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from reknit._compat.datasets_internals import is_from_datasets
from reknit._utils.errors import StateError
from reknit.events.common import Order
from reknit.job.sampling.sample_order import SampleSchedule
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.ring.data.inputs import length_of, seed_of
from reknit.worker.state.items.items import has_state_dict
from reknit.worker.state.loaders import index_sampler

from .data_attributes import DataAttributes
from .live_position import EpochPosition


@dataclasses.dataclass(frozen=True)
class ScriptLoader:
    """A Trainer's loader, and how that Trainer iterates over it.

    Attributes:
        batch_size: The nominal size of a micro-batch.
        length: The number of micro-batches at which the Trainer ends an epoch, if any.
        lookahead: How many micro-batches it loads before it needs them.
        set_epoch: Does what the Trainer does before it iterates.
        at_step: A context in which the Trainer reports an earlier step, given the epoch, its first
            step and the completed steps in it. A sampler may read that progress.
        further_roots: The data objects that the loader holds only through a library's wrapper.
        excluded: The objects that a data object may refer to, but that are not part of the data.
        is_standard: Whether the order is known to depend only on the epoch and on a seed.
        distinct_samples: The samples of an epoch, if each is known to occur once.
        accepts_other_data: Whether to continue although a replay has given other samples.
    """

    loader: DataLoader[Any]
    batch_size: int
    length: int | None
    lookahead: int
    set_epoch: Callable[[int], None]
    at_step: Callable[[int, int, int], AbstractContextManager[None]]
    further_roots: Mapping[str, Any]
    excluded: Sequence[object]
    is_standard: bool
    distinct_samples: int | None
    accepts_other_data: bool

    @property
    def is_stream(self) -> bool:
        """Whether the dataset is iterable."""
        return isinstance(self.loader.dataset, IterableDataset)

    def schedule(self, slots: int, seed: int, steps: int) -> SampleSchedule:
        """Return the nominal schedule of a training with this loader."""
        loader = self.loader
        if self.is_stream:
            size = loader.batch_size or 1
            return SampleSchedule(1, size, slots, 1, seed, Order.STREAM, batches=steps * slots)
        samples = length_of(loader.dataset)
        size = min(self.batch_size, samples)
        batches = self.length or -(-samples // size)
        seed = seed_of(loader, seed)
        epoch = SampleSchedule(samples, size, slots, 1, seed, Order.CUSTOM_SAMPLER, batches=batches)
        return epoch.of_steps(steps)

    def find_attributes(self) -> DataAttributes:
        """Start to watch the attributes of the data objects."""
        loader = self.loader
        roots = {
            "dataset": loader.dataset,
            "sampler": None if self.is_stream else index_sampler(loader),
            "collate": loader.collate_fn,
            "generator": [loader.generator] if loader.generator else None,
            **self.further_roots,
        }
        return DataAttributes(roots, self.excluded)

    def read_state(self, *, is_persistent: bool) -> Any:
        """Return the state of a stream before its first sample, or None if none can be loaded."""
        stream: Any = self.loader.dataset
        # A persistent process cannot forget a state, but Hugging Face ties one to its epoch.
        can_forget = not is_persistent or is_from_datasets(stream)
        if self.is_stream and can_forget and has_state_dict(stream):
            with suppress(Exception):  # The script itself may never call this method.
                return copy.deepcopy(stream.state_dict())
        return None

    def report_difference(self, position: EpochPosition) -> None:
        """Raise ``StateError`` or warn, because no replay has given the samples of a position."""
        sampler = index_sampler(self.loader)
        source = self.loader.dataset if self.is_stream else getattr(sampler, "sampler", sampler)
        cause = (
            "It may depend on a global variable, a closure, a file, the model or an unseeded "
            "random generator"
        )
        if position.lost:
            names = ", ".join(sorted(map(".".join, position.lost)))
            cause += f", or on the earlier values of {names}, which could not be recorded"
        problem = (
            f"cannot continue epoch {position.epoch + 1} after {position.loaded_steps} steps, "
            f"because {type(source).__name__} has yielded other samples when the epoch was "
            f"repeated. {cause}"
        )
        if not self.accepts_other_data:
            raise StateError(
                problem,
                hint="keep whatever determines the samples in small attributes of the dataset or "
                "the sampler; to continue this run with other samples, add "
                "--allow-dataset-change and start it with one worker",
            )
        warn_once("other samples", f"warning: {problem}; continuing with --allow-dataset-change")
