"""Does an optimizer step on the gradients that it would have under torchrun? Asked when it first steps."""

from __future__ import annotations

import torch

from reknit.core.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.state.tracked import Tracked
from reknit.worker.torchrun_script.distributed_model import SteeredModel


def refuse_kinds(made: list[object]) -> None:
    """Raises UsageError: the script has made an optimizer that is sharded, or wants sparse gradients."""
    if any(isinstance(one, torch.optim.SparseAdam) for one in made):
        raise UsageError(
            "SparseAdam can't be served: the ring sums dense gradients, which do not tell the rows that were used",
            hint="take Adam, or start the script with `reknit run --restart`",
        )
    if any(kind.__name__ == "ZeroRedundancyOptimizer" for one in made for kind in type(one).__mro__):
        raise UsageError(
            "ZeroRedundancyOptimizer can't be served: each worker of the ring holds the whole optimizer",
            hint="its optimizer_class alone trains the same; or start the script with `reknit run --restart`",
        )


def check_parameters(optimizer: torch.optim.Optimizer, tracked: Tracked) -> None:
    """Say it if some are not wrapped. Raises UsageError: the ring has not summed the gradients of some."""
    names = {id(one): name for name, one in tracked.parameters()}
    wrapped = {id(one) for model in SteeredModel.made for one in model.parameters()}
    for one in (one for group in optimizer.param_groups for one in group["params"] if one.grad is not None):
        if id(one) not in names:
            raise UsageError(
                f"{type(optimizer).__name__} trains a model that was made after the first step",
                hint="a run trains one model: make a run of each fold or stage, or use `reknit run --restart`",
            )
        if id(one) not in wrapped:
            script_misuse.tell(
                "not wrapped",
                f"{names[id(one)]} is trained outside of DistributedDataParallel: under torchrun each process has one "
                "of its own, here all have the same, with the mean gradient",
            )
