"""Writes the latest snapshot as a checkpoint without the script, with one process on each node.

This needs no accelerator, and works with fewer nodes than took the snapshot, as long as they hold a
copy of every part. The ranks may still be running.
"""

from __future__ import annotations

import datetime
import functools
import os
import secrets
import socket
from concurrent.futures import ThreadPoolExecutor, wait

import msgspec
import torch.distributed as dist

from reknit._utils.errors import CheckpointError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.deadline import LISTING_TIMEOUT
from reknit.checkpoint.policy import metric_of
from reknit.config.address import split
from reknit.config.child_process_env import AgentContext
from reknit.events import History
from reknit.worker.process import agent_channel

from .checkpoints.rank_checkpoints import Checkpoints
from .group import Group
from .restore_order import is_superseded
from .save_requests import GroupSave
from .saved import PartSource, first_intact, has_checksum, read_description
from .snapshots.contents import WrittenPart
from .snapshots.parts import Part, assign_writers, complete_snapshots
from .snapshots.replicated import ReplicatedSnapshots
from .snapshots.staging import pieces_of
from .verification.checkpoint_record import gather_traces
from .verification.verdict import Trace

# With `--preload off`, a node may have to import torch first.
_RENDEZVOUS_TIMEOUT = datetime.timedelta(seconds=60)
# The ID distinguishes several attempts to save the same snapshot.
_ATTEMPT_ID_BITS = 20


def save_with_group(request: GroupSave, agent: socket.socket) -> None:
    """Join the other savers, and write this node's share of the checkpoint."""
    _init_process_group(request)
    _save_latest_snapshot(
        request.context, agent, request.attached, after_failure=request.group.after_failure
    )


