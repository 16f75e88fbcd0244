"""Resumes a ``DataLoader`` with workers exactly, without loading the consumed batches.

Each batch is sent together with the generator states of the worker that loaded it. Batch ``i`` is
always loaded by worker ``i % num_workers``, so every ``num_workers`` batches form a *round*. A
resume advances the sampler to the start of the current round, restores each worker's generators,
and loads only the batches of that round again.

For example, 4 workers have delivered the batches 0 to 9. The current round starts at batch 8, so a
resume loads and discards the batches 8 and 9, and the script continues with batch 10. In this
module, a *generator* is a random number generator, and a *worker* is a process of the loader.

The module depends on the order of events in torch's ``iter(loader)``:

1. It calls ``iter()`` on the sampler. ``_RecordingSampler`` records the state of the loader's
   generator at that point, as the *seed source*.
2. It draws the base seed of the workers from that generator, and starts them.
3. It calls ``iter()`` on the sampler again, and prefetches the first batches.

A later epoch with persistent workers runs only the third stage. To resume in such an epoch, the
workers are first started from the saved seed source, without loading a batch.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Self, TypedDict

import msgspec
import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from reknit.worker.process.script_misuse import warn_once
from reknit.worker.state.items import random_state
from reknit.worker.state.items.random_state import RandomState

from . import skipping
from .skipping import Observe, unobserved

_FAILED_BATCH = (
    "warning: a loop over a DataLoader may not resume exactly: a persistent worker raised an "
    "exception while it loaded or prefetched a batch, so its RNG state was not recorded; fix the "
    "failing sample, or set persistent_workers=False"
)

_PackedIndex = tuple[bool, Any]
"""Whether an index is encoded with msgpack, and the index or its encoding."""


class LoaderState(TypedDict):
    """The saved state of a :class:`LoaderIterator`."""

    # The first batch of the current round.
    start: int
    # Each worker's encoded generators before that round, or `_NEWLY_SEEDED`.
    workers: list[bytes]
    # What the sampler has yielded since then, including the prefetched batches.
    indices: list[_PackedIndex]
    # If an earlier epoch started the workers, the state of the generator that seeded them.
    # Otherwise, a checkpoint stores `_SEEDED_IN_THIS_EPOCH`.
    seed_source: bytes


_SEEDED_IN_THIS_EPOCH = b""
# The state of a worker that has not loaded a batch yet. It keeps the seed that torch gives it.
_NEWLY_SEEDED = b""


def is_first_epoch(state: LoaderState) -> bool:
    """Return whether the workers were started in the saved epoch."""
    return state["seed_source"] == _SEEDED_IN_THIS_EPOCH


class LoaderIterator:
    """Yields the same batches as ``iter(loader)``, and can save its position.

    It iterates over a private copy of the loader. The constructor starts the workers, and torch
    stops them when this object is garbage collected, at the latest. It is not thread-safe.

    With persistent workers, one instance serves all epochs, and alternates between two states:

    * Running, after the constructor or :meth:`next_epoch`: save it with :meth:`state_dict`.
    * Idle, after :meth:`finish_epoch`: save it with :meth:`next_epoch_state`.

    When it resumes, the global generators and those of the loader must be in the states that they
    had at the start of the epoch. The caller must restore the global generators again after it has
    consumed the repeated batches.

    Args:
        loader: A loader over a map-style dataset, with at least one worker process.
        saved: The state to resume from. Iteration then starts at the batch ``saved["start"]``.
        observe: Receives the indices of the epoch that the constructor starts or resumes,
            including the skipped ones.

    Attributes:
        position: The index in the epoch of the next batch.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        saved: LoaderState | None = None,
        observe: Observe = unobserved,
    ) -> None:
        if saved is None:
            saved = fresh_state(loader, 0)
        self.position = saved["start"]
        self._round_start = saved["start"]
        self._num_workers = len(saved["workers"])
        # The generator states of each worker, after its latest batch and before this round.
        self._worker_states = list(saved["workers"])
        self._states_before_round = list(saved["workers"])
        self._seed_source = saved["seed_source"]
        self._is_seeded_in_this_epoch = is_first_epoch(saved)
        # This is never cleared, because the unrecorded draws also affect later epochs.
        self._has_failed_batch = False

        generator = loader.generator or torch.default_generator
        self._sampler = _RecordingSampler(skipping.index_sampler(loader), generator)
        self._loader = skipping.with_sampler(
            loader,
            self._sampler,
            collate_fn=_CollateWithGenerators(loader.collate_fn),
            worker_init_fn=_RestoreGenerators(loader.worker_init_fn, saved["workers"]),
            persistent_workers=loader.persistent_workers,
        )

        # Idle workers must start before the sampler opens. In a first epoch, `iter()` starts the
        # workers instead, and the seed source is known only afterward.
        if not self._is_seeded_in_this_epoch:
            self._start_idle_workers(generator)
        self._sampler.open(
            self._round_start, [_unpack(index) for index in saved["indices"]], observe
        )
        self._batches: Iterator[Any] = iter(self._loader)
        if self._is_seeded_in_this_epoch:
            assert self._sampler.seed_source is not None
            self._seed_source = self._sampler.seed_source

    @property
    def sampler_differs(self) -> bool:
        """Whether the sampler has yielded other indices than the saved ones that replaced them."""
        return self._sampler.differs

    def __iter__(self) -> Self:
        """Return this iterator."""
        return self

    @property
    def torch_iterator(self) -> Iterator[Any]:
        """The iterator of torch that owns the worker processes."""
        return self._batches

    def __len__(self) -> int:
        """Return the number of batches in an epoch."""
        return len(self._sampler.inner)  # type: ignore[arg-type]

    def __next__(self) -> Any:
        """Return the next batch.

        A batch that raises is not counted. The error ends the script's loop, so only
        :meth:`finish_epoch` reads further batches before the next epoch counts from zero.
        """
        try:
            batch, worker, generators = next(self._batches)
        except StopIteration:
            raise
        except Exception:
            self._has_failed_batch = True
            raise
        # A round is dropped only when a batch of the next one arrives. See `state_dict`.
        starts_round = self.position - self._round_start == self._num_workers
        if starts_round:
            self._round_start = self.position
            self._states_before_round = list(self._worker_states)
            self._sampler.forget_oldest(self._num_workers)
        self._worker_states[worker] = generators
        self.position += 1
        return batch

    def next_epoch(self, observe: Observe = unobserved) -> None:
        """Start another epoch with the same persistent workers."""
        self.finish_epoch()
        self.position = 0
        self._round_start = 0
        self._states_before_round = list(self._worker_states)
        self._is_seeded_in_this_epoch = False
        self._sampler.open(skip=0, saved=[], observe=observe)
        self._batches = iter(self._loader)

    def finish_epoch(self) -> None:
        """Wait for the batches that were prefetched before a ``break``. This is idempotent.

        Loading them advances the generators of the workers. A batch that raises returns no
        generator state, so a resume misses its draws if it was the last one of its worker.
        """
        self._sampler.close()
        # If the round started at batch 8 and has 6 indices, the loader has requested 14 batches.
        # At position 10, 4 of them are still outstanding.
        requested = self._round_start + len(self._sampler.round_indices)
        prefetched = requested - self.position
        for _ in range(prefetched):
            with suppress(Exception):  # A DataLoader also discards the errors of these batches.
                next(self)
        # A failed batch has not advanced `position`, and a second call must not wait for it.
        self._sampler.keep_oldest(self.position - self._round_start)
        if self._has_failed_batch:
            # Any rank prints this warning, because rank 0 may never load the failing sample.
            warn_once(_FAILED_BATCH, _FAILED_BATCH)

    def state_dict(self) -> LoaderState:
        """Return the state at the start of the round that contains the latest batch.

        An innermost loop resumes after that batch. An enclosing loop repeats its iteration, so it
        must be able to load that batch again, even if it was the last one of its round.
        """
        indices = []
        for index in self._sampler.round_indices:
            packed = _pack(index)
            if packed is None:
                # A resume draws the remaining indices from the sampler again, which is exact
                # unless the sampler shares a generator with the training steps.
                break
            indices.append(packed)

        seed_source = _SEEDED_IN_THIS_EPOCH if self._is_seeded_in_this_epoch else self._seed_source
        return LoaderState(
            start=self._round_start,
            workers=self._states_before_round,
            indices=indices,
            seed_source=seed_source,
        )

    def next_epoch_state(self) -> LoaderState:
        """Return the state from which the next epoch of persistent workers starts.

        Call :meth:`finish_epoch` first.
        """
        return LoaderState(
            start=0, workers=list(self._worker_states), indices=[], seed_source=self._seed_source
        )

    def _start_idle_workers(self, generator: torch.Generator) -> None:
        """Start persistent workers with their original seed. Only their first epoch draws one."""
        before = generator.get_state()
        generator.set_state(random_state.from_bytes(self._seed_source))
        try:
            # The sampler must not be open yet. It then yields nothing, so the workers start
            # without loading a batch, and the loader keeps them for its next iterator.
            iter(self._loader)
        finally:
            generator.set_state(before)


