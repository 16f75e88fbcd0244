"""Adds the gradient buckets of the DDP communication hook on reduction servers.

Each rank is one slot, so the servers add in rank order, as the hook does without them. A rank keeps
its buckets until all ranks have all sums. If no server is left, the hook reduces the remaining
buckets with torch's collectives.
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
from reknit.worker.reduction.exchange import ServerExchange, ServerTransfer
from reknit.worker.reduction.flat_layout import BufferChunk, Section, Shape
from reknit.worker.reduction.link_monitor import LinkMonitor
from reknit.worker.reduction.plan import ReductionWorkload
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.state.group import Group

_DTYPES: dict[torch.dtype, Dtype] = {
    torch.bfloat16: "bf16",
    torch.float32: "f4",
    torch.float64: "f8",
}
_CHUNK_TIMEOUT = 10.0
"""Seconds to wait for the next sum.

A rank that freezes during its upload would otherwise block all ranks without being detected.
"""


@dataclasses.dataclass(slots=True)
class ServerSum:
    """The sum of one bucket over all ranks.

    Attributes:
        values: This rank's bucket, in host memory.
        total: The sum, in host memory. It is valid once no chunk is missing.
        missing: The chunks whose sums the ranks have not confirmed yet.
        transfer: The transfer of those chunks, or None if they are done or no server is left.
    """

    values: torch.Tensor
    total: torch.Tensor
    missing: Sequence[BufferChunk]
    transfer: ServerTransfer | None = None


class RankServers:
    """One rank's use of the reduction servers. `agree`, `start` and `finish` are collective.

    Args:
        context: The rank's configuration.
        group: The process group on which the ranks agree on the servers.
        agent: The socket to the agent, which publishes the choice.
        gradient_bytes: The total size of the buckets of one backward pass.

    Attributes:
        pool: Receives the events about servers.
    """

    def __init__(
        self, context: WorkerContext, group: Group, agent: socket.socket, gradient_bytes: int
    ) -> None:
        self.pool = ServerPool(context)
        self._group = group
        self._agent = agent
        self._workload = ReductionWorkload(gradient_bytes, block_size=1, in_ring=False)
        self._exchange = ServerExchange(context, self.pool, self._report)
        # The ranks have no ring links to watch, and a membership change restarts them.
        monitor = LinkMonitor(previous=None, following=None, interrupted=lambda: False)
        self._exchange.use(group, monitor)

    @property
    def is_outdated(self) -> bool:
        """Whether this rank's connections to servers have changed, so that `agree` is due."""
        return self._exchange.is_outdated

    def agree(self, failed: frozenset[str] = frozenset()) -> frozenset[str]:
        """Agree on the servers to use from now on, and return those that failed for any rank."""
        slots = range(self._group.rank, self._group.rank + 1)
        return self._exchange.agree(slots, self._workload, failed)

    def start(self, bucket: torch.Tensor) -> ServerSum | None:
        """Start to add a bucket, or return None if the ranks must add it themselves."""
        if not self._exchange.shares or bucket.dtype not in _DTYPES:
            return None
        values = bucket.detach().cpu()
        shape = Shape((Section(_DTYPES[values.dtype], 0, values.nbytes, gradients=True),))
        started = ServerSum(values, torch.empty_like(values), self._exchange.split(shape))
        self._upload(started)
        return started

    def finish(self, sums: Sequence[ServerSum]) -> None:
        """Wait for the sums of a backward pass.

        Afterward, chunks are missing only if no server is left.
        """
        # If a rank hangs, the remaining ranks wait in this collective, where the hang detection and
        # torch's timeout apply.
        self._group.barrier()
        failed = frozenset[str]()
        while any(pending.transfer is not None for pending in sums):
            failed |= _wait_for_transfers(sums)
            # A server may have failed for only one rank, but all ranks must send its chunks again.
            # `confirm` checks whether the ranks can continue unchanged. If not, `agree` merges
            # their failures and selects the servers for the retry.
            if not self._exchange.confirm(failed, self._workload):
                failed = self.agree(failed)
            for pending in sums:
                self._complete_or_retry(pending, failed)

    def _complete_or_retry(self, pending: ServerSum, failed: frozenset[str]) -> None:
        """Mark the chunks of working servers as done, and upload those of ``failed`` ones again."""
        if pending.transfer is None:
            return
        pending.missing = pending.transfer.chunks_of(failed)
        pending.transfer = None
        if pending.missing and self._exchange.shares:
            self._upload(pending)

    def _upload(self, pending: ServerSum) -> None:
        blocks = Blocks(size=1, used=self._group.size)
        pending.transfer = self._exchange.start(pending.missing, blocks, _bytes_of(pending.total))
        values = _bytes_of(pending.values)
        for chunk in pending.missing:
            pending.transfer.upload(chunk, [values[chunk.start : chunk.end]])

    def _report(self, event: ReductionSelected) -> None:
        with suppress(OSError):
            agent_channel.send(self._agent, agent_channel.ServersSelected(event))


def _wait_for_transfers(sums: Sequence[ServerSum]) -> set[str]:
    """Wait for all chunks in transit, and return the servers that have failed for this rank."""
    transfers = [pending.transfer for pending in sums if pending.transfer is not None]
    for transfer in transfers:
        for chunk in transfer.chunks:
            transfer.wait(chunk, _CHUNK_TIMEOUT)

    failed: set[str] = set()
    for transfer in transfers:
        failed.update(transfer.failed)
    return failed


def _bytes_of(tensor: torch.Tensor) -> Buffer:
    data: Buffer = tensor.view(torch.uint8).numpy()
    return data
