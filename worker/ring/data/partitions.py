"""Splits an iterable dataset into partitions, and reads a partition from any position.

A dataset that calls ``get_worker_info()`` is split in the same way as among ``DataLoader`` worker
processes. A Hugging Face dataset is split with ``split_dataset_by_node``. Any other dataset is read
in full by every worker, which discards the samples of other workers.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import importlib
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from reknit._compat import torch_internals
from reknit._utils.errors import UnsupportedInRingMode
from reknit.job.sampling.sample_order import slot_seed
from reknit.worker.state.tensors import content_digest

Opened = tuple[Iterator[Any], Callable[[], Any] | None]
"""An iterator over samples, and the function that returns its ``state_dict()``, if any."""
_PROBED_SAMPLES = 2


class _Sample(NamedTuple):
    position: int
    value: Any


class _ProbeResult(NamedTuple):
    # The digest of the first samples, or None if the partition is empty, fails or is not hashable.
    digest: int | None
    read_num_workers: bool

    @property
    def is_comparable(self) -> bool:
        """Whether the probe has produced samples that can be compared."""
        return self.digest is not None


@dataclasses.dataclass(frozen=True, slots=True)
class ResumePoint:
    """A saved position in a partition, with a digest that verifies resuming from it."""

    position: int = 0
    state: Any = None  # The stream's own `state_dict()` at this position.
    sample_count: int = 0  # Number of subsequent samples that `digest` covers.
    digest: int = 0  # Digest of those samples.


class PartitionReader:
    """Reads one partition, and reopens it to seek to an earlier or much later position.

    The first call of `samples` opens the partition. The iterator only moves forward, so the reader
    buffers the consecutive samples that precede its position. A request for an earlier sample
    reopens the partition, from a `ResumePoint` if possible.

    For example, a worker takes over a failed worker's partition at sample 1000. With a resume point
    at 960, the reader loads the dataset's saved state and discards 40 samples. Without a resume
    point, it reads and discards 1000 samples.

    Args:
        open_partition: Opens the partition from a saved state, or from the start for None.
        seed_fn: Seeds the random number generators for the sample at a position.
        saves_state_at: Returns whether the dataset's state should be recorded before a position.
    """

    def __init__(
        self,
        open_partition: Callable[[Any], Opened],
        seed_fn: Callable[[int], None],
        saves_state_at: Callable[[int], bool] = lambda _position: False,
    ) -> None:
        self._open_partition = open_partition
        self._seed_fn = seed_fn
        self._saves_state_at = saves_state_at
        # Number of samples in the partition; None until its end has been reached.
        self.length: int | None = None
        # The dataset's `state_dict()` by position, for the positions that `saves_state_at` selects.
        self._states: dict[int, Any] = {}
        # Whether resuming has yielded wrong samples. Resume points are ignored from then on.
        self._resume_differs = False
        self._iterator: Iterator[Any] | None = None
        self._get_state: Callable[[], Any] | None = None
        # The position of the sample that the iterator yields next.
        self._next_position = 0
        self._buffer: collections.deque[_Sample] = collections.deque()

    def samples(
        self,
        start: int,
        end: int,
        resume_point: ResumePoint | None = None,
        *,
        keep_from: int | None = None,
    ) -> list[Any]:
        """Return the samples at positions ``[start, end)``, or fewer if the partition ends.

        Args:
            start: The first position.
            end: The position after the last one.
            resume_point: The nearest saved position from which the partition can be reopened, if
                that is necessary.
            keep_from: Samples from this position on stay buffered for later requests. Defaults to
                ``start``.
        """
        if keep_from is None:
            keep_from = start
        if resume_point is not None and (self._resume_differs or resume_point.position > start):
            resume_point = None  # It is unreliable, or lies beyond the first requested sample.
        if self._must_reopen(start, resume_point):
            self._open(resume_point)

        while self._buffer and self._buffer[0].position < keep_from:
            self._buffer.popleft()
        self._states = {
            position: state for position, state in self._states.items() if position >= keep_from
        }

        while self._next_position < end and self._read():
            if self._buffer[0].position < keep_from:
                self._buffer.popleft()
        return self._buffered(start, end)

    def resume_point_at(self, position: int, sample_count: int) -> ResumePoint | None:
        """Return the state at a buffered position, or None if reading cannot resume from there."""
        state = self._states.get(position)
        if state is None or self._resume_differs:
            return None
        digest = content_digest.digest(self._buffered(position, position + sample_count))
        if not digest:
            return None
        return ResumePoint(position, state, sample_count, digest)

    def _buffered(self, start: int, end: int) -> list[Any]:
        return [sample.value for sample in self._buffer if start <= sample.position < end]

    def _must_reopen(self, start: int, resume_point: ResumePoint | None) -> bool:
        """Return whether ``start`` precedes the buffer, or a resume can skip unread samples."""
        first_available = self._buffer[0].position if self._buffer else self._next_position
        if self._iterator is None or start < first_available:
            return True
        can_skip_ahead = resume_point is not None and resume_point.position > self._next_position
        return can_skip_ahead and self.length is None

    def _open(self, resume_point: ResumePoint | None) -> None:
        """Reopen the partition at a resume point, or from the start as a fallback.

        The fallback is used if the dataset yields different samples after resuming, for example
        because it loses the contents of its shuffle buffer.
        """
        if resume_point is not None:
            self._open_at(resume_point.position, resume_point.state)
            while (
                self._next_position < resume_point.position + resume_point.sample_count
                and self._read()
            ):
                pass
            if content_digest.digest([sample for _, sample in self._buffer]) == resume_point.digest:
                return
            self._resume_differs = True
        self._open_at(0, None)

    def _open_at(self, position: int, state: Any) -> None:
        self._buffer.clear()
        self._states.clear()
        self.length = None
        self._next_position = position
        self._seed_fn(position)
        self._iterator, self._get_state = self._open_partition(state)

    def _read(self) -> bool:
        """Append the next sample to the buffer. Return False at the end of the partition."""
        assert self._iterator is not None
        if self.length is not None:
            return False
        if (
            self._next_position
            and self._get_state is not None
            and self._saves_state_at(self._next_position)
        ):
            self._states[self._next_position] = self._get_state()

        self._seed_fn(self._next_position)
        try:
            self._buffer.append(_Sample(self._next_position, next(self._iterator)))
        except StopIteration:
            self.length = self._next_position
            return False
        self._next_position += 1
        return True


class WorkerInfoProbe:
    """Replaces torch's ``WorkerInfo``, and records whether the dataset reads ``num_workers``."""

    worker_method = "multiprocessing"
    rng = None

    def __init__(self, part: int, parts: int, seed: int, dataset: Any) -> None:
        self.part = part
        self.parts = parts
        self.seed = seed
        self.dataset = dataset
        self.read_num_workers = False

    @property
    def id(self) -> int:
        """The index of the partition, which the dataset sees as its loader worker ID."""
        return self.part

    @property
    def num_workers(self) -> int:
        """The number of partitions, which the dataset sees as the number of loader workers."""
        self.read_num_workers = True
        return self.parts


