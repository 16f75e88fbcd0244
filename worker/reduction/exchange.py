"""Agrees with the other workers on the reduction servers to use, and transfers chunks through them.

A reduction server receives a part of every worker's gradients, and returns the sum. Each worker
makes these calls for one all-reduce:

    exchange.agree(slots, workload)                     # If any worker needs a new agreement.
    transfer = exchange.start(chunks, blocks, result)   # If `exchange.shares` is not empty.
    transfer.upload(chunk, terms)                       # For each chunk, in order.
    transfer.wait(chunk)
    if not exchange.confirm(transfer.failed, workload):
        failed = exchange.agree(slots, workload, transfer.failed)

The caller then adds `transfer.chunks_of(failed)` again, through the remaining servers or without
any.

A *slot* is the index of a micro-batch in a step, and a *chunk* is a byte range of the gradient
buffer. A *block* is a group of consecutive slots that are added first. A *term* is the summed
gradient of consecutive slots, which a worker uploads as one operand. A worker's *offer* lists its
slots, its connections to servers and its bandwidth measurements.

With `--reduction auto`, the workers use servers only if that is predicted to be faster. With
`--reduction servers`, they use every working server.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import numpy as np

from reknit import telemetry
from reknit._utils.large_buffers import Buffer, anonymous
from reknit.config.child_process_env import WorkerContext
from reknit.events import ReductionSelected
from reknit.network.reduction.block_sum import Blocks

from . import bandwidth_probe, plan
from .flat_layout import BufferChunk, Section, Shape
from .link_monitor import LinkMonitor
from .plan import (
    ConnectionInfo,
    ProbeResult,
    ReductionWorkload,
    ServerChoice,
    WorkerOffer,
)
from .pool import ServerConnection, ServerPool
from .transfer import OfferAgreement, PeerCollectives, ServerTransfer, WorkerGroup


class _Bandwidths:
    """Measures the bandwidth of the workers' links and of each server, and caches the results.

    A probe is collective. After `merge`, all workers have the same results, so they omit the same
    probes.
    """

    def __init__(self) -> None:
        self._results = plan.ProbeResults(links=None, servers={})

    @property
    def servers(self) -> Mapping[str, ProbeResult]:
        """The result for each server that has been measured."""
        return self._results.servers

    def encode(self) -> dict[str, ProbeResult]:
        """Return the results for `WorkerOffer.measured`."""
        return self._results.encode()

    def merge(self, offers: Sequence[WorkerOffer]) -> None:
        """Adopt the results of all workers that are still valid."""
        self._results = plan.ProbeResults.decode(plan.merge_measurements(offers))

    def measure_links(self, peers: PeerCollectives, offers: Sequence[WorkerOffer]) -> float:
        """Return the bytes per second of the slowest link between the workers."""

        def probe(size: int) -> bool:
            peers.rotate(size)
            return True

        if self._results.links is None:
            rate = bandwidth_probe.measure(probe, peers.all_gather)
            assert rate is not None  # A broken link raises an exception instead.
            self._results.links = ProbeResult(rate, plan.count_nodes(offers), host="")
        return self._results.links.rate

    def measure_server(
        self, name: str, peers: PeerCollectives, agreement: OfferAgreement
    ) -> float | None:
        """Return the bytes per second of a server, or None if its probe fails."""
        servers = self._results.servers
        if name in servers:
            return servers[name].rate

        # An anonymous mapping returns its memory to the OS, which a ring worker's heap does not.
        # All probe sizes reuse it, so that fewer page faults distort the measurement.
        zeros = np.frombuffer(anonymous(max(bandwidth_probe.PROBE_BYTES)), np.uint8)
        probe = functools.partial(self._probe_server, agreement, name, zeros)
        rate = bandwidth_probe.measure(probe, peers.all_gather)
        if rate is None:
            return None
        # The server receives the data of all nodes.
        offers = agreement.offers
        nodes = plan.count_nodes(offers)
        servers[name] = ProbeResult(nodes * rate, nodes, offers[0].servers[name].host)
        return servers[name].rate

    def _probe_server(
        self, agreement: OfferAgreement, server: str, zeros: Buffer, size: int
    ) -> bool:
        """Add the first `size` bytes of `zeros` through a server.

        The sums overwrite the uploaded buffer, which is safe because both contain only zeros.
        """
        shape = Shape((Section("f4", 0, size),))
        chunks = shape.chunks(plan.chunk_size(size, [None]))
        roles = plan.probe_roles(agreement.offers)
        transfer = agreement.start_transfer(
            chunks,
            {server: 1.0},
            roles,
            block_size=1,
            result=zeros,
            measured=self.servers,
            probe=True,
        )
        for chunk in chunks:
            transfer.upload(chunk, [zeros[chunk.start : chunk.end] for _ in transfer.role.uploads])
        if not transfer.role.downloads:
            return True
        return all(transfer.wait(chunk) for chunk in chunks)


class ServerExchange:
    """One worker's side of the all-reduces through reduction servers.

    :meth:`use` must be called first, and again for each new group of workers. The module's
    docstring shows the calls of one all-reduce. An *agreement* gathers the offers of all workers,
    from which each of them computes the same ``shares``. It holds until a connection or the
    workload changes.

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
        self._is_auto_mode = context.reduction == "auto"
        self._current_group: WorkerGroup | None = None  # Set by `use`.
        # Both are set by `agree`, and reset by `use`.
        self._current_agreement: OfferAgreement | None = None
        self._shares: Mapping[str, float] = {}
        # Whether an agreement is due regardless of the connections. If the user requires servers,
        # the workers agree even without any connection, which reports why no server is used.
        self._needs_agreement = not self._is_auto_mode
        self._bandwidths = _Bandwidths()
        # The selected and the available servers in the latest report.
        self._reported_servers: tuple[frozenset[str], frozenset[str]] | None = None
        # Whether a server may still write to a result, so that `cancel` must disconnect. This holds
        # during server probes, and from `start` until the next `agree`, `confirm` or `cancel`.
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
        self._shares = {}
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
    def shares(self) -> Mapping[str, float]:
        """The fraction of the chunks that each selected server adds."""
        return self._shares

    @property
    def has_selected_servers(self) -> bool:
        """Whether servers add the chunks. Otherwise the workers add them."""
        return bool(self._shares)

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

    def agree(
        self, slots: range, workload: ReductionWorkload, failed: Collection[str] = ()
    ) -> frozenset[str]:
        """Update `shares` on all workers, and return the servers that failed for any of them.

        Args:
            slots: The slots that this worker owns.
            workload: The all-reduce to plan for.
            failed: The servers that have failed for this worker. They are not used before the next
                agreement.
        """
        context = self._context
        draining = self._pool.draining()
        connections = self._pool.usable()
        servers = {
            name: ConnectionInfo(connection.id, connection.host)
            for name, connection in connections.items()
        }
        offer = WorkerOffer(
            node=context.node,
            host=context.host,
            first=slots.start,
            end=slots.stop,
            servers=servers,
            measured=self._bandwidths.encode(),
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
        agreement = OfferAgreement(self._group, slots, workload, offers, common)
        self._shares = {}  # No server remains selected if a probe raises an exception.
        self._current_agreement = agreement
        self._needs_agreement = False
        self._bandwidths.merge(offers)
        choice = self._probe_and_choose(agreement)
        self._shares = choice.shares
        self._publish(choice, frozenset(common))
        return failed_anywhere

    def confirm(self, failed: Collection[str], workload: ReductionWorkload) -> bool:
        """Return whether no server has failed for any worker, and the agreement is still valid.

        All workers call this together. If it returns True, they can omit `agree`, whose messages
        are much larger.
        """
        is_unchanged = self._group.peers.is_true_on_all(not failed and not self.is_outdated)
        # Even after a failure, nothing is left to cancel: the caller has waited for each sum until
        # it arrived or its connection closed.
        self._in_flight = False
        return is_unchanged and workload == self._agreement.workload

    def split(self, shape: Shape) -> list[BufferChunk]:
        """Return the chunks of a buffer's gradient sections. `shares` must not be empty."""
        rates = [self._bandwidths.servers[server].rate for server in self.shares]
        size = plan.chunk_size(shape.gradient_bytes, rates)
        return [chunk for chunk in shape.chunks(size) if chunk.end <= shape.gradient_bytes]

    def start(
        self, chunks: Sequence[BufferChunk], blocks: Blocks, result: Buffer
    ) -> ServerTransfer:
        """Start to add chunks of a buffer through the agreed servers.

        All workers must pass the same chunks.
        """
        agreement = self._agreement
        roles = plan.roles(agreement.offers, blocks, in_ring=agreement.workload.in_ring)
        self._in_flight = True
        return agreement.start_transfer(
            chunks, self._shares, roles, blocks.size, result, measured=self._bandwidths.servers
        )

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

    # ----------------------------------------------------------------------------------- The choice

    def _probe_and_choose(self, agreement: OfferAgreement) -> ServerChoice:
        """Choose among the common servers. This is collective, because it may probe them."""
        offers = agreement.offers
        peers = self._group.peers
        candidates = plan.candidates(
            offers, list(agreement.connections), automatic=self._is_auto_mode
        )
        if candidates.obstacle is not None:
            return ServerChoice({}, candidates.obstacle)

        if not self._is_auto_mode:
            return plan.choose_all(offers, self._measure_servers(candidates.servers, agreement))
        link_rate = self._bandwidths.measure_links(peers, offers)
        rates = self._measure_servers(candidates.servers, agreement)
        return plan.choose(offers, agreement.workload, rates, link_rate=link_rate)

    def _measure_servers(
        self, names: Iterable[str], agreement: OfferAgreement
    ) -> dict[str, float | None]:
        """Return each server's bytes per second, or None if its probe fails. This is collective."""
        peers = self._group.peers
        self._in_flight = True  # After an exception, `cancel` must abort the probe.
        rates = {name: self._bandwidths.measure_server(name, peers, agreement) for name in names}
        self._in_flight = False
        return rates

    def _publish(self, choice: ServerChoice, available: frozenset[str]) -> None:
        """Report the choice from rank 0, if the selected or available servers have changed."""
        previous = self._reported_servers
        self._reported_servers = (frozenset(choice.shares), available)
        if previous == self._reported_servers or self._group.peers.rank != 0:
            return

        bandwidth = {
            name: self._bandwidths.servers[name].rate
            for name in sorted(available)
            if name in self._bandwidths.servers
        }
        self._report(
            ReductionSelected(
                run=self._context.run,
                shares=dict(choice.shares),
                bandwidth=bandwidth,
                reason=choice.reason,
            )
        )
        attributes = {"servers": ",".join(choice.shares), "reason": choice.reason}
        telemetry.Root("reduction.selected", attributes=attributes).end()
