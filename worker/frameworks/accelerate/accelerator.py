"""`accelerate.Accelerator` for a script that is led through the ring: one of V processes that are not all there.

Its model, optimizers and schedules are Accelerate's own, which asks torch.distributed who it is, and hears of V
processes. Different are its loaders (`prepared_loader`), which batch ends an accumulation, and what is gathered.
"""

from __future__ import annotations

import functools
import inspect
import os
from typing import Any, ClassVar

import accelerate
import torch
import torch.distributed as dist
from accelerate.utils import recursively_apply, send_to_device
from torch.utils.data import DataLoader, IterableDataset

from reknit.core.errors import UsageError
from reknit.worker.frameworks.lead_saves import LeadSaves
from reknit.worker.torchrun_script.intercepted_calls import Driver

from .batch_order import Epochs
from .prepared_loader import Reading, SharedLoader

_PLUGINS = {
    "deepspeed_plugin": "DeepSpeed",
    "deepspeed_plugins": "DeepSpeed",
    "fsdp_plugin": "FSDP",
    "megatron_lm_plugin": "Megatron-LM",
    "torch_tp_plugin": "tensor parallelism",
    "parallelism_config": "a ParallelismConfig",
}
_VARIABLES = {
    "ACCELERATE_USE_DEEPSPEED": "DeepSpeed",
    "ACCELERATE_USE_FSDP": "FSDP",
    "ACCELERATE_USE_MEGATRON_LM": "Megatron-LM",
    "ACCELERATE_USE_PARALLELISM_CONFIG": "a ParallelismConfig",
}
_RESTART = "start the script with `reknit run --restart`"


