"""Decides why an allocation has ended, whether a requeue helps, and which nodes to exclude."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec.structs import replace

from reknit._utils.errors import MISSING_NODES_EXIT_CODE
from reknit._utils.formats import FIRST_FORMAT
from reknit.config.torchrun_flags import name_from
from reknit.events import NodeFault
from reknit.job.run.retries import explain_no_restart
from reknit.job.status.model import Status

MAX_REQUEUES_WITHOUT_PROGRESS = 3
_ASSUMED_PROGRESS = 600.0  # Seconds after which a script that counts no steps has made progress.

# Why an allocation ends. The first two causes are final, and the others may justify a requeue.
Cause = Literal[
    "completed",
    "ended",
    "time limit",
    "preemption",
    "lost node",
    "bad node",
    "communication failure",
]


class Record(msgspec.Struct, frozen=True):
    """How an allocation has ended."""

    cause: Cause
    writer: str
    checkpoint_step: int = 0
    requeues_without_progress: int = 0  # Including this one.
    bad_nodes: tuple[str, ...] = ()  # Of all allocations so far, oldest first.
    # The faults of the nodes. Their times are relative to the end of the allocation, so that they
    # do not expire while the job waits in the queue.
    node_faults: tuple[NodeFault, ...] = ()
    format: int = FIRST_FORMAT


def cause_of_end(status: Status, code: int) -> Cause | None:
    """Return why the run has ended, or ``None`` if this node has left a run that is still open."""
    end = status.finished
    if end and end.outcome == "completed":
        return "ended" if code or end.left_loop_early else "completed"
    if status.is_stopped_by_user:
        return "ended"
    if end and end.bad_nodes:
        return "bad node"
    if end and end.unattributed and status.spec and status.spec.stop_on_repeat:
        return "communication failure"
    if code == MISSING_NODES_EXIT_CODE:
        return "lost node"
    return "ended" if end else None


def reason_against_requeue(record: Record, status: Status) -> str | None:
    """Return why a requeue would be in vain, if it would."""
    # A bad node is exempt from the next rule, because the membership service ends a run to replace
    # a node only if the script is known to resume or has not trained yet.
    may_have_trained = status.restart.size_limits.generation and record.cause != "bad node"
    if may_have_trained and status.spec and not status.spec.known_to_resume:
        return explain_no_restart(status.spec)
    if record.cause == "communication failure" and record.requeues_without_progress:
        return "this allocation has made no progress"
    if record.requeues_without_progress > MAX_REQUEUES_WITHOUT_PROGRESS:
        return f"the job has made no progress in {MAX_REQUEUES_WITHOUT_PROGRESS} requeues"
    return None


def record_of_end(
    previous: Record, cause: Cause, status: Status, writer: str, seconds: float
) -> Record:
    """Return the record of an allocation that has lasted for `seconds`, with no new bad nodes."""
    step = status.saving.step or previous.checkpoint_step
    has_progressed = step != previous.checkpoint_step
    if not step and status.restart.reported.step is None and status.restart.size_limits.generation:
        has_progressed = seconds >= _ASSUMED_PROGRESS
    count = previous.requeues_without_progress
    # A job in a preemptible partition may be interrupted any number of times.
    if cause != "preemption":
        count += 1
    return Record(
        cause,
        writer,
        step,
        0 if has_progressed else count,
        previous.bad_nodes,
        previous.node_faults,
    )


def with_bad_nodes(
    record: Record, status: Status, hosts: Iterable[str], size: int, now: float
) -> Record:
    """Update the bad nodes and the faults with the verdicts on the allocation's `size` hosts."""
    faults, end = record.node_faults, status.finished
    if latest := end if end and end.bad_nodes else status.world:
        faults = tuple(replace(each, at=each.at - now) for each in latest.node_faults)
    tried = {each.node for each in faults if each.is_on_trial}
    nodes = {name_from(node): node for node in hosts}
    cleared = {name for name, each in status.restart.judgments.items() if each.state == "cleared"}
    # Forget an earlier bad node if it was cleared, or if it is part of this allocation, whose own
    # verdict then applies.
    bad = [node for node in record.bad_nodes if name_from(node) not in cleared.union(nodes)]
    for name, judgment in status.restart.judgments.items():
        if (judgment.is_faulty or name in tried) and name in nodes.keys() - cleared:
            bad.append(nodes[name])
    absent = nodes.keys() - status.nodes.keys()
    # Nodes that never joined have prevented the start, so they are excluded too, unless they are
    # the majority.
    if record.cause == "lost node" and len(absent) <= size / 2:
        bad += [nodes[name] for name in sorted(absent)]
    return replace(record, bad_nodes=tuple(bad), node_faults=faults)
