"""Adds the gradients on their device, over an NCCL process group.

A process group reports neither a failed worker nor a new generation, and any CUDA call can block
behind a transfer that waits for a dead peer. The group's creation and each sum therefore run on a
helper thread, while the training thread only watches the ring's links. If these break, it aborts
the group and abandons the thread. The groups are not registered with ``torch.distributed``, so they
cannot interfere with each other or with the script's own groups.
"""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import functools
import gc
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]  # It is public, but not in `__all__`.

from reknit._compat import torch_features
from reknit._utils.errors import ReknitError, UnsupportedInRingMode, UsageError
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.network.reduction.block_sum import Target
from reknit.worker.device import streams
from reknit.worker.device.checksums import row_sums
from reknit.worker.device.copies import Downloads
from reknit.worker.device.inventory import HOST, has_cuda
from reknit.worker.device.staging import Upload
from reknit.worker.ring.gradients.layout import SECTION_DTYPES, Section, SlotSum, Sum

from . import tcp
from .digests import start_digest
from .nccl import NcclGroup, NcclUsageError

T = TypeVar("T")
BUCKET_BYTES = 32 << 20  # The size of one transfer, which is close to DDP's default.
EXCHANGE_TIMEOUT = 60.0  # Seconds for the transfer of one bucket. A whole sum has no limit.
# Seconds to wait after a failure of the group for its cause: a closed link or a new generation.
DIAGNOSIS_TIMEOUT = 1.0
MAX_FAILURES = 3  # The run fails after this many consecutive failures without such a cause.
_CLOSE_TIMEOUT = 5.0
_POLL_INTERVAL = 0.02  # Seconds between checks whether the ring has broken.


class ProcessGroupUnusable(ReknitError):
    """Raised when the process group fails repeatedly although the ring's TCP links work."""


def check_machine() -> None:
    """Raise `UsageError` unless the transport can work on this machine."""
    hint = "use --transport tcp"
    if not has_cuda():
        reason = "torch finds no usable GPU"
        if torch.version.cuda is None:
            reason = "this build of torch has no CUDA support"
        raise UsageError(f"transport nccl needs CUDA, but {reason}", hint=hint)
    if not (dist.is_available() and dist.is_nccl_available()):
        raise UsageError("transport nccl: this build of torch has no NCCL", hint=hint)
    if os.environ.get("NCCL_COMM_BLOCKING") == "1":
        raise UsageError(
            "transport nccl cannot survive a failed worker with NCCL_COMM_BLOCKING=1",
            hint="unset NCCL_COMM_BLOCKING, or use --transport tcp",
        )
    torch_features.NCCL_TRANSPORT.require()


def probe() -> None:
    """Check the transport for a launcher, which must not initialize CUDA."""
    try:
        check_machine()
    except UsageError as error:
        print(json.dumps({"error": str(error), "hint": error.hint}))  # noqa: T201 - The launcher reads this.
        sys.exit(error.exit_code)