class RingAccelerator(accelerate.Accelerator):  # type: ignore[misc]
    """See the module."""

    driver: ClassVar[Driver]  # leads the script
    saves: ClassVar[LeadSaves]

    def __init__(self, *args: Any, **options: Any) -> None:
        given = inspect.signature(accelerate_init).bind(self, *args, **options).arguments
        found = [said for name, said in _PLUGINS.items() if given.get(name) is not None]
        found += [said for name, said in _VARIABLES.items() if os.environ.get(name, "").lower() in {"1", "true"}]
        if found:
            raise UsageError(
                f"{found[0]} can't be served: each worker of the ring holds the whole model", hint=_RESTART
            )
        self._reading = Reading()
        super().__init__(*args, **options)
        for state in (self.state, accelerate.PartialState()):  # who is 0 may be another one after a death
            state.local_process_index = state.process_index
        if not self.gradient_state.sync_with_dataloader:
            raise UsageError(
                "GradientAccumulationPlugin(sync_with_dataloader=False): a step may not have batches of two epochs",
                hint="leave it out",
            )

    # ------------------------------------------------------------------------------------------------------- loaders

    def prepare_data_loader(
        self, data_loader: Any, device_placement: Any = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        """As Accelerate's: see `SharedLoader`.

        Raises:
            UsageError: the batches are no whole ones that go to the processes in turn.
        """
        if getattr(data_loader, "_is_accelerate_prepared", False):
            return data_loader
        if isinstance(data_loader.dataset, IterableDataset):
            raise UsageError(
                f"{type(data_loader.dataset).__name__} is an IterableDataset: its samples have no numbers to share by",
                hint=f"use a dataset with __getitem__ and __len__, or {_RESTART}",
            )
        for option in ("split_batches", "dispatch_batches", "use_stateful_dataloader"):
            if getattr(self, option):
                raise UsageError(f"{option}=True can't be served", hint=f"leave it out, or {_RESTART}")
        if not isinstance(data_loader, DataLoader) or isinstance(data_loader.sampler, torch.utils.data.BatchSampler):
            raise UsageError(
                "the loader has a batch sampler as its sampler", hint="give it as DataLoader(…, batch_sampler=…)"
            )
        theirs = super().prepare_data_loader(data_loader, device_placement, slice_fn_for_dispatch)
        self._dataloaders.pop()
        batches = getattr(theirs.batch_sampler, "batch_sampler", None) if self.num_processes > 1 else None
        batches = batches if batches is not None else data_loader.batch_sampler
        sampler = getattr(batches, "sampler", None)
        _agree(sampler)
        shares = data_loader.generator is not None and data_loader.generator is getattr(sampler, "generator", None)
        place = device_placement if device_placement is not None else self.device_placement
        made = SharedLoader(
            data_loader,
            Epochs(batches, data_loader.dataset, data_loader.generator if shares else None),
            share=len(theirs),
            processes=int(self.num_processes),
            place=functools.partial(send_to_device, device=self.device)
            if place and self.device.type != "cpu"
            else _same,
            reading=self._reading,
        )
        made._is_accelerate_prepared = True  # noqa: SLF001 - as Accelerate marks its own
        self._dataloaders.append(made)
        return made

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Refused.

        Raises:
            UsageError: the ring goes on in mid epoch by itself.
        """
        if num_batches:
            raise UsageError(
                "skip_first_batches: an epoch can't be begun in its middle by the script",
                hint="reknit goes on in mid epoch by itself: start the same `reknit run --job NAME …` again",
            )
        return dataloader

    def check_trigger(self) -> bool:
        """Refused in a training step.

        Raises:
            UsageError: one of V processes may have seen what the others have not.
        """
        if self.driver.in_step():
            raise UsageError(
                "accelerator.check_trigger in a training step: each process would tell of its own batch, and a worker "
                "stands for several",
                hint='decide from accelerator.reduce(loss.detach(), "mean"), after accelerator.backward(loss); '
                f"or {_RESTART}",
            )
        return bool(super().check_trigger())

    def save_state(self, *args: Any, **options: Any) -> Any:
        """As Accelerate's; if the main process dies in it, the next one saves, unless folders are numbered."""
        plain, found = super().save_state, list[Any]()
        numbered = self.project_configuration.automatic_checkpoint_naming  # it refuses a folder that is there
        if numbered or not self.saves.save(lambda: found.append(plain(*args, **options)), lead=False):
            return plain(*args, **options)  # each process has random numbers to save
        return found[0]

    # -------------------------------------------------------------------------------------------------- accumulation

    def _do_sync(self) -> None:
        """Called by `accumulate`: is this the last batch before the optimizer steps?"""
        self.gradient_state._set_sync_gradients(self.driver.ends_step(self.gradient_accumulation_steps))  # noqa: SLF001

    # ------------------------------------------------------------------------------- what other processes would have

    @property
    def num_processes(self) -> int:
        """V.

        Raises:
            UsageError: a sum over them was computed of what one worker has seen all of.
        """
        if self._reading.alone and self._reading.summed:
            raise UsageError(
                f"accelerator.num_processes after accelerator.{self._reading.summed} in an evaluation: each worker "
                "has gone through the whole set there, and there is nothing to divide by",
                hint='take the mean of what is gathered, or accelerator.reduce(…, "mean")',
            )
        return int(self.state.num_processes)

    @property
    def use_distributed(self) -> bool:
        """False where a worker reads all batches by itself."""
        return not self._reading.alone and bool(self.state.use_distributed)

    def gather(self, tensor: Any) -> Any:
        """In an evaluation what the worker has is all there is; behind a step's gradient the loss can be had.

        Raises:
            UsageError: it is something else there.
        """
        if self._reading.alone:
            self._reading.gathers += 1
            if getattr(tensor, "ndim", None) == 0:
                self._reading.summed = "gather of a single number"
            return recursively_apply(lambda one: one.contiguous().clone().reshape(one.shape or (1,)), tensor)
        if self.driver.behind_gradient():
            return recursively_apply(functools.partial(self._of_step, repeat=int(self.state.num_processes)), tensor)
        return super().gather(tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """As `gather`: no sample comes twice."""
        if not self._reading.alone:
            return super().gather_for_metrics(input_data, use_gather_object)
        try:
            recursively_apply(lambda one: one, input_data, error_on_other_type=True)
        except TypeError:
            return input_data
        return input_data if use_gather_object else self.gather(input_data)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """As `gather`."""
        if self._reading.alone:
            self._reading.summed = "reduce" if reduction == "sum" else self._reading.summed
            return recursively_apply(lambda one: one.clone(), tensor)
        if self.driver.behind_gradient():
            times = int(self.state.num_processes) if reduction == "sum" else 1
            return recursively_apply(lambda one: self._of_step(one) * times, tensor)
        return super().reduce(tensor, reduction, scale)

    def pad_across_processes(self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False) -> Any:
        """As `gather`: nobody else has a longer one."""
        if self._reading.alone or self.driver.behind_gradient():
            return tensor
        return super().pad_across_processes(tensor, dim, pad_index, pad_first)

    def _of_step(self, tensor: torch.Tensor, repeat: int = 0) -> torch.Tensor:
        """The mean loss of the step in place of this worker's."""
        flat = tensor.detach().reshape(-1)
        means = self.driver.means(flat[:1]) if flat.numel() and bool((flat == flat[0]).all()) else None
        if means is None:
            raise UsageError(
                "accelerator.gather or reduce in a training step, where a worker has some of the batches only",
                hint="only the loss can be had after accelerator.backward(loss): gather the rest before that, or "
                "evaluate in a loop over another loader",
            )
        return means.expand(flat.numel() * repeat).clone() if repeat else means.expand(flat.numel()).view_as(tensor)


class RefusedLocalSGD:
    """`accelerate.local_sgd.LocalSGD`: processes whose weights differ for some steps."""

    def __init__(self, *_: Any, enabled: bool = True, **__: Any) -> None:
        if enabled:
            raise UsageError(
                "LocalSGD can't be served: all workers have the same weights after each step", hint=_RESTART
            )

    def __enter__(self) -> RefusedLocalSGD:
        return self

    def __exit__(self, *_: object) -> None: ...

    def step(self) -> None:
        """As it does when it is not enabled."""


accelerate_init = accelerate.Accelerator.__init__


def _same(batch: Any) -> Any:
    return batch


def _agree(sampler: Any) -> None:
    """Have the order of process 0 in all of them: a script that sets no seed has another one in each."""
    generator, seed = getattr(sampler, "generator", None), getattr(sampler, "initial_seed", None)
    if generator is None and seed is None:
        return
    said = [None if generator is None else generator.get_state(), seed]
    dist.broadcast_object_list(said, 0)
    if generator is not None:
        generator.set_state(said[0])
    if seed is not None:
        sampler.initial_seed = said[1]
