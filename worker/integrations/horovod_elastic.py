"""Implements ``horovod.torch.elastic`` with ``reknit.State``.

A Horovod script looks like this::

    @hvd.elastic.run
    def train(state):
        while state.step < 1000:
            train_one_step()
            state.step += 1
            state.commit()


    train(hvd.elastic.TorchState(model, optimizer, step=0))

The decorated (*elastic*) function runs inside an endless ``State`` loop. Each ``commit()`` advances
that loop by one iteration, which takes a snapshot. After a failure, the script restarts from its
first line, and the loop restores the latest commit before ``train`` runs.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import random
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from typing import Any, cast

import torch
from torch.utils.data import Sampler

from reknit._utils.assignment import assigned
from reknit._utils.errors import StateError, UsageError
from reknit.worker.api import State
from reknit.worker.state.items.items import Items, has_state_dict
from reknit.worker.state.loaders import GlobalPosition

from .horovod import (
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
    broadcast_to_host,
    rank,
    size,
)

__all__ = ["ElasticSampler", "TorchState", "run"]


class TorchState:
    """Training state that is rolled back to its latest commit after a failure.

    Each argument becomes an attribute, and can be anything that ``reknit.State`` accepts.
    Attributes that are added later are not saved.
    """

    def __init__(self, model: Any = None, optimizer: Any = None, **kwargs: Any) -> None:
        items = {"model": model, "optimizer": optimizer, **kwargs}
        self._names = list(items)
        # `elastic_returned` has the number of each call of an elastic function that had a result.
        self._state = State(
            snapshot_every=1, on_resize=self._note_resize, elastic_returned=[], **items
        )
        # The running loop, which each commit advances. `None` outside an elastic function.
        self._commits: Iterator[int] | None = None
        self._calls = 0
        self._resized = False
        self._reset_callbacks: list[Callable[[], object]] = []
        self._copy(self._state, self)

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], object]]) -> None:
        """Register functions to call after resuming with a different world size."""
        self._reset_callbacks.extend(callbacks)

    def commit(self) -> None:
        """Save the training state to memory, so that training resumes here after a failure.

        All ranks must call this method. It has no effect outside a function decorated with
        ``hvd.elastic.run``.
        """
        if self._commits is not None:
            self._copy(self, self._state)
            next(self._commits)

    def save(self) -> None:
        """Save the training state to memory. This is an alias of :meth:`commit`."""
        self.commit()

    def check_host_updates(self) -> None:
        """Do nothing, because host changes take effect at the next :meth:`commit`."""

    def restore(self) -> None:
        """Raise ``UsageError``, because reknit restores a commit only after a restart."""
        raise UsageError(
            "TorchState.restore() is not supported, because reknit restores a commit only after "
            "a restart",
            hint="to undo steps, keep a copy of state_dict() and load it",
        )

    def reset(self) -> None:
        """Override this hook to react to a new world size. It runs before the reset callbacks."""

    def sync(self) -> None:
        """Overwrite the state of all ranks with the state of rank 0."""
        # The objects in a list or dictionary must also be updated in place, and not replaced.
        items = Items({name: getattr(self, name) for name in self._names})
        for name, item in list(items.values.items()):
            if isinstance(item, torch.nn.Module):
                _broadcast_module(item)
            elif isinstance(item, torch.optim.Optimizer):
                broadcast_optimizer_state(item, root_rank=0)
            elif has_state_dict(item):
                item.load_state_dict(broadcast_object(item.state_dict()))
            else:
                items.replace(name, broadcast_object(item))
        for name, value in items.declared.items():
            setattr(self, name, value)

    def _call(self, function: Callable[[], Any]) -> Any:
        """Run an elastic function inside an endless ``State`` loop, from its latest commit.

        A nested call shares the running loop. A call that had completed before the restart is
        skipped. The script assigns to this object, so its attributes are copied to the ``State``
        before each save, and back after a restore.
        """
        # All ranks start with the state of rank 0. On a resume, the loop below replaces it with
        # each rank's saved state.
        self.sync()
        if self._commits is not None:
            return function()

        self._calls += 1
        self._copy(self, self._state)
        commits = cast("Generator[int, None, None]", iter(self._state.loop(range(sys.maxsize))))
        # Closing the loop acts like `break`, and takes no snapshot. A failure after the function
        # has returned therefore also resumes from the script's latest commit.
        with contextlib.closing(commits):
            # The first iteration restores the state. A loop that had ended earlier has none.
            is_skipped = next(commits, None) is None
            self._copy(self._state, self)
            if self._resized:
                self._resized = False
                self.reset()
                for callback in self._reset_callbacks:
                    callback()
                self.sync()

            if is_skipped:
                # After `lr = warm_up(state)`, the script would silently continue with `lr=None`.
                if self._calls in self._state.elastic_returned:
                    raise StateError(
                        "cannot resume: an earlier call of an elastic function returned a value, "
                        "which was not saved",
                        hint="store the value in the TorchState instead of returning it",
                    )
                return None

            with assigned(self, "_commits", commits):
                result = function()
            self._copy(self, self._state)
            if result is not None:
                self._state.elastic_returned.append(self._calls)
        return result

    def _note_resize(self, _old: int, _new: int) -> None:
        self._resized = True

    def _copy(self, source: object, target: object) -> None:
        for name in self._names:
            setattr(target, name, getattr(source, name))


def _broadcast_module(module: torch.nn.Module) -> None:
    """Broadcast a module's tensors in place, and load its other state from rank 0."""
    state = module.state_dict()
    tensors = {key: value for key, value in state.items() if isinstance(value, torch.Tensor)}
    broadcast_parameters(tensors, root_rank=0)
    if extras := {key: value for key, value in state.items() if key not in tensors}:
        state.update(broadcast_to_host(extras, root_rank=0))
        if rank() != 0:
            module.load_state_dict(state)


