"""Simulates many workers and agents in one process, each with its own broker connection.

Run as `python simulated_member.py '<json>'`, with the keys `host`, `port`, `user`, `password`,
`job`, `names` (agents are written as `@node`), `nodes` (the workers of each node) and `beat` (the
heartbeat interval in seconds). The members subscribe to the same subjects as real ones. The process
exchanges JSON lines with its parent:

    out  {"connected": {name: client id}}
    in   {"generation": 3}              Report this generation in all further heartbeats.
    in   {"end": "n7-3"}                Close this worker's connection, as if it had died.
    out  {"seq": 812, "at": [...]}      All members have received a `world.changed`, at these
                                        monotonic times.

This file implements a minimal NATS client, because the client library would take ten times as much
CPU time away from the broker and the services being measured.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from collections.abc import Callable
from typing import Any

from reknit._utils import msgpack_codec
from reknit.events import (
    Heartbeat,
    NodeHeartbeat,
    WorkerHeartbeat,
    WorldChanged,
    heartbeats,
    kind_of,
)
from reknit.events.subjects import LIVE, ROOT, heartbeat_subject

TURNS = 50
"""Number of event loop iterations over which the heartbeats of one interval are spread."""
STEP_SECONDS = 0.1
WORKER_AREAS = ("world", "shards", "checkpoint", "job")
AGENT_AREAS = ("job", "node", "worker", "world")
_RTT_SUBJECTS = 5
_WORLD = kind_of(WorldChanged(generation=0, run="", status="running"))


class Client(asyncio.Protocol):
    """A minimal NATS client that parses as little of each message as possible."""

    def __init__(self, crowd: SimulatedMembers, name: str, areas: tuple[str, ...]) -> None:
        self.name = name
        self.client_id = 0
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._crowd = crowd
        self._areas = areas
        self._transport: asyncio.Transport | None = None
        self._rest = b""
        self._left = 0  # Bytes of the current message body that have not arrived yet.
        self._head = b""  # The headers received so far of the current membership event.
        self._is_world = False
        self._head_size = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport. The broker sends the first message."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        """Report an unexpected disconnect, which invalidates the measurement."""
        if self._crowd.clients.pop(self.name, None) is not None:
            self._crowd.report(lost=self.name, why=str(exc))

    def send(self, data: bytes) -> None:
        """Send raw NATS protocol bytes to the broker."""
        assert self._transport is not None
        self._transport.write(data)

    def abort(self) -> None:
        """Close the connection abruptly, as if the process had been killed."""
        assert self._transport is not None
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Parse protocol lines and skip message bodies.

        Record when the last byte of a membership event arrives.
        """
        while data:
            if self._left:
                took = min(self._left, len(data))
                if self._is_world and len(self._head) < self._head_size:
                    self._head += data[: self._head_size - len(self._head)]
                self._left -= took
                data = data[took:]
                if not self._left and self._is_world:
                    self._is_world = False
                    self._crowd.arrived(self, self._head)
                continue
            line, end, data = (self._rest + data).partition(b"\r\n")
            self._rest = b""
            if not end:
                self._rest = line
                return
            self._line(line)

    def _line(self, line: bytes) -> None:
        word = line[:5]
        if word in (b"HMSG ", b"MSG l", b"MSG r"):
            words = line.split()
            self._left = int(words[-1]) + 2
            self._is_world = words[1].endswith(self._crowd.world)
            if self._is_world:
                self._head, self._head_size = b"", int(words[-2])
        elif line == b"PING":
            self.send(b"PONG\r\n")
        elif word == b"INFO " and not self.client_id:
            self.client_id = json.loads(line[5:])["client_id"]
            login = {"user": self._crowd.user, "pass": self._crowd.password, "name": self._named()}
            options = {
                "verbose": False,
                "pedantic": False,
                "headers": True,
                "lang": "bench",
                "version": "0",
                "protocol": 1,
            }
            subscriptions = "".join(
                f"SUB {LIVE}.{ROOT}.{self._crowd.job}.{area}.> {number}\r\n"
                for number, area in enumerate(self._areas, 1)
            )
            self.send(f"CONNECT {json.dumps(login | options)}\r\n{subscriptions}PING\r\n".encode())
        elif line == b"PONG" and not self.ready.done():
            self.ready.set_result(None)
        elif word == b"-ERR ":
            self._crowd.report(error=line.decode(errors="replace"), name=self.name)

    def _named(self) -> str:
        return f"agent/{self.name[1:]}" if self.name.startswith("@") else self.name


