"""The public function ``reknit.accumulation_steps``.

Importing this module does not import torch.
"""

from __future__ import annotations

import os
import sys

from reknit.events import UsableSizes
from reknit.worker.process import agent_channel
from reknit.worker.state.batch_plan import GlobalBatch

# The script may declare its batch before any `State` exists, so the value belongs to the process.
_declared: GlobalBatch | None = None


def accumulation_steps(
    *, global_batch_size: int, micro_batch_size: int, model_parallel_size: int = 1
) -> int:
    """Return how many micro-batches each rank must accumulate to keep the global batch constant.

    Under ``reknit run``, the job then uses only the world sizes that divide the global batch. If
    the current size does not, the job restarts at a usable size or waits for one. All ranks must
    call this function with the same arguments. It needs neither a ``State`` nor a process group,
    and also works under ``torchrun`` and ``python``.

    Args:
        global_batch_size: The number of samples in one optimizer step, across all ranks.
        micro_batch_size: The number of samples in one forward pass of a rank.
        model_parallel_size: The number of ranks that process the same samples, which is the product
            of the tensor, context and pipeline parallel sizes. It is 1 for DDP, FSDP and HSDP.

    Raises:
        UsageError: If the micro-batch size does not divide the global batch size. Outside
            ``reknit run``, also if the world size is not usable.

    Example::

        # The result is 6 with two ranks.
        accumulation = reknit.accumulation_steps(global_batch_size=48, micro_batch_size=4)
    """
    global _declared  # noqa: PLW0603
    batch = GlobalBatch(global_batch_size, micro_batch_size, model_parallel_size)
    world_size = _world_size()

    # A report replaces the previous one of the same source. A script with two different batches
    # repeats both calls after a restart, so each batch needs a separate source to stay in effect.
    source = f"batch-{batch.micro_batches}x{model_parallel_size}"
    sizes = UsableSizes(batch.world_sizes(), batch.reason)
    agent_channel.restrict_sizes(source, sizes, world_size=world_size)

    _declared = batch
    steps = batch.accumulation_steps(world_size)
    assert steps is not None  # `report` does not return at an unusable world size.
    return steps


def declared_batch() -> GlobalBatch | None:
    """Return the batch of the latest :func:`accumulation_steps` call, or ``None`` before any."""
    return _declared


def _world_size() -> int:
    """Return the size of the default process group, or the launcher's value before it exists."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return int(distributed.get_world_size())
    return int(os.environ.get("WORLD_SIZE", "1"))
