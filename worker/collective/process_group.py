"""The members of one generation as a process group of torch: met over the ring's links, each talks to its neighbours.

Nothing of it is registered with torch.distributed: what a script does with its own groups is none of our business, and
there are no names, ports or keys of an older generation to trip over.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

Make = Callable[[Store, int, int], Any]
"""Makes a backend of torch (`ProcessGroupNCCL`, …) from a store, a rank and a size; may block."""

_ABORTING = timedelta(seconds=30)
"""How long torch waits for the end of an abort before it says so."""
_SETTINGS = {
    "TORCH_NCCL_BLOCKING_WAIT": "1",  # no watchdog thread, which would end the process when a peer dies
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}


class MeetingStore(Store):
    """The key-value store in which a backend's members find each other, for one exchange over the ring's own links.

    What a member writes before it first reads goes to all: NCCL's first member writes an id, the others read it. So a
    group is made only by members that are linked, in the generation they are linked in. `exchange` gives this member's
    item to all, and returns everybody's; it may block.
    """

    def __init__(self, exchange: Callable[[Any], Sequence[Any]]) -> None:
        super().__init__()
        self._exchange = exchange
        self._values: Mapping[str, bytes] | None = None

    def _meet(self, *mine: tuple[str, bytes]) -> Mapping[str, bytes]:
        if self._values is None:
            told = self._exchange([list(item) for item in mine])
            self._values = {str(key): bytes(value) for items in told for key, value in items}
        return self._values

    def set(self, key: str, value: str | bytes) -> None:
        """Write a value. Only the first one reaches the others; a group that is at work has nothing to tell."""
        self._meet((key, value.encode() if isinstance(value, str) else bytes(value)))

    def get(self, key: str) -> bytes:
        """Read what some member has written."""
        return self._meet()[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002 - the store's signature
        """Wait for keys; how long is for the links to say."""
        for key in keys:
            self.get(key)


class Group:
    """A worker's handle on the group."""

    def __init__(self, backend: Any, rank: int, size: int) -> None:
        self._backend = backend
        self._previous, self._next = (rank - 1) % size, (rank + 1) % size

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> Callable[[], None]:
        """Begin to send to the next member and to receive from the previous one, all at once.

        These are the calls of `torch.distributed.batch_isend_irecv`, which knows registered groups only. What is
        returned has the device's present stream wait for it; a host has no stream, there the caller waits.
        """
        backend = self._backend
        backend._start_coalescing()  # noqa: SLF001 - as torch.distributed does it
        for tensor in out:
            backend.send([tensor], self._next, 0)
        for tensor in into:
            backend.recv([tensor], self._previous, 0)
        finish: Callable[[], None] = backend._end_coalescing().synchronize  # noqa: SLF001 - as above
        return finish


def abort(backend: Any) -> threading.Thread:
    """End whatever a backend is at and free what it holds, on a thread of its own: it may take its time."""
    thread = threading.Thread(target=backend.abort, name="group-abort", daemon=True)
    thread.start()
    return thread


def nccl(device: torch.device) -> Make:
    """Makes groups over NCCL, one GPU a member.

    Who is dead is for membership to say, so torch shall not end the process over a broken group; variables that the
    user has set stay as they are.
    """
    for name, value in _SETTINGS.items():
        os.environ.setdefault(name, value)

    def make(store: Store, rank: int, size: int) -> Any:
        kind: Any = dist.ProcessGroupNCCL  # absent from a build without NCCL
        options = kind.Options()
        options._timeout = _ABORTING  # noqa: SLF001 - as torch.distributed sets it
        backend = kind(store, rank, size, options)
        with torch.cuda.device(device):
            backend.eager_connect_single_device(device)
        return backend

    return make
