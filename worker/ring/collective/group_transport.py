"""A transport that reduces the gradients on their device, over a process group such as NCCL.

In each step, the workers first confirm over their ring connections that they have gradients.
`OrderedReduce` then reduces them over the process group, bucket by bucket. With ``--overlap``, it
starts while the backward pass is running. Finally, the trailer and the control message are sent
over the ring connections, as in the TCP transport.

Blocking process group calls run on a helper thread, so that the ring thread can monitor the
connections. If a connection fails, the process group and the helper thread are abandoned, and new
ones are created when the ring is rebuilt. The groups are not registered with ``torch.distributed``,
so they cannot interfere with each other or with the script's own groups.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, NoReturn, Protocol

import torch
import torch.distributed as dist
import xxhash
from torch.distributed import Store  # type: ignore[attr-defined]  # It is public, but not in `__all__`.

from reknit._compat import torch_features, torch_internals
from reknit._utils.errors import ReknitError, UnsupportedInRingMode, UsageError
from reknit._utils.large_buffers import Buffer
from reknit.network.links.connect_neighbors import MembershipChangedError
from reknit.network.links.link import Link, LinkBroken
from reknit.network.reduction.block_sum import SlotSum, Target
from reknit.worker.process import accelerator
from reknit.worker.process.collective_errors import check_backend
from reknit.worker.reduction.flat_layout import BufferChunk, Shape
from reknit.worker.reduction.link_monitor import LinkMonitor
from reknit.worker.state.tensors.checksums import row_sums

from .all_reduce import Reduction, RingRoute
from .recovery_collectives import all_gather
from .step_agreement import StepDecision


class NeighborGroup(Protocol):
    """A process group in which a worker exchanges tensors with its two ring neighbors."""

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        """Send to the next worker and receive from the previous one, on the current stream."""

    def abort(self) -> None:
        """Cancel all pending operations and release the group's resources. This may block."""

    def check(self) -> None:
        """Raise an error if a transfer for which the device has waited did not succeed."""


GroupFactory = Callable[[Store, int, int, torch.device], NeighborGroup]
"""Creates a process group from a store, a rank, a size and this worker's device. It may block."""

EXCHANGE_TIMEOUT = 60.0
"""Seconds after which the transfer of one bucket times out.

The all-reduce as a whole has no time limit.
"""
_NCCL_ENVIRONMENT = {
    # The watchdog thread would terminate the process when a peer dies.
    "TORCH_NCCL_BLOCKING_WAIT": "1",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}