def _init_process_group(request: GroupSave) -> None:
    nodes = request.group.nodes
    os.environ.update(WORLD_SIZE=str(len(nodes)), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    if len(nodes) == 1:
        return

    host, port = split(request.group.store)
    listen_fd = None if request.listener is None else request.listener.detach()
    store = dist.TCPStore(  # type: ignore[attr-defined]
        host,
        port,
        is_master=request.listener is not None,
        timeout=_RENDEZVOUS_TIMEOUT,
        wait_for_workers=False,
        master_listen_fd=listen_fd,
    )
    rank = nodes.index(request.context.node)
    dist.init_process_group(
        "gloo", store=store, rank=rank, world_size=len(nodes), timeout=_RENDEZVOUS_TIMEOUT
    )


def _save_latest_snapshot(
    context: AgentContext,
    agent: socket.socket,
    attached: agent_channel.Attached,
    *,
    after_failure: bool,
) -> None:
    """Write the latest complete snapshot as a checkpoint, unless a checkpoint already has it.

    This is collective.

    Raises:
        CheckpointError: If no snapshot is complete and intact, or the checkpoint cannot be written.
    """
    group = Group()
    # Some agents may not have received a rollback yet.
    histories = group.all_gather(attached.history, History)
    attached = attached.with_history(max(histories, key=_rollback_generation))
    memory = ReplicatedSnapshots(group, agent, attached, context)
    checkpoints = Checkpoints(
        group,
        agent,
        context,
        attached.event_log,
        announced=attached.latest_checkpoint,
        local_ranks=context.nproc,
    )

    headers = [copies[0].part for copies in complete_snapshots(memory.copies).values()]
    if memory.has_only_abandoned_copies:
        return
    if not headers:
        raise CheckpointError(
            "some of its parts are only on nodes that have left or are unresponsive"
        )
    latest = max(headers, key=lambda part: part.snapshot)
    if _is_already_saved(latest, checkpoints, group, attached, after_failure=after_failure):
        return

    # The code after a loop may use the variables of its last iteration, so the next run must repeat
    # that iteration.
    headers.sort(key=lambda part: (not part.loop_ended, part.snapshot), reverse=True)
    part, written = _read_first_intact(headers, memory, group, context.node)
    traces = _gather_snapshot_traces(part, memory, group, context.node)

    attempt = group.broadcast(secrets.randbits(_ATTEMPT_ID_BITS), int, source=0)
    evaluation = None
    if part.evaluation is not None:
        evaluation = {metric_of(context.keep_best): part.evaluation}
    checkpoints.start(written, saver=attempt, after_failure=after_failure, evaluation=evaluation)
    if not checkpoints.is_written_within(seconds=None):
        raise CheckpointError(f"{context.checkpoint_dir} is unresponsive")

    is_unchanged = group.is_true_on_all(memory.is_unchanged(part.snapshot))
    if is_superseded(latest, checkpoints.finder.find_latest_position()):
        # The ranks have saved a later step in the meantime, and a resume uses the last commit.
        return
    if not is_unchanged:
        raise CheckpointError(f"the ranks have overwritten the snapshot of step {part.step}")
    if not checkpoints.finish():
        raise CheckpointError(f"the checkpoint of step {part.step} was not written")

    reached = memory.last_step_since(part.snapshot)
    group.report(
        f"saved the snapshot of step {part.step} as a checkpoint; training had reached step "
        f"{reached}"
    )
    if any(traces):
        record_written = checkpoints.create_record().copy_from(traces)
        wait([record_written], timeout=LISTING_TIMEOUT)
    group.barrier()


def _gather_snapshot_traces(
    part: Part, memory: ReplicatedSnapshots, group: Group, node: str
) -> list[Trace]:
    """Collect the digests of the steps that followed a snapshot, to verify a later resume."""
    copies = complete_snapshots(memory.copies)[part.snapshot]
    local = {copy.part.rank: memory.read_digests(copy) for copy in copies if copy.node == node}
    return gather_traces(group, local, part.world_size)


def _rollback_generation(history: History) -> int:
    return 0 if history.rollback is None else history.rollback.generation


def _is_already_saved(
    latest: Part,
    checkpoints: Checkpoints,
    group: Group,
    attached: agent_channel.Attached,
    *,
    after_failure: bool,
) -> bool:
    """Return whether a checkpoint makes it unnecessary to save a snapshot. This is collective."""
    # A checkpoint of the same step suffices, unless the next run must repeat that step.
    repeats_last_step = latest.loop_ended and after_failure
    outdated = latest
    if not repeats_last_step:
        outdated = msgspec.structs.replace(latest, step=latest.step - 1)
    if is_superseded(outdated, checkpoints.finder.find_latest_position()):
        return True

    # The listing may be stale, and the previous snapshot must not be committed on top of the job's
    # result.
    is_result = latest.loop_ended and not after_failure
    is_announced = attached.latest_checkpoint == (latest.generation, latest.step)
    return group.is_true_on_any(is_result and is_announced)


def _read_first_intact(
    headers: list[Part], memory: ReplicatedSnapshots, group: Group, node: str
) -> tuple[Part, list[WrittenPart]]:
    """Return a header of the first intact snapshot, and the parts of it that this node writes."""
    for part in headers:
        source = memory.source(part.snapshot)
        writers = assign_writers(
            copy for copy in memory.copies if copy.part.snapshot == part.snapshot
        )
        assigned = [header for header in source.parts if writers[header.rank] == node]
        problem = None
        try:
            with ThreadPoolExecutor() as threads:
                written = list(threads.map(functools.partial(_read_intact, source), assigned))
        except CheckpointError as error:
            problem = str(error)

        problem = group.first(problem, str)
        if problem is None:
            return part, written
        group.report(f"warning: skipped the snapshot of step {part.step}: {problem}")
    raise CheckpointError("all snapshots are damaged")


def _read_intact(source: PartSource, part: Part) -> WrittenPart:
    """Return a copy of a part in which every whole tensor has its checksum.

    Split tensors are checked on resume.
    """
    description = read_description(source, part.rank)

    def is_intact(data: Buffer) -> bool:
        for piece in pieces_of(description.tensors, part.slices):
            stored = description.tensors[piece.tensor]
            if piece.size != stored.size:
                continue
            if not has_checksum(stored, data[piece.offset : piece.offset + piece.size]):
                return False
        return True

    read = functools.partial(source.read, part.rank, 0, part.size)
    data = first_intact(source, f"the part of rank {part.rank}", read, is_intact)
    return WrittenPart(part, description, data)
