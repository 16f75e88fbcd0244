"""`hvd.DistributedOptimizer`: the model that it trains is taken as if `DistributedDataParallel` had wrapped it."""

from __future__ import annotations

import contextlib
import enum
import functools
import sys
from collections.abc import Mapping
from typing import Any, ClassVar

import torch
import torch.distributed as dist

from reknit.core.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.torchrun_script.distributed_model import SteeredModel
from reknit.worker.torchrun_script.intercepted_calls import Driver
from reknit.worker.torchrun_script.script_state import script_variables

from .collectives import Op

__all__ = ["Compression", "DistributedOptimizer", "broadcast_optimizer_state", "broadcast_parameters"]


class Led:
    """The script."""

    driver: ClassVar[Driver]


class Compression(enum.Enum):
    """Of gradients on their way; the ring has none."""

    none, fp16 = enum.auto(), enum.auto()


def DistributedOptimizer(  # noqa: N802 - Horovod's name
    optimizer: torch.optim.Optimizer,
    named_parameters: Any = None,  # noqa: ARG001 - names of Horovod's messages
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,  # noqa: ARG001 - seen in the first step
    op: Op = Op.Average,
    *_: Any,
    **__: Any,
) -> torch.optim.Optimizer:
    """Return the optimizer itself, which steps on the mean gradient; further arguments only say how Horovod sums.

    Raises:
        UsageError: it is to have another than the mean, or no module in the script's variables has its parameters.
    """
    if op is not Op.Average:
        raise UsageError(
            f"DistributedOptimizer(op=hvd.{op.name}) can't be served: the ring gives the mean gradient",
            hint="take op=hvd.Average; in place of hvd.Sum multiply the loss by hvd.size()",
        )
    if compression is not Compression.none:
        script_misuse.tell("compression", "gradients are not compressed here: the ring sums them exactly")
    for module in _models_of(optimizer):
        # Horovod does not send buffers. The script calls the module itself: by the way that `Module.compile` takes,
        # which is in no copy of the module and in no file.
        steered = SteeredModel(module, broadcast_buffers=False)
        vars(module)["_compiled_call_impl"] = functools.partial(steered.through, module._call_impl)  # noqa: SLF001
    vars(optimizer).update(synchronize=Led.driver.uses_gradient, skip_synchronize=contextlib.nullcontext)
    return optimizer


def _models_of(optimizer: torch.optim.Optimizer) -> list[torch.nn.Module]:
    """The outermost modules in the script's variables that have its parameters, but for those that are taken."""
    wanted = {one for group in optimizer.param_groups for one in group["params"]}
    wanted -= {one for model in SteeredModel.made for one in model.parameters()}
    modules = [module for _, module in script_variables.modules(sys._getframe())]  # noqa: SLF001 - the script's
    found = []
    for module in sorted(modules, key=lambda one: -sum(1 for _ in one.modules())):
        if not wanted.isdisjoint(module.parameters()):
            wanted.difference_update(module.parameters())
            found.append(module)
    if wanted:
        raise UsageError(
            f"DistributedOptimizer trains a tensor of {tuple(wanted.pop().shape)} that is in no module of the script's",
            hint="make it a parameter of the model, and keep that in a variable",
        )
    return found


def broadcast_parameters(params: Any, root_rank: int, *_: Any, **__: Any) -> None:
    """Nothing before the first step: a run begins with the state of rank 0, and who comes later gets the run's."""
    if Led.driver.steering is not None or root_rank != 0:
        for _name, tensor in sorted(params.items() if isinstance(params, Mapping) else params, key=lambda one: one[0]):
            dist.broadcast(tensor, root_rank)


def broadcast_optimizer_state(*_: Any, **__: Any) -> None:
    """Nothing, likewise; later all have the same."""