class RendezvousStore(Store):
    """A ``torch.distributed`` store that exchanges its data in one all-gather over the ring.

    Each worker contributes the first value that it sets, or nothing if it reads first. With NCCL,
    rank 0 sets an ID and the other ranks read it. Only workers that are connected in the same ring
    can therefore form a group.

    Args:
        exchange: All-gathers one item from each worker. It may block.
    """

    def __init__(self, exchange: Callable[[Any], Sequence[Any]]) -> None:
        super().__init__()
        self._exchange = exchange
        self._values: Mapping[str, bytes] | None = None

    def _rendezvous(self, *entries: tuple[str, bytes]) -> Mapping[str, bytes]:
        if self._values is None:
            gathered = self._exchange([list(item) for item in entries])
            self._values = {str(key): bytes(value) for items in gathered for key, value in items}
        return self._values

    def set(self, key: str, value: str | bytes) -> None:
        """Share a key and its value with the other workers.

        Only the first value that is set is shared.
        """
        if isinstance(value, str):
            value = value.encode()
        self._rendezvous((key, bytes(value)))

    def get(self, key: str) -> bytes:
        """Return the value that a worker in the process group has set for `key`."""
        return self._rendezvous()[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002 - `Store` requires it.
        """Wait until the keys are set.

        `timeout` is ignored, because the ring's connections have their own.
        """
        for key in keys:
            self.get(key)


class NcclGroup:
    """A process group with one GPU for each worker.

    The membership service decides which workers have failed, so torch must not terminate the
    process when a group breaks. Environment variables that the user has set take precedence.
    """

    def __init__(self, store: Store, rank: int, size: int, device: torch.device) -> None:
        for name, value in _NCCL_ENVIRONMENT.items():
            os.environ.setdefault(name, value)
        backend_class: Any = dist.ProcessGroupNCCL  # A build without NCCL does not have this class.
        options = backend_class.Options()
        torch_internals.set_backend_timeout(options, timedelta(seconds=EXCHANGE_TIMEOUT))
        self._backend = backend_class(store, rank, size, options)
        self._device = device
        self._previous = (rank - 1) % size
        self._next = (rank + 1) % size
        with torch.accelerator.device_index(device.index):
            self._backend.eager_connect_single_device(device)

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        """Send to the next worker and receive from the previous one, on the current stream."""
        wait = torch_internals.batch_send_recv(self._backend, out, self._next, into, self._previous)
        wait()

    def abort(self) -> None:
        """Cancel all pending operations and release the group's resources. This may block."""
        self._backend.abort()

    def check(self) -> None:
        """Raise an error if torch's watchdog, which the user can enable, has aborted a transfer."""
        check_backend(self._backend, self._device, "the ring's process group")


class GlooGroup:
    """A process group for CPU tensors. It runs the code that NCCL uses on machines without GPUs."""

    def __init__(self, store: Store, rank: int, size: int, _device: torch.device) -> None:
        backend_class: Any = dist.ProcessGroupGloo
        self._backend = backend_class(store, rank, size, timedelta(seconds=EXCHANGE_TIMEOUT))
        self._previous = (rank - 1) % size
        self._next = (rank + 1) % size

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        """Send tensors to the next worker and receive tensors from the previous one."""
        receiving = [
            self._backend.recv([tensor], self._previous, tag) for tag, tensor in enumerate(into)
        ]
        sending = [self._backend.send([tensor], self._next, tag) for tag, tensor in enumerate(out)]
        for work in (*receiving, *sending):
            work.wait()

    def abort(self) -> None:
        """Do nothing, because gloo cannot cancel operations.

        They fail when the peer exits, or they time out.
        """

    def check(self) -> None:
        """Do nothing, because `exchange` raises gloo's errors."""


def abort_group(group: NeighborGroup) -> threading.Thread:
    """Abort a process group on a new thread, because releasing its resources can be slow."""
    thread = threading.Thread(target=group.abort, name="group-abort", daemon=True)
    thread.start()
    return thread


BUCKET_BYTES = 32 << 20
"""The size of one transfer.

It is close to DDP's default, and a multiple of the chunk size of the flat buffer.
"""
_DTYPES = {"bf16": torch.bfloat16, "f4": torch.float32, "f8": torch.float64}
Exchange = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor]], None]


def outgoing_buckets(tick: int, sender: int, route: RingRoute, count: int) -> list[int]:
    """Return the buckets that the worker at ring position `sender` sends in iteration `tick`."""
    final_position = route.last_position + route.size - 1  # No bucket leaves this position.
    buckets = []
    for position in (sender, sender + route.size):
        bucket = tick - position
        if 0 <= position < final_position and 0 <= bucket < count:
            buckets.append(bucket)
    return buckets


