"""Accepts the workers' connections, and adds the chunks that they upload.

The thread of each connection receives the description of a round, and waits at that round's
barrier. The last thread to arrive computes the round. It reads the terms of each chunk in the
canonical order, so terms that arrive early wait in the kernel's socket buffers. The server thus
holds only a few chunks, and TCP's flow control slows down a worker that is ahead of its peers.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import math
import secrets
import socket
import threading
import time

import numpy as np

from reknit import telemetry
from reknit._utils import log, msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.network.links import peer_connection
from reknit.network.links.listener import Identity, Listener
from reknit.network.links.peer_connection import Broken
from reknit.network.reduction import protocol
from reknit.network.reduction.protocol import Round

_MAX_WORKERS = 4096
_KEEPALIVE_INTERVAL = 0.25
# After this time, the kernel closes a connection whose worker is unreachable or does not read.
_UNACKNOWLEDGED_MILLISECONDS = 4000
# Seconds between two successful rounds that are traced. Every failed round is traced.
_TRACE_INTERVAL = 10.0
_log = log.get("reduction")


class _Client:
    def __init__(self, sock: socket.socket) -> None:
        # The ID is random, so that it also differs from those of earlier server processes.
        self.id = secrets.randbits(63)
        self.sock = sock
        self.host = sock.getpeername()[0]
        self.dropped = threading.Event()
        self._send_lock = threading.Lock()

    def send(self, kind: bytes, number: int, payload: bytes | memoryview = b"") -> None:
        with self._send_lock:
            protocol.send(self.sock, kind, number, payload)

    def receive_term(self, chunk: int, size: int) -> Buffer:
        term = np.empty(size, np.uint8)
        try:
            header = protocol.receive_header(self.sock)
            protocol.receive_payload(self.sock, header, protocol.TERM, chunk, term.data)
        except WireError as error:  # The thread of any member of the round can log this.
            raise WireError(f"a term from {self.host} is invalid: {error}") from error
        return term

    def receive_round(self) -> Round:
        header = protocol.receive_header(self.sock)
        # A longer description does not match this buffer, and is therefore rejected.
        data = memoryview(bytearray(min(header.length, protocol.MAX_ROUND)))
        protocol.receive_payload(self.sock, header, protocol.ROUND, 0, data)
        return msgpack_codec.decode(data, Round)


class ReductionServer:
    """Listens at `address`, and serves workers on background threads until it is closed.

    For a graceful shutdown, first set `draining` and wait until there are no `clients`.
    """

    def __init__(self, identity: Identity) -> None:
        self.draining = False
        self.counters = collections.Counter[str]()  # The totals of a `ServerHeartbeat`.
        self.clients: dict[int, _Client] = {}
        # The unfinished round of each set of clients.
        self._rounds: dict[frozenset[_Client], tuple[Round, threading.Barrier]] = {}
        self._lock = threading.Lock()  # It protects the three collections above.
        self._traced_at = -math.inf
        self._listener = Listener(identity, log_all=True)
        self._listener.serve(protocol.PURPOSE, self._serve, _MAX_WORKERS)
        self.address = self._listener.address

    def close(self) -> None:
        """Close all connections, and wait for their threads."""
        self._listener.close()

    def _serve(self, sock: socket.socket) -> None:
        if self.draining:
            return
        sock.settimeout(None)  # A worker can compute for any length of time.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_MILLISECONDS)
        client = _Client(sock)
        keepalive = threading.Thread(target=self._keep_alive, args=(client,), daemon=True)
        with self._lock:
            keepalive.start()
            self.clients[client.id] = client
        try:
            with contextlib.suppress(threading.BrokenBarrierError):
                while True:
                    self._barrier_of(client, client.receive_round()).wait()
        except WireError as error:
            with self._lock:
                self.counters["rejected"] += 1
            _log.warning(
                "rejected a frame and closed its connection", host=client.host, reason=str(error)
            )
        finally:
            self._drop(client)
            keepalive.join()

    def _keep_alive(self, client: _Client) -> None:
        """Send keepalive frames, which also detect the loss of a worker that waits at a barrier."""
        try:
            while not client.dropped.is_set():
                client.send(protocol.BYE if self.draining else protocol.ALIVE, client.id)
                client.dropped.wait(_KEEPALIVE_INTERVAL)
        except OSError:
            self._drop(client)

    def _barrier_of(self, client: _Client, described: Round) -> threading.Barrier:
        """Find or start the round that a client has described."""
        ids = {*described.receivers, *(key for key, _ in described.terms)}
        with self._lock:
            if client.id not in ids or ids - self.clients.keys():
                raise WireError("the round is stale: one of its workers has disconnected")
            members = frozenset(self.clients[key] for key in ids)
            if members not in self._rounds:
                action = functools.partial(self._run, described, members)
                self._rounds[members] = described, threading.Barrier(len(members), action)
            expected, barrier = self._rounds[members]
        if described != expected:
            raise WireError("the round differs from the round that the other workers have sent")
        return barrier

    def _drop(self, client: _Client) -> None:
        """Disconnect a client and all workers that wait for it in a round. This is idempotent."""
        client.dropped.set()
        with self._lock:
            self.clients.pop(client.id, None)
            failed = [members for members in self._rounds if client in members]
            barriers = [self._rounds.pop(members)[1] for members in failed]
            self.counters["failed_rounds"] += len(failed)
            for member in {client}.union(*failed):
                peer_connection.shutdown(member.sock)
        # This waits for a running round, so that no socket is closed while that round uses it.
        for barrier in barriers:
            barrier.abort()

    def _run(self, described: Round, members: frozenset[_Client]) -> None:
        """Compute, count and trace a round. An error breaks its barrier and drops its members."""
        start = time.time_ns()
        size = sum(size for _, size in described.chunks) * len(described.terms)
        totals = {"chunks": len(described.chunks), "received_bytes": size}
        failure = ""
        try:
            _add_chunks(described, {client.id: client for client in members})
        except (WireError, Broken, OSError) as error:
            failure = str(error)
            _log.info("a round has failed; the workers will repeat it", reason=failure)
            raise
        finally:
            if failure or time.monotonic() - self._traced_at >= _TRACE_INTERVAL:
                self._traced_at = time.monotonic()
                root = telemetry.Root("reduction.round", at=start, error=failure, attributes=totals)
                root.end(time.time_ns())
        with self._lock:
            self._rounds.pop(members, None)
            self.counters.update(totals, rounds=1)


@np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are added like others.
def _add_chunks(described: Round, clients: dict[int, _Client]) -> None:
    blocks, terms = described.parse()
    receivers = set(described.receivers)
    for chunk, (dtype, size) in enumerate(described.chunks):
        received = ((slots, clients[key].receive_term(chunk, size)) for key, slots in terms)
        total = blocks.sum_bytes(dtype, received)
        for key, client in clients.items():
            client.send(protocol.SUM, chunk, total.data if key in receivers else b"")
