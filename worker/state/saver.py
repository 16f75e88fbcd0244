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
import os
import secrets
import socket
from concurrent.futures import ThreadPoolExecutor

import torch.distributed as dist

from reknit._utils.errors import CheckpointError
from reknit.config.hosts import split
from reknit.events import History
from reknit.worker.process.gloo_interface import gloo_interface

from .checkpoints.claim import claim_save
from .checkpoints.rank_checkpoints import Checkpoints
from .checkpoints.step_record import CheckpointRecord, gather_traces
from .group import Group
from .save_requests import GroupSave
from .snapshots.contents import WrittenPart
from .snapshots.inherited import InheritedSnapshots
from .snapshots.parts import Part, assign_writers, complete_snapshots, is_superseded

# With `--preload off`, a node may have to import torch first.
_RENDEZVOUS_TIMEOUT = datetime.timedelta(seconds=60)
# The ID distinguishes several attempts to save the same snapshot.
_SAVER_ID_BITS = 20


def save_with_group(request: GroupSave, agent: socket.socket) -> None:
    """Join the other savers, and write this node's share of the checkpoint.

    This needs a dedicated process, because it changes the environment and never destroys its
    process group. It raises ``CheckpointError`` if a needed checkpoint cannot be written.
    """
    with gloo_interface(request.context.host):
        _init_process_group(request)
        group = Group()
    with claim_save(request.context, request.claim) as is_needed:
        if is_needed:
            _save_snapshot(request, group, agent)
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


def _save_snapshot(request: GroupSave, group: Group, agent: socket.socket) -> None:
    """Write the preferred intact snapshot, unless a checkpoint makes that needless. Collective."""
    context = request.context
    after_failure = request.group.after_failure
    # Some agents may not have received the latest rollback yet.
    histories = group.all_gather(request.attached.history, History)
    attached = request.attached.with_history(max(histories, key=_rollback_generation))
    memory = InheritedSnapshots(group, agent, attached, context)
    checkpoints = Checkpoints(
        group,
        agent,
        context,
        attached.event_log,
        announced=attached.latest_checkpoint,
        local_ranks=context.nproc,
        setup_seed=attached.setup_seed,
    )

    if memory.has_only_abandoned_copies:
        return  # A rollback has discarded the steps in these snapshots.
    complete = complete_snapshots(memory.copies)
    if not complete:
        # The agent prints this after "failed to save the latest snapshot:".
        raise CheckpointError(
            "some of its parts are only on nodes that have left or are unresponsive"
        )

    latest = complete[max(complete)][0].part
    position = latest.generation, latest.step
    committed = checkpoints.finder.find_latest_position()
    repeats_last_step = latest.loop_ended and after_failure
    if is_superseded(latest, committed) or (committed == position and not repeats_last_step):
        return
    # The ranks may have committed the final step, although a stale listing does not show it yet.
    # An earlier step must not become the job's last commit then.
    has_completed = latest.loop_ended and not after_failure
    if group.is_true_on_any(has_completed and attached.latest_checkpoint == position):
        return

    headers = [copies[0].part for copies in complete.values()]
    selected, parts = _read_first_intact(headers, memory, group, context.node)
    local_traces = {
        copy.part.rank: memory.read_digests(copy)
        for copy in complete[selected.snapshot]
        if copy.node == context.node
    }
    traces = gather_traces(group, local_traces)

    saver_id = group.broadcast(secrets.randbits(_SAVER_ID_BITS), int, source=0)
    checkpoints.start(parts, saver=saver_id, after_failure=after_failure)
    if not checkpoints.wait_for_writes(seconds=None):
        raise CheckpointError(f"{context.checkpoint_dir} is unresponsive")

    # Running ranks may reuse the snapshot's memory. If they did so before this check, the files may
    # mix two states. If they do so afterward, the files are already complete.
    is_unchanged = group.is_true_on_all(memory.is_unchanged(selected.snapshot))
    if is_superseded(latest, checkpoints.finder.find_latest_position()):
        return  # A resume uses the last commit, so this one would undo the ranks' progress.
    if not is_unchanged:
        raise CheckpointError(f"the ranks have overwritten the snapshot of step {selected.step}")
    if not checkpoints.commit_and_wait():
        raise CheckpointError(f"the checkpoint of step {selected.step} was not written")

    reached = memory.last_step_since(selected.snapshot)
    progress = f"; training had reached step {reached}" if not selected.ring else ""
    group.report(f"saved the snapshot of step {selected.step} as a checkpoint{progress}")
    if traces:
        # The digests only serve to verify a resume, so the checkpoint is valid without them.
        CheckpointRecord(group, *checkpoints.watch_newest()).replace(traces)


def _rollback_generation(history: History) -> int:
    return 0 if history.rollback is None else history.rollback.generation


def _read_first_intact(
    headers: list[Part], memory: InheritedSnapshots, group: Group, node: str
) -> tuple[Part, list[WrittenPart]]:
    """Return the preferred snapshot that all savers can read, and this node's parts of it."""
    preferred = sorted(headers, key=lambda part: (not part.loop_ended, part.snapshot), reverse=True)
    for header in preferred:
        source = memory.source(header.snapshot)
        writers = assign_writers(
            copy for copy in memory.copies if copy.part.snapshot == header.snapshot
        )
        assigned = [part for part in source.parts if writers[part.rank] == node]
        try:
            with group.failing_together(), ThreadPoolExecutor() as threads:
                return header, list(threads.map(source.read_part, assigned))
        except CheckpointError as error:
            group.report(f"warning: skipped the snapshot of step {header.step}: {error}")
    raise CheckpointError("all snapshots are damaged")