class Partitioner:
    """Splits an iterable dataset into partitions.

    The constructor may read a few samples to probe the dataset, which reseeds the generators.

    Args:
        dataset: The iterable dataset. Each partition uses a shallow copy of it.
        parts: The requested number of partitions.
        seed_fn: A function that seeds all generators.
        base_seed: The seed from which ``get_worker_info().seed`` is derived.
        worker_init_fn: The loader's ``worker_init_fn``, which may select the dataset's partition.
    """

    def __init__(
        self,
        dataset: Any,
        parts: int,
        seed_fn: Callable[[int], None],
        base_seed: int = 0,
        worker_init_fn: Callable[[int], None] | None = None,
    ) -> None:
        self.dataset = dataset
        self._seed_fn = seed_fn
        self._base_seed = base_seed
        self._worker_init_fn = worker_init_fn
        self.parts = parts  # The requested number, or 1 if the dataset cannot be split.
        self._split_by_node = _find_node_splitter(dataset)
        needs_probe = parts > 1 or worker_init_fn is not None
        if self._split_by_node is None and needs_probe and not self._check_self_splitting():
            self.parts = 1

    def open(self, part: int, epoch: int, state: Any = None) -> Opened:
        """Open a partition for an epoch, from the start or from a saved ``state``."""
        seed = slot_seed(self._base_seed, epoch, part)
        if self._split_by_node is None:
            info = WorkerInfoProbe(part, self.parts, seed, self.dataset)
        else:  # The dataset is split by node, and must not split itself again.
            info = WorkerInfoProbe(0, 1, seed, self.dataset)
        return self._open_copy(part, epoch, state, info)

    def _check_self_splitting(self) -> bool:
        """Return whether the dataset splits itself by ``num_workers`` into nonempty partitions.

        The method reads the first samples of partitions 0 and 1 with the same seed. If they are
        equal, the dataset ignores the worker ID. It also reads the last partition, which is empty
        if the dataset has fewer files than partitions.

        Raises:
            UnsupportedInRingMode: If ``worker_init_fn`` splits the dataset without reading
                ``num_workers``.
        """
        parts = max(2, self.parts)  # `_check_worker_init_fn` always needs two probes.
        first = self._probe(0, parts)
        second = self._probe(1, parts)
        if not first.is_comparable or first.digest == second.digest:
            return False

        self._check_worker_init_fn(first, second)
        if self.parts == 1 or not first.read_num_workers:
            return False
        last = self._probe(self.parts - 1, self.parts)
        return last.is_comparable

    def _check_worker_init_fn(self, first: _ProbeResult, second: _ProbeResult) -> None:
        """Validate ``worker_init_fn``, given the probes of two partitions that differ."""
        if self._worker_init_fn is not None and second.is_comparable and not first.read_num_workers:
            raise UnsupportedInRingMode(
                "worker_init_fn splits the dataset without reading the number of loader workers, "
                "so some samples would be skipped",
                hint="use torch.utils.data.get_worker_info().num_workers in worker_init_fn",
            )

    def _probe(self, part: int, parts: int) -> _ProbeResult:
        """Read the first samples of a partition, to find out whether the dataset shards itself."""
        info = WorkerInfoProbe(part, parts, 0, self.dataset)
        self._seed_fn(0)
        try:
            iterator, _ = self._open_copy(part, epoch=0, state=None, info=info)
            samples = list(itertools.islice(iterator, _PROBED_SAMPLES))
        except Exception:  # noqa: BLE001
            # Some datasets raise if a partition is empty. Any other error recurs during training.
            samples = []
        digest = None
        if samples:
            digest = content_digest.digest(samples) or None  # It is 0 for unhashable samples.
        return _ProbeResult(digest, info.read_num_workers)

    def _open_copy(self, part: int, epoch: int, state: Any, info: WorkerInfoProbe) -> Opened:
        """Set up a copy of the dataset as a loader process would, and iterate over it."""
        data = self.dataset
        with suppress(TypeError):  # An object that cannot be copied is iterated directly.
            data = copy.copy(data)
        info.dataset = data

        if self._worker_init_fn is not None:
            with torch_internals.worker_info(info):
                self._worker_init_fn(info.part)
        if self._split_by_node is not None and self.parts > 1:
            data = self._split_by_node(data, rank=part, world_size=self.parts)
        if callable(getattr(data, "set_epoch", None)):
            data.set_epoch(epoch)

        visible_info = None if info.parts == 1 else info
        return _iterate_from(data, state, visible_info)


