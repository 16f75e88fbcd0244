"""An all-reduce transport that uses a torch process group, such as NCCL, for direct transfers between GPUs.

In each step, the workers first confirm over their ring connections that all micro-batches are computed. `OrderedReduce`
then reduces the gradients over the process group. Finally, the control message is sent over the ring connections, as in
the TCP transport.

Blocking process group calls run on a helper thread, so that the ring thread can monitor the connections. If a
connection fails, the process group and the helper thread are abandoned, and new ones are created when the ring is
rebuilt. The groups are not registered with ``torch.distributed``, so they cannot interfere with each other or with the
script's own groups.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import select
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, NoReturn, Protocol, TypeVar

import numpy as np
import torch
import torch.distributed as dist
import xxhash
from torch.distributed import Store  # type: ignore[attr-defined]  # It is public, but not in `__all__`.

from reknit.runtime import _torch_compat
from reknit.runtime.errors import ReknitError, UnsupportedInRingMode, UsageError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.links.connect_neighbors import MembershipChangedError
from reknit.worker.links.link import Link, LinkBroken

from .all_reduce import Reduction, Route
from .flat_layout import Shape
from .recovery_collectives import all_gather
from .step_agreement import Settled

BackendFactory = Callable[[Store, int, int], Any]
"""Creates a torch backend, such as ``ProcessGroupNCCL``, from a store, a rank and a size. It may block."""

_ABORT_TIMEOUT = timedelta(seconds=30)
"""The time after which torch reports that an abort has not finished."""
_SETTINGS = {
    "TORCH_NCCL_BLOCKING_WAIT": "1",  # The watchdog thread would terminate the process when a peer dies.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}


class RendezvousStore(Store):
    """A ``torch.distributed`` store that exchanges rendezvous data through one all-gather over the ring.

    Each worker contributes the first value that it sets, or nothing if it reads first. With NCCL, rank 0 sets an ID and
    the other ranks read it. Only workers that are connected in the same ring can therefore form a group.

    Args:
        exchange: All-gathers one item from each worker. It may block.
    """

    def __init__(self, exchange: Callable[[Any], Sequence[Any]]) -> None:
        super().__init__()
        self._exchange = exchange
        self._values: Mapping[str, bytes] | None = None

    def _rendezvous(self, *mine: tuple[str, bytes]) -> Mapping[str, bytes]:
        if self._values is None:
            gathered = self._exchange([list(item) for item in mine])
            self._values = {str(key): bytes(value) for items in gathered for key, value in items}
        return self._values

    def set(self, key: str, value: str | bytes) -> None:
        """Share a key and its value with the other workers. Only the first value that is set is shared."""
        self._rendezvous((key, value.encode() if isinstance(value, str) else bytes(value)))

    def get(self, key: str) -> bytes:
        """Return the value that a worker in the process group has set for `key`."""
        return self._rendezvous()[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002 - `Store` requires it.
        """Wait until the keys are set. `timeout` is ignored, because the ring's connections have their own."""
        for key in keys:
            self.get(key)


class Group:
    """One worker's handle on a process group, for exchanging tensors with its two ring neighbors."""

    def __init__(self, backend: Any, rank: int, size: int) -> None:
        self._backend = backend
        self._previous, self._next = (rank - 1) % size, (rank + 1) % size

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> Callable[[], None]:
        """Start sending tensors to the next worker in the ring and receiving tensors from the previous one.

        The returned function makes the device's current stream wait for the transfers. On a CPU it blocks the caller.
        """
        return _torch_compat.batch_send_recv(self._backend, out, self._next, into, self._previous)


def abort_backend(backend: Any) -> threading.Thread:
    """Abort a process group backend on a new thread, because releasing its resources can take a long time."""
    thread = threading.Thread(target=backend.abort, name="group-abort", daemon=True)
    thread.start()
    return thread


