"""Writes a snapshot as a checkpoint without the script, with one process on each node.

For example, the ranks crash at step 95, and the job ends. The snapshot of step 90 exists only in
the shared memory that the agents hold. Each agent starts a *saver* process, which calls
:func:`save_with_group`. The savers form a Gloo group, and divide the *parts* of the snapshot among
themselves. A part is the data of one rank. Its *header*, a `Part`, also identifies the snapshot.

This needs no accelerator, and works with fewer nodes than took the snapshot, as long as they hold a
copy of every part. The ranks may still be running, so the savers check before the commit that the
ranks have neither overwritten the snapshot nor committed a later step.

The savers normally write the latest snapshot, unless a checkpoint has the same or a later step. A
snapshot from after the loop's end is an exception, because the code after the loop may use the
variables of the last iteration. With snapshots of step 90 and of the loop's end at step 100:

    Step 100 is committed   The run has failed   The savers write
    no                      yes or no            step 90, so that a resume repeats step 100
    yes                     yes                  step 90, for the same reason
    yes                     no                   nothing
"""

from __future__ import annotations

import datetime
import functools
import os
import secrets
import socket
from concurrent.futures import ThreadPoolExecutor, wait

import torch.distributed as dist

from reknit._utils.errors import CheckpointError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.deadline import LISTING_TIMEOUT
from reknit.config.address import split
from reknit.config.child_process_env import AgentContext
from reknit.events import History
from reknit.worker.process import agent_channel

from .checkpoints.rank_checkpoints import Checkpoints
from .checks.checkpoint_record import CheckpointRecord, gather_traces
from .checks.verdict import Trace
from .group import Group
from .save_requests import GroupSave
from .snapshots.contents import WrittenPart
from .snapshots.inherited import InheritedSnapshots
from .snapshots.parts import Part, assign_writers, complete_snapshots
from .snapshots.restore_order import is_superseded
from .snapshots.saved import PartSource, first_intact, matches_checksum, read_description
from .snapshots.staging import pieces_of

# With `--preload off`, a node may have to import torch first.
_RENDEZVOUS_TIMEOUT = datetime.timedelta(seconds=60)
# The ID distinguishes several attempts to save the same snapshot.
_SAVER_ID_BITS = 20


def save_with_group(request: GroupSave, agent: socket.socket) -> None:
    """Join the other savers, and write this node's share of the checkpoint.

    This needs a dedicated process, because it changes the environment and never destroys its
    process group. It raises ``CheckpointError`` if a needed checkpoint cannot be written.
    """
    _init_process_group(request)
    group = Group()
    _save_snapshot(
        group, request.context, agent, request.attached, after_failure=request.group.after_failure
    )
    group.exit_barrier()  # An earlier exit could break the last collective of another saver.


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


def _save_snapshot(
    group: Group,
    context: AgentContext,
    agent: socket.socket,
    attached: agent_channel.Attached,
    *,
    after_failure: bool,
) -> None:
    """Write the preferred intact snapshot as a checkpoint, unless a checkpoint makes it needless.

    This is collective. ``after_failure`` states that a rank has made the run fail.

    Raises:
        CheckpointError: If no snapshot is complete and intact, or the checkpoint cannot be written.
    """
    attached = _with_latest_rollback(attached, group)
    memory = InheritedSnapshots(group, agent, attached, context)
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
        # A rollback has discarded the steps in these snapshots.
        return
    if not headers:
        # The agent prints this after "failed to save the latest snapshot:".
        raise CheckpointError(
            "some of its parts are only on nodes that have left or are unresponsive"
        )
    latest = max(headers, key=lambda part: part.snapshot)
    if _is_already_saved(latest, checkpoints, group, attached, after_failure=after_failure):
        return

    selected, parts = _read_first_intact(_by_preference(headers), memory, group, context.node)
    traces = _gather_snapshot_traces(selected, memory, group, context.node)
    _write_files(parts, checkpoints, group, context, after_failure=after_failure)
    if not _commit_unless_superseded(selected, latest, checkpoints, memory, group):
        return

    reached = memory.last_step_since(selected.snapshot)
    group.report(
        f"saved the snapshot of step {selected.step} as a checkpoint; training had reached step "
        f"{reached}"
    )
    if any(traces):
        # The digests only serve to verify a resume, so the checkpoint is valid without them.
        record_written = CheckpointRecord(group, *checkpoints.watch_newest()).copy_from(traces)
        wait([record_written], timeout=LISTING_TIMEOUT)


