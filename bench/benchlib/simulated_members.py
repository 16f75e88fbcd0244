"""Starts and controls many simulated workers and agents, each with its own broker connection.

Example:
    members = SimulatedMembers(sandbox, endpoint, {"n0": ["n0-0", "n0-1"]}, processes=2)
    ids = members.connected()
    members.send({"generation": 1})       # Heartbeats report this generation from now on.
    members.send({"end": "n0-1"})         # Close this member's connection.
    members.arrivals(after=812)           # When each member received the next membership.
"""

from __future__ import annotations

import json
import queue
import subprocess
import sys
import threading
from typing import Any

from benchlib.job import NAME, SCRIPTS
from harness.sandbox import Sandbox
from reknit.config.child_process_env import Endpoint
from reknit.config.hosts import split
from reknit.events import heartbeats

BEAT = heartbeats.INTERVAL
"""Seconds between the heartbeats of one simulated member."""
WITHIN = 120.0


class SimulatedMembers:
    """A set of simulated workers and agents, distributed over a few helper processes."""

    def __init__(
        self,
        sandbox: Sandbox,
        endpoint: Endpoint,
        nodes: dict[str, list[str]],
        processes: int,
    ) -> None:
        """Start the helper processes. Use `connected` to wait until all members have connected.

        Args:
            sandbox: Tracks the started processes.
            endpoint: The broker's endpoint.
            nodes: The worker IDs of each node.
            processes: The number of processes over which the members are distributed.
        """
        host, port = split(endpoint.url.removeprefix("nats://"))
        names = [name for node, workers in nodes.items() for name in (f"@{node}", *workers)]
        shares = [names[i::processes] for i in range(processes)]
        self._messages: queue.Queue[dict[str, Any]] = queue.Queue()
        self._processes = []
        self._process_of = {name: number for number, share in enumerate(shares) for name in share}
        for share in shares:
            config = {
                "host": host,
                "port": port,
                "user": endpoint.user,
                "password": endpoint.password,
            }
            config |= {"job": NAME, "names": share, "nodes": nodes, "beat": BEAT}
            process = subprocess.Popen(
                [sys.executable, "-P", str(SCRIPTS / "simulated_member.py"), json.dumps(config)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=sandbox.env,
                cwd=sandbox.directory,
            )
            self._processes.append(process)
            threading.Thread(target=self._read, args=(process,), daemon=True).start()

    @property
    def pids(self) -> list[int]:
        """The PIDs of the processes that host the simulated members."""
        return [process.pid for process in self._processes]

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            self._messages.put(json.loads(line))

    def connected(self) -> dict[str, int]:
        """Wait until all members are connected, and return their client IDs by name."""
        found: dict[str, int] = {}
        for _ in self._processes:
            found |= self._receive("connected", WITHIN)["connected"]
        return found

    def send(self, command: dict[str, Any]) -> None:
        """Send a command to all processes, or for `end` only to that of the named member."""
        chosen = (
            [self._process_of[command["end"]]] if "end" in command else range(len(self._processes))
        )
        for number in chosen:
            pipe = self._processes[number].stdin
            assert pipe is not None
            pipe.write(json.dumps(command) + "\n")
            pipe.flush()

    def arrivals(self, after: int) -> list[float]:
        """Wait until all members have received a membership after sequence number `after`.

        Returns the arrival times.
        """
        at: list[float] = []
        for _ in self._processes:
            message = self._receive("seq", WITHIN)
            while message["seq"] <= after:
                message = self._receive("seq", WITHIN)
            at += message["at"]
        return at

    def _receive(self, key: str, within: float) -> dict[str, Any]:
        try:
            message = self._messages.get(timeout=within)
        except queue.Empty:
            raise TimeoutError(
                f"the simulated members did not report {key!r} within {within:g} s"
            ) from None
        if key not in message:
            raise RuntimeError(f"unexpected message from the simulated members: {message}")
        return message
