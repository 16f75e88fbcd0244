"""Anti-entropy for the gossip protocol: two nodes compare hashes of their member lists and exchange differences."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Iterator
from typing import Final

from reknit.config.address import Address

from .dissemination import UpdateHandler
from .members import BUCKETS, MemberUpdate
from .messages import Ping, Sync
from .outbox import Outbox

# Maximum number of packets in reply to one comparison, which a socket buffer can hold.
MAX_BATCHES: Final = 64


def differing_buckets(own: tuple[int, ...], theirs: tuple[int, ...]) -> frozenset[int]:
    """Return the indices of the hash buckets in which two member lists differ; empty if the peer's are malformed."""
    if len(theirs) != BUCKETS:
        return frozenset()
    return frozenset(i for i in range(BUCKETS) if own[i] != theirs[i])


def split_into_batches(
    known: Iterable[MemberUpdate], budget: int, rng: random.Random
) -> Iterator[tuple[MemberUpdate, ...]]:
    """Split membership updates into batches of at most `budget` bytes, starting at a random update.

    At most `MAX_BATCHES` batches are yielded.
    """
    everything = list(known)
    start = rng.randrange(len(everything)) if everything else 0
    batch: list[MemberUpdate] = []
    size = sent = 0
    for update in (*everything[start:], *everything[:start]):
        if size + update.size > budget:
            yield tuple(batch)
            batch = []
            size = 0
            sent = sent + 1
            if sent == MAX_BATCHES:
                return
        batch.append(update)
        size += update.size
    if batch:
        yield tuple(batch)


class AntiEntropy:
    """Synchronizes the local list of cluster members with other nodes, and reconnects after network partitions."""

    def __init__(self, outbox: Outbox, handler: UpdateHandler) -> None:
        self._outbox = outbox
        self._view = outbox.view
        self._handler = handler
        self._seeds: list[Address] = []
        self._synced = -math.inf

    def join(self, addresses: Iterable[Address]) -> None:
        """Join the gossip cluster by contacting the nodes at these addresses, unless they are already known."""
        for address in addresses:
            if address == self._outbox.me.address or address in self._seeds:
                continue
            self._seeds.append(address)
            if self._view.named_at(address) is None:
                self._contact(address)

    def compare(self, name: str, digest: int, now: float) -> None:
        """Start synchronizing member lists with a peer if the hash of its list differs from the local one.

        Nothing is sent while recent updates, which may still be spreading, could explain the
        difference.
        """
        handler = self._handler
        min_interval = self._outbox.preset.sync
        if digest == self._view.digest:
            handler.settled = True
        elif now - self._synced >= min_interval and (
            not handler.settled or now - handler.last_update_at >= min_interval
        ):
            self._synced = now
            self._outbox.send(name, (Sync(self._view.sums()),), handler.own_update)

    def answer(self, name: str, source: Address, sync: Sync) -> None:
        """Reply to a peer's sync request with the parts of the local member list that differ from the peer's."""
        own = self._view.sums()
        differ = differing_buckets(own, sync.sums)
        if not sync.answer:
            self._outbox.answer(name, source, Sync(own, answer=True))
        known = self._view.parts(differ) if differ else ()
        for batch in split_into_batches(known, self._outbox.budget(name), self._outbox.rng):
            self._outbox.post_updates(source, name, batch)

    def reconnect(self) -> None:
        """Contact a random dead node or unreached bootstrap address, so that a partitioned cluster can merge again."""
        targets: list[MemberUpdate | Address] = [*self._view.lost()]
        targets += [s for s in self._seeds if self._view.named_at(s) is None]
        if not targets:
            return
        target = self._outbox.rng.choice(targets)
        if isinstance(target, MemberUpdate):
            self._outbox.send(target.name, (Ping(0, self._view.digest),), target)
        else:
            self._contact(target)

    def _contact(self, address: Address) -> None:
        self._outbox.post(address, "", (Sync(self._view.sums()),), self._handler.own_update)
