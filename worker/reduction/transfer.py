"""Transfers the chunks of one buffer through the reduction servers that the workers agreed on.

A *slot* is the index of a micro-batch in a step, and a *chunk* is a byte range of the gradient
buffer. A *block* is a group of consecutive slots that are added first. A *term* is the summed
gradient of consecutive slots, which a worker uploads as one operand.

A *round* is one server's part of a transfer. For example, two workers own the slots 0-1 and 2-3,
and two servers divide 64 chunks. With blocks of two slots, each round has 32 chunks,
and adds two terms for each chunk.

A worker's *offer* lists its slots and its connections to servers. Its *role* specifies the terms
that it uploads, and whether it downloads the sums or receives them from a worker on its node.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from reknit._utils.large_buffers import Buffer
from reknit.network.reduction.block_sum import Blocks
from reknit.network.reduction.rounds import Round, Term

from . import plan
from .flat_layout import BufferChunk
from .link_monitor import LinkMonitor
from .plan import TransferRole, WorkerOffer
from .pool import ServerConnection


class PeerCollectives(Protocol):
    """The collectives among the workers themselves."""

    @property
    def rank(self) -> int:
        """This worker's position, in the order of the slots."""

    def all_gather(self, value: object, kind: Any) -> list[Any]:
        """Return each worker's `value`, which must be of the type `kind`."""

    def is_true_on_all(self, condition: bool) -> bool:
        """Return whether a condition holds on all workers."""


class _ChunkPosition(NamedTuple):
    """The position of a chunk on the connection to its server."""

    connection: ServerConnection
    piece: int  # The chunk's index in its round.
    preceding_sums: int  # The number of sums that the connection delivers before this chunk's.


@dataclasses.dataclass(slots=True)
class WorkerGroup:
    """The state that lasts as long as one group of workers."""

    peers: PeerCollectives
    monitor: LinkMonitor
    # The number of transfers with this group, which also numbers the rounds on the servers.
    num_transfers: int = 0


class ServerTransfer:
    """The chunks of one buffer on their way through the reduction servers.

    `OfferAgreement` creates the transfer, and calls `start` for each server. The caller then
    calls `upload` for each chunk in order and, if `role.downloads` is set, `wait` for each chunk.

    Attributes:
        chunks: The chunks, in the order in which they must be uploaded.
        role: This worker's part in the transfer.
        failed: The servers for which `wait` has returned False.
    """

    def __init__(
        self,
        chunks: Sequence[BufferChunk],
        servers: Sequence[str],
        role: TransferRole,
        round_number: int,
        monitor: LinkMonitor,
    ) -> None:
        self.chunks = chunks
        self.role = role
        self.failed: set[str] = set()
        self._servers = dict(zip(chunks, itertools.cycle(servers)))
        self._round_number = round_number
        self._monitor = monitor
        self._positions: dict[BufferChunk, _ChunkPosition] = {}

    def chunks_of(self, servers: Collection[str]) -> list[BufferChunk]:
        """Return the chunks that are assigned to the given servers."""
        return [chunk for chunk, server in self._servers.items() if server in servers]

    def start(
        self,
        connection: ServerConnection,
        round_spec: Round,
        chunks: Sequence[BufferChunk],
        result: Buffer,
    ) -> None:
        """Start the round of one server."""
        if self.role.downloads:
            into = [result[chunk.start : chunk.end].data for chunk in chunks]
        else:  # The connection needs one view for each chunk, even if it receives no data.
            into = [result[:0].data for _ in chunks]

        preceding_sums = connection.start(round_spec, into)
        for index, chunk in enumerate(chunks):
            self._positions[chunk] = _ChunkPosition(connection, index, preceding_sums + index)

    def upload(self, chunk: BufferChunk, terms: Sequence[Buffer]) -> None:
        """Queue this worker's terms of a chunk, one for each of `role.uploads`.

        This does not block.
        """
        for term in terms:
            position = self._positions[chunk]
            position.connection.upload(
                self._round_number,
                position.piece,
                term.data,
                preceding_sums=position.preceding_sums,
            )

    def wait(self, chunk: BufferChunk) -> bool:
        """Wait until a chunk's sum is in the result. Only a worker that downloads can call this.

        Returns:
            False if the chunk's server has failed.
        """
        assert self.role.downloads
        position = self._positions[chunk]
        if position.connection.wait_for_sums(position.preceding_sums + 1, self._monitor):
            return True
        self.failed.add(self._servers[chunk])
        return False


@dataclasses.dataclass(frozen=True, slots=True)
class OfferAgreement:
    """The offers and the common servers of a group of workers, from which transfers start."""

    group: WorkerGroup
    slots: range  # This worker's slots.
    offers: Sequence[WorkerOffer]
    # This worker's connections to the servers that all workers can use.
    connections: Mapping[str, ServerConnection]

    def start_transfer(
        self, chunks: Sequence[BufferChunk], servers: Sequence[str], blocks: Blocks, result: Buffer
    ) -> ServerTransfer:
        """Assign the chunks to the servers, and start a round on each server that has any."""
        self.group.num_transfers += 1
        roles = plan.roles(self.offers, blocks)
        role = roles[self.group.peers.rank]
        transfer = ServerTransfer(
            chunks, servers, role, self.group.num_transfers, self.group.monitor
        )
        if not (role.uploads or role.downloads):
            return transfer

        for server in servers:
            server_chunks = transfer.chunks_of({server})
            if not server_chunks:
                continue

            terms, receivers = self._participants(server, roles)
            round_spec = Round(
                number=self.group.num_transfers,
                block_size=blocks.size,
                terms=tuple(terms),
                receivers=tuple(receivers),
                chunks=tuple((chunk.dtype, chunk.nbytes) for chunk in server_chunks),
            )
            transfer.start(self.connections[server], round_spec, server_chunks, result)
        return transfer

    def _participants(
        self, server: str, roles: Sequence[TransferRole]
    ) -> tuple[list[Term], list[int]]:
        """Return the terms that a server adds, and the connections that receive its sums."""
        terms = []
        receivers = []
        for offer, role in zip(self.offers, roles, strict=True):
            connection_id = offer.servers[server]
            terms += [Term(connection_id, slots.start, slots.stop) for slots in role.uploads]
            if role.downloads:
                receivers.append(connection_id)
        return terms, receivers
