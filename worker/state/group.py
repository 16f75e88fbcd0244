"""The collectives with which the ranks coordinate snapshots and agree on reduction servers."""

from __future__ import annotations

import datetime
import math
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from reknit.runtime import msgpack_codec
from reknit.runtime._torch_compat import default_group_timeout
from reknit.runtime.errors import UsageError
from reknit.runtime.torch_features import GROUP_TIMEOUT
from reknit.worker.process.script_misuse import warn_once

_EXACT_INTEGERS = 2**53  # The ranks all-reduce float64 values.
_MIN_TIMEOUT = datetime.timedelta(minutes=30)  # gloo's default. The ranks also wait here for checkpoints.


class Group:
    """A separate gloo process group for reknit's own collectives, so that they never interleave with the script's.

    Raises:
        UsageError: If there are several ranks and the script has not initialized a process group.
    """

    def __init__(self) -> None:
        self.rank, self.size = _rank_and_size()
        self._group: Any = None
        self._work: Any = None  # Kept so that no gloo thread frees its tensor while the interpreter exits.
        if self.size > 1:
            self._create()

    def renew(self) -> None:
        """Create the group again if the script has destroyed all process groups, and has initialized a new one."""
        if _rank_and_size() != (self.rank, self.size):
            raise UsageError(
                "the rank or the world size of the default process group has changed between two trainings",
                hint="initialize each process group with the ranks that the launcher has assigned",
            )
        if self.size > 1:
            try:
                dist.get_backend(self._group)
            except ValueError:
                self._create()

    def _create(self) -> None:
        if (timeout := default_group_timeout()) is None:
            self.report(f"warning: {GROUP_TIMEOUT.name} failed, so {GROUP_TIMEOUT.without_it}")
        timeout = max(timeout or _MIN_TIMEOUT, _MIN_TIMEOUT)
        self._group = dist.new_group(backend="gloo", timeout=timeout)

    def maximum(self, values: Sequence[float]) -> list[float]:
        """Return the elementwise maximum over all ranks."""
        tensor = torch.tensor(values, dtype=torch.float64, device="cpu")
        if self.size > 1:
            self._work = dist.all_reduce(tensor, dist.ReduceOp.MAX, group=self._group, async_op=True)
            self._work.wait()
        return tensor.tolist()

    def total(self, value: int) -> int:
        """Return the sum of a 64-bit integer over all ranks."""
        tensor = torch.tensor([value], dtype=torch.int64, device="cpu")
        if self.size > 1:
            self._work = dist.all_reduce(tensor, group=self._group, async_op=True)
            self._work.wait()
        return int(tensor)

    def broadcast(self, value: object, kind: Any, *, source: int) -> Any:
        """Return the ``value`` of the rank ``source``, which must be of the type ``kind``."""
        if self.size == 1:
            return value
        data, sizes = self._padded(value if self.rank == source else None)
        self._work = dist.broadcast(data, source, group=self._group, async_op=True)
        self._work.wait()
        return msgpack_codec.decode(data[: sizes[source]].numpy().data, kind)

    def is_true_on_all(self, condition: bool) -> bool:
        """Return whether a condition holds on all ranks."""
        return not self.maximum([not condition])[0]

    def are_equal_on_all(self, digests: Sequence[int | None]) -> bool:
        """Return whether each digest is equal on all ranks that have it."""
        values: list[float] = []
        for digest in digests:
            values += [-math.inf if digest is None else sign * (digest % _EXACT_INTEGERS) for sign in (1, -1)]
        maxima = self.maximum(values)
        return all(highest <= -negated for highest, negated in zip(maxima[::2], maxima[1::2], strict=True))

    def barrier(self) -> None:
        """Wait until all ranks have arrived. The ranks may exit afterward."""
        with suppress(RuntimeError):  # A rank that exits first can break the collective for the others.
            self.maximum([0.0])

    def all_gather(self, value: object, kind: Any) -> list[Any]:
        """Return each rank's ``value``, which must be of the type ``kind``. Values are sent as msgpack, not pickle."""
        if self.size == 1:
            return [value]
        ours, sizes = self._padded(value)
        gathered = [torch.empty_like(ours) for _ in sizes]
        self._work = dist.all_gather(gathered, ours, group=self._group, async_op=True)
        self._work.wait()
        return [msgpack_codec.decode(one[:size].numpy().data, kind) for one, size in zip(gathered, sizes, strict=True)]

    def gather(self, value: object) -> list[bytes]:
        """Return each rank's ``value`` on rank 0, still encoded as msgpack, and an empty list on the other ranks."""
        if self.size == 1:
            return [msgpack_codec.encode(value)]
        ours, sizes = self._padded(value)
        gathered = [torch.empty_like(ours) for _ in sizes] if self.rank == 0 else []
        self._work = dist.gather(ours, gathered or None, 0, group=self._group, async_op=True)
        self._work.wait()
        return [one[:size].numpy().tobytes() for one, size in zip(gathered, sizes, strict=False)]

    def _padded(self, value: object) -> tuple[torch.Tensor, list[int]]:
        """Encode a value, and return it with the same length on all ranks, and the length of each rank's encoding."""
        data = msgpack_codec.encode(value)
        sizes = [int(size) for size in self.maximum([len(data) * (rank == self.rank) for rank in range(self.size)])]
        return torch.frombuffer(bytearray(data.ljust(max(sizes))), dtype=torch.uint8), sizes

    def rotate(self, size: int) -> None:
        """Send ``size`` bytes to the next rank while receiving as many from the previous one."""
        out, into = (torch.zeros(size, dtype=torch.uint8, device="cpu") for _ in range(2))
        receiving = dist.irecv(into, (self.rank - 1) % self.size, group=self._group)
        dist.send(out, (self.rank + 1) % self.size, group=self._group)
        assert receiving is not None
        receiving.wait()

    def report(self, message: str) -> None:
        """Print a message for the user on rank 0."""
        if self.rank == 0:
            report(message)

    def report_once(self, message: str) -> None:
        """Print a message for the user on rank 0, unless this process has already printed it."""
        if self.rank == 0:
            warn_once(message, message)


def _rank_and_size() -> tuple[int, int]:
    if dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise UsageError(
            "State needs a process group to keep the snapshots of several ranks consistent",
            hint="call torch.distributed.init_process_group() before the first state.loop()",
        )
    return 0, 1


def report(message: str) -> None:
    """Print a message for the user."""
    sys.stderr.write(f"reknit: {message}\n")