def nccl_backend(device: torch.device) -> BackendFactory:
    """Return a factory for NCCL backends with one GPU for each member.

    The membership service decides which workers have failed, so torch must not terminate the process when a group
    breaks. Environment variables that the user has set take precedence.
    """
    for name, value in _SETTINGS.items():
        os.environ.setdefault(name, value)

    def make(store: Store, rank: int, size: int) -> Any:
        kind: Any = dist.ProcessGroupNCCL  # A build without NCCL does not have this class.
        options = kind.Options()
        _torch_compat.set_backend_timeout(options, _ABORT_TIMEOUT)
        backend = kind(store, rank, size, options)
        with torch.cuda.device(device):
            backend.eager_connect_single_device(device)
        return backend

    return make


CHUNK_BYTES = 4 << 20
"""The size of one transfer. It saturates the links between GPUs, and is small compared with a model."""
_DTYPES = {"f4": torch.float32, "f8": torch.float64, "raw": torch.uint8}


class PeerExchange(Protocol):
    """The interface for exchanging gradient chunks with the two ring neighbors. `Group` implements it."""

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> Callable[[], None]:
        """Start sending to the next worker and receiving from the previous one. Return a function that waits."""


@dataclasses.dataclass(frozen=True, slots=True)
class ReduceSummary:
    """The checksums and the NaN/Inf check that a worker computes during a process group all-reduce."""

    sent: bytes  # The checksums of the partial sums that this worker has sent.
    received: bytes  # The checksums of those that it has received. They must equal the previous worker's `sent`.
    finite: bool  # The partial sum at this worker contains no NaN or Inf.


def outgoing_chunks(tick: int, place: int, route: Route, count: int) -> list[int]:
    """Return the chunks that the worker at ring position `place` sends in iteration `tick` of the all-reduce."""
    ends = route.last + route.size - 1
    return [tick - at for at in (place, place + route.size) if 0 <= at < ends and 0 <= tick - at < count]


