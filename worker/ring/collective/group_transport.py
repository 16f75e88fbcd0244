"""A transport that reduces the gradients on their device, over a process group such as NCCL.

In each step, the workers first confirm over their ring connections that they have gradients.
`OrderedReduce` then reduces them over the process group, bucket by bucket. Finally, the trailer and
the control message are sent over the ring connections, as in the TCP transport.

Blocking process group calls run on a helper thread, so that the ring thread can monitor the
connections. If a connection fails, the process group and the helper thread are abandoned, and new
ones are created when the ring is rebuilt.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import gc
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn, TypeVar

import torch
import xxhash
from reknit.network.links.connect_neighbors import MembershipChangedError
from reknit.network.links.link import Link, LinkBroken

from reknit._utils.errors import ReknitError
from reknit._utils.large_buffers import Buffer
from reknit.worker.process import accelerator
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.reduction.link_monitor import LinkMonitor
from reknit.worker.state.tensors.tensor_bytes import row_sums

from . import process_groups
from .all_reduce import Reduction, RingRoute
from .ordered_reduce import OrderedReduce
from .process_groups import GroupFactory, NeighborGroup, RendezvousStore, abort_group
from .recovery_collectives import all_gather
from .step_agreement import StepDecision

T = TypeVar("T")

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


def rolling_hash(previous_hash: int, shape: Shape, buffer: Buffer) -> int:
    """Extend the rolling hash with a result on the host, as `GroupTransport` does on the device."""
    digest = _start_hash(previous_hash, row_sums(torch.from_numpy(buffer[: shape.gradient_bytes])))
    digest.update(buffer[shape.gradient_bytes :].data)
    return digest.intdigest()


def _start_hash(previous_hash: int, checksum: torch.Tensor) -> xxhash.xxh3_64:
    digest = xxhash.xxh3_64(previous_hash.to_bytes(8, "little"))
    digest.update(checksum.numpy().data)
    return digest


@dataclasses.dataclass(slots=True)
class _Ring:
    """The transport's resources for one ring of at least two workers."""

    # A rebuilt ring has new `Link` objects, so this one identifies the ring.
    previous: Link
    monitor: LinkMonitor
    # None until the creation of the group, which the monitor supervises, has succeeded.
    group: NeighborGroup | None = None


class GroupTransport:
    """Runs the all-reduce over a torch process group, which is recreated for each new ring.

    The first `reduce` on a ring creates the group, and a failure of the ring or of the group
    destroys it. A ring of one worker needs no group.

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
        self._ring: _Ring | None = None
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
            if not self._is_prepared_for(work.previous):
                self._create_group(work.route, work.previous, work.following)
            checksum, sent, received = self._reduce_gradients(work)
        except (LinkBroken, MembershipChangedError):
            self._destroy_group()
            raise
        except (ReknitError, torch.OutOfMemoryError):
            # The cause is on this worker, and not in the network.
            raise
        except Exception as error:  # noqa: BLE001 - Backends raise arbitrary exception types.
            self._destroy_group_and_raise(error)
        self._unexplained_failures = 0
        return work.conclude(_start_hash(work.chain, checksum), sent=sent, received=received)

    def _reduce_gradients(self, work: Reduction) -> tuple[torch.Tensor, bytes, bytes]:
        """Reduce the gradients into `work.buffers.on_device`.

        Returns the checksums of the result, of the partial sums sent, and of those received.
        """
        # The training thread uses and frees the result, so it is allocated for that thread's
        # stream.
        with _current_stream(self._training_stream):
            reduction = OrderedReduce(work, self._device)
        work.buffers.on_device = reduction.total
        group = None if self._ring is None else self._ring.group
        downloads = accelerator.Downloads()

        def exchange(out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
            assert group is not None
            self._wait_for(lambda: group.exchange(out, into))

        def download() -> torch.Tensor:
            # The first checksum on a device waits for the stream, and thus for the peers.
            checksum = downloads.start(row_sums(reduction.total))
            downloads.wait()
            return checksum

        with reduction.protecting_buffers(self._stream), _current_stream(self._stream):
            if self._training_stream is not None:
                # The kernels that compute the gradients may still be running.
                self._stream.wait_stream(self._training_stream)
            reduction.run(exchange)
            sent = _download_checksums(downloads, reduction.sent_checksums)
            received = _download_checksums(downloads, reduction.received_checksums)
            result_checksum = self._wait_for(download)
        if group is not None:
            group.check()
        return result_checksum, sent.numpy().tobytes(), received.numpy().tobytes()

    def _wait_for(self, call: Callable[[], T]) -> T:
        """Run a blocking call on the transport's stream, and abandon it if the ring breaks."""
        stream = self._stream

        def run() -> T:
            with _current_stream(stream):
                return call()

        if self._ring is None:
            return run()
        return self._ring.monitor.run_in_thread(run, process_groups.EXCHANGE_TIMEOUT)

    # ------------------------------------------------------------------------------- Process groups

    def _is_prepared_for(self, previous: Link | None) -> bool:
        """Return whether the ring of a link has its group. A single worker has neither."""
        if self._ring is None:
            return previous is None
        return self._ring.previous is previous and self._ring.group is not None

    def _create_group(
        self, route: RingRoute, previous: Link | None, following: Link | None
    ) -> None:
        """Create a process group for the current ring, replacing any previous group."""
        self._destroy_group()
        # Transfers of the previous group may still block the old stream.
        self._stream = torch.Stream(self._device)
        if previous is None or following is None:
            return

        ring = _Ring(previous, LinkMonitor(previous, following, self._interrupted))
        self._ring = ring
        store = RendezvousStore(
            functools.partial(all_gather, route.position, route.size, previous, following)
        )
        create_group = functools.partial(
            self._group_factory, store, route.position, route.size, self._device
        )
        ring.group = ring.monitor.run_in_thread(
            create_group, process_groups.EXCHANGE_TIMEOUT, on_late_result=abort_group
        )

    def _destroy_group(self) -> None:
        """Abort the process group in the background."""
        ring = self._ring
        if ring is None:
            return
        if ring.group is not None:
            self._abort_threads = [thread for thread in self._abort_threads if thread.is_alive()]
            self._abort_threads.append(abort_group(ring.group))
        ring.monitor.close()
        self._ring = None

    def _destroy_group_and_raise(self, error: Exception) -> NoReturn:
        """Destroy a failed process group, and raise the error that corresponds to the cause.

        Raises:
            LinkBroken: If a ring connection was closed, or if no cause was found and the ring
                should reconnect.
            MembershipChangedError: If the membership has changed.
            ProcessGroupUnusable: If no cause was found several times in a row.
        """
        try:
            if self._ring is not None:
                # The wait raises the cause if a link closes or the membership changes.
                self._ring.monitor.wait_until(lambda: False, DIAGNOSIS_TIMEOUT)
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
        # The failed peer is unknown, but the error must name a side to make the ring reconnect.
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
