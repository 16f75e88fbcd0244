"""The soak test's cluster.

Each node, broker, service, reduction server and the object store has its own machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from pathlib import Path
from typing import Literal

import psutil

from benchlib.job import NAME, SCRIPTS
from benchlib.soak import brokers, object_store
from benchlib.soak.commands import Timeline, holds_within, wait_for
from benchlib.soak.machine import Machine
from benchlib.soak.network import Network
from benchlib.soak.observer import Observer
from benchlib.soak.schedule import SERVICES, TARGETS
from harness.hosts import Host, Hosts
from harness.sandbox import REKNIT, Sandbox
from reknit.bus.bus import Bus
from reknit.job.run.failover import BrokerRecord
from reknit.security.key_file import key_path
from workloads.soak_records import CHECKPOINT_INTERVAL, NODE_VARIABLE, NODES

Mode = Literal["ring", "restart"]

PACE = 0.12
"""Seconds for which the workers sleep in each step, so that faults occur during steps and the CPUs
stay available.
"""
_REDUCTION_SERVERS = 2
_RUN_FLAGS = (
    f"--job={NAME}",
    f"--nnodes=1:{NODES}",
    # A replacement that arrives after the end of the run must not start a new run.
    "--run-id=soak",
    f"--checkpoint-dir={object_store.URL}",
    f"--checkpoint-every-steps={CHECKPOINT_INTERVAL}",
    "--max-restarts=1000000",
    "--stuck-after=30",
    "--grace=10",
    "--health-port=8080",
)
_MODE_FLAGS = {
    "ring": ("--ring", "--no-shared-memory"),  # Unlike these nodes, real ones share no kernel.
    # The faults are shorter than the default timeout, so a suspended rank would never reach it.
    # Each burst of faults waits for all nodes, so a delayed growth would only make the faults less
    # frequent.
    "restart": ("--trust-network", "--unresponsive-timeout=5", "--grow-after=0"),
}
_EXIT_TIMEOUT = 45.0


class Cluster:
    """Starts the machines, restarts their programs, and replaces lost and quarantined nodes.

    Attributes:
        targets: The targets of faults that this kind of cluster has.
        keeps_ledger: Whether the sample ledger survives all faults.
        training_nodes: The number of nodes that train after a recovery.
        checkpoint_seconds: The interval of the checkpoints, or 0 if they follow the steps.
        broker: The record of the latest broker, if a node runs it.
        machines: The current machines. A new node takes the position of the node that it replaces.
        secure: The directory with the certificate authority and the credentials.
        service_key: The credentials file of the services.
        unexpected_exits: Descriptions of the exits that no signal of the soak test caused.
    """

    targets = TARGETS - {"host"}
    keeps_ledger = True
    training_nodes = NODES
    checkpoint_seconds = 0.0

    def __init__(
        self,
        mode: Mode,
        sandbox: Sandbox,
        directory: Path,
        observer: Observer,
        timeline: Timeline,
    ) -> None:
        self.mode, self.sandbox, self.directory, self.observer = mode, sandbox, directory, observer
        self._timeline = timeline
        self._hosts = sandbox.cleanup.enter_context(Hosts(local=True))
        self.network = Network(self._hosts)
        self.machines: list[Machine] = []
        self.secure = directory / "secure"
        self.service_key = str(key_path(self.secure, brokers.SERVICE_KEY))
        self.unexpected_exits: list[str] = []
        self._node_key = str(key_path(self.secure, brokers.NODE_KEY))
        self._node_numbers = itertools.count()
        self.broker: BrokerRecord | None = None
        self.store_machine = self._add("store", "store")
        self.store = object_store.ObjectStore(self.store_machine)
        self._env = self.store.client_env | {
            **self._control_plane_env(),
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "eth0",  # All hosts have the same hostname.
        }

    def with_role(self, *roles: str) -> list[Machine]:
        """Return the current machines that have one of the roles."""
        return [machine for machine in self.machines if machine.role in roles]

    def spares(self) -> list[Machine]:
        """Return the nodes beyond `training_nodes` that have computed least recently."""
        computed_at = self.observer.records.computed_at
        nodes = sorted(self.with_role("node"), key=lambda node: -computed_at[node.name])
        return nodes[self.training_nodes :]

    def workers(self, node: Machine) -> list[int]:
        """Return the running worker processes of a node."""
        return sorted(self.observer.worker_pids(node.name).intersection(node.pids()))

    def agents(self, node: Machine) -> list[int]:
        """Return the node's agent process, or an empty list if the agent is not running."""
        found = []
        for pid in node.pids():
            with contextlib.suppress(psutil.Error):
                process = psutil.Process(pid)
                if (
                    node.process
                    and process.ppid() == node.process.pid
                    and "reknit.worker.agent" in process.cmdline()
                ):
                    found.append(pid)
        return found

    def standbys(self, node: Machine) -> list[int]:
        """Return the node's standby processes."""
        return self.sandbox.pids("reknit standby", tag=node.name)

    async def start(self) -> Bus:
        """Start the job, and return a connection to its brokers."""
        await self._start_infrastructure()
        bus = await brokers.connect(self.secure)
        self._start_services()
        self._start_nodes()
        return bus

    async def _start_infrastructure(self) -> None:
        """Start the brokers and the object store, and wait until they are available."""
        servers = [self._add("broker", f"broker{number}") for number in range(brokers.COUNT)]
        brokers.configure(servers, self.secure)
        for machine in self.machines:
            machine.start()
        await self.store.start(self.sandbox, self.directory)
        await wait_for("the broker cluster", lambda: brokers.have_formed_cluster(servers))

    def _start_services(self) -> None:
        """Start the services and, in ring mode, the reduction servers."""
        for name in SERVICES:
            service = self._add(name, name)
            service.command = (*REKNIT, "service", name, f"--nats={self.service_key}")
            service.env = self._env | {
                "REKNIT_MONITOR_TOKEN_FILE": str(service.disk.path / "monitor.token")
            }
            service.start()
        if self.mode != "ring":
            return
        for number in range(_REDUCTION_SERVERS):
            server = self._add("reduction", f"reduction{number}")
            flags = (f"--job={NAME}", f"--name={server.name}", f"--host={server.host.address}")
            server.command = (*REKNIT, "service", "reduction", f"--nats={self._node_key}", *flags)
            server.env = self._env
            server.start()

    def _start_nodes(self) -> None:
        self.machines += [self._start_node(self._hosts.add()) for _ in range(NODES)]

    def _control_plane_flags(self) -> tuple[str, ...]:
        return (f"--nats={self._node_key}",)

    def _control_plane_env(self) -> dict[str, str]:
        return {"REKNIT_NATS_REPLICAS": str(brokers.COUNT)}

    def _job_arguments(self) -> tuple[str, ...]:
        script = (str(SCRIPTS / f"soak_{self.mode}.py"), str(self.directory), str(PACE))
        return *_RUN_FLAGS, *_MODE_FLAGS[self.mode], *script

    async def follow_broker(self) -> None:
        """Keep the connection of `start` directed to the broker, if that can move."""

    async def supervise(self) -> None:
        """Act as the cluster's init system and scheduler until the task is canceled."""
        while True:
            await asyncio.sleep(0.25)
            for machine in list(self.machines):
                if (
                    machine.name in self.observer.quarantined
                    and machine.is_running
                    and not self.observer.finished
                ):
                    self._timeline.log(f"{machine.name} is quarantined; killing it")
                    machine.kill()
                if machine.needs_restart and not (
                    machine.role == "node" and self.observer.finished
                ):
                    self._restart(machine)

    async def shut_down(self) -> None:
        """Stop all machines with SIGTERM, clients before their servers.

        Processes that ignore it keep running.
        """
        for roles in (("node",), ("reduction", *SERVICES), ("broker", "store")):
            group = self.with_role(*roles)
            for machine in group:
                machine.terminate()
            await holds_within(
                _EXIT_TIMEOUT, lambda group=group: not any(machine.pids() for machine in group)
            )
        self.sandbox.kill(object_store.TAG)

    def destroy(self) -> None:
        """Kill all processes, and turn the disks into ordinary directories."""
        self.sandbox.terminate(grace=0.0)
        for machine in self.machines:
            machine.disk.unmount()

    def _add(self, role: str, name: str) -> Machine:
        self.machines.append(Machine(self.sandbox, self.directory, role, name, self._hosts.add()))
        return self.machines[-1]

    def _start_node(self, host: Host) -> Machine:
        node = Machine(
            self.sandbox, self.directory, "node", f"node{next(self._node_numbers)}", host
        )
        flags = (*self._control_plane_flags(), f"--node={node.name}", f"--host={host.address}")
        node.command = (*REKNIT, "run", *flags, *self._job_arguments())
        node.env = self._env | {NODE_VARIABLE: node.name}
        node.start()
        return node

    def _restart(self, machine: Machine) -> None:
        assert machine.process is not None
        description = f"{machine.name} exited with code {machine.process.returncode}"
        if not machine.signaled:
            self.unexpected_exits.append(description)
        if machine.role != "node":
            self._timeline.log(f"{description}; restarting it")
            machine.start()
            return
        # The old node's processes are not killed, so that any that outlive their launcher count as
        # leftovers.
        machine.disk.unmount()
        replacement = self._start_node(machine.host)
        self.machines[self.machines.index(machine)] = replacement
        self._timeline.log(f"{description}; {replacement.name} replaces it")