class OrderedReduce:
    """An all-reduce over a process group that adds gradients in the same order as the TCP `Reduction`.

    The algorithm is pipelined in iterations called ticks. A chunk passes through ``last + size`` positions: it starts
    at position 0, is fully reduced at position ``last``, and is then forwarded to every worker. Position p belongs to
    the worker at ``p % size`` in the ring, and chunk n leaves it in tick ``n + p``. In each tick, a worker thus sends
    and receives at most one partial sum and one fully reduced chunk, so no headers are needed.
    """

    def __init__(
        self,
        route: Route,
        shape: Shape,
        own: Sequence[Buffer],  # This worker's slots, in order.
        result: Buffer,  # Receives the result, in host memory.
        *,
        device: torch.device,
    ) -> None:
        self._route = route
        self._own = own
        self._chunks = shape.chunks(CHUNK_BYTES)
        self._device = device
        self._result = torch.from_numpy(result)
        self._total = torch.empty(result.nbytes, dtype=torch.uint8, device=device)
        zero = torch.zeros((), dtype=torch.int64, device=device)
        self._sent, self._received = [zero], [zero]
        self._finite = torch.ones((), dtype=torch.bool, device=device)

    def run(self, group: PeerExchange | None) -> ReduceSummary:
        """Run the all-reduce, and block until the result is complete. `group` is None for a single worker."""
        route, count = self._route, len(self._chunks)
        mine = self._upload(-route.place)
        for tick in range(count + route.last + route.size - 1):
            number = tick - route.place
            if route.place <= route.last and 0 <= number < count:
                self._add(number, mine)
            out = outgoing_chunks(tick, route.place, route, count)
            into = outgoing_chunks(tick, (route.place - 1) % route.size, route, count)
            finish = _noop
            if group is not None and (out or into):
                finish = group.exchange([self._view(n) for n in out], [self._view(n) for n in into])
            mine = self._upload(number + 1)  # The upload overlaps with the transfers.
            finish()
            for arrived in into:
                if tick - arrived >= route.last:
                    self._download(arrived)
        # Reading these values synchronizes the stream.
        return ReduceSummary(_bytes(self._sent), _bytes(self._received), bool(self._finite))

    def _upload(self, number: int) -> list[torch.Tensor]:
        """Start copying one chunk of this worker's micro-batch gradients to the device."""
        if self._route.place > self._route.last or not 0 <= number < len(self._chunks):
            return []
        chunk = self._chunks[number]
        parts = [torch.from_numpy(slot[chunk.start : chunk.end]).view(_DTYPES[chunk.dtype]) for slot in self._own]
        return [part.to(self._device, non_blocking=True) for part in parts]

    def _add(self, number: int, slots: Sequence[torch.Tensor]) -> None:
        """Add this worker's micro-batch gradients, in order, to the partial sum of one chunk."""
        route, chunk, total = self._route, self._chunks[number], self._view(number)
        values = total.view(_DTYPES[chunk.dtype])
        if route.place == 0:
            values.copy_(slots[0])
            slots = slots[1:]
        else:
            self._received.append(_checksum(total))
        for slot in slots if chunk.dtype != "raw" else ():
            values += slot
        self._finite &= torch.isfinite(values[: chunk.gradients // values.element_size()]).all()
        if route.place == route.last:
            self._download(number)
        else:
            self._sent.append(_checksum(total))

    def _view(self, number: int) -> torch.Tensor:
        return self._total[self._chunks[number].start : self._chunks[number].end]

    def _download(self, number: int) -> None:
        """Start copying a fully reduced chunk from the device to the result buffer in host memory."""
        chunk = self._chunks[number]
        self._result[chunk.start : chunk.end].copy_(self._view(number), non_blocking=True)


def _noop() -> None:
    """Do nothing. This is the wait function for an iteration in which no transfer was started."""


def _checksum(chunk: torch.Tensor) -> torch.Tensor:
    """Return a checksum that changes if any single bit of the chunk changes."""
    return chunk.view(torch.int32).sum(dtype=torch.int64)


def _bytes(sums: Sequence[torch.Tensor]) -> bytes:
    return torch.stack(list(sums)).cpu().numpy().tobytes()


T = TypeVar("T")
_POLL_INTERVAL = 0.05
"""Seconds between checks for a membership change."""
REDUCE_TIMEOUT = 30.0
"""Seconds after which an all-reduce over the process group times out. This does not include computing gradients."""
DIAGNOSIS_TIMEOUT = 1.0
"""Seconds to wait after a process group failure for its cause, a closed connection or a membership change."""
MAX_FAILURES = 3
"""The number of consecutive process group failures without a known cause after which the run fails."""
_CLOSE_TIMEOUT = 2.0
"""Seconds to wait at the end of a session for aborted groups to release their resources."""


class ProcessGroupUnusable(ReknitError):
    """Raised when the process group fails repeatedly although the workers can reach each other over TCP."""


class GroupTransport:
    """Runs the all-reduce over a torch process group, which is recreated whenever the ring is rebuilt.

    Args:
        device: The device that adds the gradients.
        interrupted: Returns whether the membership has changed.
    """

    def __init__(self, device: torch.device, make: BackendFactory, interrupted: Callable[[], bool]) -> None:
        self._device = device
        self._make = make
        self._interrupted = interrupted
        self._previous: Link | None = None
        self._watch: LinkMonitor | None = None
        self._backend: Any = None
        # A separate stream does not wait for the script's computations.
        self._stream: torch.cuda.Stream | None = None
        self._aborting: list[threading.Thread] = []
        self._failures = 0

    def reduce(self, work: Reduction) -> tuple[Settled, int]:
        """All-reduce one step, and return the workers' decision for the step and the new rolling hash."""
        try:
            own = work.assemble()
            if work.previous is not self._previous or (work.previous is not None and self._backend is None):
                self._create_group(work.route, work.previous, work.following)
            summary = self._reduce_chunks(work, own)
        except (LinkBroken, MembershipChangedError):
            self._destroy_group()
            raise
        except ReknitError:  # This worker's own slots have caused the error.
            raise
        except Exception as failed:  # noqa: BLE001 - Backends raise arbitrary exception types.
            self._diagnose(failed)
        self._failures = 0
        digest = xxhash.xxh3_64(work.chain.to_bytes(8, "little"))
        digest.update(work.result.data)
        return work.conclude(digest, sent=summary.sent, received=summary.received, maybe_nonfinite=not summary.finite)

    def _reduce_chunks(self, work: Reduction, own: Sequence[Buffer]) -> ReduceSummary:
        route, stream = work.route, self._stream
        group = Group(self._backend, route.place, route.size) if self._backend is not None else None

        def run() -> ReduceSummary:
            with torch.cuda.stream(stream):
                reduction = OrderedReduce(route, work.shape, own, work.result, device=self._device)
                return reduction.run(group)

        if self._watch is None:
            return run()
        try:
            return self._watch.run_in_thread(run, REDUCE_TIMEOUT)
        except BaseException:
            work.result = np.empty(0, np.uint8)  # The abandoned thread may still write to the old buffer.
            raise

    # ------------------------------------------------------------------------------------------------ Process groups

    def _create_group(self, route: Route, previous: Link | None, following: Link | None) -> None:
        """Create a process group for the workers of the current ring, replacing any previous group."""
        self._destroy_group()
        if self._device.type == "cuda":
            self._stream = torch.cuda.Stream(self._device)
        if previous is None or following is None:
            return
        self._previous = previous
        self._watch = LinkMonitor(previous, following, self._interrupted)
        store = RendezvousStore(functools.partial(all_gather, route.place, route.size, previous, following))
        make = functools.partial(self._make, store, route.place, route.size)
        self._backend = self._watch.run_in_thread(make, on_late_result=abort_backend)

    def _destroy_group(self) -> None:
        """Abort the process group in the background."""
        if self._backend is not None:
            self._aborting = [thread for thread in self._aborting if thread.is_alive()]
            self._aborting.append(abort_backend(self._backend))
        if self._watch is not None:
            self._watch.close()
        self._backend = self._watch = self._previous = self._stream = None

    def _diagnose(self, failed: Exception) -> NoReturn:
        """Determine why a process group operation failed, and raise the corresponding error.

        Raises:
            LinkBroken: If a ring connection was closed, or if no cause was found and the ring should reconnect.
            MembershipChangedError: If the membership has changed.
            ProcessGroupUnusable: If no cause was found several times in a row.
        """
        try:
            if self._watch is not None:
                self._watch.wait_until(lambda: False, DIAGNOSIS_TIMEOUT)
        finally:
            self._destroy_group()
        why = str(failed).strip().partition("\n")[0] or type(failed).__name__  # This omits the C++ stack trace.
        self._failures += 1
        if self._failures >= MAX_FAILURES:
            raise ProcessGroupUnusable(
                f"the process group failed {self._failures} times in a row although the ring is connected: {why}",
                hint="check for a firewall between the nodes; torch.distributed opens additional ports, which "
                "--transport tcp does not need",
            ) from failed
        raise LinkBroken("previous", f"process group: {why}") from failed

    def close(self) -> None:
        """Abort the process group, and wait briefly until all aborted groups have released their resources."""
        self._destroy_group()
        deadline = time.monotonic() + _CLOSE_TIMEOUT
        for thread in self._aborting:
            thread.join(max(0.0, deadline - time.monotonic()))


class LinkMonitor:
    """Waits for a process group operation while monitoring the ring connections for failures.

    A process group does not report peer failures or membership changes. Both can be detected because they close a ring
    connection.
    """

    def __init__(self, previous: Link | None, following: Link | None, interrupted: Callable[[], bool]) -> None:
        self._interrupted = interrupted
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._eventfd, select.POLLIN)
        self._sides: dict[int, str] = {}
        self._closed = False
        self._lock = threading.Lock()  # It prevents a write to a descriptor number that was reused.
        for link in (previous, following):
            if link is not None and link.fileno() >= 0:
                # Only watch for the end of the stream. Frames from a faster neighbor would cause a busy loop.
                self._poll.register(link.fileno(), select.POLLRDHUP)
                self._sides[link.fileno()] = link.side

    def wake(self) -> None:
        """Wake the thread that is blocked in `wait_until`. Any thread may call this, even after `close`."""
        with self._lock:
            if not self._closed:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_write(self._eventfd, 1)

    def run_in_thread(
        self, call: Callable[[], T], seconds: float | None = None, on_late_result: Callable[[T], Any] = lambda _: None
    ) -> T:
        """Run a blocking call on a new thread, and return its result.

        The thread is abandoned if a link closes, the membership changes, or `seconds` elapse (`TimeoutError`). If the
        call returns after that, `on_late_result` receives its result.
        """
        done: Future[T] = Future()

        def run() -> None:
            try:
                done.set_result(call())
            except BaseException as error:  # noqa: BLE001 - The waiting thread raises it.
                done.set_exception(error)
            self.wake()

        threading.Thread(target=run, name="beside-links", daemon=True).start()
        try:
            if not self.wait_until(done.done, seconds):
                raise TimeoutError(f"timed out after {seconds:g} s")
        except BaseException:
            done.add_done_callback(lambda done: None if done.exception() else on_late_result(done.result()))
            raise
        return done.result()

    def wait_until(self, condition: Callable[[], bool], seconds: float | None = None) -> bool:
        """Wait until `condition` is true, or return False after `seconds`. Raises an error if the ring breaks."""
        deadline = None if seconds is None else time.monotonic() + seconds
        while not condition():
            if self._interrupted():
                raise MembershipChangedError("the membership changed during a process group operation")
            left = _POLL_INTERVAL if deadline is None else min(_POLL_INTERVAL, deadline - time.monotonic())
            if left <= 0:
                return False
            for descriptor, _ in self._poll.poll(max(1, round(left * 1000))):
                if descriptor == self._eventfd:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._eventfd)
                else:
                    raise LinkBroken(self._sides[descriptor], "the connection was closed by the peer or aborted")
        return True

    def close(self) -> None:
        """Close the eventfd that wakes the waiting thread."""
        with self._lock:
            if not self._closed:
                self._closed = True
                os.close(self._eventfd)


