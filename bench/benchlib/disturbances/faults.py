"""The disturbances.

Each coroutine disturbs one job, verifies the effect, and returns when the disturbance is over.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import select
import signal
import time
from collections.abc import Callable, Collection, Iterator, Sequence

from benchlib.disturbances.job import RENDEZVOUS_PORT, DisturbedJob, ReknitJob
from benchlib.soak.commands import holds_within, run, wait_for
from support.faulty_file_system import FaultyFileSystem

GRACE_SECONDS = 30
"""The time between SIGTERM and SIGKILL, which is the default of Slurm, Kubernetes and `--grace`."""

# These are selectors of tc's u32 filter. Unlike netem and iptables, it is available nearly
# everywhere.
_ALL_PACKETS = "protocol all u32 match u32 0 0"
_UDP_PACKETS = "protocol ip u32 match ip protocol 17 0xff"
# The IP identification counts a connection's packets.
_EVERY_EIGHTH_PACKET = "protocol ip u32 match u16 1 7 at 4"

StorageFault = Callable[[FaultyFileSystem], None]


class NoEffect(Exception):
    """Raised if a disturbance has not reached the job, so that surviving it would prove nothing."""


async def packet_loss(job: DisturbedJob, nodes: Sequence[int], seconds: float) -> None:
    """Drop all packets from and to some nodes, whose links stay up."""
    with _dropping(job, nodes, _ALL_PACKETS):
        await _expect_stall(job, seconds)


async def repeated_packet_loss(job: DisturbedJob, times: int, seconds: float) -> None:
    """Drop all packets of the last node several times, and let the job train in between."""
    for _ in range(times):
        await packet_loss(job, [-1], seconds)
        await holds_within(60, lambda: job.has_trained_within(1) or job.has_ended())
        await asyncio.sleep(seconds)


async def lossy_link(job: DisturbedJob, seconds: float) -> None:
    """Drop an eighth of the packets from and to the last node."""
    with _dropping(job, [-1], _EVERY_EIGHTH_PACKET) as dropped:
        await asyncio.sleep(seconds)
        _verify(dropped() > 0, "no packet was dropped")


async def blocked_udp(job: DisturbedJob, seconds: float) -> None:
    """Drop the UDP packets of all nodes."""
    with _dropping(job, range(len(job.machines)), _UDP_PACKETS) as dropped:
        await asyncio.sleep(seconds)
        if isinstance(job, ReknitJob):  # torchrun sends no UDP packets while it trains.
            _verify(dropped() > 0, "no packet was dropped")


async def link_down(job: DisturbedJob, seconds: float) -> None:
    """Disable the last node's switch port. Unlike with packet loss, the node loses its carrier."""
    host = job.machines[-1].host
    job.cluster.hosts.link_down(host)
    await _expect_stall(job, seconds)
    job.cluster.hosts.link_up(host)


async def reset_control_connections(job: DisturbedJob) -> None:
    """Reset the last node's connections to the rendezvous endpoint, as a firewall might."""
    reset = run(*job.machines[-1].host.wrap, "ss", "--kill", "-Htn", f"dport = :{RENDEZVOUS_PORT}")
    _verify(bool(reset.strip()), "no connection was reset")


async def slow_dns(job: DisturbedJob, delay: float, seconds: float) -> None:
    """Delay all DNS replies, and kill a rank so that the job has to look up names."""
    server = job.cluster.name_server
    addresses = [machine.host.address for machine in job.machines]
    server.delays.update(dict.fromkeys(addresses, delay))
    await _kill_rank(job)
    await asyncio.sleep(seconds)
    for address in addresses:
        del server.delays[address]
    _verify(any(server.delayed[address] for address in addresses), "the job looked up no name")


async def suspended_nodes(job: DisturbedJob, nodes: Sequence[int], seconds: float) -> None:
    """Suspend all processes of some nodes."""
    with _suspended([pid for node in nodes for pid in job.machines[node].pids()]):
        await _expect_stall(job, seconds)


