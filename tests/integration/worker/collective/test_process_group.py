"""How the members of a process group meet: one exchange over the ring's links, as NCCL and gloo use the store."""

from __future__ import annotations

import threading
from collections.abc import Callable

from torch.distributed import Store

from reknit.worker.collective.group_transport import RendezvousStore
from reknit.worker.collective.recovery_collectives import all_gather
from reknit.worker.links.link import Link
from support.ring.pairs import pair


def each(size: int, do: Callable[[int, Store], object]) -> list[object]:
    """Do something as every member of a ring, at once, with a store each."""
    pairs = [pair() for _ in range(size)]
    following = [Link(a, "next", 1, lambda: None) for a, _ in pairs]
    previous = [Link(pairs[i - 1][1], "previous", 1, lambda: None) for i in range(size)]
    answers: list[object] = [None] * size

    def one(rank: int) -> None:
        store = RendezvousStore(lambda mine: all_gather(rank, size, previous[rank], following[rank], mine))
        answers[rank] = do(rank, store)

    threads = [threading.Thread(target=one, args=(rank,), daemon=True) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
    for link in (*previous, *following):
        link.close()
    return answers


def test_the_first_member_writes_an_id_and_the_others_read_it() -> None:
    """As NCCL does it."""

    def do(rank: int, store: Store) -> bytes:
        if rank == 0:
            store.set("0", "an id")
            return b""
        return bytes(store.get("0"))

    assert each(4, do) == [b"", *[b"an id"] * 3]


def test_all_write_and_read_all() -> None:
    """As gloo does it; what is written later is nobody's business."""

    def do(rank: int, store: Store) -> list[bytes]:
        store.set(f"rank/{rank}", f"address {rank}")
        store.set("more", "later")
        store.wait([f"rank/{other}" for other in range(3)])
        return [bytes(store.get(f"rank/{other}")) for other in range(3)]

    assert each(3, do) == [[b"address 0", b"address 1", b"address 2"]] * 3
