"""The collectives with which the ranks coordinate snapshots."""

from __future__ import annotations

import datetime
import itertools
import math
import os
import struct
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
import torch.distributed as dist

from reknit._compat.torch_features import GROUP_TIMEOUT
from reknit._compat.torch_internals import default_group_timeout
from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, UsageError
from reknit.worker.process.gloo_interface import gloo_interface
from reknit.worker.process.script_misuse import warn_once

# Digests are reduced below this limit, so that the all-reduced float64 values hold them exactly.
_EXACT_INTEGERS = 2**53
# The true length of a padded message, which precedes its data.
_LENGTH = struct.Struct("<I")
# This is gloo's default. A shorter timeout of the script must not apply to the whole group, because
# the ranks also wait for checkpoints in it.
_MIN_TIMEOUT = datetime.timedelta(minutes=30)
# The two waits of `Group.meet`. A rank that has not announced itself may be waiting for this one in
# a collective of the script. One that has may still evaluate or upload a model.
_ANNOUNCEMENT_TIMEOUT = datetime.timedelta(seconds=60)
_MEETING_TIMEOUT = datetime.timedelta(days=7)


class Group:
    """A separate gloo process group, so that reknit's collectives never mix with the script's.

    The constructor and all public methods except the reports and :meth:`announce` are
    collective: all ranks must call them in the same order, from one thread at a time. They block,
    and raise ``RuntimeError`` if a rank fails or times out. A single rank needs no process group.

    Values are sent as msgpack, not pickle. ``kind`` is the type to decode, such as ``list[int]``.
    With a single rank, the methods that take ``kind`` return the caller's object without a copy.

    Args:
        host: The address at which other nodes reach this node. By default, gloo chooses one.

    Raises:
        UsageError: If there are several ranks and the script has not initialized a process group.
    """

    def __init__(self, host: str | None = None) -> None:
        self._host = host
        self.rank, self.size = _rank_and_size()
        self._group: Any = None
        # The latest collective. If a gloo thread held the last reference to it, that thread could
        # free its tensor while the interpreter exits.
        self._work: Any = None
        if self.size > 1:
            self._create()

    def renew(self) -> None:
        """Create the group again if the script has destroyed and reinitialized its groups.

        Raises:
            UsageError: If the rank or the world size has changed.
        """
        if _rank_and_size() != (self.rank, self.size):
            raise UsageError(
                "the rank or the world size of the default process group has changed between two "
                "trainings",
                hint="initialize each process group with the ranks that the launcher has assigned",
            )
        if self.size > 1:
            try:
                dist.get_backend(self._group)
            except ValueError:  # torch raises this for a destroyed group.
                self._create()

    def _create(self) -> None:
        timeout = default_group_timeout()
        if timeout is None:
            self.report(f"warning: {GROUP_TIMEOUT.name} failed, so {GROUP_TIMEOUT.without_it}")
            timeout = _MIN_TIMEOUT
        with gloo_interface(self._host):
            self._group = dist.new_group(backend="gloo", timeout=max(timeout, _MIN_TIMEOUT))

    def maximum(self, values: Sequence[float], *, is_patient: bool = True) -> list[float]:
        """Return the elementwise maximum over all ranks.

        Unless the call ``is_patient``, it times out as soon as a collective of the script would.
        """
        tensor = torch.tensor(values, dtype=torch.float64, device="cpu")
        timeout = None if is_patient else default_group_timeout()
        return self._reduce(tensor, dist.ReduceOp.MAX, timeout).tolist()

    def minimum(self, value: float) -> float:
        """Return the minimum of one number over all ranks."""
        (negated,) = self.maximum([-value])
        return -negated

    def total(self, value: int) -> int:
        """Return the sum of a 64-bit integer over all ranks."""
        tensor = torch.tensor([value], dtype=torch.int64, device="cpu")
        return int(self._reduce(tensor, dist.ReduceOp.SUM))

    def xor(self, values: Sequence[int]) -> list[int]:
        """Return the elementwise exclusive or of signed 64-bit integers over all ranks."""
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        return self._reduce(tensor, dist.ReduceOp.BXOR).tolist()

    def broadcast(self, value: object, kind: Any, *, source: int) -> Any:
        """Return the ``value`` of the rank ``source``."""
        if self.size == 1:
            return value
        sent = value if self.rank == source else None
        (message,) = self._pad_on_all_ranks([sent])
        self._wait(self._group.broadcast(message, source))  # It works after `meet`.
        return msgpack_codec.decode(_unpadded(message), kind)

    def first(self, value: object | None, kind: Any) -> Any:
        """Return the ``value`` of the lowest rank on which it is not None, if there is one."""
        candidate = self.size if value is None else self.rank
        source = int(self.minimum(candidate))
        if source == self.size:
            return None
        return self.broadcast(value, kind, source=source)

    @contextmanager
    def failing_together(self) -> Iterator[None]:
        """Raise ``CheckpointError`` on all ranks if the block raises it on any of them."""
        problem = None
        try:
            yield
        except CheckpointError as error:
            problem = str(error), error.hint
        if problem := self.first(problem, tuple[str, str]):
            raise CheckpointError(problem[0], hint=problem[1])

    def is_true_on_any(self, condition: bool) -> bool:
        """Return whether a condition holds on at least one rank."""
        (highest,) = self.maximum([condition])
        return bool(highest)

    def is_true_on_all(self, condition: bool) -> bool:
        """Return whether a condition holds on all ranks."""
        return not self.is_true_on_any(not condition)

    def are_equal_on_all(self, digests: Sequence[int | None]) -> bool:
        """Return whether each digest is equal on all ranks on which it is not ``None``.

        All ranks must pass the same number of digests. Only the lowest 53 bits are compared.
        """
        # With each value and its negation, one all-reduce gives both the maximum and the minimum.
        # A missing digest affects neither. If all ranks lack it, the result is -inf <= inf.
        values: list[float] = []
        for digest in digests:
            if digest is None:
                values += [-math.inf, -math.inf]
            else:
                value = digest % _EXACT_INTEGERS
                values += [value, -value]

        maxima = self.maximum(values)
        extremes = zip(maxima[::2], maxima[1::2], strict=True)
        return all(highest <= -negated_lowest for highest, negated_lowest in extremes)

    def barrier(self) -> None:
        """Wait until all ranks have arrived, or raise the error of the collective."""
        self.maximum([0.0])

    def exit_barrier(self) -> None:
        """Try to wait for all ranks, at a point after which they may exit.

        This is best effort. A rank that exits first can break the collective for the other ranks,
        so every error of the collective is ignored, including a timeout.
        """
        with suppress(RuntimeError):
            self.barrier()

    def announce(self, meeting: str) -> None:
        """Promise to call :meth:`meet` or to exit. This neither waits nor raises an error."""
        if self.size > 1:
            with suppress(RuntimeError):
                self._group.get_group_store().set(f"reknit/{meeting}/{self.rank}", "")

    def meet(self, meeting: str, timeout: datetime.timedelta | None = None) -> None:
        """Wait for all ranks, or raise ``RuntimeError``. Only some ranks may have announced this.

        The script may have destroyed its process groups. That unregisters this group, but keeps its
        connections, so all collectives except :meth:`gather` and :meth:`scatter` still work.
        """
        if self.size > 1:
            keys = [f"reknit/{meeting}/{rank}" for rank in range(self.size)]
            self._group.get_group_store().wait(keys, timeout or _ANNOUNCEMENT_TIMEOUT)
            self._reduce(
                torch.zeros(1, device="cpu"), dist.ReduceOp.MAX, timeout or _MEETING_TIMEOUT
            )

    def all_gather(self, value: object, kind: Any) -> list[Any]:
        """Return each rank's ``value``.

        The cost for each rank grows with the world size, so avoid calling this in every step.
        """
        if self.size == 1:
            return [value]

        # gloo's own all-gather would pad each message to the largest one. Instead, each rank fills
        # its slice of a zeroed buffer, so that a sum concatenates first the sizes and then the
        # data.
        message = _as_tensor(msgpack_codec.encode(value))
        sizes = torch.zeros(self.size, dtype=torch.int32, device="cpu")
        sizes[self.rank] = len(message)
        self._reduce(sizes, dist.ReduceOp.SUM)
        bounds = list(itertools.accumulate(sizes.tolist(), initial=0))

        joined = torch.zeros(bounds[-1], dtype=torch.uint8, device="cpu")
        joined[bounds[self.rank] : bounds[self.rank + 1]] = message
        data = self._reduce(joined, dist.ReduceOp.SUM).numpy().data
        return [
            msgpack_codec.decode(data[start:end], kind) for start, end in itertools.pairwise(bounds)
        ]

    def gather(self, value: object) -> list[bytes]:
        """Return each rank's ``value`` as msgpack on rank 0, and an empty list on other ranks."""
        if self.size == 1:
            return [msgpack_codec.encode(value)]

        (sent,) = self._pad_on_all_ranks([value])
        gathered = [torch.empty_like(sent) for _ in range(self.size)] if self.rank == 0 else []
        self._wait(dist.gather(sent, gathered, dst=0, group=self._group, async_op=True))
        return [_unpadded(message) for message in gathered]

    def scatter(self, values: Sequence[object], kind: Any) -> Any:
        """Return this rank's element of the ``values`` of rank 0.

        Rank 0 must pass one value for each rank. The argument is ignored on the other ranks.
        """
        if self.size == 1:
            return values[0]

        if self.rank == 0:
            messages = self._pad_on_all_ranks(values)
            received = torch.empty_like(messages[0])
        else:
            messages = None
            (received,) = self._pad_on_all_ranks([None])
        self._wait(dist.scatter(received, messages, src=0, group=self._group, async_op=True))
        return msgpack_codec.decode(_unpadded(received), kind)

    def _pad_on_all_ranks(self, values: Sequence[object]) -> list[torch.Tensor]:
        """Encode values as messages that have the same length on all ranks. This is collective."""
        encoded = [msgpack_codec.encode(value) for value in values]
        (longest,) = self.maximum([max(len(data) for data in encoded)])
        return [_as_tensor(_LENGTH.pack(len(data)) + data.ljust(int(longest))) for data in encoded]

    def _reduce(
        self, tensor: torch.Tensor, operation: Any, timeout: datetime.timedelta | None = None
    ) -> torch.Tensor:
        if self.size > 1:
            options = dist.AllreduceOptions()  # `dist.all_reduce` accepts no timeout.
            options.reduceOp = operation
            if timeout:
                options.timeout = timeout
            self._wait(self._group.allreduce([tensor], options))
        return tensor

    def _wait(self, work: Any) -> None:
        self._work = work
        work.wait()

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
