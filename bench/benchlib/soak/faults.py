"""Injects the faults of the schedule into the cluster.

Each action is an asynchronous context manager. Entering it injects the fault and yields a
description of what was hit, or raises `NotDelivered`. Leaving it heals the fault.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterable

from benchlib.job import SCRIPTS
from benchlib.soak import brokers
from benchlib.soak.cluster import Cluster
from benchlib.soak.commands import holds_within
from benchlib.soak.machine import Machine
from benchlib.soak.schedule import SERVICES, Fault
from workloads.soak_records import broken_device_file

_RESTART_TIMEOUT = 20.0
_TAKEOVER_TIMEOUT = 40.0


class NotDelivered(Exception):
    """A fault could not be injected, for example because its target had been killed."""


def _processes(cluster: Cluster, machine: Machine, target: str) -> list[int]:
    if target == "worker":
        return cluster.workers(machine)
    if target == "standby":
        return cluster.standbys(machine)
    return cluster.agents(machine) if target == "agent" else machine.pids()


def _select(cluster: Cluster, fault: Fault) -> tuple[Machine, list[int]]:
    """Return the first machine from the fault's pick on that runs the target, and the PIDs."""
    machines = cluster.with_role(
        "node" if fault.target in {"worker", "standby", "agent"} else fault.target
    )
    if fault.target == "host" and cluster.broker:
        machines = [node for node in cluster.with_role("node") if node.name == cluster.broker.node]
    first = fault.pick % max(1, len(machines))
    for machine in machines[first:] + machines[:first]:
        if machine.is_running and (pids := _processes(cluster, machine, fault.target)):
            return machine, pids
    raise NotDelivered("the target is not running")


def is_target_running(cluster: Cluster, fault: Fault) -> bool:
    """Return whether any node has the worker or agent that a fault targets.

    Other targets count as running.
    """
    if fault.target not in {"worker", "agent"}:
        return True
    return any(_processes(cluster, node, fault.target) for node in cluster.with_role("node"))


def _send(number: signal.Signals, pids: Iterable[int]) -> list[int]:
    """Send a signal to processes, and return those that received it."""
    received = []
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
            received.append(pid)
    return received