class OrderedReduce:
    """An all-reduce on a device that adds gradients in the same order as the TCP `Reduction`.

    The algorithm is pipelined in iterations called ticks. A bucket passes through ``last + size``
    positions: it starts at position 0, is fully reduced at position ``last``, and is then forwarded
    to every worker. Position p belongs to the worker at ``p % size`` in the ring, and bucket n
    leaves it in tick ``n + p``. In each tick, a worker thus sends and receives the partial sums of
    at most one bucket and one fully reduced bucket, so no headers are needed.

    Attributes:
        total: The bytes of the gradient sections of the result.
        sent, received: The checksums of the partial sums that have left and reached this worker.
    """

    def __init__(self, work: Reduction, device: torch.device) -> None:
        self._work = work
        size = work.shape.gradient_bytes
        self._buckets = [bucket for bucket in work.shape.chunks(BUCKET_BYTES) if bucket.end <= size]
        self.total = torch.empty(size, dtype=torch.uint8, device=device)
        is_divided = work.receives_open_block or work.sends_open_block
        open_block_size = size if is_divided else 0
        self._open_block = torch.empty(open_block_size, dtype=torch.uint8, device=device)
        self.sent: list[torch.Tensor] = []
        self.received: list[torch.Tensor] = []

    def run(self, exchange: Exchange, await_backward: Callable[[], None]) -> None:
        """Enqueue the all-reduce on the current stream.

        Args:
            exchange: See `NeighborGroup.exchange`. It is not called if this is the only worker.
            await_backward: Makes the current stream wait for the kernels that the training thread
                has launched.
        """
        work = self._work
        route = self._work.route
        count = len(self._buckets)
        for tick in range(count + route.last_position + route.size - 1):
            number = tick - route.position
            if route.position <= route.last_position and 0 <= number < count:
                own = work.local_sums(self._buckets[number].end)
                await_backward()
                self._add(self._buckets[number], own)
            if route.size == 1:
                continue

            previous = (route.position - 1) % route.size
            out = self._transfers(tick, route.position, open_block=work.sends_open_block)
            into = self._transfers(tick, previous, open_block=work.receives_open_block)
            if out or into:
                exchange(out, into)

    @contextlib.contextmanager
    def protecting_buffers(self, stream: torch.Stream) -> Iterator[None]:
        """Prevent the reuse of an abandoned all-reduce's buffers until `stream` has finished.

        The abort of the process group releases the kernels behind a failed transfer, which then
        write to the buffers.
        """
        try:
            yield
        except BaseException:
            if self.total.is_cuda:
                self.total.record_stream(stream)
                self._open_block.record_stream(stream)
            raise

    def _transfers(self, tick: int, sender: int, *, open_block: bool) -> list[torch.Tensor]:
        """Return the local memory for the tensors that position `sender` sends in a tick."""
        route = self._work.route
        tensors = []
        for number in outgoing_buckets(tick, sender, route, len(self._buckets)):
            if open_block and tick - number < route.last_position:
                tensors.append(_view(self._open_block, self._buckets[number]))
            tensors.append(_view(self.total, self._buckets[number]))
        return tensors

    def _add(self, bucket: BufferChunk, own: Sequence[SlotSum]) -> None:
        """Add this worker's gradients to the partial sums of one bucket."""
        work = self._work
        out = _view(self.total, bucket)
        scratch = _view(self._open_block, bucket) if len(self._open_block) else None
        total = out if work.route.position > 0 else None
        open_block = scratch if work.receives_open_block else None
        self.received += [_sum_of_words(part) for part in (open_block, total) if part is not None]

        def add(left: torch.Tensor, right: torch.Tensor, target: Target) -> torch.Tensor:
            destination = out if target == "total" else scratch
            return torch.add(left, right, out=destination)

        terms = [
            (item.slots, _view(item.on_device, bucket))
            for item in own
            if item.on_device is not None
        ]
        total, open_block = work.blocks.add(total, open_block, terms, add)
        for value, memory in ((open_block, scratch), (total, out)):
            if value is None or memory is None:
                continue
            if value is not memory:
                memory.copy_(value)
            if work.route.position < work.route.last_position:
                self.sent.append(_sum_of_words(memory))


def _view(data: torch.Tensor, bucket: BufferChunk) -> torch.Tensor:
    return data[bucket.start : bucket.end].view(_DTYPES[bucket.dtype])


def _sum_of_words(bucket: torch.Tensor) -> torch.Tensor:
    """Return a checksum that changes if any single bit of the bucket changes.

    It only guards one transfer of a partial sum. `row_sums` would write temporary tensors of three
    times the bucket's size, while the next worker waits for the bucket.
    """
    return bucket.view(torch.int32).sum(dtype=torch.int32)


def rolling_hash(chain: int, shape: Shape, buffer: Buffer) -> int:
    """Extend the rolling hash with a result on the host, as `GroupTransport` does on the device."""
    digest = _start_hash(chain, row_sums(torch.from_numpy(buffer[: shape.gradient_bytes])))
    digest.update(buffer[shape.gradient_bytes :].data)
    return digest.intdigest()


def _start_hash(chain: int, checksum: torch.Tensor) -> xxhash.xxh3_64:
    digest = xxhash.xxh3_64(chain.to_bytes(8, "little"))
    digest.update(checksum.numpy().data)
    return digest


DIAGNOSIS_TIMEOUT = 1.0
"""Seconds to wait after a process group failure for its cause, a closed connection or a membership
change.
"""
MAX_FAILURES = 3
"""The number of consecutive process group failures without a known cause after which the run
fails.
"""
_CLOSE_TIMEOUT = 2.0
"""Seconds to wait at the end of a session for aborted groups to release their resources."""


class ProcessGroupUnusable(ReknitError):
    """Raised when the process group fails repeatedly although the ring's TCP links work."""


