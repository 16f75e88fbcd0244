"""The collectives with which the ranks coordinate snapshots and agree on reduction servers."""

from __future__ import annotations

import datetime
import itertools
import math
import os
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from reknit._compat.torch_features import GROUP_TIMEOUT
from reknit._compat.torch_internals import default_group_timeout
from reknit._utils import msgpack_codec
from reknit._utils.errors import UsageError
from reknit.worker.process.script_misuse import warn_once

_EXACT_INTEGERS = 2**53  # The ranks all-reduce float64 values.
_LENGTH = struct.Struct("<I")  # Precedes a message that is padded.
# gloo's default. The ranks also wait here for checkpoints.
_MIN_TIMEOUT = datetime.timedelta(minutes=30)


class Group:
    """A separate gloo process group for reknit's own collectives, so that they never interleave with the script's.

    Values are sent as msgpack, not pickle, and the argument ``kind`` is their type.

    Raises:
        UsageError: If there are several ranks and the script has not initialized a process group.
    """

    def __init__(self) -> None:
        self.rank, self.size = _rank_and_size()
        self._group: Any = None
        # Kept so that no gloo thread frees its tensor while the interpreter exits.
        self._work: Any = None
        if self.size > 1:
            self._create()

    def renew(self) -> None:
        """Create the group again if the script has destroyed all process groups, and has initialized a new one."""
        if _rank_and_size() != (self.rank, self.size):
            raise UsageError(
                "the rank or the world size of the default process group has changed between two "
                "trainings",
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
        return self._reduce(
            torch.tensor(values, dtype=torch.float64, device="cpu"), dist.ReduceOp.MAX
        ).tolist()

    def total(self, value: int) -> int:
        """Return the sum of a 64-bit integer over all ranks."""
        return int(
            self._reduce(torch.tensor([value], dtype=torch.int64, device="cpu"), dist.ReduceOp.SUM)
        )

    def xor(self, values: Sequence[int]) -> list[int]:
        """Return the elementwise exclusive or of signed 64-bit integers over all ranks."""
        return self._reduce(
            torch.tensor(values, dtype=torch.int64, device="cpu"), dist.ReduceOp.BXOR
        ).tolist()

    def broadcast(self, value: object, kind: Any, *, source: int) -> Any:
        """Return the ``value`` of the rank ``source``."""
        if self.size == 1:
            return value
        (message,) = self._padded([value if self.rank == source else None])
        self._wait(dist.broadcast(message, source, group=self._group, async_op=True))
        return msgpack_codec.decode(_unpadded(message), kind)

    def first(self, value: object | None, kind: Any) -> Any:
        """Return the ``value`` of the lowest rank on which it is not None, or None if there is no such rank."""
        candidate = self.size if value is None else self.rank
        source = -int(self.maximum([-candidate])[0])
        return None if source == self.size else self.broadcast(value, kind, source=source)

    def is_true_on_all(self, condition: bool) -> bool:
        """Return whether a condition holds on all ranks."""
        return not self.maximum([not condition])[0]

    def are_equal_on_all(self, digests: Sequence[int | None]) -> bool:
        """Return whether each digest is equal on all ranks that have it."""
        values: list[float] = []
        for digest in digests:
            values += [
                -math.inf if digest is None else sign * (digest % _EXACT_INTEGERS)
                for sign in (1, -1)
            ]
        maxima = self.maximum(values)
        return all(
            highest <= -negated for highest, negated in zip(maxima[::2], maxima[1::2], strict=True)
        )

    def barrier(self) -> None:
        """Wait until all ranks have arrived. The ranks may exit afterward."""
        # A rank that exits first can break the collective for the others.
        with suppress(RuntimeError):
            self.maximum([0.0])

    def all_gather(self, value: object, kind: Any) -> list[Any]:
        """Return each rank's ``value``.

        The cost for each rank grows with the world size, so it should not recur.
        """
        if self.size == 1:
            return [value]
        # gloo's own all-gather would pad each message to the largest one.
        ours = _as_tensor(msgpack_codec.encode(value))
        sizes = torch.zeros(self.size, dtype=torch.int32, device="cpu")
        sizes[self.rank] = len(ours)
        bounds = [0, *itertools.accumulate(self._reduce(sizes, dist.ReduceOp.SUM).tolist())]
        joined = torch.zeros(bounds[-1], dtype=torch.uint8, device="cpu")
        joined[bounds[self.rank] : bounds[self.rank + 1]] = ours
        data = self._reduce(joined, dist.ReduceOp.SUM).numpy().data
        return [
            msgpack_codec.decode(data[start:end], kind) for start, end in itertools.pairwise(bounds)
        ]

    def gather(self, value: object) -> list[bytes]:
        """Return each rank's ``value`` on rank 0, still encoded as msgpack, and an empty list on the other ranks."""
        if self.size == 1:
            return [msgpack_codec.encode(value)]
        (ours,) = self._padded([value])
        gathered = [torch.empty_like(ours) for _ in range(self.size)] if self.rank == 0 else []
        self._wait(dist.gather(ours, gathered or None, 0, group=self._group, async_op=True))
        return [_unpadded(message) for message in gathered]

    def scatter(self, values: Sequence[object], kind: Any) -> Any:
        """Return this rank's element of the ``values`` of rank 0.

        The argument is ignored on the other ranks.
        """
        if self.size == 1:
            return values[0]
        messages = self._padded(values if self.rank == 0 else [None])
        ours = torch.empty_like(messages[0])
        self._wait(
            dist.scatter(
                ours, messages if self.rank == 0 else None, 0, group=self._group, async_op=True
            )
        )
        return msgpack_codec.decode(_unpadded(ours), kind)

    def _padded(self, values: Sequence[object]) -> list[torch.Tensor]:
        """Encode values as messages that have the same length on all ranks. This is collective."""
        encoded = [msgpack_codec.encode(value) for value in values]
        longest = int(self.maximum([max(map(len, encoded))])[0])
        return [_as_tensor(_LENGTH.pack(len(data)) + data.ljust(longest)) for data in encoded]

    def _reduce(self, tensor: torch.Tensor, operation: Any) -> torch.Tensor:
        if self.size > 1:
            self._wait(dist.all_reduce(tensor, operation, group=self._group, async_op=True))
        return tensor

    def _wait(self, work: Any) -> None:
        self._work = work
        work.wait()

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


def _as_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _unpadded(message: torch.Tensor) -> bytes:
    data = message.numpy().data
    (length,) = _LENGTH.unpack_from(data)
    return bytes(data[_LENGTH.size :][:length])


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