def create_nccl(device: torch.device, interrupted: Callable[[], bool]) -> GroupTransport:
    """Create the NCCL transport."""
    return GroupTransport(device, nccl_backend(device), interrupted)


def check_nccl() -> None:
    """Raise `UsageError` unless this machine can use NCCL."""
    if not torch.cuda.is_available():
        why = "this build of torch has no CUDA support" if torch.version.cuda is None else "torch finds no usable GPU"
        raise UsageError(f"transport nccl needs CUDA, but {why}", hint="use --transport tcp")
    if not (dist.is_available() and dist.is_nccl_available()):
        raise UsageError("transport nccl: this build of torch has no NCCL", hint="use --transport tcp")


def single_gpu(parameters: Sequence[torch.Tensor]) -> torch.device:
    """Return the GPU that holds all parameters. Raises `UnsupportedInRingMode` if there is no such GPU."""
    devices = sorted({str(parameter.device) for parameter in parameters})
    if len(devices) != 1 or not devices[0].startswith("cuda"):
        raise UnsupportedInRingMode(
            f"transport nccl needs all parameters on one GPU, but they are on {', '.join(devices) or 'none'}",
            hint="move the model to one GPU before ring.steps, or use --transport tcp, which supports any combination "
            "of devices",
        )
    return torch.device(devices[0])