class GroupTransport:
    """Runs the all-reduce over a torch process group, which is recreated for each new ring.

    The first `reduce` on a ring creates the group, and a failure of the ring or of the group
    destroys it. `_previous`, `_link_monitor` and `_group` are set and cleared together. They are
    all None in a ring of one worker, which needs no group.

    Args:
        device: The device that adds the gradients.
        interrupted: Returns whether the membership has changed.
    """

    needs_complete_slots = False

    def __init__(
        self, device: torch.device, group_factory: GroupFactory, interrupted: Callable[[], bool]
    ) -> None:
        self._device = device
        self._group_factory = group_factory
        self._interrupted = interrupted
        # A rebuilt ring has new `Link` objects, so this one identifies the ring of the group.
        self._previous: Link | None = None
        self._link_monitor: LinkMonitor | None = None
        self._group: NeighborGroup | None = None
        self._training_stream: torch.Stream | None = None
        if device != accelerator.HOST:
            self._training_stream = torch.accelerator.current_stream(device)

        # On a separate stream, a transfer that waits for a peer does not block the script's
        # kernels.
        self._stream = torch.Stream(device)
        # The threads that abort earlier groups, for which `close` waits.
        self._abort_threads: list[threading.Thread] = []
        # The number of consecutive failures without a known cause. See `MAX_FAILURES`.
        self._unexplained_failures = 0
        _keep_garbage_in_forked_children()

    def reduce(self, work: Reduction) -> tuple[StepDecision, int]:
        """All-reduce one step, and return the step's decision and the new rolling hash."""
        try:
            work.assemble()
            is_new_ring = work.previous is not self._previous
            lacks_group = work.previous is not None and self._group is None
            if is_new_ring or lacks_group:
                self._create_group(work.route, work.previous, work.following)
            checksum, sent, received = self._reduce_gradients(work)
        except (LinkBroken, MembershipChangedError):
            self._destroy_group()
            raise
        except (ReknitError, torch.OutOfMemoryError):
            # The cause is on this worker, and not in the network.
            raise
        except Exception as error:  # noqa: BLE001 - Backends raise arbitrary exception types.
            self._diagnose(error)
        self._unexplained_failures = 0
        return work.conclude(_start_hash(work.chain, checksum), sent=sent, received=received)

    def _reduce_gradients(self, work: Reduction) -> tuple[torch.Tensor, bytes, bytes]:
        """Reduce the gradients into `work.on_device`.

        Returns the checksums of the result, of the partial sums sent, and of those received.
        """
        # The training thread uses and frees the result, so it is allocated for that thread's
        # stream.
        with _current_stream(self._training_stream):
            reduction = OrderedReduce(work, self._device)
        work.on_device = reduction.total
        group = self._group
        downloads = accelerator.Downloads()

        def exchange(out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
            assert group is not None
            self._wait_for(lambda: group.exchange(out, into))

        checksums = []

        def download() -> None:
            # The first checksum on a device waits for the stream, and thus for the peers.
            checksums.append(downloads.start(row_sums(reduction.total)))
            downloads.wait()

        with reduction.protecting_buffers(self._stream), _current_stream(self._stream):
            self._await_training_stream()
            reduction.run(exchange, self._await_training_stream)
            sent = _download_checksums(downloads, reduction.sent)
            received = _download_checksums(downloads, reduction.received)
            self._wait_for(download)
        if group is not None:
            group.check()
        return checksums[0], sent.numpy().tobytes(), received.numpy().tobytes()

    def _await_training_stream(self) -> None:
        if self._training_stream is not None:
            self._stream.wait_stream(self._training_stream)

    def _wait_for(self, call: Callable[[], None]) -> None:
        """Run a blocking call on the transport's stream, and abandon it if the ring breaks."""
        stream = self._stream

        def run() -> None:
            with _current_stream(stream):
                call()

        if self._link_monitor is None:
            run()
        else:
            self._link_monitor.run_in_thread(run, EXCHANGE_TIMEOUT)

    # ------------------------------------------------------------------------------- Process groups

    def _create_group(
        self, route: RingRoute, previous: Link | None, following: Link | None
    ) -> None:
        """Create a process group for the current ring, replacing any previous group."""
        self._destroy_group()
        # Transfers of the previous group may still block the old stream.
        self._stream = torch.Stream(self._device)
        if previous is None or following is None:
            return

        self._previous = previous
        self._link_monitor = LinkMonitor(previous, following, self._interrupted)
        store = RendezvousStore(
            functools.partial(all_gather, route.position, route.size, previous, following)
        )
        create_group = functools.partial(
            self._group_factory, store, route.position, route.size, self._device
        )
        self._group = self._link_monitor.run_in_thread(
            create_group, EXCHANGE_TIMEOUT, on_late_result=abort_group
        )

    def _destroy_group(self) -> None:
        """Abort the process group in the background."""
        if self._group is not None:
            self._abort_threads = [thread for thread in self._abort_threads if thread.is_alive()]
            self._abort_threads.append(abort_group(self._group))
        if self._link_monitor is not None:
            self._link_monitor.close()
        self._group = None
        self._link_monitor = None
        self._previous = None

    def _diagnose(self, error: Exception) -> NoReturn:
        """Determine why a process group operation failed, and raise the corresponding error.

        Raises:
            LinkBroken: If a ring connection was closed, or if no cause was found and the ring
                should reconnect.
            MembershipChangedError: If the membership has changed.
            ProcessGroupUnusable: If no cause was found several times in a row.
        """
        try:
            if self._link_monitor is not None:
                self._link_monitor.wait_until(lambda: False, DIAGNOSIS_TIMEOUT)
        finally:
            self._destroy_group()

        # This omits the C++ stack trace.
        first_line, _, _ = str(error).strip().partition("\n")
        reason = first_line or type(error).__name__
        self._unexplained_failures += 1
        if self._unexplained_failures >= MAX_FAILURES:
            raise ProcessGroupUnusable(
                f"the process group failed {self._unexplained_failures} times in a row although "
                f"the ring is connected: {reason}",
                hint=(
                    "check for a firewall between the nodes; torch.distributed opens additional "
                    "ports, which --transport tcp does not need"
                ),
            ) from error
        raise LinkBroken("previous", f"process group: {reason}") from error

    def close(self) -> None:
        """Abort the process group, and wait briefly for all groups to release their resources."""
        self._destroy_group()
        deadline = time.monotonic() + _CLOSE_TIMEOUT
        for thread in self._abort_threads:
            thread.join(max(0.0, deadline - time.monotonic()))


def _download_checksums(downloads: accelerator.Downloads, sums: list[torch.Tensor]) -> torch.Tensor:
    if not sums:
        return torch.empty(0, device=accelerator.HOST)
    return downloads.start(torch.stack(sums))


@functools.cache
def _keep_garbage_in_forked_children() -> None:
    """Prevent forked processes, such as data loader workers, from destroying an abandoned group.

    The destructor of a group joins its threads. They do not exist in the child, which would hang or
    crash.
    """
    os.register_at_fork(after_in_child=gc.freeze)


@contextlib.contextmanager
def _current_stream(stream: torch.Stream | None) -> Iterator[None]:
    """Make a stream the current one of the calling thread.

    Unlike ``with stream``, this is safe on several threads.
    """
    if stream is None or stream.device.type == "cpu":
        yield
        return
    previous = torch.accelerator.current_stream(stream.device)
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(previous)


def check_nccl() -> None:
    """Raise `UsageError` unless this machine can use NCCL."""
    if not torch.cuda.is_available():
        if torch.version.cuda is None:
            reason = "this build of torch has no CUDA support"
        else:
            reason = "torch finds no usable GPU"
        raise UsageError(f"transport nccl needs CUDA, but {reason}", hint="use --transport tcp")
    if not (dist.is_available() and dist.is_nccl_available()):
        raise UsageError(
            "transport nccl: this build of torch has no NCCL", hint="use --transport tcp"
        )
    torch_features.NCCL_TRANSPORT.require()


def check_device(name: str, device_type: str, parameters: Sequence[torch.Tensor]) -> None:
    """Raise `UnsupportedInRingMode` unless all parameters are on one device of the given type."""
    devices = {parameter.device for parameter in parameters}
    if [device.type for device in devices] != [device_type]:
        locations = ", ".join(sorted(map(str, devices))) or "none"
        raise UnsupportedInRingMode(
            f"transport {name} needs all parameters on one {device_type} device, but they are on "
            f"{locations}",
            hint=(
                "move the model before ring.steps, or use --transport tcp, which supports any "
                "combination of devices"
            ),
        )
