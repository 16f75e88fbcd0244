"""Decides whether the workers use reduction servers, and what each worker and server does.

A reduction server receives some chunks (byte ranges) of every worker's gradients, and returns their
sums. The workers all-gather one `WorkerOffer` each. `choose` then selects the servers, which get
equal shares of the chunks, and `roles` determines which workers upload and download.

All functions are pure, so all workers derive the same plan from the same offers. A *slot* is the
index of a micro-batch in a step.

For bitwise identical results, slots are added in a *canonical order*: first within fixed *blocks*,
and then across them. With blocks of 2 slots, the sum is `(g0 + g1) + (g2 + g3)`. A *term* is a
subexpression of that sum, such as `g2 + g3`, but not `g1 + g2`. See `block_sum`.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence

import msgspec

from reknit._utils.formatting import format_count
from reknit.network.reduction.block_sum import Blocks

# The first sum returns only after the first chunk was uploaded, so a share needs many chunks.
_CHUNKS_PER_SERVER = 32
# Smaller chunks cost too much CPU time. With a larger minimum, the chunks in flight fill the queues
# of a slow link.
_MIN_CHUNK = 16 << 10
_MAX_CHUNK = 256 << 10


class WorkerOffer(msgspec.Struct, frozen=True, array_like=True):
    """The information that each worker shares before the workers plan an all-reduce."""

    node: str
    # The worker owns the slots from `first` up to but excluding `end`.
    first: int
    end: int
    # The ID that each connected server has assigned to this worker's connection.
    servers: dict[str, int] = {}
    # The servers that have failed to deliver a sum in this all-reduce.
    failed: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class TransferRole:
    """The part of one worker in an all-reduce through servers.

    Each range is a term: the sum of these slots.
    """

    # The terms that this worker sends to the servers.
    uploads: tuple[range, ...] = ()
    # The partial sums that it receives from the previous worker on its node.
    incoming: tuple[range, ...] = ()
    # The partial sums that it sends to the next worker on its node.
    outgoing: tuple[range, ...] = ()
    # Whether the sums come from the servers, and not from the previous worker.
    downloads: bool = False
    # Whether the next worker receives the sums from this one.
    forwards: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class ServerChoice:
    """The servers that the workers use, and the reason for that."""

    servers: tuple[str, ...]  # Empty if the workers add all chunks themselves.
    reason: str


def roles(offers: Sequence[WorkerOffer], blocks: Blocks) -> list[TransferRole]:
    """Return the role of each worker, given the offers in the order of their adjacent slot ranges.

    Consecutive workers on one node combine their slots into as few terms as the canonical order
    allows. Each term is uploaded by the owner of its last slot. The first of these workers
    downloads the sums for all of them.
    """
    groups = [list(group) for _, group in itertools.groupby(offers, lambda offer: offer.node)]
    return [role for group in groups for role in _roles_on_node(group, blocks)]


def _roles_on_node(offers: Sequence[WorkerOffer], blocks: Blocks) -> list[TransferRole]:
    """Return the roles of consecutive workers on one node.

    For example, two workers own the slots 0-1 and 2-3, which form one term. The first worker sends
    the sum of 0-1 to the second, which adds its slots and uploads the term. The first downloads the
    result, and forwards it to the second.
    """
    terms = blocks.split(range(offers[0].first, offers[-1].end))

    def unfinished_at(slot: int) -> tuple[range, ...]:
        """Return the partial sums of the term that contains both `slot` and the slot before it."""
        for term in terms:
            if term.start < slot < term.stop:
                return blocks.split(range(term.start, slot))
        return ()

    def finished_by(offer: WorkerOffer) -> tuple[range, ...]:
        return tuple(term for term in terms if offer.first < term.stop <= offer.end)

    return [
        TransferRole(
            uploads=finished_by(offer),
            incoming=unfinished_at(offer.first),
            outgoing=unfinished_at(offer.end),
            downloads=number == 0,
            forwards=number < len(offers) - 1,
        )
        for number, offer in enumerate(offers)
    ]


def failed_servers(offers: Sequence[WorkerOffer]) -> frozenset[str]:
    """Return the servers that have failed for any worker."""
    return frozenset(server for offer in offers for server in offer.failed)


def common_servers(offers: Sequence[WorkerOffer]) -> list[str]:
    """Return the sorted names of the working servers that all workers are connected to."""
    common = set(offers[0].servers)
    for offer in offers:
        common.intersection_update(offer.servers)
    return sorted(common - failed_servers(offers))


def choose(offers: Sequence[WorkerOffer]) -> ServerChoice:
    """Select all common servers if they number more than half of the nodes, or else none.

    A link of the ring carries the gradients twice, and that of a server `nodes / servers` times.
    """
    servers = common_servers(offers)
    if not servers:
        return ServerChoice((), "no reduction server is connected to all workers")
    if len(offers) == 1:
        return ServerChoice((), "a single worker exchanges no gradients")

    nodes = len({offer.node for offer in offers})
    needed = nodes // 2 + 1
    reason = (
        f"a job on {format_count(nodes, 'node')} needs at least {format_count(needed, 'server')}, "
        f"and this one has {len(servers)}"
    )
    if len(servers) < needed:
        return ServerChoice((), reason)
    return ServerChoice(tuple(servers), reason)


def chunk_size(gradient_bytes: int, servers: int) -> int:
    """Return the size of a chunk in bytes. It is a power of two.

    For example, 4 MiB for one server are divided into 32 chunks of 128 KiB.
    """
    wanted = max(gradient_bytes // (_CHUNKS_PER_SERVER * servers), _MIN_CHUNK)
    size = min(wanted, _MAX_CHUNK)
    return 1 << (size.bit_length() - 1)
