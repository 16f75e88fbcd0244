"""The implementations of the ordered sum, which all give bitwise identical totals.

With ``--transport tcp``, a ring uses reduction `servers` if it has enough of them, `shared` memory
if it is on one host, and otherwise its own links (`tcp`). ``nccl`` uses a process `group`.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable

import numpy as np
import torch

from reknit._utils.large_buffers import Buffer, anonymous
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.network.links.ring_links import RingLinks
from reknit.worker.device.inventory import HOST, common_device
from reknit.worker.device.pinning import allocate_pinned
from reknit.worker.ring.gradients.layout import Sum

from . import shared, tcp
from .group import GroupTransport
from .servers import ServerTransport

_HUGE_PAGE_THRESHOLD = 4 << 20


class Transport:
    """Allocates a worker's gradient buffers, and sums them in the best way that its ring allows."""

    def __init__(
        self, context: WorkerContext, parameters: Iterable[torch.Tensor], bus: BusThread | None
    ) -> None:
        tensors = list(parameters)
        self.on_device = context.transport != "tcp"
        self._group = GroupTransport(tensors) if self.on_device else None
        self._is_pinned = not self.on_device and common_device(tensors) != HOST
        self._servers: ServerTransport | None = None
        self._buffers: shared.SharedBuffers | None = None
        if not self.on_device and bus is not None:
            self._servers = servers = ServerTransport(
                context, functools.partial(bus.post, context.job)
            )
            bus.follow(
                lambda received: servers.on_event(received.event),
                job=context.job,
                areas=("reduction",),
            )
        if context.shared_memory and not (context.alone or self.on_device or self._is_pinned):
            with contextlib.suppress(OSError):  # For example, `ulimit -v` limits the address space.
                self._buffers = shared.SharedBuffers()
        # The memory of each rank, if the ring shares it, and that of the previous ring.
        self._memories: dict[shared.Address, Buffer] = {}
        self._retired = self._memories

    @property
    def needs_negotiation(self) -> bool:
        """Whether the connections to reduction servers have changed."""
        return self._servers is not None and self._servers.needs_negotiation

    def allocate(self, nbytes: int) -> Buffer:
        """Return an uninitialized buffer for a term or a total, or raise `MemoryError`."""
        if self._buffers is not None:
            return self._buffers.allocate(nbytes)
        if self._is_pinned:
            with contextlib.suppress(NotImplementedError):
                return allocate_pinned(nbytes)
        if nbytes < _HUGE_PAGE_THRESHOLD:
            return np.empty(nbytes, np.uint8)
        try:
            return np.frombuffer(anonymous(nbytes), np.uint8)
        except OSError as error:
            raise MemoryError(
                f"failed to allocate a gradient buffer of {nbytes} bytes: {error.strerror}"
            ) from error

    def ordered_sum(self, links: RingLinks, work: Sum, *, negotiate: bool) -> int:
        """Fill `work.total`, and return the chain that includes it.

        Peers may read this worker's buffers until all have voted or the ring has broken.

        Args:
            negotiate: Whether this is the first sum of a ring, or any member `needs_negotiation`.
        """
        if self._group is not None:
            return self._group.ordered_sum(links, work)
        # Freeing a dead worker's memory is slow, so the step that ends a recovery postpones it.
        self._retired = self._memories
        if negotiate:
            self._memories = shared.map_members(links, self._buffers, self._retired)
        if self._servers is not None:
            if negotiate:
                self._servers.negotiate(links)
            if self._servers.selected:
                return self._servers.ordered_sum(links, work)
        if self._buffers is not None and len(self._memories) > 1:
            return shared.ordered_sum(links, work, self._buffers, list(self._memories.values()))
        return tcp.ordered_sum(links, work, tcp.start_digest(work.chain))

    def close(self) -> None:
        """Release the peers' memory, the process group and the servers."""
        self._memories = self._retired = {}
        for transport in (self._group, self._servers):
            if transport is not None:
                transport.close()