def fresh_state(loader: DataLoader[Any], index: int) -> LoaderState:
    """Return a state from which newly seeded workers can load the batch ``index``."""
    count = loader.num_workers
    return LoaderState(
        start=index - index % count,
        workers=[_NEWLY_SEEDED] * count,
        indices=[],
        seed_source=_SEEDED_IN_THIS_EPOCH,
    )


class _RecordingSampler:
    """Skips the first indices of a sampler, and remembers the latest ones.

    It runs in the training process, and yields indices only between :meth:`open` and :meth:`close`.

    A sampler may draw each index from a global generator when the loader prefetches it. These draws
    cannot be repeated without the training steps between them, so the saved indices take their
    place.
    """

    def __init__(self, inner: Iterable[Any], generator: torch.Generator) -> None:
        self.inner = inner
        self._generator = generator
        # The indices of each batch since the start of the current round, including prefetched ones.
        self.round_indices: list[Any] = []
        # The generator state from which the loader drew its workers' seed, once it has done so.
        self.seed_source: bytes | None = None
        # Whether the inner sampler has ever disagreed with a saved index.
        self.differs = False
        self._is_open = False
        self._iterator: Iterator[Any] = iter(())
        self._batches_to_skip = 0
        self._saved_indices: collections.deque[Any] = collections.deque()
        self._observe: Observe = unobserved

    def open(self, skip: int, saved: list[Any], observe: Observe) -> None:
        """Prepare an epoch that omits ``skip`` batches, and continues with the ``saved`` ones."""
        self._observe = observe
        self._is_open = True
        self._batches_to_skip = skip
        self._saved_indices = collections.deque(saved)
        self.round_indices = []

    def close(self) -> None:
        """Yield no further indices, so that the loader stops prefetching."""
        self._is_open = False

    def forget_oldest(self, count: int) -> None:
        """Drop the indices of the ``count`` batches of a completed round."""
        del self.round_indices[:count]

    def keep_oldest(self, count: int) -> None:
        """Keep the indices of only ``count`` batches, so that none appears to be outstanding."""
        del self.round_indices[count:]

    def __iter__(self) -> Self:
        if self._is_open:
            self._iterator = self._observe(iter(self.inner))
            # The loader draws the seed of its workers after the first call.
            if self.seed_source is None:
                self.seed_source = random_state.to_bytes(self._generator.get_state())
        return self

    def __next__(self) -> Any:
        if not self._is_open:
            raise StopIteration
        # Not in `__iter__`, because a lazy sampler must draw after the loader has drawn its seed.
        if self._batches_to_skip:
            skipping.advance(self._iterator, self._batches_to_skip)
            self._batches_to_skip = 0
        if self._saved_indices:
            index = self._saved_indices.popleft()
            # The inner sampler must advance too, so that it continues after the saved indices.
            if not _is_equal(next(self._iterator, None), index):
                self.differs = True
        else:
            index = next(self._iterator)
        self.round_indices.append(index)
        return index


