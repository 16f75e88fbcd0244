"""Rings of real links in one process, and a proxy that damages one of them."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness.waiting import TIMEOUT
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.config.hosts import join, split
from reknit.events import Member, WorldChanged
from reknit.network.links.listener import Identity, Listener
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import shutdown
from reknit.network.links.ring_links import LinkBroken, RingLinks


def context_of(number: int, **fields: Any) -> WorkerContext:
    return WorkerContext(
        endpoint=Endpoint(url="nats://unused"),
        job="job",
        run="run",
        node=f"n{number}",
        secret="secret",
        worker=f"w{number}",
        incarnation=1,
        **fields,
    )


class LocalRing(contextlib.ExitStack):
    """The listeners of some workers, and the `links` of their latest generation."""

    def __init__(self, size: int, tls: Sequence[MutualTls] = ()) -> None:
        super().__init__()
        self.threads = self.enter_context(ThreadPoolExecutor(size + 1))
        self.listeners = [
            self.closing(Listener(Identity("job", f"w{n}", "secret", tls=tls[n] if tls else None)))
            for n in range(size)
        ]
        self.addresses = [listener.address for listener in self.listeners]
        self.links: list[RingLinks] = []
        self.generation = 0
        self.callback(self._close_links)

    def closing(self, resource: Any) -> Any:
        return self.enter_context(contextlib.closing(resource))

    def announce(self, numbers: Sequence[int] = ()) -> list[RingLinks]:
        """Replace the links with unconnected ones for the given workers, or for all."""
        self._close_links()
        self.generation += 1
        numbers = numbers or range(len(self.listeners))
        members = tuple(
            Member(worker=f"w{n}", incarnation=1, node=f"n{n}", pid=1, address=self.addresses[n])
            for n in numbers
        )
        world = WorldChanged(
            generation=self.generation, run="run", status="running", members=members
        )
        self.links = [RingLinks(context_of(n), self.listeners[n], world, 1) for n in numbers]
        return self.links

    def connect(self, numbers: Sequence[int] = ()) -> list[RingLinks]:
        list(self.threads.map(RingLinks.connect, self.announce(numbers), timeout=TIMEOUT))
        return self.links

    def run(self, member: Callable[[RingLinks], Any]) -> list[Any]:
        """Return each rank's result or `LinkBroken`. Like a worker, a rank closes broken links."""

        def call(links: RingLinks) -> Any:
            try:
                return member(links)
            except LinkBroken as error:
                links.close()
                return error

        return list(self.threads.map(call, self.links, timeout=TIMEOUT))

    def connect_through_proxy(self, to: int) -> Proxy:
        proxy = Proxy(self.listeners[to].address)
        self.addresses[to] = proxy.address
        self.connect()
        self.addresses[to] = self.listeners[to].address
        proxy.passed = 0
        return proxy

    def _close_links(self) -> None:
        for links in self.links:
            links.close()


class Proxy:
    """Forwards one connection, and ends with it.

    Attributes:
        passed: The number of bytes that the client has sent.
        flip_at: The position of a byte of the client in which the bits of `mask` are flipped.
        cut_at: The position at which the connection ends.
    """

    def __init__(self, target: str) -> None:
        # On 127.0.0.1, a client of another test could connect first, if it retries a closed port.
        server = socket.create_server(("127.77.0.1", 0))
        self.address = join(*server.getsockname())
        self.passed, self.flip_at, self.cut_at, self.mask = 0, -1, -1, 4
        threading.Thread(target=self._run, args=(server, target), daemon=True).start()

    def _run(self, server: socket.socket, target: str) -> None:
        with server, server.accept()[0] as client, socket.create_connection(split(target)) as peer:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(target=self._reply, args=(peer, client), daemon=True)
            replies.start()
            with contextlib.suppress(OSError):
                while data := bytearray(client.recv(1 << 16)):
                    start = self.passed
                    self.passed += len(data)
                    if start <= self.flip_at < self.passed:
                        data[self.flip_at - start] ^= self.mask
                    if start <= self.cut_at < self.passed:
                        peer.sendall(data[: self.cut_at - start])
                        break
                    peer.sendall(data)
            shutdown(peer)
            replies.join()

    def _reply(self, peer: socket.socket, client: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := peer.recv(1 << 16):
                client.sendall(data)
        shutdown(client)
