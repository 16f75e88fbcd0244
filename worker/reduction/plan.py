"""Decides whether the workers use reduction servers, and what each worker and server does.

A reduction server receives some chunks (byte ranges) of every worker's gradients, and returns their
sums. The workers all-gather one `WorkerOffer` each, and then plan in three stages:

1. `candidates` selects the servers whose bandwidth the workers measure.
2. `choose` divides the chunks in proportion to that bandwidth, so servers with 3 GB/s and 1 GB/s
   get 75% and 25%. It selects no server unless that is predicted to speed up the all-reduce.
   With `--reduction servers`, `choose_all` omits that prediction.
3. `assign` maps each chunk to a server, and `roles` determines which workers upload and download.

All functions are pure, so all workers derive the same plan from the same offers. A *slot* is the
index of a micro-batch in a step.

For bitwise identical results, slots are added in a *canonical order*: first within fixed *blocks*,
and then across them. With blocks of 2 slots, the sum is `(g0 + g1) + (g2 + g3)`. A *term* is a
subexpression of that sum, such as `g2 + g3`, but not `g1 + g2`. See `block_sum`.
"""

from __future__ import annotations

import collections
import dataclasses
import heapq
import itertools
from collections.abc import Collection, Mapping, Sequence

import msgspec

from reknit._utils.formatting import format_bandwidth, format_count
from reknit.network.reduction.block_sum import Blocks

# The key in `WorkerOffer.measured` for the slowest link between the workers. It is part of the wire
# format.
_LINKS = ""
# The seconds per worker that the additional control messages cost in each all-reduce through
# servers.
_LATENCY = 0.001
# A smaller predicted gain is within the error of the measurements.
_MIN_SPEEDUP = 1.1
# The first sum returns only after the first chunk was uploaded, so a share needs many chunks.
_CHUNKS_PER_SERVER = 32
# Smaller chunks cost too much CPU time.
_MIN_CHUNK = 64 << 10
_MAX_CHUNK = 256 << 10
# The longest time for which a chunk should occupy the link of the fastest server.
_CHUNK_SECONDS = 0.002
# Replaces `_MIN_CHUNK` on a slow link, whose few chunks per second cost little CPU time.
_MIN_SLOW_CHUNK = 16 << 10
# One chunk is uploaded while the sum of the previous one returns.
_MIN_WINDOW = 2
# The window in chunks while the bandwidth is unknown. See `window`.
_PROBE_WINDOW = 4
# A window holds this many seconds of data, which covers several round trips in a data center.
_WINDOW_SECONDS = 0.01


class ConnectionInfo(msgspec.Struct, frozen=True, array_like=True):
    """A worker's open connection to a server."""

    id: int  # The ID that the server has assigned to the connection.
    host: str  # The server's address without its port.


class ProbeResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a bandwidth probe."""

    # Bytes per second in each direction.
    rate: float
    # The number of nodes that sent data. With more nodes, a fast server may reach a higher rate.
    nodes: int
    # The machine of the server, or empty for the links between the workers.
    host: str


@dataclasses.dataclass(slots=True)
class ProbeResults:
    """The probe results that a worker has, which it sends as `WorkerOffer.measured`."""

    links: ProbeResult | None  # The slowest link between the workers, if it was measured.
    servers: dict[str, ProbeResult]

    @classmethod
    def decode(cls, measured: Mapping[str, ProbeResult]) -> ProbeResults:
        """Convert from the wire format."""
        servers = dict(measured)
        links = servers.pop(_LINKS, None)
        return cls(links, servers)

    def encode(self) -> dict[str, ProbeResult]:
        """Convert to the wire format."""
        if self.links is None:
            return self.servers
        return {_LINKS: self.links, **self.servers}


class WorkerOffer(msgspec.Struct, frozen=True, array_like=True):
    """The information that each worker shares before the workers plan an all-reduce."""

    node: str
    host: str
    # The worker owns the slots from `first` up to but excluding `end`.
    first: int
    end: int
    servers: dict[str, ConnectionInfo] = {}
    measured: dict[str, ProbeResult] = {}
    # The servers that have failed to deliver a sum in this all-reduce.
    failed: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class ReductionWorkload:
    """The properties of an all-reduce that determine how long it takes."""

    gradient_bytes: int
    block_size: int  # Slots per block.
    # The workers are connected in a ring, so those on one node can pass on terms and sums.
    in_ring: bool


@dataclasses.dataclass(frozen=True, slots=True)
class TransferRole:
    """The part of one worker in an all-reduce through servers.

    Each range is a term: the sum of these slots.
    """

    # The terms that this worker sends to the servers.
    uploads: tuple[range, ...] = ()
    # The partial sums that it receives from the previous worker on its node.
    incoming: tuple[range, ...] = ()
    # The partial sums that it sends to the next worker on its node.
    outgoing: tuple[range, ...] = ()
    # Whether the sums come from the servers, and not from the previous worker.
    downloads: bool = False
    # Whether the next worker receives the sums from this one.
    forwards: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class ServerChoice:
    """The servers that the workers use, and the reason for that."""

    # Each server's fraction of the chunks. Empty if the workers add all chunks themselves.
    shares: Mapping[str, float]
    reason: str


_NO_WORKING_SERVER = ServerChoice({}, "no reduction server has completed its bandwidth probe")


@dataclasses.dataclass(frozen=True, slots=True)
class Candidates:
    """The servers whose bandwidth is worth measuring."""

    servers: Sequence[str] = ()
    obstacle: str | None = None  # The reason, if `servers` is empty.


def roles(offers: Sequence[WorkerOffer], blocks: Blocks, *, in_ring: bool) -> list[TransferRole]:
    """Return the role of each worker, given the offers in the order of their adjacent slot ranges.

    Consecutive workers on one node combine their slots into as few terms as the canonical order
    allows. Each term is uploaded by the owner of its last slot. The first of these workers
    downloads the sums for all of them.
    """
    if in_ring:
        groups = [list(group) for _, group in itertools.groupby(offers, lambda offer: offer.node)]
    else:
        groups = [[offer] for offer in offers]
    return [role for group in groups for role in _roles_on_node(group, blocks)]


def _roles_on_node(offers: Sequence[WorkerOffer], blocks: Blocks) -> list[TransferRole]:
    """Return the roles of consecutive workers on one node.

    For example, two workers own the slots 0-1 and 2-3, which form one term. The first worker sends
    the sum of 0-1 to the second, which adds its slots and uploads the term. The first downloads the
    result, and forwards it to the second.
    """
    terms = blocks.split(range(offers[0].first, offers[-1].end))

    def unfinished_at(slot: int) -> tuple[range, ...]:
        """Return the partial sums of the term that contains both `slot` and the slot before it."""
        for term in terms:
            if term.start < slot < term.stop:
                return blocks.split(range(term.start, slot))
        return ()

    def finished_by(offer: WorkerOffer) -> tuple[range, ...]:
        return tuple(term for term in terms if offer.first < term.stop <= offer.end)

    return [
        TransferRole(
            uploads=finished_by(offer),
            incoming=unfinished_at(offer.first),
            outgoing=unfinished_at(offer.end),
            downloads=number == 0,
            forwards=number < len(offers) - 1,
        )
        for number, offer in enumerate(offers)
    ]


def probe_roles(offers: Sequence[WorkerOffer]) -> list[TransferRole]:
    """Return the roles in a bandwidth probe, in which one worker per node transfers one term."""
    nodes: set[str] = set()
    assigned = []
    for offer in offers:
        if offer.node in nodes:
            assigned.append(TransferRole())
        else:
            term = range(len(nodes), len(nodes) + 1)
            assigned.append(TransferRole(uploads=(term,), downloads=True))
            nodes.add(offer.node)
    return assigned


def failed_servers(offers: Sequence[WorkerOffer]) -> frozenset[str]:
    """Return the servers that have failed for any worker."""
    return frozenset(server for offer in offers for server in offer.failed)


def common_servers(offers: Sequence[WorkerOffer]) -> list[str]:
    """Return the sorted names of the working servers that all workers are connected to."""
    common = set(offers[0].servers)
    for offer in offers:
        common.intersection_update(offer.servers)
    return sorted(common - failed_servers(offers))


def merge_measurements(offers: Sequence[WorkerOffer]) -> dict[str, ProbeResult]:
    """Return the measurements of all workers that are still valid.

    A measurement expires when the job grows or when the server moves to another host.
    """
    nodes = count_nodes(offers)
    servers = offers[0].servers
    merged = {}
    for offer in reversed(offers):  # The first worker's measurement takes precedence.
        for name, measurement in offer.measured.items():
            has_moved = name in servers and servers[name].host != measurement.host
            if measurement.nodes >= nodes and not has_moved:
                merged[name] = measurement
    return merged


def count_nodes(offers: Sequence[WorkerOffer]) -> int:
    """Return the number of different nodes."""
    return len({offer.node for offer in offers})


def candidates(
    offers: Sequence[WorkerOffer], servers: Sequence[str], *, automatic: bool
) -> Candidates:
    """Select the servers that could speed up the all-reduce.

    With `automatic` (`--reduction auto`), servers that add no network bandwidth are excluded.
    """
    if not servers:
        return Candidates(obstacle="no reduction server is connected to all workers")
    if len(offers) == 1:
        return Candidates(obstacle="a single worker exchanges no gradients")
    if not automatic:
        return Candidates(list(servers))
    if count_nodes(offers) == 1:
        return Candidates(
            obstacle="all workers are on one node, so their gradients do not cross the network"
        )

    hosts = {offer.host for offer in offers}
    separate = [name for name in servers if offers[0].servers[name].host not in hosts]
    if separate:
        return Candidates(separate)
    return Candidates(
        obstacle="the reduction servers run on the workers' machines, so they add no bandwidth"
    )


def choose_all(offers: Sequence[WorkerOffer], rates: Mapping[str, float | None]) -> ServerChoice:
    """Divide the chunks among all working servers, because the user has required servers."""
    shares, _ = _divide_by_bandwidth(offers, rates)
    if not shares:
        return _NO_WORKING_SERVER
    return ServerChoice(shares, "--reduction servers was given")


def _divide_by_bandwidth(
    offers: Sequence[WorkerOffer], rates: Mapping[str, float | None]
) -> tuple[dict[str, float], float]:
    """Return the share of each working server, and their total bandwidth."""
    working = {name: rate for name, rate in rates.items() if rate is not None}
    hosts = {name: offers[0].servers[name].host for name in working}
    # The servers are measured one at a time, but those on one machine share its network interface.
    neighbors = collections.Counter(hosts.values())
    weights = {name: working[name] / neighbors[host] for name, host in hosts.items()}
    total = sum(weights.values())
    shares = {name: weight / total for name, weight in weights.items()}
    return shares, total


def choose(
    offers: Sequence[WorkerOffer],
    workload: ReductionWorkload,
    rates: Mapping[str, float | None],
    *,
    link_rate: float,
) -> ServerChoice:
    """Divide the chunks among the servers, if that is predicted to be faster than using none.

    Args:
        rates: The bandwidth of each candidate in bytes per second, or None if its probe has failed.
        link_rate: The bandwidth between the workers.
    """
    shares, total = _divide_by_bandwidth(offers, rates)
    if not shares:
        return _NO_WORKING_SERVER

    with_servers = _seconds_with_servers(offers, workload, link_rate, total)
    without = workload.gradient_bytes * _load_without_servers(offers, workload) / link_rate
    reason = (
        f"an all-reduce is predicted to take {1e3 * with_servers:.0f} ms with "
        f"{format_count(len(shares), 'server')} ({format_bandwidth(total)} in total) and "
        f"{1e3 * without:.0f} ms without ({format_bandwidth(link_rate)} per node)"
    )
    if with_servers * _MIN_SPEEDUP < without:
        return ServerChoice(shares, reason)
    return ServerChoice({}, reason)


def _seconds_with_servers(
    offers: Sequence[WorkerOffer], workload: ReductionWorkload, node_rate: float, server_rate: float
) -> float:
    """Predict an all-reduce's duration, which either the busiest node or the servers limit."""
    uploads = collections.Counter[str]()
    downloads = collections.Counter[str]()
    blocks = Blocks(workload.block_size, max(offer.end for offer in offers))
    for offer, role in zip(offers, roles(offers, blocks, in_ring=workload.in_ring), strict=True):
        uploads[offer.node] += len(role.uploads)
        if role.downloads:
            downloads[offer.node] += 1

    busiest_node = max(*uploads.values(), *downloads.values())
    all_nodes = max(uploads.total(), downloads.total())
    seconds_per_byte = max(busiest_node / node_rate, all_nodes / server_rate)
    return workload.gradient_bytes * seconds_per_byte + _LATENCY * len(offers)


