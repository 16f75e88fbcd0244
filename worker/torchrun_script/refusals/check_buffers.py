"""Is a buffer that the first step has changed what it would be under torchrun?"""

from __future__ import annotations

import torch

from reknit.worker.gradient.module_buffers import is_norm
from reknit.worker.process import script_misuse
from reknit.worker.torchrun_script.distributed_model import SteeredModel


def say_if_merged(module: torch.nn.Module, name: str, buffer: torch.Tensor) -> None:
    """Say it if each process would have one of its own; the step has no collective that could make them alike."""
    of_zero = any(
        module is part for model in SteeredModel.made if model.has_buffers_of_zero for part in model.modules()
    )
    cache = name in module._non_persistent_buffers_set  # noqa: SLF001 - it has no public name
    if buffer.is_floating_point() and not (of_zero or cache or is_norm(module)):
        script_misuse.tell(
            "own buffers",
            f"the buffer {name} of {type(module).__name__} changes in the step, and no DistributedDataParallel "
            "broadcasts it: under torchrun each process has one of its own, here all have the same, their mean",
        )
