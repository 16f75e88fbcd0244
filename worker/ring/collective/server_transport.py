"""A transport that adds the gradients on reduction servers if the workers agree to use them.

Only the gradients pass through the servers. The rest of the buffer (the *trailer*), the control
message and the agreement on the servers use the ring's own links. A failed server therefore never
breaks the ring: the workers add its chunks again in the same all-reduce.

Without servers, this transport adds no messages to those of the ring. A step starts with a new
agreement if the previous control message shows that a worker's connections to servers have changed,
or if servers are available and the assignment of slots may have changed.

A *term* is the sum of the gradients of a range of slots (micro-batches). Neighbors on one node can
combine their terms and share one download, as each worker's `TransferRole` specifies. For example,
with workers A and B on one node:

    _upload     A (outgoing) -> B (incoming, uploads) -> servers
    _download   servers -> A (downloads, forwards) -> B
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import xxhash
from msgspec.structs import replace
from reknit.network.links.frames import Kind
from reknit.network.links.link import Link, LinkBroken
from reknit.network.reduction.addition import add

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.events import Range
from reknit.worker.reduction.exchange import ServerExchange
from reknit.worker.reduction.flat_layout import BufferChunk
from reknit.worker.reduction.link_monitor import LinkMonitor
from reknit.worker.reduction.transfer import ServerTransfer

from .all_reduce import Reduction
from .recovery_collectives import all_gather
from .step_agreement import StepDecision, StepRequests
from .transport import TcpTransport, Transport


@dataclasses.dataclass(slots=True)
class _RingPeers:
    """Implements `PeerCollectives` over the links of one ring."""

    previous: Link | None
    following: Link | None
    size: int
    rank: int = 0

    def all_gather(self, value: object, kind: Any) -> list[Any]:
        items = all_gather(
            self.rank, self.size, self.previous, self.following, msgpack_codec.encode(value)
        )
        try:
            return [msgpack_codec.decode(item, kind) for item in items]
        except WireError as error:
            raise LinkBroken("previous", str(error)) from error

    def is_true_on_all(self, condition: bool) -> bool:
        return all(self.all_gather(condition, bool))


class ServerTransport:
    """Runs the all-reduce through reduction servers if any are selected, or else over the ring.

    Args:
        exchange: The connections to the servers and the agreement on them.
        interrupted: Returns whether the membership has changed.
        ring: Runs the all-reduce while no servers are selected. It must remain usable after
            `close`.
    """

    def __init__(
        self,
        exchange: ServerExchange,
        interrupted: Callable[[], bool],
        ring: Transport | None = None,
    ) -> None:
        self._fallback = ring or TcpTransport()
        self._exchange = exchange
        self._interrupted = interrupted
        self._peers: _RingPeers | None = None
        # The next step's assignment of slots to workers, or empty if it is unknown. It is taken
        # from the control messages on the current links, so it is the same on all workers.
        self._owners: tuple[Range, ...] = ()
        # Whether the next all-reduce starts by agreeing on the servers. The control messages also
        # determine this.
        self._must_agree = False

    @property
    def needs_complete_slots(self) -> bool:
        """Whether this ring's next all-reduce has to wait for all of this worker's slots."""
        return self._fallback.needs_complete_slots and not self._may_use_servers

    @property
    def _may_use_servers(self) -> bool:
        return self._must_agree or self._exchange.has_selected_servers

    def reduce(self, work: Reduction) -> tuple[StepDecision, int]:
        """All-reduce one step, and return the step's decision and the new rolling hash.

        This wraps `work.control`, so that the control message reports changed server connections.
        """
        self._bind_to_ring(work)
        requests = functools.partial(self._flag_changed_servers, work.control.requests)
        work.control = work.control._replace(requests=requests)

        summed_on_servers = False
        try:
            if self._may_use_servers:
                summed_on_servers = self._reduce_gradients(work)
        except BaseException:
            self._exchange.cancel()
            raise

        if summed_on_servers:
            decision, chain = self._conclude_server_step(work)
        else:
            decision, chain = self._fallback.reduce(work)
        self._update_agreement(decision)
        return decision, chain

    def _bind_to_ring(self, work: Reduction) -> None:
        """Adopt this step's position in the ring, and start over if the ring was rebuilt."""
        # A rebuilt ring has new `Link` objects, and its workers have not agreed on anything yet.
        if self._peers is None or self._peers.previous is not work.previous:
            self._peers = _RingPeers(work.previous, work.following, work.route.size)
            self._owners = ()
            self._must_agree = False
            self._exchange.use(
                self._peers, LinkMonitor(work.previous, work.following, self._interrupted)
            )
        self._peers.rank = work.route.position

    def _conclude_server_step(self, work: Reduction) -> tuple[StepDecision, int]:
        """Hash the servers' sums, and exchange the trailer and the control message."""
        # An idle shared memory transport could keep a dead worker's buffers mapped. It maps
        # the buffers again when it is next used.
        self._fallback.close()
        digest = xxhash.xxh3_64(work.chain.to_bytes(8, "little"))
        digest.update(work.result[: work.shape.gradient_bytes].data)
        # This transport keeps no checksums of the partial sums that it has sent and received.
        return work.conclude(digest, sent=b"", received=b"")

    def _flag_changed_servers(self, requests: Callable[[], StepRequests]) -> StepRequests:
        """Return this worker's requests, with a flag if its server connections have changed."""
        if self._exchange.is_outdated:
            return replace(requests(), servers_changed=True)
        return requests()

    def _update_agreement(self, decision: StepDecision) -> None:
        """Determine whether the next step needs a new agreement on the servers."""
        # A step that is not committed may be repeated with other owners than those in the control
        # message.
        keeps_owners = decision.commits and decision.owners == self._owners
        roles_change = self._exchange.has_available_servers and not keeps_owners
        self._must_agree = decision.servers_changed or roles_change
        self._owners = decision.owners if decision.commits else ()

    def close(self) -> None:
        """Close the connections to the servers."""
        self._exchange.close()
        self._fallback.close()

    @np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are reduced like others.
    def _reduce_gradients(self, work: Reduction) -> bool:
        """Write the sum of the gradients to the result, or return False if too few servers remain.

        `agree` and `confirm` are collectives, so all workers take the same branches. For example,
        if server S fails only for worker A, `confirm` returns False on every worker. `agree` then
        selects servers without S and returns {S}, so all workers transfer the chunks of S again.
        """
        exchange = self._exchange
        work.assemble()
        slots = range(work.route.slots_before, work.route.slots_before + work.route.local_slots)
        if self._must_agree:
            exchange.agree(slots)
        if not exchange.has_selected_servers:
            return False

        assert exchange.slots == slots
        missing = exchange.split(work.shape)
        failed_for_any_worker = frozenset[str]()
        while missing and exchange.has_selected_servers:
            transfer = exchange.start(missing, work.blocks, work.result)
            _upload(work, transfer)
            _download(work, transfer)
            if exchange.confirm(transfer.failed):
                return True
            # `agree` excludes a server only once, so earlier failures must be passed again.
            known_failures = failed_for_any_worker | transfer.failed
            failed_for_any_worker = exchange.agree(slots, known_failures)
            missing = transfer.chunks_of(failed_for_any_worker)
        return not missing


