"""Anti-entropy: two nodes compare digests of their member lists and exchange the differences.

A member list is divided into `BUCKETS` buckets, and `Sync.sums` holds the digest of each bucket.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Iterator
from typing import Final

from reknit.config.address import Address

from .dissemination import UpdateHandler
from .members import BUCKETS, MemberUpdate
from .messages import Ping, Sync
from .outbox import PacketOutbox

# Maximum number of packets in reply to one comparison, which a socket buffer can hold.
MAX_BATCHES: Final = 64


def differing_buckets(
    local_digests: tuple[int, ...], peer_digests: tuple[int, ...]
) -> frozenset[int]:
    """Return the buckets in which two member lists differ, or none if the peer's is malformed."""
    if len(peer_digests) != BUCKETS:
        return frozenset()
    return frozenset(i for i in range(BUCKETS) if local_digests[i] != peer_digests[i])


def split_into_batches(
    updates: Iterable[MemberUpdate], budget: int, rng: random.Random
) -> Iterator[tuple[MemberUpdate, ...]]:
    """Split membership updates into batches of at most `budget` bytes, starting at a random update.

    At most `MAX_BATCHES` batches are yielded. Each update must fit into `budget` by itself.
    """
    pending = list(updates)
    if not pending:
        return

    start = rng.randrange(len(pending))
    batch: list[MemberUpdate] = []
    size = 0
    sent = 0
    for update in (*pending[start:], *pending[:start]):
        if size + update.size > budget:
            yield tuple(batch)
            batch = []
            size = 0
            sent += 1
            if sent == MAX_BATCHES:
                return
        batch.append(update)
        size += update.size
    if batch:
        yield tuple(batch)


class AntiEntropy:
    """Synchronizes the member list with other nodes, and reconnects after network partitions."""

    def __init__(self, outbox: PacketOutbox, handler: UpdateHandler) -> None:
        self._outbox = outbox
        self._view = outbox.view
        self._handler = handler
        self._seeds: list[Address] = []
        self._synced_at = -math.inf

    def join(self, addresses: Iterable[Address]) -> None:
        """Join the cluster by contacting the nodes at these addresses, unless they are known."""
        for address in addresses:
            if address == self._outbox.me.address or address in self._seeds:
                continue
            self._seeds.append(address)
            if self._view.named_at(address) is None:
                self._contact(address)

    def sync_if_different(self, name: str, digest: int, now: float) -> None:
        """Start synchronizing with a peer if the digest of its member list differs.

        Nothing is sent while recent updates, which may still be spreading, could explain the
        difference.
        """
        handler = self._handler
        min_interval = self._outbox.preset.sync_interval
        if digest == self._view.digest:
            handler.mark_synced()
            return
        if now - self._synced_at < min_interval:
            return
        if handler.is_synced and now - handler.last_update_at < min_interval:
            return

        self._synced_at = now
        self._outbox.send_to_member(name, (Sync(self._view.bucket_digests()),), handler.own_update)

    def handle_sync(self, name: str, source: Address, sync: Sync) -> None:
        """Send a peer the members of each bucket whose digest differs.

        Unless `sync` is itself a reply, also send the local digests, so the peer does the same.
        """
        local_digests = self._view.bucket_digests()
        buckets = differing_buckets(local_digests, sync.sums)
        if not sync.answer:
            self._outbox.answer(name, source, Sync(local_digests, answer=True))
        updates = self._view.updates_in_buckets(buckets) if buckets else ()
        for batch in split_into_batches(updates, self._outbox.budget(name), self._outbox.rng):
            self._outbox.post_updates(source, name, batch)

    def reconnect(self) -> None:
        """Contact a random dead node or unreached seed, so that partitions can merge again."""
        targets: list[MemberUpdate | Address] = [*self._view.lost()]
        targets += [seed for seed in self._seeds if self._view.named_at(seed) is None]
        if not targets:
            return

        target = self._outbox.rng.choice(targets)
        if isinstance(target, MemberUpdate):
            # No probe has sequence number 0, so the reply cannot be mistaken for a probe's.
            self._outbox.send_to_member(target.name, (Ping(0, self._view.digest),), target)
        else:
            self._contact(target)

    def _contact(self, address: Address) -> None:
        """Start a sync with a node whose name is unknown. Any node accepts the empty name."""
        self._outbox.send_to_address(
            address, "", (Sync(self._view.bucket_digests()),), self._handler.own_update
        )
