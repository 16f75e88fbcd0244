"""Measures the traffic of restarts through a proxy between real nodes and their broker."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from benchlib.job import BenchJob, Log, workspace
from harness import waiting
from reknit.bus.envelope import encode_event
from reknit.events import Member, WorkerExited, WorkerFailed, WorldChanged

_TIMEOUT = 240.0


@dataclass(frozen=True)
class Traffic:
    """The bytes of one restart."""

    sent: int  # Everything that the broker has sent to the nodes.
    stored: int  # The payloads of all events, which the nodes and services have sent to the broker.


class _Proxy(socketserver.ThreadingTCPServer):
    """Forwards connections to the broker, and counts the bytes that the broker sends."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, broker_port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._broker_port = broker_port
        self.chunk_sizes: list[int] = []

    def finish_request(self, request: object, _client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self._broker_port)) as broker,
        ):
            threading.Thread(target=_forward, args=(request, broker, []), daemon=True).start()
            _forward(broker, request, self.chunk_sizes)


def _forward(source: socket.socket, target: socket.socket, chunk_sizes: list[int]) -> None:
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while chunk := source.recv(1 << 16):
            chunk_sizes.append(len(chunk))
            target.sendall(chunk)
        target.shutdown(socket.SHUT_WR)


class NoisyJob:
    """A running job of bench/workloads/noisy_rank.py."""

    def __init__(self, directory: Path, log: Log, proxy: _Proxy) -> None:
        self._directory = directory
        self._log = log
        self._proxy = proxy
        self._attempts = 0
        self._members = self._wait_for_attempt()

    def restart(self, *, peers_fail: bool) -> Traffic:
        """Kill the last rank, and wait for the next attempt.

        The other ranks either fail too or are stopped.
        """
        *peers, victim = self._members
        failing = peers if peers_fail else []
        first_event = len(self._log.received)
        self._proxy.chunk_sizes.clear()
        with (self._directory / "gate").open("w") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            for member in failing:
                os.kill(member.pid, signal.SIGALRM)
            self._wait_for_files("failed", failing)
            os.kill(victim.pid, signal.SIGKILL)
            waiting.until(
                lambda: any(one.pid == victim.pid for one in self._log.of(WorkerExited)),
                "the exit",
                _TIMEOUT,
            )
        self._members = self._wait_for_attempt()
        events = [received.event for received in self._log.received[first_event:]]
        assert [event.worker for event in events if isinstance(event, WorkerFailed)] == [
            victim.worker
        ]
        assert sum(
            isinstance(event, WorkerExited) and event.error is not None for event in events
        ) == len(failing)
        stored = sum(
            len(encode_event("j", event, source="", id=None, trace="").data) for event in events
        )
        return Traffic(sum(self._proxy.chunk_sizes), stored)

    def _wait_for_attempt(self) -> tuple[Member, ...]:
        def new_attempts() -> list[WorldChanged]:
            return [world for world in self._log.of(WorldChanged) if world.members][
                self._attempts :
            ]

        members = waiting.until(new_attempts, "the next attempt", _TIMEOUT, every=0.1)[0].members
        self._attempts += 1
        self._wait_for_files("started", members)
        return members

    def _wait_for_files(self, state: str, members: Sequence[Member]) -> None:
        for member in members:
            path = self._directory / f"{state}-{member.pid}"
            waiting.until(path.exists, path.name, _TIMEOUT, every=0.1)
            path.unlink()


@contextlib.contextmanager
def noisy_job(nodes: int, ranks_per_node: int) -> Iterator[NoisyJob]:
    """Start a control plane and a job, and wait until all ranks are running."""
    with contextlib.ExitStack() as stack:
        sandbox = stack.enter_context(workspace())
        plane = BenchJob(sandbox, "")
        plane.up()
        _, log = stack.enter_context(plane.listening())
        endpoint = waiting.until(plane.endpoint, "the broker's address", _TIMEOUT)
        proxy = stack.enter_context(_Proxy(urlsplit(endpoint.url).port or 0))
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        stack.callback(proxy.shutdown)
        url = f"nats://{endpoint.user}:{endpoint.password}@127.0.0.1:{proxy.server_address[1]}"
        job = BenchJob(
            sandbox,
            "noisy_rank.py",
            [str(sandbox.directory)],
            workers=ranks_per_node,
            nodes=0,
            min_nodes=nodes,
            max_nodes=nodes,
            ring=False,
            flags=["--nats", url, "--max-restarts=10"],
        )
        for _ in range(nodes):
            stack.callback(job.kill_node, job.add_node())
        try:
            yield NoisyJob(sandbox.directory, log, proxy)
        except Exception as error:
            error.add_note(job.describe())
            raise