def _upload(work: Reduction, transfer: ServerTransfer) -> None:
    """Add this worker's gradients to its node's terms, and upload or forward the sums."""
    role = transfer.role
    for number, chunk in enumerate(transfer.chunks):
        terms = [(slots, np.empty(chunk.nbytes, np.uint8)) for slots in role.incoming]
        for _, values in terms:
            assert work.previous is not None
            _receive(work.previous, (Kind.REDUCE, work.step, number), values)
        terms += [
            (item.slots, item.buffer[chunk.start : chunk.end])
            for item in work.gradients.complete_sums()
        ]
        transfer.upload(chunk, [_sum(work, chunk, terms, slots) for slots in role.uploads])
        for slots in role.outgoing:
            assert work.following is not None
            partial_sum = _sum(work, chunk, terms, slots)
            work.following.send(Kind.REDUCE, work.step, number, slots.stop, partial_sum.data)


def _sum(
    work: Reduction, chunk: BufferChunk, terms: Sequence[tuple[range, Buffer]], slots: range
) -> Buffer:
    """Add those terms that lie within `slots`. A single term is returned without a copy."""

    def add_terms(left: Buffer, right: Buffer, _target: object) -> Buffer:
        return add(chunk.dtype, left, right, np.empty_like(left))

    selected = [(term_slots, values) for term_slots, values in terms if term_slots.start in slots]
    return work.blocks.sum(selected, add_terms)


def _download(work: Reduction, transfer: ServerTransfer) -> None:
    """Receive the sums from the servers or the previous worker.

    An empty frame stands for a sum that a failed server has not delivered.
    """
    if transfer.role.downloads and not transfer.role.forwards:
        # Waiting for the last chunks first wakes the thread only once for each server.
        for chunk in reversed(transfer.chunks):
            transfer.wait(chunk)
        return

    for number, chunk in enumerate(transfer.chunks):
        values = work.result[chunk.start : chunk.end]
        if transfer.role.downloads:
            has_arrived = transfer.wait(chunk)
        else:
            assert work.previous is not None
            has_arrived = _receive(work.previous, (Kind.FINAL, work.step, number), values)
        if transfer.role.forwards:
            assert work.following is not None
            payload = values.data if has_arrived else b""
            work.following.send(Kind.FINAL, work.step, number, work.slots, payload)


def _receive(link: Link, expected: tuple[Kind, int, int], into: Buffer) -> bool:
    """Receive the frame with the expected kind, step and chunk. Return False if it is empty."""
    header = link.receive_header()
    sizes = [into.nbytes]
    if header.kind is Kind.FINAL:
        sizes.append(0)
    if (header.kind, header.step, header.piece) != expected or header.length not in sizes:
        raise LinkBroken(
            "previous",
            f"protocol error: received {header}, expected {expected} with {into.nbytes} bytes",
        )
    if header.length:
        link.receive_into(into.data)
    return bool(header.length)