def _load_without_servers(offers: Sequence[WorkerOffer], workload: ReductionWorkload) -> float:
    """Return the busiest node's traffic without servers, as a multiple of the gradients' size."""
    size = len(offers)
    if workload.in_ring:
        # A link carries the partial sums and then the result. With two workers, one link carries
        # only the former, and the second link only the latter.
        return 1 if size == 2 else 2
    # Each of a node's ranks sends 1 / size of its gradients to each rank on another node.
    ranks_per_node = collections.Counter(offer.node for offer in offers).values()
    all_to_all = max(ranks * (size - ranks) / size for ranks in ranks_per_node)
    return all_to_all + (size - 1) / size  # The all-gather follows.


# --- Transferring chunks to the selected servers ---


def chunk_size(gradient_bytes: int, rates: Collection[float | None]) -> int:
    """Return the size of a chunk in bytes. It is a power of two.

    For example, 4 MiB for one server at 1 GB/s are divided into 32 chunks of 128 KiB. At 10 MB/s,
    only 20 kB pass in `_CHUNK_SECONDS`, which is rounded down to 16 KiB.

    Args:
        rates: The bandwidth of each server in bytes per second, or None if it is unknown. On a
            slow link, even the smallest `window` of large chunks would fill the queues of the
            network.
    """
    wanted = max(gradient_bytes // (_CHUNKS_PER_SERVER * len(rates)), _MIN_CHUNK)
    known = [rate for rate in rates if rate is not None]
    limit: float = _MAX_CHUNK
    if len(known) == len(rates):
        limit = max(_CHUNK_SECONDS * max(known), _MIN_SLOW_CHUNK)
    size = int(min(wanted, limit, _MAX_CHUNK))
    return 1 << (size.bit_length() - 1)


def window(chunk_bytes: int, measured: ProbeResult | None) -> int:
    """Return how many chunks a worker may upload ahead of the sums that a server has returned.

    Without a limit, a worker's connections fill the queues of the network and advance at different
    speeds, which delays the all-reduce.
    """
    if measured is None:
        return _PROBE_WINDOW
    in_flight = _WINDOW_SECONDS * measured.rate / measured.nodes
    return max(_MIN_WINDOW, int(in_flight / chunk_bytes))


def assign(count: int, shares: Mapping[str, float]) -> list[str]:
    """Return the server of each of `count` chunks.

    Each chunk goes to the server that would finish it first. Every prefix of the chunks is thus
    divided in proportion to the shares, and all servers are busy as soon as the backward pass has
    produced the first gradients.
    """
    finishes = sorted((1 / share, name) for name, share in shares.items())
    assigned = []
    for _ in range(count):
        time, name = finishes[0]
        heapq.heapreplace(finishes, (time + 1 / shares[name], name))
        assigned.append(name)
    return assigned