class SimulatedMembers:
    """All simulated workers and agents of this process."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.job, self.user, self.password = config["job"], config["user"], config["password"]
        self.world = f".{_WORLD}".encode()
        self.clients: dict[str, Client] = {}
        self._where = config["host"], config["port"]
        self._names: list[str] = config["names"]
        self._nodes: dict[str, list[str]] = config["nodes"]
        self._every: float = config["beat"]
        self._generation = 0
        self._start_time = time.monotonic()
        self._rng = random.Random(self._names[0])
        self._arrivals: dict[int, list[float]] = {}

    @staticmethod
    def report(**fields: Any) -> None:
        """Send a message to the parent process as one line of JSON."""
        print(json.dumps(fields), flush=True)

    async def run(self) -> None:
        """Connect all members, send their heartbeats, and execute the commands from stdin."""
        loop = asyncio.get_running_loop()
        for name in self._names:
            areas = AGENT_AREAS if name.startswith("@") else WORKER_AREAS
            _, client = await loop.create_connection(self._maker(name, areas), *self._where)
            await client.ready
            self.clients[name] = client
        self.report(connected={name: client.client_id for name, client in self.clients.items()})
        lines = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        heartbeat_task = asyncio.create_task(self._send_heartbeats())
        while line := await lines.readline():
            self._do(json.loads(line))
        heartbeat_task.cancel()

    def _maker(self, name: str, areas: tuple[str, ...]) -> Callable[[], Client]:
        return lambda: Client(self, name, areas)

    def _do(self, command: dict[str, Any]) -> None:
        self._generation = command.get("generation", self._generation)
        ended = self.clients.pop(command.get("end", ""), None)
        if ended is not None:
            ended.abort()

    async def _send_heartbeats(self) -> None:
        loop = asyncio.get_running_loop()
        due, turn, rounds = loop.time(), 0, 0
        while True:
            members = sum(map(len, self._nodes.values())) if self._generation else 0
            for number, name in enumerate(self._names):
                heartbeat_stride = (
                    1 if name.startswith("@") else heartbeats.heartbeat_stride(members)
                )
                if (
                    number % TURNS == turn
                    and name in self.clients
                    and (rounds + number // TURNS) % heartbeat_stride == 0
                ):
                    data = msgpack_codec.encode(self._heartbeat(name))
                    subject = heartbeat_subject(self.job, name.removeprefix("@"))
                    self.clients[name].send(
                        f"PUB {subject} {len(data)}\r\n".encode() + data + b"\r\n"
                    )
            turn = (turn + 1) % TURNS
            rounds += turn == 0
            due += self._every / TURNS
            await asyncio.sleep(due - loop.time())

    def _heartbeat(self, name: str) -> Heartbeat:
        ran = time.monotonic() - self._start_time
        if name.startswith("@"):
            node = name[1:]
            others = list(self._nodes)
            mine = others.index(node)
            watched = [others[(mine + i) % len(others)] for i in range(1, 1 + _RTT_SUBJECTS)]
            return NodeHeartbeat(
                node=node,
                workers=dict.fromkeys((w for w in self._nodes[node] if w in self.clients), "S"),
                load=1.0,
                memory_free=1 << 34,
                rtt={other: round(self._rng.uniform(0.2, 2.0), 3) for other in watched},
            )
        step = int(ran / STEP_SECONDS)
        return WorkerHeartbeat(
            worker=name,
            incarnation=1,
            generation=self._generation,
            step=step,
            committed=step,
            phase="compute" if self._rng.random() < 0.7 else "reduce",
            in_phase=self._rng.uniform(0.0, STEP_SECONDS),
            samples=step * 8000,
            rate=80_000.0,
            step_seconds=STEP_SECONDS,
            compute_seconds=0.8 * STEP_SECONDS,
            slots=1,
            loss=1.0,
            rss=1 << 29,
            current=True,
        )

    def arrived(self, client: Client, head: bytes) -> None:
        """Record that a member received a membership, and report the times once all have."""
        now = time.monotonic()
        seq = int(head.partition(b"Nats-Sequence: ")[2].partition(b"\r\n")[0])
        at = self._arrivals.setdefault(seq, [])
        if client.name in self.clients:
            at.append(now)
        if len(at) >= len(self.clients):
            self.report(seq=seq, at=self._arrivals.pop(seq))


if __name__ == "__main__":
    asyncio.run(SimulatedMembers(json.loads(sys.argv[1])).run())