async def suspended_rank(job: DisturbedJob, seconds: float) -> None:
    """Suspend the rank of the last node, as a debugger does."""
    with _suspended(job.rank_pids(job.machines[-1])):
        await _expect_stall(job, seconds)


async def swapping_node(job: DisturbedJob, stall: float, seconds: float) -> None:
    """Let the last node run for only a tenth of a second between stalls."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        await suspended_nodes(job, [-1], stall)
        await asyncio.sleep(0.1)


async def blocked_console(job: DisturbedJob, seconds: float) -> None:
    """Stop reading the output of all nodes while their ranks print a lot."""
    readers = [console.pid for console in job.consoles.values()]
    with _triggered(job, "verbose"), _suspended(readers):
        await asyncio.sleep(seconds)
        _verify(any(_is_input_full(reader) for reader in readers), "no console's pipe is full")


async def data_outage(job: DisturbedJob, seconds: float) -> None:
    """Make each step raise an exception."""
    with _triggered(job, "data-outage"):
        await _expect_stall(job, seconds)


async def checkpoint_fault(
    job: DisturbedJob, fault: StorageFault, seconds: float, *, kill: bool = False
) -> None:
    """Apply a fault to the checkpoint directory, and optionally kill a rank."""
    storage = job.checkpoint_storage
    fault(storage)
    if kill:
        await _kill_rank(job)
    await asyncio.sleep(seconds)
    await wait_for("the job to use the checkpoint directory", storage.affected_operations)
    storage.heal()


async def hanging_commit(job: DisturbedJob, seconds: float) -> None:
    """Make the checkpoint directory hang at the last file of a checkpoint."""
    storage = job.checkpoint_storage
    storage.hang_at("manifest" if isinstance(job, ReknitJob) else "step-")
    await wait_for("a commit", storage.affected_operations)
    await asyncio.sleep(seconds)
    storage.heal()


async def state_fault(
    job: DisturbedJob, fault: StorageFault, nodes: Sequence[int], seconds: float
) -> None:
    """Apply a fault to the state directories of some nodes."""
    for node in nodes:
        fault(job.state_storage[node])
    await asyncio.sleep(seconds)
    for node in nodes:
        if isinstance(job, ReknitJob):  # torchrun has no state directory.
            _verify(
                job.state_storage[node].affected_operations() > 0,
                "the job did not use its state directory",
            )
        job.state_storage[node].heal()


async def full_state_disks(job: DisturbedJob, seconds: float, *, kill: bool = False) -> None:
    """Write to the disk of each state directory until it is full, and optionally kill a rank."""
    with contextlib.ExitStack() as stack:
        for machine in job.machines:
            stack.enter_context(machine.disk.full())
        if kill:
            await _kill_rank(job)
        await asyncio.sleep(seconds)


async def preemption_during(job: DisturbedJob, trigger: str) -> None:
    """Preempt the job while its script is in an evaluation or a hang, and submit it again."""
    with _triggered(job, trigger):
        await _expect_stall(job, 4)
        await _preempt(job)
    job.start()


async def preemption_during_checkpoint(job: DisturbedJob, checkpoint_seconds: float) -> None:
    """Preempt the job early in its second slow checkpoint, and submit it again."""
    storage = job.checkpoint_storage
    storage.limit_writes(job.setup.ballast_bytes / checkpoint_seconds)
    earlier = job.started_checkpoints()
    await wait_for("two checkpoints", lambda: len(job.started_checkpoints() - earlier) >= 2)
    await asyncio.sleep(2)
    writes = storage.affected_operations()
    await asyncio.sleep(1)
    _verify(storage.affected_operations() > writes, "no checkpoint is being written")
    await _preempt(job)
    storage.heal()
    job.start()


async def preemption_without_node(job: DisturbedJob) -> None:
    """Preempt the job while it waits for the replacement of a node, and submit it again."""
    await killed_node(job)
    await _expect_stall(job, 10)
    await _preempt(job)
    job.start()


async def absent_node(job: DisturbedJob) -> None:
    """Verify that a job with `Setup.absent_nodes` waits."""
    await _expect_stall(job, 15)
    _verify(not job.has_ended(), "the launcher exited before it had waited for the node")


async def killed_node(job: DisturbedJob) -> None:
    """Kill all processes of the last node. Its kernel closes their connections."""
    machine = job.machines[-1]
    machine.kill()
    await wait_for("the node's processes to exit", lambda: not machine.pids())


async def vanished_node(job: DisturbedJob) -> None:
    """Remove the last node without a packet to its peers, as a power failure does."""
    machine = job.machines[-1]
    job.cluster.hosts.link_down(machine.host)
    machine.kill()
    await _expect_stall(job, 2)


def _verify(has_effect: bool, problem: str) -> None:
    if not has_effect:
        raise NoEffect(problem)


async def _expect_stall(job: DisturbedJob, seconds: float) -> None:
    """Wait, and verify that the current attempt completes only steps that had already started."""
    before = job.steps()
    pids = {record.pid for record in before}
    await asyncio.sleep(seconds)
    completed = sum(record.pid in pids for record in job.steps()) - len(before)
    _verify(completed <= 2, f"the ranks completed {completed} steps")


async def _kill_rank(job: DisturbedJob) -> None:
    machine = job.machines[-1]
    pids = job.rank_pids(machine)
    _verify(bool(pids), "the node has no rank to kill")
    _send(pids, signal.SIGKILL)
    await wait_for("the rank to exit", lambda: pids.isdisjoint(machine.pids()))


async def _preempt(job: DisturbedJob) -> None:
    def has_exited() -> bool:
        return None not in job.exit_codes()

    _verify(not has_exited(), "the job had ended before SIGTERM")
    for machine in job.machines:
        machine.terminate()
    await holds_within(GRACE_SECONDS, has_exited)
    for machine in job.machines:
        machine.kill()
    await wait_for(
        "all processes to exit",
        lambda: has_exited() and not any(node.pids() for node in job.machines),
    )


def _send(pids: Collection[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _is_input_full(pid: int) -> bool:
    pipe = os.open(f"/proc/{pid}/fd/0", os.O_WRONLY | os.O_NONBLOCK)
    try:
        _, writable, _ = select.select([], [pipe], [], 0)
        return not writable
    finally:
        os.close(pipe)


@contextlib.contextmanager
def _suspended(pids: Collection[int]) -> Iterator[None]:
    _send(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        _send(pids, signal.SIGCONT)


@contextlib.contextmanager
def _triggered(job: DisturbedJob, name: str) -> Iterator[None]:
    file = job.directory / "triggers" / name
    file.touch()
    try:
        yield
    finally:
        file.unlink()


@contextlib.contextmanager
def _dropping(
    job: DisturbedJob, nodes: Sequence[int], selector: str
) -> Iterator[Callable[[], int]]:
    """Drop the selected packets at the receiving ends of the nodes' links.

    Yields a function that counts them.
    """
    hosts = [job.machines[node].host for node in nodes]
    ends = [((), host.name) for host in hosts] + [(host.wrap, "eth0") for host in hosts]

    def tc(command: str) -> str:
        return "".join(
            run(*prefix, "tc", *command.format(device).split()) for prefix, device in ends
        )

    def dropped() -> int:
        return sum(
            map(
                int,
                re.findall(
                    r"Sent \d+ bytes (\d+) pkt", tc("-statistics filter show dev {} ingress")
                ),
            )
        )

    tc("qdisc add dev {} ingress")
    # The loopback device discards a frame for another address, and some kernels lack the action
    # `drop`.
    tc(f"filter add dev {{}} ingress {selector} action mirred egress redirect dev lo")
    try:
        yield dropped
    finally:
        tc("qdisc delete dev {} ingress")