@contextlib.asynccontextmanager
async def _signal(number: signal.Signals, cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    machine, pids = _select(cluster, fault)
    # A scheduler signals only the launcher.
    if number == signal.SIGTERM and fault.target in {"node", "host"}:
        assert machine.process is not None
        pids = [machine.process.pid]
    if not (received := _send(number, pids)):
        raise NotDelivered("the target has just exited")
    machine.signaled |= number != signal.SIGSTOP and fault.target != "standby"
    try:
        with machine.held_down():
            yield f"{machine.name}, PIDs {received}"
    finally:
        if number == signal.SIGSTOP:
            _send(signal.SIGCONT, set(received).intersection(machine.pids()))
    if fault.kind == "term:worker" and cluster.mode == "ring":
        # SIGTERM drains a ring worker for good, so its idle node has to be replaced.
        machine.terminate()


@contextlib.asynccontextmanager
async def _power_off(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    """Kill the host without a packet that tells its peers, and keep it silent until a takeover."""
    machine, _ = _select(cluster, fault)
    broker = cluster.broker

    def is_over() -> bool:
        has_survivor = any(node.is_running for node in cluster.with_role("node"))
        return cluster.broker != broker or not has_survivor

    with machine.held_down(), cluster.network.isolated(machine.host):
        machine.kill()
        yield machine.name
        await holds_within(_TAKEOVER_TIMEOUT, is_over)


def _peers(cluster: Cluster, machine: Machine, role: str) -> list[Machine]:
    peers = [
        other for other in cluster.machines if other is not machine and role in {"all", other.role}
    ]
    if not peers:
        raise NotDelivered(f"this cluster has no machine with the role {role}")
    return peers


@contextlib.asynccontextmanager
async def _partition(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    machine, _ = _select(cluster, fault)
    outgoing = [(machine.host, peer.host) for peer in _peers(cluster, machine, fault.peers)]
    both_ways = outgoing + [(receiver, sender) for sender, receiver in outgoing]
    with (
        cluster.network.isolated(machine.host)
        if fault.peers == "all"
        else cluster.network.dropping(both_ways)
    ):
        yield f"{machine.name}, peers: {fault.peers}"


@contextlib.asynccontextmanager
async def _one_way_loss(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    machine, _ = _select(cluster, fault)
    outgoing = [(machine.host, peer.host) for peer in _peers(cluster, machine, fault.peers)]
    incoming = [(receiver, sender) for sender, receiver in outgoing]
    is_outgoing = fault.pick >> 31  # The low bits select the machine.
    with cluster.network.dropping(outgoing if is_outgoing else incoming):
        yield (
            f"{machine.name}, {'outgoing' if is_outgoing else 'incoming'} packets, peers: "
            f"{fault.peers}"
        )


@contextlib.asynccontextmanager
async def _full_disk(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    machine, _ = _select(cluster, fault)
    if machine.disk.is_full:
        raise NotDelivered("the disk is already full")
    with machine.disk.full():
        yield machine.name
    if machine.role == "broker":
        machine.kill()  # After a failed write, nats-server stores no events until it is restarted.


@contextlib.asynccontextmanager
async def _garbage(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    machine, pids = _select(cluster, fault)
    if cluster.mode == "restart" and machine.role == "node":
        pids = cluster.agents(machine)  # The ports of the ranks and of their store belong to torch.
    command = (sys.executable, str(SCRIPTS / "soak_garbage.py"), str(fault.pick), *map(str, pids))
    sender = await asyncio.create_subprocess_exec(
        *machine.host.wrap,
        *command,
        stdout=asyncio.subprocess.PIPE,
        env=cluster.sandbox.env,
        start_new_session=True,
    )
    output, _ = await sender.communicate()
    if sender.returncode:
        raise OSError(f"the garbage sender exited with code {sender.returncode}")
    if not output.strip():
        raise NotDelivered("the target serves no port")
    yield f"{machine.name}, ports {output.decode().strip()}"


@contextlib.asynccontextmanager
async def _corrupt_checkpoint(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    """Corrupt the latest checkpoint, and kill all nodes so that the job has to read it."""
    try:
        file = await asyncio.to_thread(cluster.store.corrupt_latest_checkpoint, fault.pick)
    except FileNotFoundError as error:
        raise NotDelivered("the checkpoint has just been deleted") from error
    if not file:
        raise NotDelivered("the job does not have two intact checkpoints")
    for node in cluster.with_role("node"):
        node.kill()
    yield f"{file}, and all nodes were killed"


@contextlib.asynccontextmanager
async def _break_device(cluster: Cluster, fault: Fault) -> AsyncIterator[str]:
    """Make each further step on a node raise a device error. This fault is never healed."""
    nodes = cluster.with_role("node")
    node = nodes[fault.pick % len(nodes)]
    broken_device_file(cluster.directory, node.name).touch()
    yield node.name


@contextlib.asynccontextmanager
async def _rolling_restart(cluster: Cluster, _fault: Fault) -> AsyncIterator[str]:
    restarted = [
        machine.name
        for machine in cluster.with_role("broker", *SERVICES)
        if await _restart(machine)
    ]
    if not restarted:
        raise NotDelivered("the control plane is not running")
    yield ", ".join(restarted)


async def _restart(machine: Machine) -> bool:
    """Restart a machine's program gracefully, and return whether it was running."""
    if not machine.is_running:
        return False
    previous = machine.process
    machine.terminate()
    # Overlapping faults can delay the restart. The soak test checks the recovery after all of them
    # are healed.
    await holds_within(_RESTART_TIMEOUT, lambda: machine.process is not previous)
    if machine.role == "broker":
        await holds_within(_RESTART_TIMEOUT, lambda: brokers.is_healthy(machine))
    return True


ACTIONS: dict[str, Callable[[Cluster, Fault], contextlib.AbstractAsyncContextManager[str]]] = {
    "kill": functools.partial(_signal, signal.SIGKILL),
    "stop": functools.partial(_signal, signal.SIGSTOP),
    "term": functools.partial(_signal, signal.SIGTERM),
    "power-off": _power_off,
    "partition": _partition,
    "loss": _one_way_loss,
    "full-disk": _full_disk,
    "garbage": _garbage,
    "corrupt": _corrupt_checkpoint,
    "break": _break_device,
    "rolling-restart": _rolling_restart,
}
