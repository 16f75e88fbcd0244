"""A DDP communication hook that sums in rank order, for reduction servers and bf16 gradients.

The sum is computed with torch's collectives or on reduction servers. The results are bitwise
identical, so servers can join and leave at any time. The hook is slower than DDP's own all-reduce
and rounds differently, so it is registered only on request.

A *reduction server* is a separate process that receives a bucket from all ranks and returns the
sum. Without servers, an all-to-all gives rank i the i-th slice of every rank's bucket. Rank i adds
those slices in rank order, and an all-gather distributes the sums.
"""

# No `from __future__ import annotations`: DDP checks the hook's annotations by identity.

import dataclasses
import weakref
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from reknit._utils.errors import UsageError
from reknit.events import ReductionMethod

if TYPE_CHECKING:
    from .reduction_servers import RankServers, ServerSum

_GLOO_THREADS = 2  # The number of collectives that a gloo group runs at a time.
_OPT_OUT = "run without --reduction servers, --reduction-servers and --gradient-dtype bf16"


@dataclasses.dataclass(slots=True)
class _Reduction:
    """The reduction of one bucket: an all-to-all, a local sum of one slice, and an all-gather.

    Attributes:
        bucket: DDP's buffer, which receives the result.
        padded: The values to send, padded to a multiple of the world size. The all-gather
            overwrites them. Without a conversion or padding, this is ``bucket`` itself.
        slices: This rank's slice of every rank's bucket, with the shape (world size, n), during the
            all-to-all. It is None during the all-gather, which frees its memory.
        work: The collective in progress, which is first the all-to-all and then the all-gather.
        result: The future that the hook has returned to DDP for this bucket.
    """

    bucket: torch.Tensor
    padded: torch.Tensor
    slices: torch.Tensor | None
    work: Any
    result: torch.futures.Future[torch.Tensor]


@dataclasses.dataclass(slots=True)
class _OnServers:
    """A bucket that reduction servers are adding."""

    bucket: torch.Tensor
    sum: "ServerSum"
    result: torch.futures.Future[torch.Tensor]


@dataclasses.dataclass(slots=True)
class HookState:
    """The state of the communication hook of one model.

    Attributes:
        compress: Whether fp32 gradients are sent and added in bf16.
        gradient_bytes: The size of the gradients as they are sent.
        on_cpu: Whether all trained parameters are on the CPU.
        servers: The connections to the reduction servers, or None to use only collectives.
        reductions: The buckets of the current backward pass that collectives are reducing.
        on_servers: The buckets of the current backward pass that servers are adding.
        keep_alive_work: The latest collectives. If a gloo thread held the last reference to one, it
            would need the GIL to free its tensors. Waiting for the GIL while the interpreter exits
            aborts the process.
    """

    group: dist.ProcessGroup
    compress: bool
    gradient_bytes: int
    on_cpu: bool
    servers: "RankServers | None" = None
    reductions: list[_Reduction] = dataclasses.field(default_factory=list)
    on_servers: list[_OnServers] = dataclasses.field(default_factory=list)
    keep_alive_work: list[Any] = dataclasses.field(default_factory=list)

    def may_use_servers(self, method: ReductionMethod) -> bool:
        """Return whether this model may use reduction servers with a value of ``--reduction``."""
        spans_all_ranks = self.group is dist.group.WORLD and self.group.size() > 1
        if not spans_all_ranks:
            return False
        if method == "auto":
            # The automatic choice measures TCP, but NCCL may use a faster interconnect.
            return self.on_cpu
        return method == "servers"


class OrderedHooks:
    """Registers the hook on the DDP models of a ``State``, if the options of the run need it.

    All ranks must make the same calls, and only between backward passes, because the hooks read
    their states without a lock. DDP cannot remove a hook once it is registered.

    Args:
        method: The value of ``--reduction``. Only "servers" requires the hook. With "auto", a model
            may use servers only if it has the hook because of ``compress``.
        compress: Whether fp32 gradients are sent and added in bf16, which requires the hook.
    """

    def __init__(self, method: ReductionMethod, *, compress: bool) -> None:
        self._method = method
        self._compress = compress
        self._servers: RankServers | None = None
        self.states: weakref.WeakKeyDictionary[DistributedDataParallel, HookState] = (
            weakref.WeakKeyDictionary()
        )

    def register(self, models: Mapping[str, DistributedDataParallel]) -> None:
        """Register the hook on those of the named models that do not have it yet."""
        if self._compress or self._method == "servers":
            for name, model in models.items():
                if model not in self.states:
                    self.states[model] = _install(name, model, compress=self._compress)
            self.use(self._servers)

    def eligible_for_servers(self) -> list[HookState]:
        """Return the states of the hooks that may use reduction servers."""
        return [state for state in self.states.values() if state.may_use_servers(self._method)]

    def use(self, servers: "RankServers | None") -> None:
        """Let the eligible hooks use reduction servers, including hooks registered later."""
        self._servers = servers
        for state in self.eligible_for_servers():
            state.servers = servers


