"""Runs a real reknit job for a benchmark: launchers, broker, services and workers, with a separate state directory.

Example:
    job = Job(offspring, home, "train.py", ["--flag"], workers=3)
    job.start()
    with job.listening() as (bus, log):     # `log` collects the job's events.
        wait_for("a death", lambda: log.of(WorkerExited), 10.0)
    job.stop()
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from harness.hosts import HERE, Host, Hosts
from harness.offspring import ProcessTracker
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, ProcessId
from reknit.deploy.shared_control_plane import read_up_file
from reknit.events import Event

T = TypeVar("T")
E = TypeVar("E", bound=Event)
NAME = "bench"
SCRIPTS = Path(__file__).resolve().parents[1] / "workloads"


class NotInTime(Exception):
    """Raised if an expected condition is not met before its timeout."""


def wait_for(
    what: str, condition: Callable[[], T | None], within: float, every: float = 0.005
) -> T:
    """Poll `condition` until it returns a truthy value, and return that value.

    Raises:
        NotInTime: If there is no such value after `within` seconds.
    """
    deadline = time.monotonic() + within
    while True:
        found = condition()
        if found:
            return found
        if time.monotonic() > deadline:
            raise NotInTime(f"timed out after {within:g} s waiting for {what}")
        time.sleep(every)


class Log:
    """Collects all events of a job as they are received."""

    def __init__(self) -> None:
        self.received: list[Received] = []
        self._callbacks: list[Callable[[Received], None]] = []
        self._lock = threading.Lock()

    def record(self, received: Received) -> None:
        """Record a received event and call the callbacks. Runs on the bus thread."""
        self.received.append(received)
        for call in self._callbacks:
            call(received)

    def on_event(self, call: Callable[[Received], None]) -> None:
        """Register a callback that is called on the bus thread for each future event."""
        self._callbacks.append(call)

    def of(self, kind: type[E]) -> list[E]:
        """Return all events of a type that have been received so far."""
        return [r.event for r in self.received if isinstance(r.event, kind)]

    def places(
        self, kind: type[E], predicate: Callable[[E], bool] = lambda _event: True
    ) -> list[int]:
        """Return the sequence numbers of the events of a type that satisfy a predicate."""
        return [r.seq for r in self.received if isinstance(r.event, kind) and predicate(r.event)]


class Job:
    """A reknit job that a benchmark starts, observes and stops."""

    def __init__(
        self,
        offspring: ProcessTracker,
        home: Path,
        script: str,
        args: Sequence[str] = (),
        *,
        workers: int = 1,
        nodes: int = 1,
        min_nodes: int = 1,
        max_nodes: int | None = None,
        ring: bool = True,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        hosts: Hosts | None = None,
    ) -> None:
        """Configure the job without starting it.

        Args:
            offspring: Tracks the started processes.
            home: An empty directory to use as REKNIT_HOME.
            script: The name of a script in bench/workloads, or an absolute path.
            args: The script's arguments.
            workers: The number of workers per node.
            nodes: The number of nodes that `start` starts.
            min_nodes: The number of nodes that training waits for.
            max_nodes: The largest size, by default `nodes`. With more than one, `reknit up`
                provides the control plane.
            ring: Whether the job runs in ring mode.
            flags: Additional flags for `reknit run`.
            env: Additional environment variables for all processes.
            hosts: If given, each node runs on its own simulated host.
        """
        self._offspring = offspring
        self.home = home
        self._script = SCRIPTS / script
        self._args = tuple(args)
        self._workers = workers
        self.nodes = [f"n{i}" for i in range(nodes)]
        """The names of the job's current nodes."""
        self._min_nodes = min_nodes
        self._max_nodes = nodes if max_nodes is None else max_nodes
        self._named = nodes
        self._hosts = hosts
        self.host_of: dict[str, Host] = {}
        self._flags = ("--ring", *flags) if ring else tuple(flags)
        self._env = {"REKNIT_HOME": str(home), "OMP_NUM_THREADS": "1", **(env or {})}
        self._up: subprocess.Popen[bytes] | None = None
        self.launchers: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def log_file(self) -> Path:
        """The file that receives the output of the launchers and workers."""
        return self.home / "printed.log"

    def start(self) -> None:
        """Start the job on all of its nodes.

        Raises:
            NotInTime: If the control plane does not start.
        """
        if self._max_nodes > 1:
            self.start_plane()
        for node in self.nodes:
            self._start_node(node, self._hosts.add() if self._hosts else None)

    def start_plane(self) -> None:
        """Start only the control plane: a broker and the four services.

        Raises:
            NotInTime: If the control plane does not start.
        """
        where = ["--host", HERE] if self._hosts else []
        self._up = self._reknit("plane", "up", "--foreground", *where)
        wait_for("reknit up", (self.home / "up" / "up.json").is_file, 60.0)

    def plane(self) -> dict[str, int]:
        """Return the PIDs of the control plane's processes by name."""
        found = read_up_file(Home.at(str(self.home)).up)
        return {mark.what: mark.pid for mark in found.children} if found else {}

    def _start_node(self, node: str, host: Host | None) -> None:
        flags = [
            "--job",
            NAME,
            "--node",
            node,
            "--nproc-per-node",
            str(self._workers),
            "--threads",
            "1",
        ]
        flags += (
            ["--nnodes", f"{self._min_nodes}:{self._max_nodes}"]
            if self._max_nodes > 1
            else ["--standalone"]
        )
        if host:
            flags += ["--host", host.address]
            self.host_of[node] = host
        prefix = host.prefix if host else ()
        command = ("run", *flags, *self._flags, str(self._script), *self._args)
        self.launchers[node] = self._reknit(node, *command, prefix=prefix)

    def start_server(self, name: str, host: Host | None = None) -> subprocess.Popen[bytes]:
        """Start a reduction server for a job with several nodes, after `start`.

        The server's tag is its name.
        """
        where = ["--host", host.address] if host else []
        command = ("service", "reduction", "--job", NAME, "--name", name, *where)
        return self._reknit(name, *command, prefix=host.prefix if host else ())

    def kill_node(self, node: str) -> float:
        """Send SIGKILL to all processes of a node, and return the wall-clock time of the kill."""
        at = self._offspring.kill(node)
        self.launchers[node].wait()
        return at

    def replace_node(self, node: str) -> str:
        """Start a new node on the host of a lost node, and return the new node's name."""
        self.launchers.pop(node)
        host = self.host_of.pop(node, None)
        fresh = self._new_name()
        self.nodes[self.nodes.index(node)] = fresh
        self._start_node(fresh, host)
        return fresh

    def add_node(self) -> str:
        """Start a further node, and return its name."""
        node = self._new_name()
        self.nodes.append(node)
        self._start_node(node, self._hosts.add() if self._hosts else None)
        return node

    def _new_name(self) -> str:
        name = f"n{self._named}"
        self._named += 1
        return name

    def _reknit(self, tag: str, *args: str, prefix: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        command = [*prefix, sys.executable, "-P", "-m", "reknit.cli", *args]
        return self._offspring.start(
            command, tag=tag, log=self.log_file, env=self._env, cwd=self.home
        )

    def endpoint(self) -> Endpoint | None:
        """Return the endpoint of the job's broker, or None if the broker has not started yet."""
        home = Home.at(str(self.home))
        return home.up.endpoint() if self._up else home.job(NAME).endpoint()

    def processes(self) -> list[ProcessId]:
        """Return the job's launchers and their child processes (agents, broker and services), as listed in run.json."""
        runs = Home.at(str(self.home)).job(NAME).runs()
        return [mark for node in runs.nodes.values() for mark in (*node.children, node.launcher)]

    @contextlib.contextmanager
    def connected(self) -> Iterator[BusThread]:
        """Connect to the job's broker, waiting for it to start, and yield the connection."""
        wait_for("the broker's address", self.endpoint, 60.0)
        bus = wait_for("the broker", self._connected, 60.0)
        try:
            yield bus
        finally:
            bus.close(0.5)

    @contextlib.contextmanager
    def listening(self) -> Iterator[tuple[BusThread, Log]]:
        """Subscribe to the job's events from the beginning, and yield the connection and the collected events."""
        log = Log()
        with self.connected() as bus:
            bus.follow(log.record, job=NAME)
            yield bus, log

    def _connected(self) -> BusThread | None:
        endpoint = self.endpoint()
        assert endpoint is not None
        bus = BusThread(endpoint, "bench")
        try:
            bus.start(2.0)
        except ControlPlaneUnreachable:
            return None
        return bus

    def ended(self) -> bool:
        """Return whether all launchers have exited."""
        return all(process.poll() is not None for process in self.launchers.values())

    def wait(self, within: float) -> int:
        """Wait for the job to finish, and return the exit code of the first node.

        Raises:
            NotInTime: If the job does not finish in time.
        """
        wait_for("the end of the job", self.ended, within)
        return next(iter(self.launchers.values())).returncode

    def stop(self, within: float = 30.0) -> None:
        """Stop the job gracefully, and kill any process that is still running after `within` seconds."""
        for process in self.launchers.values():
            if process.poll() is None:
                process.terminate()
        with contextlib.suppress(NotInTime):
            wait_for("the end of the job", self.ended, within, every=0.05)
        for node in [*self.launchers, "plane"]:
            self._offspring.kill(node)

    def printed(self) -> str:
        """Return the last 3000 characters of the output of the launchers and workers."""
        return self.log_file.read_text(errors="replace")[-3000:] if self.log_file.exists() else ""