def run(func: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a training function whose first argument is a :class:`TorchState`.

    The function starts with the state of rank 0, or with the latest commit after a restart.
    """

    @functools.wraps(func)
    def elastic_function(state: TorchState, *args: Any, **kwargs: Any) -> Any:
        return state._call(lambda: func(state, *args, **kwargs))  # noqa: SLF001

    return elastic_function


class ElasticSampler(Sampler[int], GlobalPosition):
    """A sampler that divides the unprocessed samples of an epoch among the current ranks.

    Pass it to :class:`TorchState`, call :meth:`record_batch` after each step, and call
    :meth:`set_epoch` at the end of each epoch.

    Only :meth:`reset`, :meth:`set_epoch` and a restore divide the samples. Without one of them, a
    second iteration yields the same samples again.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.set_epoch(0)

    def set_epoch(self, epoch: int) -> None:
        """Set the sampler's epoch, and mark all samples as unprocessed."""
        self.load_state_dict({"epoch": epoch, "processed_num": 0})

    def record_batch(self, batch_idx: int, batch_size: int) -> None:  # noqa: ARG002
        """Record that every rank has processed ``batch_size`` more samples."""
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, int]:
        """Return the epoch, and the number of its samples that all ranks have processed."""
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Restore the sampler's epoch and its number of processed samples."""
        self.epoch: int = state_dict["epoch"]
        self.processed_num: int = state_dict["processed_num"]
        self.reset()

    def reset(self) -> None:
        """Divide the unprocessed samples equally among the ranks, repeating some if necessary."""
        self.rank = rank()
        self.num_replicas = size()
        order = list(range(len(self.dataset)))
        if self.shuffle:
            random.Random(self.seed + self.epoch).shuffle(order)

        remaining = order[self.processed_num :]
        self.num_samples = math.ceil(len(remaining) / self.num_replicas)
        self.total_size = self.num_samples * self.num_replicas
        padded = itertools.cycle(remaining)
        self.indices = list(itertools.islice(padded, self.rank, self.total_size, self.num_replicas))

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices)

    def __len__(self) -> int:
        return self.num_samples