def _with_latest_rollback(attached: agent_channel.Attached, group: Group) -> agent_channel.Attached:
    """Agree on the run's history, since some agents may not have received a rollback yet."""
    histories = group.all_gather(attached.history, History)
    return attached.with_history(max(histories, key=_rollback_generation))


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
    position = latest.generation, latest.step
    committed = checkpoints.finder.find_latest_position()
    if is_superseded(latest, committed):
        return True
    # A checkpoint of the same step normally suffices. If the script has failed after its loop,
    # however, the next run needs an earlier state, so that it repeats the last iteration.
    repeats_last_step = latest.loop_ended and after_failure
    if committed == position and not repeats_last_step:
        return True

    # The ranks may have committed the final step, although a stale listing does not show it yet.
    # `_by_preference` would select an earlier step, which would then become the job's last commit.
    has_completed = latest.loop_ended and not after_failure
    is_announced = attached.latest_checkpoint == position
    return group.is_true_on_any(has_completed and is_announced)


def _by_preference(headers: list[Part]) -> list[Part]:
    """Return the snapshots from the latest to the earliest, but those after a loop's end last."""
    return sorted(headers, key=lambda part: (not part.loop_ended, part.snapshot), reverse=True)


def _read_first_intact(
    headers: list[Part], memory: InheritedSnapshots, group: Group, node: str
) -> tuple[Part, list[WrittenPart]]:
    """Return a header of the first intact snapshot, and the parts of it that this node writes.

    This is collective. All savers skip a snapshot if any of them finds a damaged part.
    """
    for header in headers:
        source = memory.source(header.snapshot)
        writers = assign_writers(
            copy for copy in memory.copies if copy.part.snapshot == header.snapshot
        )
        assigned = [part for part in source.parts if writers[part.rank] == node]
        intact_parts: list[WrittenPart] = []
        problem = None
        try:
            with ThreadPoolExecutor() as threads:
                intact_parts = list(threads.map(functools.partial(_read_intact, source), assigned))
        except CheckpointError as error:
            problem = str(error)

        problem = group.first(problem, str)
        if problem is None:
            return header, intact_parts
        group.report(f"warning: skipped the snapshot of step {header.step}: {problem}")
    raise CheckpointError("all snapshots are damaged")


def _read_intact(source: PartSource, part: Part) -> WrittenPart:
    """Return a copy of a part in which every whole tensor has its checksum.

    A tensor that is split across several parts has only one checksum, so a resume verifies it.
    """
    description = read_description(source, part.rank)

    def is_intact(data: Buffer) -> bool:
        for piece in pieces_of(description.tensors, part.slices):
            stored = description.tensors[piece.tensor]
            if piece.size != stored.size:
                continue
            if not matches_checksum(stored, data[piece.offset : piece.offset + piece.size]):
                return False
        return True

    read = functools.partial(source.read, part.rank, 0, part.size)
    data = first_intact(source, f"the part of rank {part.rank}", read, is_intact)
    return WrittenPart(part, description, data)


def _gather_snapshot_traces(
    header: Part, memory: InheritedSnapshots, group: Group, node: str
) -> list[Trace]:
    """Collect the digests of the steps that followed a snapshot, to verify a later resume."""
    copies = complete_snapshots(memory.copies)[header.snapshot]
    local = {copy.part.rank: memory.read_digests(copy) for copy in copies if copy.node == node}
    return gather_traces(group, local, header.world_size)


def _write_files(
    parts: list[WrittenPart],
    checkpoints: Checkpoints,
    group: Group,
    context: AgentContext,
    *,
    after_failure: bool,
) -> None:
    """Write this node's parts to storage, without committing them. This is collective."""
    saver_id = group.broadcast(secrets.randbits(_SAVER_ID_BITS), int, source=0)
    checkpoints.start(parts, saver=saver_id, after_failure=after_failure)
    if not checkpoints.wait_for_writes(seconds=None):
        raise CheckpointError(f"{context.checkpoint_dir} is unresponsive")


def _commit_unless_superseded(
    selected: Part, latest: Part, checkpoints: Checkpoints, memory: InheritedSnapshots, group: Group
) -> bool:
    """Commit the written files, or return False if the ranks have saved a later step meanwhile.

    This is collective. Running ranks may reuse the memory of the snapshot. If they did so before
    the check, the files may mix two states, and must not be committed. If they do so afterward, the
    files are already complete.

    ``selected`` is the snapshot that was written. It may be older than ``latest`` on purpose, so
    only a checkpoint that is newer than ``latest`` counts as progress of the ranks.

    Raises:
        CheckpointError: If the checkpoint is still needed, but its snapshot was overwritten or the
            commit has failed.
    """
    is_unchanged = group.is_true_on_all(memory.is_unchanged(selected.snapshot))
    if is_superseded(latest, checkpoints.finder.find_latest_position()):
        return False  # A resume uses the last commit, so this one would undo the ranks' progress.
    if not is_unchanged:
        raise CheckpointError(f"the ranks have overwritten the snapshot of step {selected.step}")
    if not checkpoints.commit_and_wait():
        raise CheckpointError(f"the checkpoint of step {selected.step} was not written")
    return True
