"""Adds the gradient buckets of the DDP communication hook on reduction servers.

A reduction server is a process that receives a *chunk* (a byte range of a bucket) from every rank,
and returns the sum. It adds in rank order, as the hook does without servers, so the result does not
depend on which server adds a chunk. If a server fails, the ranks send its chunks to the remaining
servers. If no server is left, the hook reduces the incomplete buckets with torch's collectives.
"""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Sequence
from contextlib import suppress

import torch

from reknit._utils.large_buffers import Buffer
from reknit.config.child_process_env import WorkerContext
from reknit.events import ReductionSelected
from reknit.network.reduction.addition import Dtype
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.process import agent_channel
from reknit.worker.reduction.exchange import ServerExchange
from reknit.worker.reduction.flat_layout import BufferChunk, Section, Shape
from reknit.worker.reduction.link_monitor import LinkMonitor
from reknit.worker.reduction.plan import ReductionWorkload
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.reduction.transfer import ServerTransfer
from reknit.worker.state.group import Group

_DTYPES: dict[torch.dtype, Dtype] = {
    torch.bfloat16: "bf16",
    torch.float32: "f4",
    torch.float64: "f8",
}
_CHUNK_TIMEOUT = 10.0
"""Seconds to wait for the next sum, after which the server counts as failed.

A rank that freezes during its upload would otherwise block all ranks without being detected.
"""


@dataclasses.dataclass(slots=True)
class ServerSum:
    """The sum of one bucket over all ranks. Only :class:`RankServers` changes it.

    ``RankServers.start`` returns it in the first state, and ``finish`` moves it to one of the other
    two, which is the same on all ranks::

        state        transfer   missing     meaning
        in transit   set        not empty   The connections read `values` and write `total`.
        complete     None       empty       `total` is the sum.
        abandoned    None       not empty   No server is left. The caller must reduce `values`.

    Attributes:
        values: This rank's bucket, in host memory. A bucket on the CPU is not copied.
        total: Receives the sum, in host memory.
        missing: The chunks whose sums the ranks have not confirmed yet.
        transfer: The current transfer of those chunks.
    """

    values: torch.Tensor
    total: torch.Tensor
    missing: Sequence[BufferChunk]
    transfer: ServerTransfer | None = None


class RankServers:
    """One rank's use of the reduction servers.

    All ranks must make the same calls in the same order::

        servers.agree()  # Between backward passes, if `is_outdated` is true on any rank.
        sums = [servers.start(bucket) for bucket in buckets]
        servers.finish([started for started in sums if started is not None])

    No server is used before the first :meth:`agree`. The class has no lock, so calls must not
    overlap.

    Args:
        context: The rank's configuration.
        group: The process group on which the ranks agree on the servers.
        agent: The socket to the node's agent, which publishes the selected servers. The caller
            owns it.
        gradient_bytes: The total size of the buckets of one backward pass.

    Attributes:
        pool: The connections to the servers. The caller must pass each event about a server that
            joins or leaves to ``pool.on_event``.
    """

    def __init__(
        self, context: WorkerContext, group: Group, agent: socket.socket, gradient_bytes: int
    ) -> None:
        self.pool = ServerPool(context)
        self._group = group
        self._agent = agent
        self._workload = ReductionWorkload(gradient_bytes, block_size=1, in_ring=False)
        self._exchange = ServerExchange(context, self.pool, self._report)
        # In ring mode, the monitor ends a wait if the link to a neighbor breaks. This one never
        # does, because DDP's ranks have no such links, and a membership change restarts them.
        monitor = LinkMonitor(previous=None, following=None, interrupted=lambda: False)
        self._exchange.use(group, monitor)

    @property
    def is_outdated(self) -> bool:
        """Whether this rank's connections to servers have changed, so that `agree` is due."""
        return self._exchange.is_outdated

    def agree(self, failed: frozenset[str] = frozenset()) -> frozenset[str]:
        """Agree on the servers to use from now on, and return those that failed for any rank.

        Args:
            failed: The names of the servers that have failed for this rank. No rank selects them.
        """
        # The servers add their operands in the order of the slots, so each rank is one slot.
        slots = range(self._group.rank, self._group.rank + 1)
        return self._exchange.agree(slots, self._workload, failed)

    def start(self, bucket: torch.Tensor) -> ServerSum | None:
        """Start to add a flat bucket, which must remain unchanged until :meth:`finish` returns.

        Returns:
            None if no server is selected, or the servers do not support the dtype. The ranks must
            then add the bucket themselves.
        """
        if not self._exchange.has_selected_servers or bucket.dtype not in _DTYPES:
            return None
        values = bucket.detach().cpu()
        shape = Shape((Section(_DTYPES[values.dtype], 0, values.nbytes, gradients=True),))
        started = ServerSum(values, torch.empty_like(values), self._exchange.split(shape))
        self._upload(started)
        return started

    def finish(self, sums: Sequence[ServerSum]) -> None:
        """Wait until each sum of a backward pass is either complete or abandoned."""
        # If a rank hangs, the remaining ranks wait in this collective, where the hang detection and
        # torch's timeout apply.
        self._group.barrier()
        # The set only grows, so that a server that reconnects is not tried again in this loop.
        failed = frozenset[str]()
        while any(pending.transfer is not None for pending in sums):
            failed = self._share_failures(failed | _wait_for_transfers(sums))
            for pending in sums:
                self._complete_or_retry(pending, failed)

    def _share_failures(self, failed_here: frozenset[str]) -> frozenset[str]:
        """Return the servers that have failed for any rank, and stop using them.

        A server may have failed for only one rank, but all ranks must send its chunks again.
        """
        # This small collective replaces `agree`. It returns True only if no connection has changed
        # and `failed_here` is empty on all ranks, so the result always includes `failed_here`.
        if self._exchange.confirm(failed_here, self._workload):
            return frozenset()
        return self.agree(failed_here)

    def _complete_or_retry(self, pending: ServerSum, failed: frozenset[str]) -> None:
        """Mark the chunks of working servers as done, and upload those of ``failed`` ones again."""
        if pending.transfer is None:
            return
        pending.missing = pending.transfer.chunks_of(failed)
        pending.transfer = None
        if pending.missing and self._exchange.has_selected_servers:
            self._upload(pending)

    def _upload(self, pending: ServerSum) -> None:
        """Queue the missing chunks for the selected servers, without blocking."""
        # Each rank contributes one operand.
        blocks = Blocks(size=1, used=self._group.size)
        pending.transfer = self._exchange.start(pending.missing, blocks, _bytes_of(pending.total))
        values = _bytes_of(pending.values)
        for chunk in pending.missing:
            pending.transfer.upload(chunk, [values[chunk.start : chunk.end]])

    def _report(self, event: ReductionSelected) -> None:
        # The event is informational, so an agent that has exited must not fail the backward pass.
        with suppress(OSError):
            agent_channel.send(self._agent, agent_channel.ServersSelected(event))


def _wait_for_transfers(sums: Sequence[ServerSum]) -> set[str]:
    """Wait for all chunks in transit, and return the servers that have failed for this rank."""
    transfers = [pending.transfer for pending in sums if pending.transfer is not None]
    for transfer in transfers:
        for chunk in transfer.chunks:
            transfer.wait(chunk, _CHUNK_TIMEOUT)  # It records a failure in `transfer.failed`.

    failed: set[str] = set()
    for transfer in transfers:
        failed.update(transfer.failed)
    return failed


def _bytes_of(tensor: torch.Tensor) -> Buffer:
    data: Buffer = tensor.view(torch.uint8).numpy()
    return data
