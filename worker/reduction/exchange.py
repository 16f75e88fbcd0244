"""Agrees with the other workers on the reduction servers to use, and transfers chunks through them.

A reduction server receives a part of every worker's gradients, and returns the sum. Each worker
makes these calls for one all-reduce:

    exchange.agree(slots)                               # If any worker needs a new agreement.
    transfer = exchange.start(chunks, blocks, result)   # If `exchange.has_selected_servers`.
    transfer.upload(chunk, terms)                       # For each chunk, in order.
    transfer.wait(chunk)
    if not exchange.confirm(transfer.failed):
        failed = exchange.agree(slots, transfer.failed)

The caller then adds `transfer.chunks_of(failed)` again, through the remaining servers or without
any.

A *slot* is the index of a micro-batch in a step, and a *chunk* is a byte range of the gradient
buffer. A *block* is a group of consecutive slots that are added first. A *term* is the summed
gradient of consecutive slots, which a worker uploads as one operand. A worker's *offer* lists its
slots and its connections to servers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from reknit import telemetry
from reknit._utils.large_buffers import Buffer
from reknit.config.child_process_env import WorkerContext
from reknit.events import ReductionSelected
from reknit.network.reduction.block_sum import Blocks

from . import plan
from .flat_layout import BufferChunk, Shape
from .link_monitor import LinkMonitor
from .plan import ServerChoice, WorkerOffer
from .pool import ServerConnection, ServerPool
from .transfer import OfferAgreement, PeerCollectives, ServerTransfer, WorkerGroup


class ServerExchange:
    """One worker's side of the all-reduces through reduction servers.

    :meth:`use` must be called first, and again for each new group of workers. The module's
    docstring shows the calls of one all-reduce. An *agreement* gathers the offers of all workers,
    from which each of them selects the same servers. It holds until a connection or the
    assignment of slots changes.

    Args:
        context: The worker's configuration.
        pool: The connections to the servers. :meth:`close` closes it.
        report: Publishes a new selection of servers. Only rank 0 calls it.
    """

    def __init__(
        self, context: WorkerContext, pool: ServerPool, report: Callable[[ReductionSelected], None]
    ) -> None:
        self._context = context
        self._pool = pool
        self._report = report
        self._current_group: WorkerGroup | None = None  # Set by `use`.
        # Both are set by `agree`, and reset by `use`.
        self._current_agreement: OfferAgreement | None = None
        self._selected: tuple[str, ...] = ()
        # Whether an agreement is due regardless of the connections.
        self._needs_agreement = False
        # The selected and the available servers in the latest report.
        self._reported_servers: tuple[frozenset[str], frozenset[str]] | None = None
        # Whether a server may still write to a result, so that `cancel` must disconnect. This holds
        # from `start` until the next `agree`, `confirm` or `cancel`.
        self._in_flight = False

    def use(self, peers: PeerCollectives, monitor: LinkMonitor) -> None:
        """Start over with a new group of workers.

        `monitor` ends all waits for servers if that group breaks.
        """
        if self._current_group is not None:
            self._current_group.monitor.close()
        self._current_group = WorkerGroup(peers, monitor)
        self._pool.set_wake_callback(monitor.wake)
        # The new group must agree again, unless there were no servers to agree on.
        if self.has_available_servers:
            self._needs_agreement = True
        self._selected = ()
        self._current_agreement = None

    @property
    def _group(self) -> WorkerGroup:
        assert self._current_group is not None
        return self._current_group

    @property
    def _agreement(self) -> OfferAgreement:
        assert self._current_agreement is not None
        return self._current_agreement

    @property
    def _agreed_connections(self) -> Mapping[str, ServerConnection]:
        return {} if self._current_agreement is None else self._current_agreement.connections

    @property
    def has_selected_servers(self) -> bool:
        """Whether servers add the chunks. Otherwise the workers add them."""
        return bool(self._selected)

    @property
    def slots(self) -> range:
        """This worker's slots at the latest agreement."""
        return self._agreement.slots

    @property
    def is_outdated(self) -> bool:
        """Whether an agreement is due, for example because this worker's connections changed.

        The value may differ between workers. If it is true on any worker, all must call `agree`.
        """
        if self._needs_agreement:
            return True
        return self._pool.usable() != self._agreed_connections or bool(self._pool.draining())

    @property
    def has_available_servers(self) -> bool:
        """Whether any server was available at the latest agreement.

        The answer is the same on all workers.
        """
        return bool(self._agreed_connections)

    def agree(self, slots: range, failed: Collection[str] = ()) -> frozenset[str]:
        """Select the servers on all workers, and return the servers that failed for any of them.

        Args:
            slots: The slots that this worker owns.
            failed: The servers that have failed for this worker. They are not used before the next
                agreement.
        """
        draining = self._pool.draining()
        connections = self._pool.usable()
        servers = {name: connection.id for name, connection in connections.items()}
        offer = WorkerOffer(
            node=self._context.node,
            first=slots.start,
            end=slots.stop,
            servers=servers,
            failed=frozenset(failed),
        )
        offers = self._group.peers.all_gather(offer, WorkerOffer)

        # The all-gather proves that no worker is still receiving sums, so closing a connection can
        # no longer abort a round.
        self._in_flight = False
        failed_anywhere = plan.failed_servers(offers)
        self._pool.disconnect(failed_anywhere)
        for connection in draining:
            connection.close()

        common = {name: connections[name] for name in plan.common_servers(offers)}
        self._current_agreement = OfferAgreement(self._group, slots, offers, common)
        self._needs_agreement = False
        choice = plan.choose(offers)
        self._selected = choice.servers
        self._publish(choice, frozenset(common))
        return failed_anywhere

    def confirm(self, failed: Collection[str]) -> bool:
        """Return whether no server has failed for any worker, and the agreement is still valid.

        All workers call this together. If it returns True, they can omit `agree`, whose messages
        are much larger.
        """
        is_unchanged = self._group.peers.is_true_on_all(not failed and not self.is_outdated)
        # Even after a failure, nothing is left to cancel: the caller has waited for each sum until
        # it arrived or its connection closed.
        self._in_flight = False
        return is_unchanged

    def split(self, shape: Shape) -> list[BufferChunk]:
        """Return the chunks of a buffer's gradient sections. A server must be selected."""
        size = plan.chunk_size(shape.gradient_bytes, len(self._selected))
        return [chunk for chunk in shape.chunks(size) if chunk.end <= shape.gradient_bytes]

    def start(
        self, chunks: Sequence[BufferChunk], blocks: Blocks, result: Buffer
    ) -> ServerTransfer:
        """Start to add chunks of a buffer through the agreed servers.

        All workers must pass the same chunks.
        """
        self._in_flight = True
        return self._agreement.start_transfer(chunks, self._selected, blocks, result)

    def cancel(self) -> None:
        """Abort all transfers. When this returns, none of them writes to its result any more."""
        if self._in_flight:
            self._in_flight = False
            self._pool.disconnect()

    def close(self) -> None:
        """Close all connections."""
        self._pool.close()
        if self._current_group is not None:
            self._current_group.monitor.close()

    def _publish(self, choice: ServerChoice, available: frozenset[str]) -> None:
        """Report the choice from rank 0, if the selected or available servers have changed."""
        previous = self._reported_servers
        self._reported_servers = (frozenset(choice.servers), available)
        if previous == self._reported_servers or self._group.peers.rank != 0:
            return

        self._report(
            ReductionSelected(run=self._context.run, servers=choice.servers, reason=choice.reason)
        )
        attributes = {"servers": ",".join(choice.servers), "reason": choice.reason}
        telemetry.Root("reduction.selected", attributes=attributes).end()
