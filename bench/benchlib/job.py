"""The workspace and the job of a benchmark.

Example:
    with workspace() as sandbox:
        job = BenchJob(sandbox, "train.py", ["--flag"], workers=3)
        job.start()
        with job.listening() as (bus, log):
            job.wait_for(lambda: log.of(WorkerExited), "the exit of a worker")
"""

from __future__ import annotations

import contextlib
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from harness import waiting
from harness.hosts import LOCAL_ADDRESS, Host, Hosts
from harness.job import CONTROL_PLANE, Job
from harness.sandbox import Command, Sandbox
from harness.waiting import WaitFailed
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, ProcessId
from reknit.deploy.shared_control_plane import read_up_file
from reknit.events import Event

E = TypeVar("E", bound=Event)
NAME = "bench"
SCRIPTS = Path(__file__).resolve().parents[1] / "workloads"


@contextlib.contextmanager
def workspace(directory: Path | None = None) -> Iterator[Sandbox]:
    """Yield a sandbox whose commands print to `printed.log`, by default in a temporary directory.

    Leaving the context, also by Ctrl-C or SIGTERM, ends all processes of the sandbox.
    """
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        if directory is None:
            temporary = tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True)
            directory = Path(stack.enter_context(temporary))
        directory.mkdir(parents=True, exist_ok=True)
        sandbox = stack.enter_context(Sandbox(directory, log=directory / "printed.log"))
        stack.callback(sandbox.terminate)
        yield sandbox


class Log:
    """Collects all events of a job as they are received."""

    def __init__(self) -> None:
        self.received: list[Received] = []
        self._callbacks: list[Callable[[Received], None]] = []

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


class BenchJob(Job):
    """A job whose nodes are all alike, with a direct connection for precisely timed events."""

    def __init__(
        self,
        sandbox: Sandbox,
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
            sandbox: The workspace.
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
        super().__init__(sandbox, NAME)
        self._home = Home.at(str(sandbox.home))
        self._script = SCRIPTS / script
        self._args = tuple(args)
        self._workers = workers
        self.nodes = [f"n{i}" for i in range(nodes)]
        """The names of the job's current nodes."""
        self._min_nodes = min_nodes
        self._max_nodes = nodes if max_nodes is None else max_nodes
        self._named = nodes
        self._hosts = hosts
        self._flags = ("--ring", *flags) if ring else tuple(flags)
        self.variables = {"OMP_NUM_THREADS": "1", **(env or {})}

    def start(self) -> None:
        """Start the job on all of its nodes.

        Raises:
            WaitFailed: If the control plane does not start.
        """
        if self._max_nodes > 1:
            self.up(address=LOCAL_ADDRESS if self._hosts else None)
        for node in self.nodes:
            self._start_node(node, self._hosts.add() if self._hosts else None)

    def plane(self) -> dict[str, int]:
        """Return the PIDs of the control plane's processes by name."""
        found = read_up_file(self._home.up)
        return {mark.what: mark.pid for mark in found.children} if found else {}

    def _start_node(self, node: str, host: Host | None) -> None:
        flags = [f"--nproc-per-node={self._workers}", "--threads=1"]
        if self._max_nodes > 1:
            flags.append(f"--nnodes={self._min_nodes}:{self._max_nodes}")
        else:
            flags.append("--standalone")
        if host is not None:
            flags.append(f"--host={host.address}")
            self.host_of[node] = host
        self.launch(*flags, *self._flags, self._script, *self._args, node=node)

    def start_server(self, name: str, host: Host | None = None) -> Command:
        """Start a reduction server for a job with several nodes, after `start`.

        The server's tag is its name.
        """
        flags = [f"--job={NAME}", f"--name={name}"]
        if host is not None:
            flags.append(f"--host={host.address}")
            self.host_of[name] = host
        return self.start_command(name, "service", "reduction", *flags)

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

    def endpoint(self) -> Endpoint | None:
        """Return the endpoint of the job's broker, or None if the broker has not started yet."""
        return self._home.up.endpoint() or self._home.job(NAME).endpoint()

    def processes(self) -> list[ProcessId]:
        """Return the launchers, agents, broker and services that run.json lists."""
        runs = self._home.job(NAME).runs()
        return [mark for node in runs.nodes.values() for mark in (*node.children, node.launcher)]

    @contextlib.contextmanager
    def connected(self) -> Iterator[BusThread]:
        """Connect to the job's broker, waiting for it to start, and yield the connection."""
        waiting.until(self.endpoint, "the broker's address", 60.0)
        bus = waiting.until(self._connected, "the broker", 60.0)
        try:
            yield bus
        finally:
            bus.close(0.5)

    @contextlib.contextmanager
    def listening(self) -> Iterator[tuple[BusThread, Log]]:
        """Subscribe to all events of the job, and yield the connection and the events."""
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

    def wait(self, within: float) -> int:
        """Wait for the job to finish, and return the exit code of the first node.

        Raises:
            WaitFailed: If the job does not finish in time.
        """
        self.wait_for(self.has_ended, "the end of the job", within)
        return next(iter(self.launchers.values())).wait()

    def terminate(self, within: float = 30.0) -> None:
        """Send SIGTERM to the launchers, and kill the job if it outlasts `within` seconds."""
        for launcher in self.launchers.values():
            launcher.signal(signal.SIGTERM)
        with contextlib.suppress(WaitFailed):
            self.wait_for(self.has_ended, "the end of the job", within)
        for node in [*self.launchers, CONTROL_PLANE]:
            self.sandbox.kill(node)
