"""Converts the settings of a ``Trainer`` to the current world size.

A run's *planned* world size is the size for which its batch settings were written, and a *planned
batch* is one batch of all ranks at that size. Suppose that a run of 4 ranks continues on 2. A batch
of all ranks now has half as many samples, so each setting that counts batches must double::

                              4 ranks (planned)   2 ranks
    accumulate_grad_batches   2                   4
    limit_train_batches       100                 200
    batches per validation    10                  20

Some scripts cannot be converted, such as those with manual optimization. The ranks then report
which world sizes are usable. See docs/design/restart-mode.md.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from reknit.checkpoint.policy import passed_multiple
from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.process.script_misuse import advise
from reknit.worker.restart.accumulation import declared_batch
from reknit.worker.state.batch_plan import BatchPlan, Constraints
from reknit.worker.state.group import report
from reknit.worker.state.loaders import can_redistribute, is_indexed, length

from . import _compat

_ACCUMULATION = "accumulate_grad_batches"
_LIMIT = "limit_train_batches"
_INTERVAL = "val_check_interval"
_CHANGING_ACCUMULATION = "a callback or hook changes accumulate_grad_batches during training"


def match_world_size(trainer: Any) -> int | None:
    """Change the strategy's numbers of nodes and devices to those of the job, before its setup.

    Return the world size that the script has named instead, if any. For example,
    ``Trainer(num_nodes=4, devices=8)`` on 2 nodes gets ``num_nodes=2``, and the result is 32.
    """
    strategy = trainer.strategy
    environment: Any = getattr(strategy, "cluster_environment", None)
    environments = _compat.submodule(trainer, "plugins.environments")
    if not isinstance(environment, environments.TorchElasticEnvironment):
        return None
    world_size = environment.world_size()
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    has_mesh = _compat.has_strategy(trainer, "ModelParallelStrategy")
    data_parallel, tensor_parallel = _compat.mesh_shape(strategy) if has_mesh else (None, None)
    # By default, Lightning uses data parallelism across nodes, and tensor parallelism within them.
    declared = (data_parallel or trainer.num_nodes) * (tensor_parallel or trainer.num_devices)
    # `num_nodes * devices` cannot express nodes that differ in size.
    if declared == world_size or world_size % devices:
        return None
    # `num_nodes=1` is Lightning's default, so it does not show which size the script intends.
    is_explicit = trainer.num_nodes > 1 or data_parallel

    _compat.set_num_nodes(strategy, world_size // devices, devices)
    if devices > trainer.num_devices:
        parsed = trainer.accelerator.parse_devices(devices)
        strategy.parallel_devices = trainer.accelerator.get_parallel_devices(parsed)
    else:
        strategy.parallel_devices = strategy.parallel_devices[:devices]
    if has_mesh:
        _compat.set_data_parallel_size(strategy, world_size // (tensor_parallel or devices))
    if trainer.is_global_zero:
        report(
            f"set the Trainer's num_nodes to {trainer.num_nodes} and its devices to {devices}, to "
            "match the job"
        )
    return int(declared) if is_explicit else None


class BatchSettings:
    """Overrides a Trainer's settings during one fit, so that each step keeps its samples.

    It is created before the ``setup`` hooks, and its public methods appear in the order of their
    calls. If the current world size turns out to be unusable, a call does not return: the rank
    reports the usable sizes, and its agent stops it.
    """

    _plan: BatchPlan  # The settings at the planned world size.
    _script: BatchPlan  # The script's settings at the current size, before any conversion.
    _epoch_length: int | None  # In planned batches, if it is known.
    _epoch_samples: int | None  # Where an epoch must end, unless it exhausts the loader.

    def __init__(
        self, trainer: Any, handle: TrainerHandle, declared_world_size: int | None
    ) -> None:
        self._trainer = trainer
        self._handle = handle
        self._declared_world_size = declared_world_size
        self._overrides: dict[str, tuple[Any, int]] = {}  # The script's value and its replacement.
        self._accumulation: int | None = None  # The first loader determines it.
        self._fixed_size_reason: str | None = None
        self._validation_interval: int | None = None  # In planned batches, if it is converted.

        # The `setup` hooks may compute a schedule from the accumulation before a loader exists, so
        # it is estimated with the saved batch size.
        saved = handle.batch_planner.saved
        self._choose_plan(saved.micro_batch_size if saved else 1)
        self.is_resized = self._plan.world_size != trainer.world_size
        steps, remainder = divmod(self._plan.global_batch_size, self._script.samples_per_batch)
        is_unadapted = self._script.accumulation_steps == self._plan.accumulation_steps
        # Lightning rejects accumulation with manual optimization.
        if is_unadapted and not remainder and trainer.lightning_module.automatic_optimization:
            self._override(_ACCUMULATION, steps)

    @contextmanager
    def adapting_to(self, loader: Any) -> Iterator[None]:
        """Convert the settings for a new loader, which Lightning prepares in this context."""
        # The conversion reads the script's values, so the earlier overrides are undone first.
        self.restore(_LIMIT)
        is_first = self._accumulation is None
        if is_first:
            self.restore(_ACCUMULATION)
            self._first_batch_size = _batch_size(loader)
            self._choose_plan(self._first_batch_size or 1)
        self._plan_epoch(loader)
        self._fixed_size_reason = self._fixed_size_reason or self._why_size_is_fixed(loader)
        accumulation = self._enforce_constraints()
        if is_first:
            self._accumulation = accumulation
            self._override(_ACCUMULATION, accumulation)

        samples = self._script.samples_per_batch
        if samples != self._plan.samples_per_batch:
            if self._epoch_samples is not None and not self._is_converted_by_script(_LIMIT):
                self._override(_LIMIT, math.ceil(self._epoch_samples / samples))
            self._validation_interval = self._planned_validation_interval()
            if self._validation_interval is not None:
                # Lightning would reject an interval that exceeds the shorter epoch.
                self._override(_INTERVAL, 1)
        try:
            yield
        finally:
            self.restore(_INTERVAL)

    def start_training(self) -> None:
        """Report the usable sizes again, now that the schedulers exist."""
        if self._accumulation is not None:
            self._enforce_constraints()

    def check_accumulation(self) -> None:
        """Restrict the job to the planned world size if the script has changed the accumulation."""
        has_changed = self._trainer.accumulate_grad_batches != self._accumulation
        if has_changed and not self._fixed_size_reason:
            self._fixed_size_reason = _CHANGING_ACCUMULATION
            self._enforce_constraints()

    def schedule_validation(self) -> None:
        """Make Lightning validate after the next batch if it completes an interval's samples."""
        if self._validation_interval is None:
            return
        trainer = self._trainer
        epoch_length = self._epoch_length if math.isfinite(trainer.num_training_batches) else None
        started = _compat.started_batches(trainer)
        earlier = 0
        if trainer.check_val_every_n_epoch is None:  # Lightning then counts across epochs.
            if epoch_length is None:
                started = _compat.total_started_batches(trainer)
            else:
                earlier = trainer.current_epoch * epoch_length
        after = self._to_planned(started + 1)
        if epoch_length is not None and started + 1 == trainer.num_training_batches:
            after = epoch_length  # The padding of the last batch depends on the world size.
        before = self._to_planned(started)
        is_due = passed_multiple(earlier + after, earlier + before, self._validation_interval)
        # Lightning validates when the batch number is a multiple of this: always, or never.
        trainer.val_check_batch = 1 if is_due else sys.maxsize

    def restore(self, only: str | None = None) -> None:
        """Undo all overrides or one of them, but keep what the script has assigned since."""
        for name in list(self._overrides):
            if only in (None, name):
                original, replacement = self._overrides.pop(name)
                if getattr(self._trainer, name) == replacement:
                    setattr(self._trainer, name, original)

    def _override(self, name: str, value: int) -> None:
        self._overrides[name] = (getattr(self._trainer, name), value)
        setattr(self._trainer, name, value)

    def _choose_plan(self, micro_batch_size: int) -> None:
        trainer = self._trainer
        self._script = BatchPlan(
            trainer.world_size,
            micro_batch_size,
            int(trainer.accumulate_grad_batches),  # Lightning also accepts 4.0 or a NumPy integer.
            model_parallel_size=max(1, trainer.world_size // _replicas(trainer)),
            batch_counts={
                name: count
                for name in (_LIMIT, _INTERVAL)
                if isinstance(count := getattr(trainer, name, None), int)
            },
        )
        self._plan = self._handle.batch_planner.choose(self._script, self._declared_world_size)

    def _to_planned(self, batches: int) -> int:
        return batches * self._script.samples_per_batch // self._plan.samples_per_batch

    def _is_converted_by_script(self, name: str) -> bool:
        """Return whether the script adapts a setting itself, as with ``400 // ranks``."""
        script, plan = self._script, self._plan
        has_changed = script.batch_counts.get(name) != plan.batch_counts.get(name)
        return has_changed and script.global_batch_size == plan.global_batch_size

    def _plan_epoch(self, loader: Any) -> None:
        """Determine the epoch that a loader would have at the planned world size."""
        plan = self._plan
        drops_last = False
        available: int | None = None
        if can_redistribute(loader):
            replicas = plan.world_size // plan.model_parallel_size
            sampler, drops_last = loader.sampler, loader.drop_last
            share = _divide(len(sampler.dataset), replicas, drop_last=sampler.drop_last)
            # A reloaded loader may have another batch size than the first one.
            batch_size = loader.batch_size * plan.micro_batch_size // self._script.micro_batch_size
            available = _divide(share, max(1, batch_size), drop_last=drops_last)
        elif (current := length(loader)) is not None:
            available = self._to_planned(current)

        limit = self._trainer.limit_train_batches
        if not isinstance(limit, int):
            batches = None if available is None else int(available * limit)
        else:
            if self._is_converted_by_script(_LIMIT):
                limit = self._to_planned(limit)
            batches = limit if available is None else min(available, limit)
        self._epoch_length = batches

        # For example, 100 samples in batches of 8 with `drop_last` end after 96. Without that
        # limit, batches of 4 would train on four more samples.
        self._epoch_samples = None
        if batches is not None and (drops_last or batches != available):
            self._epoch_samples = batches * plan.samples_per_batch

    def _planned_validation_interval(self) -> int | None:
        if _compat.validates_by_time(self._trainer) or self._is_converted_by_script(_INTERVAL):
            return None
        interval = self._trainer.val_check_interval
        if isinstance(interval, int):
            return interval
        if interval == 1.0 or self._epoch_length is None:
            return None
        return max(1, int(self._epoch_length * interval))

    def _enforce_constraints(self) -> int:
        """Report the usable sizes, and return the accumulation that keeps the global batch."""
        constraints = Constraints(
            self._fixed_size_reason, self._why_accumulation_is_fixed(), self._epoch_samples
        )
        return self._handle.batch_planner.apply(self._plan, self._script, constraints)

    def _why_size_is_fixed(self, loader: Any) -> str | None:
        if _compat.has_strategy(self._trainer, "SingleDeviceStrategy"):
            return (
                'the strategy of the Trainer is for a single device; pass strategy="ddp" to permit '
                "a resize"
            )
        if _compat.callbacks(self._trainer, "GradientAccumulationScheduler"):
            return _CHANGING_ACCUMULATION
        if not self._handle.resizable and is_indexed(loader) and not can_redistribute(loader):
            return (
                "the training loader is not a DataLoader with a batch_size and a plain "
                "DistributedSampler"
            )
        return None

    def _why_accumulation_is_fixed(self) -> str | None:
        if not self._trainer.lightning_module.automatic_optimization:
            return (
                "Lightning cannot accumulate gradients with manual optimization, so the global "
                "batch would change"
            )
        if self._first_batch_size is None and declared_batch() is None:
            return (
                "the training loader has no batch_size, so reknit cannot determine the global "
                "batch"
                + advise(
                    " (to declare it, pass the result of reknit.accumulation_steps() as "
                    "accumulate_grad_batches)",
                    for_tool="",
                )
            )
        for config in self._trainer.lr_scheduler_configs:
            if config.interval == "step" and config.frequency != 1:
                return (
                    "the frequency of a learning rate scheduler counts batches, so the schedule "
                    "would change"
                )
        return None


def samples_per_batch(trainer: Any, loader: Any) -> int:
    """Return the samples in one batch of all ranks. A batch of unknown size counts as one."""
    return (_batch_size(loader) or 1) * _replicas(trainer)


def _batch_size(loader: Any) -> int | None:
    return loader.batch_size if isinstance(loader, DataLoader) else None


def _replicas(trainer: Any) -> int:
    sampler_arguments = trainer.distributed_sampler_kwargs or {}
    return int(sampler_arguments.get("num_replicas", trainer.world_size))


def _divide(count: int, divisor: int, *, drop_last: bool) -> int:
    return count // divisor if drop_last else math.ceil(count / divisor)
