"""A DDP communication hook that sums gradients in rank order.

In the default all-reduce, the summation order depends on an element's position in its bucket, and DDP rebuilds its
buckets after the first iteration. With three or more ranks, the first step after a restart would therefore have
different rounding errors than in an uninterrupted run.
"""

# No `from __future__ import annotations`: DDP checks the hook's annotations by identity.

import dataclasses
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from reknit.runtime.errors import UsageError

_GLOO_THREADS = 2  # The number of collectives that a gloo group runs at a time.
_OPT_OUT = "pass ordered_reduction=False to State; a resumed run may then differ by rounding"


@dataclasses.dataclass(slots=True)
class _Reduction:
    """The reduction of one bucket: an all-to-all, a local sum of one slice, and an all-gather."""

    bucket: torch.Tensor
    padded: torch.Tensor
    slices: torch.Tensor  # Shape (world size, n): this rank's slice of every rank's bucket.
    work: Any
    result: torch.futures.Future[torch.Tensor]


@dataclasses.dataclass(slots=True)
class _Pipeline:
    group: dist.ProcessGroup
    reductions: list[_Reduction] = dataclasses.field(default_factory=list)
    finished: list[Any] = dataclasses.field(default_factory=list)
    """The latest collectives. If a gloo thread held the last reference to one, it would need the GIL to free its
    tensors, and a thread that waits for the GIL while the interpreter exits aborts the process."""


def install(name: str, model: DistributedDataParallel) -> None:
    """Register the DDP communication hook that sums gradients in rank order. ``name`` is used in error messages.

    Raises:
        UsageError: If the model already has a hook, or skips the reduction of unused parameters.
    """
    if model.skip_all_reduce_unused_params:
        raise UsageError(
            f"{name} uses skip_all_reduce_unused_params, which is not supported with ordered_reduction=True",
            hint=_OPT_OUT,
        )
    try:
        model.register_comm_hook(_Pipeline(model.process_group), ordered_all_reduce)
    except RuntimeError as error:
        raise UsageError(f"{name} already has a communication hook", hint=_OPT_OUT) from error


def ordered_all_reduce(pipeline: _Pipeline, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
    """DDP communication hook that averages a gradient bucket, summing the ranks' values in rank order.

    Each call starts the reduction of one bucket and advances that of the previous one, so both overlap with the
    backward pass. All collectives are issued from this function and never from a callback, so their order is the same
    on all ranks.
    """
    group, reductions = pipeline.group, pipeline.reductions
    if bucket.index() == 0:
        reductions.clear()  # An exception may have interrupted the previous backward pass.
    size = group.size()
    flat = bucket.buffer().div_(size)
    result: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    if reductions:
        _sum_and_gather(reductions[-1], group)
    if flat.is_sparse:  # A sparse gradient has a bucket of its own, so its order does not change.
        dist.all_reduce(flat, group=group)
        result.set_result(flat)
    else:
        padded = torch.nn.functional.pad(flat, (0, -flat.numel() % size)) if flat.numel() % size else flat
        slices = torch.empty_like(padded)
        work = dist.all_to_all_single(slices, padded, group=group, async_op=True)
        reductions.append(_Reduction(flat, padded, slices.view(size, -1), work, result))
    if bucket.is_last():
        if reductions:
            _sum_and_gather(reductions[-1], group)
        for reduction in reductions:
            reduction.work.wait()
            if reduction.padded is not reduction.bucket:
                reduction.bucket.copy_(reduction.padded[: reduction.bucket.numel()])
            reduction.result.set_result(reduction.bucket)
        pipeline.finished = [reduction.work for reduction in reductions[-_GLOO_THREADS:]]
        reductions.clear()
    return result


def _sum_and_gather(reduction: _Reduction, group: dist.ProcessGroup) -> None:
    if not reduction.slices.numel():
        return
    reduction.work.wait()
    total = reduction.slices[0].clone()
    for addend in reduction.slices[1:]:
        total += addend
    reduction.slices = total.new_empty(0)
    reduction.work = dist.all_gather(list(reduction.padded.view(group.size(), -1)), total, group=group, async_op=True)
