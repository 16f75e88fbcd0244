"""The implementations of the ordered sum, whose totals are identical for a fixed order.

A single worker's total stays on its device, and so does that of a ring with a process `group`. Any
other ring sums on the host: on reduction `servers` if it has enough of them, in `shared` memory if
it is on one host, and otherwise over its own links (`tcp`). The downloads and the uploads then
overlap with the transfers.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable

import numpy as np
import torch

from reknit._utils.errors import UsageError
from reknit._utils.large_buffers import Buffer, anonymous
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.deploy.local_addresses import is_loopback
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.network.reduction.block_sum import ANY_ORDER, Blocks
from reknit.worker.device.inventory import HOST, common_device, gpu_uuid
from reknit.worker.device.pinning import allocate_pinned
from reknit.worker.device.staging import start_download
from reknit.worker.device.streams import wait_for_stream
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.gradients.layout import Sum

from . import shared, tcp
from .digests import Digest, UploadingDigest, gradient_checksum, start_digest
from .group import GroupTransport, ProcessGroupUnusable
from .nccl import listen_only_on_loopback
from .selection import Abilities, obstacle_to_nccl
from .servers import ServerTransport

_HUGE_PAGE_THRESHOLD = 4 << 20


class Transport:
    """Allocates a worker's gradient buffers, and sums them in the best way that its ring allows.

    Args:
        has_one_sum: Whether this worker adds its slots in any order.

    Attributes:
        uses_host: Whether the ring of the latest negotiation sums in host memory.
    """

    def __init__(
        self,
        context: WorkerContext,
        parameters: Iterable[torch.Tensor],
        bus: BusThread | None,
        *,
        has_one_sum: bool = False,
    ) -> None:
        tensors = list(parameters)
        self._device = common_device(tensors)
        self._requires_group = context.transport == "nccl"
        self._is_automatic = context.transport == "auto"
        self._obstacle: str | None = None  # The latest one that the ring has announced.
        self._group = _create_group(context, tensors)
        self.uses_host = self._group is None
        self._offer = Abilities(
            context.node,
            is_on_device=self._device != HOST or self._requires_group,
            has_one_sum=has_one_sum,
            gpu=gpu_uuid(self._device) if self._group else "",
            trusts_network=context.trust_network,
        )
        self._offers = [self._offer]
        self._servers: ServerTransport | None = None
        self._buffers: shared.SharedBuffers | None = None
        if not self._requires_group and bus is not None:
            self._servers = servers = ServerTransport(
                context, functools.partial(bus.post, context.job)
            )
            bus.follow(
                lambda received: servers.on_event(received.event),
                job=context.job,
                areas=("reduction",),
            )
        # Other accelerators can use only the pinned memory that torch has allocated.
        self._allocates_pinned = self._device.type not in ("cpu", "cuda") and self.uses_host
        can_share = not (context.alone or self._requires_group or self._allocates_pinned)
        if context.shared_memory and can_share:
            with contextlib.suppress(OSError):  # For example, `ulimit -v` limits the address space.
                self._buffers = shared.SharedBuffers()
        # The memory of each rank, if the ring shares it, and that of the previous ring.
        self._memories: dict[shared.Address, Buffer] = {}
        self._retired = self._memories

    @property
    def needs_negotiation(self) -> bool:
        """Whether the connections to reduction servers have changed."""
        return self.uses_host and self._servers is not None and self._servers.needs_negotiation

    def allocate(self, nbytes: int) -> Buffer:
        """Return a buffer for a term or a total, or raise `MemoryError`.

        Its pages need no memory until they are used, which most never are on an accelerator.
        """
        if self._buffers is not None:
            return self._buffers.allocate(nbytes)
        if self._allocates_pinned:
            with contextlib.suppress(NotImplementedError):
                return allocate_pinned(nbytes)
        # Two buffers that are pinned separately must not share a page.
        if nbytes < _HUGE_PAGE_THRESHOLD and self._device == HOST:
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
        # Freeing a dead worker's memory is slow, so the step that ends a recovery postpones it.
        self._retired = self._memories
        if negotiate:
            self._negotiate(links)
        if any(offer.has_one_sum for offer in self._offers):
            work = work._replace(blocks=Blocks(ANY_ORDER, work.blocks.used))
        is_on_device = any(offer.is_on_device for offer in self._offers)

        own = work.terms[0].on_device if len(work.terms) == 1 else None
        if links.size == 1 and is_on_device and own is not None:
            work.total.on_device = own
            digest = start_digest(work.chain, gradient_checksum(own))
            return tcp.ordered_sum(links, work, digest, work.shape.gradient_bytes)
        if links.size > 1 and not self.uses_host:
            return self._sum_in_group(links, work)
        try:
            for term in work.terms:
                if term.on_device is not None:
                    term.wait = start_download(term.buffer, term.on_device)
            return self._sum_on_host(
                links, work, UploadingDigest(work) if is_on_device else start_digest(work.chain)
            )
        except LinkBroken:
            if work.device != HOST:  # The next sum may use the buffers differently.
                wait_for_stream(work.device)
            raise

    def _negotiate(self, links: RingLinks) -> None:
        self._offers = links.all_gather(Abilities, self._offer)
        obstacle = "" if self._requires_group else obstacle_to_nccl(self._offers)
        self.uses_host = bool(obstacle)
        if self._is_automatic and links.size > 1 and obstacle != self._obstacle:
            self._obstacle = obstacle
            place = f"in host memory, because {obstacle}" if obstacle else "with NCCL"
            if links.rank == 0:
                print_notice(f"the gradients are added {place}")
        if self._group is not None:
            self._group.abort_unless_for(links)
        self._memories = {}
        if self.uses_host:
            self._memories = shared.map_members(links, self._buffers, self._retired)
            if self._servers is not None:
                self._servers.negotiate(links)

    def _sum_in_group(self, links: RingLinks, work: Sum) -> int:
        assert self._group is not None
        try:
            return self._group.ordered_sum(links, work)
        except ProcessGroupUnusable as error:
            if self._requires_group:
                raise
            self._offer = self._offer._replace(gpu="")
            print_notice(
                f"warning: {error}; the ring continues through host memory, which is slower"
            )
            raise LinkBroken("previous", "NCCL is unusable") from error

    def _sum_on_host(self, links: RingLinks, work: Sum, digest: Digest) -> int:
        if self._servers is not None and self._servers.selected:
            return self._servers.ordered_sum(links, work, digest)
        if self._buffers is not None and len(self._memories) > 1:
            memories = list(self._memories.values())
            return shared.ordered_sum(links, work, digest, self._buffers, memories)
        return tcp.ordered_sum(links, work, digest)

    def close(self) -> None:
        """Release the peers' memory, the process group and the servers."""
        self._memories = self._retired = {}
        for transport in (self._group, self._servers):
            if transport is not None:
                transport.close()


def _create_group(context: WorkerContext, parameters: list[torch.Tensor]) -> GroupTransport | None:
    """Return the transport of NCCL if the run asks for it. With ``auto``, it must be usable."""
    if context.transport == "tcp":
        return None
    is_optional = context.transport == "auto"
    try:
        group = GroupTransport(parameters)
    except UsageError:
        if is_optional:
            return None
        raise
    if is_loopback(context.host) or (is_optional and not context.trust_network):
        listen_only_on_loopback()
    return group
