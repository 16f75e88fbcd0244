"""Tests for process group rendezvous through a store that exchanges its keys once over the ring's
links.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from torch.distributed import Store

from reknit.network.links.link import Link
from reknit.worker.ring.collective.process_groups import RendezvousStore
from reknit.worker.ring.collective.recovery_collectives import all_gather
from support.ring.pairs import pair


def run_on_all_ranks(size: int, do: Callable[[int, Store], object]) -> list[object]:
    """Call `do` concurrently for every rank of a ring, each with its own store, and return the
    results.
    """
    pairs = [pair() for _ in range(size)]
    following = [Link(a, "next", 1, lambda: None) for a, _ in pairs]
    previous = [Link(pairs[i - 1][1], "previous", 1, lambda: None) for i in range(size)]
    answers: list[object] = [None] * size

    def run_rank(rank: int) -> None:
        store = RendezvousStore(
            lambda mine: all_gather(rank, size, previous[rank], following[rank], mine)
        )
        answers[rank] = do(rank, store)

    threads = [threading.Thread(target=run_rank, args=(rank,), daemon=True) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
    for link in (*previous, *following):
        link.close()
    return answers


def test_other_ranks_read_key_written_by_rank_zero() -> None:
    """This is how NCCL uses the store."""

    def do(rank: int, store: Store) -> bytes:
        if rank == 0:
            store.set("0", "an id")
            return b""
        return bytes(store.get("0"))

    assert run_on_all_ranks(4, do) == [b"", *[b"an id"] * 3]


def test_every_rank_reads_keys_of_all_ranks() -> None:
    """This is how gloo uses the store. Keys written after the exchange are not shared."""

    def do(rank: int, store: Store) -> list[bytes]:
        store.set(f"rank/{rank}", f"address {rank}")
        store.set("more", "later")
        store.wait([f"rank/{other}" for other in range(3)])
        return [bytes(store.get(f"rank/{other}")) for other in range(3)]

    assert run_on_all_ranks(3, do) == [[b"address 0", b"address 1", b"address 2"]] * 3