class _CollateWithGenerators:
    """A ``collate_fn`` that adds the worker's generator states to each batch.

    The states are bytes, which ``pin_memory`` leaves unchanged.
    """

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate

    def __call__(self, samples: Any) -> tuple[Any, int, bytes]:
        batch = self._collate(samples)
        worker = get_worker_info()
        assert worker is not None
        return batch, worker.id, msgspec.msgpack.encode(random_state.capture(device=None))


class _RestoreGenerators:
    """A ``worker_init_fn`` that calls the original one, and then restores the generators."""

    def __init__(self, original: Callable[[int], None] | None, states: list[bytes]) -> None:
        self._original = original
        self._states = states

    def __call__(self, worker: int) -> None:
        if self._original is not None:
            self._original(worker)
        if self._states[worker] != _NEWLY_SEEDED:
            state = msgspec.msgpack.decode(self._states[worker], type=RandomState)
            random_state.restore(state, device=None)


def _pack(index: Any) -> _PackedIndex | None:
    """Return the value to save for an index, or ``None`` if it cannot be saved."""
    # A list of integers is encoded as a whole, so that a snapshot need not visit each sample.
    if type(index) is list and set(map(type, index)) == {int}:
        with suppress(OverflowError):  # Integers beyond 64 bits are saved unencoded below.
            return True, msgspec.msgpack.encode(index)
    if _is_plain(index):
        return False, index
    return None


def _unpack(packed: _PackedIndex) -> Any:
    is_encoded, value = packed
    return msgspec.msgpack.decode(value) if is_encoded else value


def _is_plain(index: Any) -> bool:
    """Return whether an index consists only of types that a snapshot can store."""
    if type(index) in (list, tuple):
        return all(map(_is_plain, index))
    if type(index) is np.ndarray:
        return index.dtype.kind in "iu"
    return type(index) in (int, float, str, torch.Tensor) or isinstance(index, np.integer)


def _is_equal(drawn: Any, saved: Any) -> bool:
    if type(drawn) is not type(saved):
        return False
    if isinstance(saved, list | tuple):
        return len(drawn) == len(saved) and all(map(_is_equal, drawn, saved))
    if isinstance(saved, np.ndarray | torch.Tensor):
        return bool(drawn.tolist() == saved.tolist())
    return bool(drawn == saved)
