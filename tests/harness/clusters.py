"""Runs a real three-server NATS cluster on the loopback interface, using
infra/nats/cluster.conf.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from reknit._utils.errors import ReknitError
from reknit.bus.connection import Connection
from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import binary
from reknit.security import authority
from reknit.security.key_file import key_path

CONFIG = Path(__file__).parents[2] / "infra" / "nats" / "cluster.conf"


class Cluster:
    """A NATS cluster.

    Use it as a context manager, which starts all servers and kills them on exit.
    """

    def __init__(self, directory: Path, size: int = 3, *, keys: bool = False) -> None:
        self._secure = directory / "secure" if keys else None
        if self._secure:
            authority.create(self._secure)
            directory = self._secure / "broker"
        self._directory = directory
        ports = free_ports(3 * size)
        self._client, self._route, self._http = ports[::3], ports[1::3], ports[2::3]
        self._processes: list[subprocess.Popen[bytes] | None] = [None] * size
        self.names = [f"nats-{i + 1}" for i in range(size)]

    def __enter__(self) -> Self:
        try:
            for i in range(len(self.names)):
                self.start(i)
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def stop(self) -> None:
        for i, process in enumerate(self._processes):
            if process is not None:
                self.kill(i)

    @property
    def url(self) -> str:
        return ",".join(f"nats://127.0.0.1:{port}" for port in self._client)

    @property
    def endpoint(self) -> Endpoint:
        if self._secure:
            return Endpoint(url=self.url, key=str(key_path(self._secure)))
        return Endpoint(
            url=self.url,
            user="reknit",
            password="p-one",
            system_user="system",
            system_password="p-two",
        )

    def start(self, i: int) -> None:
        name = self.names[i]
        config = self._directory / f"{name}.conf"
        text = CONFIG.read_text().replace("0.0.0.0:4222", f"127.0.0.1:{self._client[i]}")
        text = text.replace("0.0.0.0:6222", f"127.0.0.1:{self._route[i]}")
        text = text.replace("0.0.0.0:8222", f"127.0.0.1:{self._http[i]}")
        config.write_text(
            text.partition("accounts {")[0] + "include security.conf\n" if self._secure else text
        )
        routes = {
            f"REKNIT_NATS_ROUTE_{k}": (
                f"nats-route://route:p-three@127.0.0.1:{self._route[(k - 1) % len(self._route)]}"
            )
            for k in (1, 2, 3)
        }
        env = os.environ | {
            "REKNIT_NATS_NAME": name,
            "REKNIT_NATS_STORE": str(self._directory / name),
            "REKNIT_NATS_PASSWORD": "p-one",
            "REKNIT_NATS_SYSTEM_PASSWORD": "p-two",
            "REKNIT_NATS_ROUTE_PASSWORD": "p-three",
            **routes,
        }
        log = (self._directory / f"{name}.log").open("ab")
        with log:
            self._processes[i] = subprocess.Popen(
                [binary(), "-c", config], env=env, cwd=self._directory, stdout=log, stderr=log
            )

    def kill(self, i: int) -> None:
        """Kill server `i` with SIGKILL."""
        process = self._processes[i]
        assert process is not None
        process.kill()
        process.wait(10)
        self._processes[i] = None

    async def stream(self) -> str:
        """Wait for the event log's stream, and return its name."""

        def logs(found: dict[str, Any]) -> set[str]:
            return {
                name
                for name in found["streams"] or ()
                if not name.startswith(("REKNIT-NEXT", "REKNIT-LEDGER"))
            }

        (name,) = logs(
            await self._request_until("$JS.API.STREAM.NAMES", lambda found: bool(logs(found)))
        )
        return str(name)

    async def info(self) -> dict[str, Any]:
        """Wait until the event log has a leader, and return the stream's info."""
        return await self._request_until(
            f"$JS.API.STREAM.INFO.{await self.stream()}",
            lambda found: bool((found.get("cluster") or {}).get("leader")),
        )

    async def formed(self) -> int:
        """Wait until all servers have joined the cluster, and return the index of the metadata
        leader.
        """
        async with asyncio.timeout(60.0):
            while True:
                for i, name in enumerate(self.names):
                    with contextlib.suppress(OSError, KeyError):
                        meta = self.monitored(i, "jsz")["meta_cluster"]
                        if meta["leader"] == name and self._all_current(meta):
                            return i
                await asyncio.sleep(0.1)

    def _all_current(self, group: dict[str, Any]) -> bool:
        return sum(one["current"] for one in group.get("replicas", ())) == len(self.names) - 1

    async def wait_until_replicated(self) -> None:
        """Wait until the event log is up to date on all servers."""
        async with asyncio.timeout(60.0):
            # Check each server directly, because the leader reports a dead replica as current for
            # several seconds.
            for i in range(len(self.names)):
                while True:
                    with contextlib.suppress(OSError):
                        self.monitored(i, "healthz")
                        break
                    await asyncio.sleep(0.1)
        await self._request_until(
            f"$JS.API.STREAM.INFO.{await self.stream()}",
            lambda found: self._all_current(found["cluster"]),
        )

    def monitored(self, i: int, page: str) -> Any:
        """Return the JSON response of one of a server's HTTP monitoring endpoints."""
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{self._http[i]}/{page}", timeout=30
        ) as response:
            return json.load(response)

    async def _request_until(
        self, subject: str, accept: Callable[[dict[str, Any]], bool]
    ) -> dict[str, Any]:
        end = self.endpoint
        deadline = asyncio.get_running_loop().time() + 60.0
        while True:
            with contextlib.suppress(ReknitError):
                connection = await Connection.open(end, name="look", timeout=5.0)
                try:
                    found: dict[str, Any] = json.loads(
                        (await connection.request(subject, timeout=2.0)).data
                    )
                    if "error" not in found and accept(found):
                        return found
                finally:
                    await connection.close()
            assert asyncio.get_running_loop().time() < deadline, f"no valid reply to {subject}"
            await asyncio.sleep(0.1)

    async def leader(self) -> int:
        """Return the index of the server that leads the event log."""
        return self.names.index((await self.info())["cluster"]["leader"])


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket()) for _ in range(count)]
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        return [int(probe.getsockname()[1]) for probe in probes]
