"""Tells the ring how a ``Trainer`` and Accelerate iterate over the training loader."""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler
from transformers.trainer_pt_utils import LengthGroupedSampler
from transformers.trainer_utils import has_length, seed_worker

from reknit._utils.assignment import assigned
from reknit.worker.state.loaders import WithIterator, base_loader, is_indexed, is_prepared
from reknit.worker.trainer.data.script_loader import ScriptLoader
from reknit.worker.trainer.driver import unsupported


def script_loader(trainer: Any, *, accepts_other_data: bool) -> ScriptLoader:
    """Describe the loader of a Trainer that is about to train."""
    handler = trainer.callback_handler
    loader = handler.train_dataloader
    base = base_loader(loader)
    if type(base).__iter__ is not DataLoader.__iter__:
        raise unsupported(f"a training loader of the type {type(base).__name__}")
    init = base.worker_init_fn
    if isinstance(init, functools.partial) and init.func is seed_worker:
        base = copy.copy(base)  # All workers must have the seeds of the main process.
        base.worker_init_fn = functools.partial(init, rank=0)

    length = len(loader) if has_length(loader) else None
    is_standard = _has_standard_sampler(base)
    distinct = None
    if is_standard and not getattr(base.batch_sampler.sampler, "replacement", False):
        batches = base.batch_sampler
        distinct = len(batches) * batches.batch_size if batches.drop_last else len(batches.sampler)
    return ScriptLoader(
        base,
        getattr(base.batch_sampler, "batch_size", None) or trainer.args.train_batch_size,
        length,
        lookahead=int(is_prepared(loader)),
        set_epoch=functools.partial(_set_epoch, loader),
        at_step=functools.partial(_at_step, trainer, length),
        further_roots={"collator": trainer.data_collator},
        excluded=[trainer, trainer.model, trainer.state, trainer.args, *handler.callbacks],
        is_standard=is_standard,
        distinct_samples=distinct,
        accepts_other_data=accepts_other_data,
    )


def idle_loader(loader: Any) -> Any:
    """Return a loader for the Trainer's own loop, which neither loads nor starts an epoch."""
    idle: Any = WithIterator(loader, lambda: iter(()))
    idle.set_epoch = lambda _epoch: None
    idle.batch_sampler = None
    return idle


def _has_standard_sampler(loader: Any) -> bool:
    if not is_indexed(loader) or type(loader.batch_sampler) is not BatchSampler:
        return False
    sampler: Any = loader.batch_sampler.sampler
    if type(sampler) in (RandomSampler, LengthGroupedSampler):
        return sampler.generator is None  # Otherwise, an epoch depends on the earlier ones.
    return type(sampler) in (SeedableRandomSampler, SequentialSampler)


def _set_epoch(loader: Any, epoch: int) -> None:
    """Make the calls of ``Trainer._run_epoch``, and then that of a prepared loader's iterator."""
    wrapped = getattr(loader.batch_sampler, "batch_sampler", None)
    for target in (loader, wrapped, loader if is_prepared(loader) else None):
        if target is not None and hasattr(target, "set_epoch"):
            target.set_epoch(epoch)


@contextmanager
def _at_step(
    trainer: Any, length: int | None, epoch: int, first_step: int, done: int
) -> Iterator[None]:
    state = trainer.state
    slots = trainer.args.gradient_accumulation_steps
    progress = epoch + done * slots / (length or state.max_steps * slots)
    with assigned(state, "global_step", first_step + done), assigned(state, "epoch", progress):
        yield