def _iterate_from(data: Any, state: Any, info: WorkerInfoProbe | None) -> Opened:
    """Create an iterator, and load ``state`` into the dataset or else into that iterator."""
    stateful = None
    if _can_load_state(data):
        stateful = data
        if state is not None:
            data.load_state_dict(state)

    with torch_internals.worker_info(info):
        iterator = iter(data)
    if stateful is None and _can_load_state(iterator):
        stateful = iterator
        if state is not None:
            iterator.load_state_dict(state)
    return _with_worker_info(iterator, info), getattr(stateful, "state_dict", None)


def _can_load_state(value: Any) -> bool:
    return callable(getattr(value, "load_state_dict", None))


def _find_node_splitter(dataset: Any) -> Any:
    """Return ``split_dataset_by_node`` for a Hugging Face ``IterableDataset``, or else None."""
    # The module may be the script's own `datasets`.
    kind = getattr(sys.modules.get("datasets"), "IterableDataset", None)
    if not isinstance(kind, type) or not isinstance(dataset, kind) or not hasattr(kind, "n_shards"):
        return None
    return importlib.import_module("datasets.distributed").split_dataset_by_node


def _with_worker_info(iterator: Iterator[Any], info: WorkerInfoProbe | None) -> Iterator[Any]:
    """Yield the samples, with ``get_worker_info()`` patched only while the dataset's code runs."""
    while True:
        with torch_internals.worker_info(info):
            try:
                sample = next(iterator)
            except StopIteration:
                return
        yield sample