class _RendezvousStore(Store):
    """A store whose entries the training thread exchanges in one all-gather over the ring.

    Each worker contributes the first value that it sets, or nothing if it reads first. With NCCL,
    rank 0 sets an ID and the other ranks read it. Only the members of one ring can form a group.
    """

    def __init__(self) -> None:
        super().__init__()
        self.own: Future[dict[str, bytes]] = Future()
        self.gathered: Future[dict[str, bytes]] = Future()

    def _rendezvous(self, entries: dict[str, bytes]) -> dict[str, bytes]:
        if not self.own.done():
            self.own.set_result(entries)
        return self.gathered.result()

    def set(self, key: str, value: str | bytes) -> None:
        self._rendezvous({key: value.encode() if isinstance(value, str) else bytes(value)})

    def get(self, key: str) -> bytes:
        return self._rendezvous({})[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002 - `Store` requires it.
        for key in keys:
            self.get(key)


class GroupTransport:
    """Owns the process group of the current ring, which the ring's first sum creates."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        check_machine()
        device_type = NcclGroup.device_type
        devices = {parameter.device for parameter in parameters}
        if [device.type for device in devices] != [device_type]:
            locations = ", ".join(sorted(map(str, devices))) or "none"
            raise UnsupportedInRingMode(
                f"transport nccl needs all parameters on one {device_type} device, but they are "
                f"on {locations}",
                hint=(
                    "move the model before ring.steps, or use --transport tcp, which supports any "
                    "combination of devices"
                ),
            )
        self._device = devices.pop()
        self._links: RingLinks | None = None  # The ring that the group and the stream belong to.
        self._group: NcclGroup | None = None
        self._aborts: list[Future[None]] = []
        self._unexplained_failures = 0
        _keep_garbage_in_forked_children()

    def ordered_sum(self, links: RingLinks, work: Sum) -> int:
        """Assign `work.total.on_device`, sum the trailer over the links, and return the chain."""
        try:
            if links is not self._links:
                self._create_group(links)
            checksum = self._sum(links, work)
        except (ReknitError, torch.OutOfMemoryError):  # The process group is not the cause.
            self._abort_group()
            raise
        except Exception as error:  # Backends raise arbitrary exception types.
            try:
                with contextlib.suppress(TimeoutError):
                    _wait(links, DIAGNOSIS_TIMEOUT, Future())  # This raises the cause, if any.
            finally:
                self._abort_group()
            # The further lines contain a C++ stack trace.
            reason = str(error).strip().partition("\n")[0] or type(error).__name__
            self._unexplained_failures += 1
            if self._unexplained_failures < MAX_FAILURES:
                # The failed peer is unknown, but the error must name a side.
                raise LinkBroken("previous", f"NCCL: {reason}") from error
            if isinstance(error, NcclUsageError):  # The message depends on NCCL's version.
                raise ProcessGroupUnusable(
                    f"failed to use NCCL: {reason}",
                    hint=(
                        "transport nccl needs one GPU for each worker; run at most one worker for "
                        "each visible GPU, check the NCCL_* variables, or use --transport tcp"
                    ),
                ) from error
            raise ProcessGroupUnusable(
                f"NCCL failed {MAX_FAILURES} times in a row although the ring is connected: "
                f"{reason}",
                hint=(
                    "check for a firewall between the nodes; a process group opens additional "
                    "ports, which --transport tcp does not need"
                ),
            ) from error
        self._unexplained_failures = 0
        digest = start_digest(work.chain, checksum)
        return tcp.ordered_sum(links, work, digest, work.shape.gradient_bytes)

    def abort_unless_for(self, links: RingLinks) -> None:
        """Release the group of an earlier ring, because this one may not need another."""
        if links is not self._links:
            self._abort_group()

    def close(self) -> None:
        """Abort the process group, and wait briefly for all groups to release their resources."""
        self._abort_group()
        concurrent.futures.wait(self._aborts, _CLOSE_TIMEOUT)

    def _create_group(self, links: RingLinks) -> None:
        self._abort_group()
        self._links = links
        # On a separate stream, a transfer that waits for a peer does not block the script's
        # kernels. Transfers of the previous group may still block the old stream.
        self._stream = streams.new_stream(self._device)
        store = _RendezvousStore()
        self._group = NcclGroup(links.rank, links.size)
        connected = _start(self._stream, self._group.connect, store)
        try:
            _wait(links, EXCHANGE_TIMEOUT, store.own, connected)
            if store.own.done():
                gathered = links.all_gather(dict[str, bytes], store.own.result())
                store.gathered.set_result(dict(collections.ChainMap(*gathered)))
        finally:
            store.gathered.cancel()  # After a failure, this ends the creation.
        _wait(links, EXCHANGE_TIMEOUT, connected)
        connected.result()

    def _abort_group(self) -> None:
        """Abort the group in the background, so that the recovery proceeds meanwhile."""
        if self._group is not None:
            self._aborts = [abort for abort in self._aborts if not abort.done()]
            self._aborts.append(_start(self._stream, self._group.abort))
        self._links = self._group = None

    def _sum(self, links: RingLinks, work: Sum) -> bytes:
        # The script uses and frees the total, so it is allocated for the script's stream.
        pipeline = Pipeline(work, links.rank, self._device)
        work.total.on_device = pipeline.total
        if self._device != HOST:
            # The kernels that compute the gradients may still be running.
            self._stream.wait_stream(streams.current_stream(self._device))
        summed = _start(self._stream, _run, pipeline, self._group, links)
        try:
            _wait(links, EXCHANGE_TIMEOUT, summed, progress=lambda: pipeline.tick)
            checksum, sent, received = summed.result()
        finally:
            del summed  # Its error refers to this frame, and that cycle would keep the buffers.
        links.send(sent)
        links.flush()
        tcp.verify_partial_sums(links, work, received)
        return checksum


def _run(pipeline: Pipeline, group: NcclGroup, links: RingLinks) -> list[bytes]:
    """Run a sum on the current stream, and return its checksums."""
    following, previous = (links.rank + 1) % links.size, (links.rank - 1) % links.size
    try:
        for out, into in pipeline.run():
            group.exchange(out, following, into, previous)
        group.synchronize()
        return pipeline.download_checksums()
    except BaseException:
        # Kernels may be queued behind a failed transfer. They run once the group is aborted, and
        # still write to the buffers, which must not be reused until then.
        if pipeline.total.is_cuda:
            for buffer in (pipeline.total, pipeline.open_block):
                buffer.record_stream(streams.current_stream(pipeline.total.device))
        raise


class Pipeline:
    """One member's additions and transfers in a sum.

    A member's *position* is its distance along the ring from the first owner, and `last` is the
    position of the last owner. A bucket starts in *stage* 0, is complete in stage `last`, and is
    then forwarded to every member. Stage s runs at position `s % size`, and bucket n leaves it in
    *tick* `n + s`, so the transfers need no headers. For example, three owners send the buckets A
    and B as follows, where a lowercase letter is a partial sum:

        tick          0   1   2   3   4
        position 0    a   b       A   B
        position 1        a   b
        position 2            A   B
    """

    def __init__(self, work: Sum, rank: int, device: torch.device) -> None:
        self._work = work
        self._buckets = [part for part in tcp.chunks(work.shape, BUCKET_BYTES) if part.gradients]
        self._size = len(work.ranges)
        owners = [owner for owner, slots in enumerate(work.ranges) if slots]
        self._position = (rank - owners[0]) % self._size
        self._last = owners[-1] - owners[0]
        self._receives_open_block = work.blocks.is_open(sum(map(len, work.ranges[:rank])))
        self._sends_open_block = work.blocks.is_open(sum(map(len, work.ranges[: rank + 1])))
        self.total = torch.empty(work.shape.gradient_bytes, dtype=torch.uint8, device=device)
        self._terms = [(one.slots, _on_device(one, len(self.total), device)) for one in work.terms]
        is_divided = self._receives_open_block or self._sends_open_block
        self.open_block = self.total.new_empty(len(self.total) if is_divided else 0)
        self.tick = 0
        self._sent: list[Tensor] = []
        self._received: list[Tensor] = []

    def run(self) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
        """Enqueue the additions, and yield the tensors to send and to receive in between."""
        previous = (self._position - 1) % self._size
        for tick in range(len(self._buckets) + self._last + self._size - 1):
            self.tick = tick
            number = tick - self._position
            if self._position <= self._last and 0 <= number < len(self._buckets):
                self._add(self._buckets[number])
            out = self._transfers(tick, self._position, self._sends_open_block)
            into = self._transfers(tick, previous, self._receives_open_block)
            if out or into:
                yield out, into

    def download_checksums(self) -> list[bytes]:
        """Wait for the checksums of the total, of the partial sums sent, and of those received."""
        downloads = Downloads()
        copies = [
            downloads.start(torch.stack(sums)) if sums else None
            for sums in ([row_sums(self.total, has_free_memory=True)], self._sent, self._received)
        ]
        downloads.wait()
        return [b"" if copy is None else copy.numpy().tobytes() for copy in copies]

    def _transfers(self, tick: int, sender: int, has_open_block: bool) -> list[Tensor]:
        """Return the local memory for the tensors that the position `sender` sends in a tick."""
        tensors = []
        for stage in range(sender, self._last + self._size - 1, self._size):
            if 0 <= tick - stage < len(self._buckets):
                bucket = self._buckets[tick - stage]
                if has_open_block and stage < self._last:
                    tensors.append(_view(self.open_block, bucket))
                tensors.append(_view(self.total, bucket))
        return tensors

    def _add(self, bucket: Section) -> None:
        """Add this member's terms to the partial sums that have arrived, in place."""
        total = _view(self.total, bucket)
        block = _view(self.open_block, bucket) if len(self.open_block) else None

        def add(left: Tensor, right: Tensor, target: Target) -> Tensor:
            return torch.add(left, right, out=total if target == "total" else block)

        incoming = total if self._position else None, block if self._receives_open_block else None
        self._received += _checksums(incoming)
        terms = [(slots, _view(data, bucket)) for slots, data in self._terms]
        outgoing = self._work.blocks.add(*incoming, terms, add)
        for values, buffer in zip(outgoing, (total, block), strict=True):
            if values is not None and buffer is not None and values is not buffer:
                buffer.copy_(values)  # `Blocks.add` returns a single operand without copying it.
        if self._position < self._last:
            self._sent += _checksums(outgoing)


def _on_device(term: SlotSum, size: int, device: torch.device) -> Tensor:
    """Return a term's gradients, which an earlier ring without NCCL may have moved to the host."""
    if term.on_device is None:
        upload = Upload(term.buffer, size, device)
        upload.advance(size)
        term.on_device = upload.result
    return term.on_device


def _view(data: Tensor, bucket: Section) -> Tensor:
    return data[bucket.start : bucket.end].view(SECTION_DTYPES[bucket.dtype])


def _checksums(sums: Sequence[Tensor | None]) -> list[Tensor]:
    """Return checksums that change if any single bit changes.

    The stronger `row_sums` would write temporary tensors of three times a bucket's size, while the
    next member waits for the bucket.
    """
    return [part.view(torch.int32).sum(dtype=torch.int32) for part in sums if part is not None]


def _start(stream: torch.Stream, function: Callable[..., T], *args: object) -> Future[T]:
    """Call a function on a thread that, unlike that of an executor, can be abandoned."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            with streams.using(stream):
                result = function(*args)
        except BaseException as error:  # noqa: BLE001 - The training thread raises it.
            # The traceback refers to the future, and that cycle would keep a sum's buffers.
            future.set_exception(error.with_traceback(None))
        else:
            future.set_result(result)

    threading.Thread(target=run, name="ring-group", daemon=True).start()
    return future


def _wait(
    links: RingLinks,
    seconds: float,
    *futures: Future[Any],
    progress: Callable[[], int] = lambda: 0,
) -> None:
    """Wait for any of the futures, or raise `LinkBroken`, or `TimeoutError` without progress."""
    reached, reached_at = progress(), time.monotonic()
    while not concurrent.futures.wait(futures, _POLL_INTERVAL, "FIRST_COMPLETED").done:
        links.check()
        if progress() != reached:
            reached, reached_at = progress(), time.monotonic()
        elif time.monotonic() - reached_at > seconds:
            raise TimeoutError(f"timed out after {seconds:g} s")


@functools.cache
def _keep_garbage_in_forked_children() -> None:
    """Prevent forked processes, such as data loader workers, from destroying an abandoned group.

    Its destructor joins its threads. They do not exist in the child, which would hang or crash.
    """
    os.register_at_fork(after_in_child=gc.freeze)
