"""The messages between workers and a reduction server.

After the handshake, the server assigns a random ID to the connection. The workers exchange these
IDs, and each one that takes part in a *round* then sends the same description of it:

    worker -> ROUND    the `Round`
    worker -> REDUCE   for each chunk, one frame per term of this worker
    server -> FINAL    for each chunk, its sum for a receiver, or else an empty acknowledgment
    server -> ALIVE    when it has nothing else to send
    server -> BYE      in place of ALIVE, once the server is draining

There is no error message. If anything fails, the server closes the connections of all workers in
the round. The workers still have their gradients, and add the missing chunks elsewhere. See
docs/design/reduction-servers.md.
"""

from __future__ import annotations

import itertools

import msgspec

from reknit._utils.errors import WireError

from .block_sum import ITEM_SIZES, Blocks, Dtype

PURPOSE = "reduction"
"""The purpose that a worker names in the handshake."""
KEEPALIVE = 0.25
"""Seconds between two checks whether a connection has been silent for that long and needs a
keepalive frame.
"""
MAX_CHUNK = 1 << 20
"""The size limit of a chunk in bytes."""
MAX_ROUND = 4 << 20
"""The size limit of an encoded `Round` in bytes."""


class Term(msgspec.Struct, frozen=True, array_like=True):
    """The sum of the slots in `range(first, end)`, which the worker on `connection` uploads."""

    connection: int
    first: int
    end: int

    @property
    def slots(self) -> range:
        """The slots that the term contains."""
        return range(self.first, self.end)


class Round(msgspec.Struct, frozen=True):
    """One server's share of an all-reduce."""

    number: int  # Distinguishes consecutive rounds. Every frame of the round carries it.
    block_size: int
    terms: tuple[Term, ...]  # In slot order.
    receivers: tuple[int, ...]  # The connections that receive the sums.
    chunks: tuple[tuple[Dtype, int], ...]  # The dtype and the size in bytes of each chunk.

    @property
    def connections(self) -> frozenset[int]:
        """The connections of all workers that take part in the round."""
        return frozenset({*self.receivers, *(term.connection for term in self.terms)})

    @property
    def blocks(self) -> Blocks:
        """The order in which the terms are added."""
        return Blocks(self.block_size, self.terms[-1].end)

    def check(self) -> None:
        """Raise `WireError` unless the terms form a canonical sum and the chunks are valid."""
        if self.block_size < 1 or not self.terms or not self.receivers:
            raise WireError("a round needs a positive block size, a term and a receiver")

        has_gap = any(left.end != right.first for left, right in itertools.pairwise(self.terms))
        if self.terms[0].first != 0 or has_gap:
            raise WireError(
                "the terms of a round must cover consecutive slots, starting with slot 0"
            )

        for term in self.terms:
            if term.end <= term.first or self.blocks.first_term(term.slots) != term.slots:
                raise WireError(
                    f"the sum of the slots {term.first} to {term.end} is not part of the "
                    "canonical sum"
                )

        for dtype, size in self.chunks:
            if not 0 < size <= MAX_CHUNK or size % ITEM_SIZES[dtype]:
                raise WireError(
                    f"a chunk of {dtype} cannot have {size} bytes; the limit is {MAX_CHUNK}"
                )