def _install(name: str, model: DistributedDataParallel, *, compress: bool) -> HookState:
    """Register the DDP communication hook that sums gradients in rank order.

    ``name`` is used in error messages.

    Raises:
        UsageError: If the model already has a hook, or skips the reduction of unused parameters.
    """
    if model.skip_all_reduce_unused_params:
        raise UsageError(
            f"{name} uses skip_all_reduce_unused_params, which reduction servers and bf16 "
            "gradients do not support",
            hint=_OPT_OUT,
        )

    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    gradient_bytes = sum(
        parameter.numel() * _sent_dtype(parameter.dtype, compress=compress).itemsize
        for parameter in trained
    )
    on_cpu = all(parameter.is_cpu for parameter in trained)
    state = HookState(
        model.process_group, compress=compress, gradient_bytes=gradient_bytes, on_cpu=on_cpu
    )
    try:
        model.register_comm_hook(state, ordered_all_reduce)
    except RuntimeError as error:
        raise UsageError(
            f"{name} already has a communication hook, but reduction servers and bf16 gradients "
            "need their own",
            hint=_OPT_OUT,
        ) from error
    return state


def _sent_dtype(dtype: torch.dtype, *, compress: bool) -> torch.dtype:
    if compress and dtype == torch.float32:
        return torch.bfloat16
    return dtype


def ordered_all_reduce(
    state: HookState,
    bucket: dist.GradBucket,  # type: ignore[name-defined]
) -> torch.futures.Future[torch.Tensor]:
    """Average a gradient bucket, summing the ranks' values in rank order.

    Each call starts the reduction of one bucket and advances that of the previous one, so both
    overlap with the backward pass. All collectives are issued from this function and never from a
    callback, so their order is the same on all ranks.

    The call for the last bucket blocks until all buckets are reduced, and completes their futures.
    """
    if bucket.index() == 0:  # An exception may have interrupted the previous backward pass.
        state.reductions.clear()
        state.on_servers.clear()

    flat = bucket.buffer().div_(state.group.size())
    result: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    if flat.is_sparse:  # It has its own bucket, so rebucketing cannot change the summation order.
        dist.all_reduce(flat, group=state.group)
        result.set_result(flat)
    else:
        values = flat.to(_sent_dtype(flat.dtype, compress=state.compress))
        started = None if state.servers is None else state.servers.start(values)
        if started is not None:
            state.on_servers.append(_OnServers(flat, started, result))
        else:
            _start_collectives(state, flat, values, result)

    if bucket.is_last():
        # The servers are first, because their failure starts additional collectives.
        _finish_on_servers(state)
        _finish_collectives(state)
    return result


def _finish_on_servers(state: HookState) -> None:
    """Collect the servers' sums, and fall back to collectives for the incomplete buckets."""
    if state.servers is None or not state.on_servers:
        return
    state.servers.finish([pending.sum for pending in state.on_servers])
    for pending in state.on_servers:
        # `finish` makes the ranks agree on failed servers, so all ranks take the same branch.
        if pending.sum.missing:
            values = pending.sum.values.to(pending.bucket.device)
            _start_collectives(state, pending.bucket, values, pending.result)
        else:
            pending.bucket.copy_(pending.sum.total)
            pending.result.set_result(pending.bucket)
    state.on_servers.clear()


def _start_collectives(
    state: HookState,
    bucket: torch.Tensor,
    values: torch.Tensor,
    result: torch.futures.Future[torch.Tensor],
) -> None:
    """Start to reduce a bucket, and advance the previous one.

    ``values`` contains the bucket in the dtype that is sent.
    """
    size = state.group.size()
    if state.reductions:
        _sum_and_gather(state.reductions[-1], state.group)

    padded = values
    if remainder := values.numel() % size:
        padded = torch.nn.functional.pad(values, (0, size - remainder))
    slices = torch.empty_like(padded)
    work = dist.all_to_all_single(slices, padded, group=state.group, async_op=True)
    state.reductions.append(_Reduction(bucket, padded, slices.view(size, -1), work, result))


def _finish_collectives(state: HookState) -> None:
    """Wait for all reductions, copy the sums into DDP's buckets, and complete their futures."""
    reductions = state.reductions
    if not reductions:
        return
    _sum_and_gather(reductions[-1], state.group)
    for reduction in reductions:
        reduction.work.wait()
        if reduction.padded is not reduction.bucket:
            reduction.bucket.copy_(reduction.padded[: reduction.bucket.numel()])
        reduction.result.set_result(reduction.bucket)
    state.keep_alive_work = [reduction.work for reduction in reductions[-_GLOO_THREADS:]]
    reductions.clear()


def _sum_and_gather(reduction: _Reduction, group: dist.ProcessGroup) -> None:
    """Add this rank's slices in rank order and start the all-gather, unless that is done."""
    if reduction.slices is None:
        return  # The all-gather has already started.
    if not reduction.bucket.numel():
        return  # A bucket of empty parameters has nothing to add or gather.
    reduction.work.wait()
    total = reduction.slices[0].clone()
    for addend in reduction.slices[1:]:
        total += addend
    reduction.slices = None
    outputs = list(reduction.padded.view(group.size(), -1))
    reduction.work = dist.all_gather(outputs, total, group=group, async_op=True)
