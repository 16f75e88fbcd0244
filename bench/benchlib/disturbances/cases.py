"""The cases of the benchmark, in the order of the published table."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from benchlib.disturbances import faults
from benchlib.disturbances.job import DisturbedJob, Setup
from benchlib.disturbances.results import Target
from support.faulty_file_system import FaultyFileSystem


@dataclass(frozen=True)
class Case:
    """A disturbance, the job that it applies to, and what reknit must achieve.

    Attributes:
        is_timed: Whether the result depends on the speed of a restart. Such cases run last, two at
            a time.
    """

    name: str
    description: str
    setup: Setup
    disturb: Callable[[DisturbedJob], Awaitable[None]]
    target: Target = field(default_factory=Target)
    is_timed: bool = False


_TWO_NODES = Setup()
_THREE_NODES = Setup(nodes=3)
_ELASTIC = Setup(nodes=3, min_nodes=2)
_FAULTY_CHECKPOINTS = Setup(faulty_checkpoints=True)
_FAULTY_STATE = Setup(faulty_state=True)

_KEEPS_TRAINING = Target(trains_meanwhile=True)
_BEYOND_TIMEOUT = Target(matches_torchrun=False)

_CASES = (
    Case(
        "packet-loss",
        "One node loses all packets for 50 s.",
        _THREE_NODES,
        partial(faults.packet_loss, nodes=[2], seconds=50),
    ),
    Case(
        "packet-loss-broker",
        "The broker's node loses all packets for 20 s.",
        _THREE_NODES,
        partial(faults.packet_loss, nodes=[0], seconds=20),
    ),
    Case(
        "packet-loss-all",
        "All nodes lose all packets for 20 s.",
        _THREE_NODES,
        partial(faults.packet_loss, nodes=[0, 1, 2], seconds=20),
    ),
    Case(
        "repeated-outages",
        "One node loses all packets three times for 4 s, with `--max-restarts 1`.",
        Setup(nodes=3, flags=("--max-restarts=1",)),
        partial(faults.repeated_packet_loss, times=3, seconds=4),
    ),
    Case(
        "two-neighbors",
        "Two neighbors lose all packets for 10 s, with `--nnodes 2:4`.",
        Setup(nodes=4, min_nodes=2),
        partial(faults.packet_loss, nodes=[2, 3], seconds=10),
    ),
    Case(
        "link-down",
        "The link of one node is down for 20 s, with `--nnodes 2:3`.",
        _ELASTIC,
        partial(faults.link_down, seconds=20),
    ),
    Case(
        "lossy-link",
        "One node loses an eighth of its packets for 40 s, with `--nnodes 2:3`.",
        _ELASTIC,
        partial(faults.lossy_link, seconds=40),
    ),
    Case(
        "blocked-udp",
        "All UDP packets are dropped for 45 s, with `--nnodes 2:3`.",
        _ELASTIC,
        partial(faults.blocked_udp, seconds=45),
        _KEEPS_TRAINING,
    ),
    Case(
        "swapping-node",
        "For 40 s, one node runs for only 0.1 s in every 4 s, with `--nnodes 2:3`.",
        _ELASTIC,
        partial(faults.swapping_node, stall=3.9, seconds=40),
    ),
    Case(
        "reset-connections",
        "One node's connections to the rendezvous endpoint are reset, with `--nnodes 2:3`.",
        _ELASTIC,
        faults.reset_control_connections,
    ),
    Case(
        "suspended-node",
        "One node is suspended for 30 s.",
        _THREE_NODES,
        partial(faults.suspended_nodes, nodes=[2], seconds=30),
    ),
    Case(
        "suspended-broker",
        "The broker's node is suspended for 30 s.",
        _THREE_NODES,
        partial(faults.suspended_nodes, nodes=[0], seconds=30),
    ),
    Case(
        "suspended-all",
        "All nodes are suspended for 30 s.",
        _THREE_NODES,
        partial(faults.suspended_nodes, nodes=[0, 1, 2], seconds=30),
    ),
    Case(
        "suspended-rank",
        "One rank is suspended for 45 s.",
        _TWO_NODES,
        partial(faults.suspended_rank, seconds=45),
    ),
    Case(
        "blocked-console",
        "The output of the nodes is not read for 30 s.",
        _TWO_NODES,
        partial(faults.blocked_console, seconds=30),
    ),
    Case(
        "slow-dns",
        "DNS replies take 2 s for 40 s, and a rank is killed.",
        _TWO_NODES,
        partial(faults.slow_dns, delay=2, seconds=40),
    ),
    Case(
        "data-outage",
        "Each step raises an exception for 8 s.",
        _TWO_NODES,
        partial(faults.data_outage, seconds=8),
        is_timed=True,
    ),
    Case(
        "data-outage-default",
        "Each step raises an exception for 8 s, without `--max-restarts`.",
        Setup(flags=()),
        partial(faults.data_outage, seconds=8),
        is_timed=True,
    ),
    Case(
        "checkpoint-commit-hang",
        "The checkpoint directory hangs for 40 s during a commit.",
        _FAULTY_CHECKPOINTS,
        partial(faults.hanging_commit, seconds=40),
        _KEEPS_TRAINING,
    ),
    Case(
        "checkpoint-hang",
        "The checkpoint directory hangs for 40 s.",
        _FAULTY_CHECKPOINTS,
        partial(faults.checkpoint_fault, fault=FaultyFileSystem.hang, seconds=40),
        _KEEPS_TRAINING,
    ),
    Case(
        "checkpoint-hang-kill",
        "The checkpoint directory hangs for 55 s, and a rank is killed.",
        _FAULTY_CHECKPOINTS,
        partial(faults.checkpoint_fault, fault=FaultyFileSystem.hang, seconds=55, kill=True),
        _KEEPS_TRAINING,
    ),
    Case(
        "checkpoint-eio",
        "The checkpoint directory returns EIO for 40 s.",
        _FAULTY_CHECKPOINTS,
        partial(faults.checkpoint_fault, fault=FaultyFileSystem.fail, seconds=40),
        _KEEPS_TRAINING,
    ),
    Case(
        "checkpoint-eio-kill",
        "The checkpoint directory returns EIO for 55 s, and a rank is killed.",
        _FAULTY_CHECKPOINTS,
        partial(faults.checkpoint_fault, fault=FaultyFileSystem.fail, seconds=55, kill=True),
        _KEEPS_TRAINING,
    ),
    Case(
        "checkpoint-full",
        "The checkpoint directory is full for 40 s.",
        _FAULTY_CHECKPOINTS,
        partial(faults.checkpoint_fault, fault=FaultyFileSystem.fill, seconds=40),
        _KEEPS_TRAINING,
    ),
    Case(
        "checkpoint-full-kill",
        "The checkpoint directory is full for 55 s, and a rank is killed.",
        _FAULTY_CHECKPOINTS,
        partial(faults.checkpoint_fault, fault=FaultyFileSystem.fill, seconds=55, kill=True),
        _KEEPS_TRAINING,
    ),
    Case(
        "state-hang",
        "The state directory of one node hangs for 30 s.",
        _FAULTY_STATE,
        partial(faults.state_fault, fault=FaultyFileSystem.hang, nodes=[1], seconds=30),
        _KEEPS_TRAINING,
    ),
    Case(
        "state-hang-all",
        "The state directories of all nodes hang for 30 s.",
        _FAULTY_STATE,
        partial(faults.state_fault, fault=FaultyFileSystem.hang, nodes=[0, 1], seconds=30),
        _KEEPS_TRAINING,
    ),
    Case(
        "state-quota",
        "The state directories exceed their quota for 30 s.",
        _FAULTY_STATE,
        partial(
            faults.state_fault,
            fault=lambda storage: storage.fill(errno.EDQUOT),
            nodes=[0, 1],
            seconds=30,
        ),
        _KEEPS_TRAINING,
    ),
    Case(
        "state-full",
        "The state directories are full for 30 s.",
        _TWO_NODES,
        partial(faults.full_state_disks, seconds=30),
        _KEEPS_TRAINING,
    ),
    Case(
        "state-full-kill",
        "The state directories are full for 55 s, and a rank is killed.",
        _TWO_NODES,
        partial(faults.full_state_disks, seconds=55, kill=True),
        _KEEPS_TRAINING,
    ),
    Case(
        "sigterm-evaluation",
        "The job is preempted while rank 0 evaluates.",
        _TWO_NODES,
        partial(faults.preemption_during, trigger="evaluation"),
    ),
    Case(
        "sigterm-hang",
        "The job is preempted while a rank hangs.",
        _TWO_NODES,
        partial(faults.preemption_during, trigger="hang"),
    ),
    Case(
        "sigterm-checkpoint",
        "The job is preempted during a periodic checkpoint that takes 18 s.",
        Setup(faulty_checkpoints=True, ballast_bytes=64 << 20),
        partial(faults.preemption_during_checkpoint, checkpoint_seconds=18),
        Target(keeps_all_steps=True),
    ),
    Case(
        "sigterm-waiting",
        "The job is preempted while it waits for a lost node.",
        _TWO_NODES,
        faults.preemption_without_node,
    ),
    Case(
        "absent-node",
        "One node never starts, with `join_timeout=20`.",
        Setup(absent_nodes=1, flags=("--max-restarts=3", "--rdzv-conf=join_timeout=20")),
        faults.absent_node,
        Target(survives=False),
    ),
    Case(
        "long-outage",
        "One node loses all packets for 90 s.",
        _THREE_NODES,
        partial(faults.packet_loss, nodes=[2], seconds=90),
        _BEYOND_TIMEOUT,
    ),
    Case(
        "long-outage-elastic",
        "One node loses all packets for 90 s, with `--nnodes 2:3`.",
        _ELASTIC,
        partial(faults.packet_loss, nodes=[2], seconds=90),
        _BEYOND_TIMEOUT,
    ),
    # In this order, the second pair of jobs starts while the first one waits for its timeout.
    Case(
        "vanished-node",
        "One node vanishes without closing its connections, with `--nnodes 2:3`.",
        _ELASTIC,
        faults.vanished_node,
        _BEYOND_TIMEOUT,
        is_timed=True,
    ),
    Case(
        "killed-node",
        "All processes of one node are killed, with `--nnodes 2:3`.",
        _ELASTIC,
        faults.killed_node,
        is_timed=True,
    ),
)
CASES = {case.name: case for case in _CASES}
