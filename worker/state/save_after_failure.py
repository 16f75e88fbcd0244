"""The program that the ranks of a failing job run instead of the script, to write its latest snapshot as a checkpoint.

The snapshots are lost when the agents exit. This program needs no accelerator, and works with fewer ranks than took the
snapshot, as long as the remaining nodes hold a copy of every part.
"""

from __future__ import annotations

import functools

import torch.distributed as dist

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.runtime.errors import CheckpointError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.process import agent_channel
from reknit.worker.process.step_counter import StepCounter

from .checkpoints.rank_checkpoints import Checkpoints
from .group import Group
from .saved import Source, first_intact, has_checksum, read_description
from .snapshots.contents import WrittenPart
from .snapshots.parts import Part, complete_snapshots
from .snapshots.replicated import MemorySnapshots
from .snapshots.staging import pieces_of


def main() -> None:
    """Write the latest complete snapshot as a checkpoint, unless a checkpoint already has it."""
    agent, context = agent_channel.to_agent(), from_env(WORKER, WorkerContext)
    assert agent is not None
    dist.init_process_group("gloo")
    group = Group()
    attached = agent_channel.attach(agent, StepCounter().descriptor)
    memory = MemorySnapshots(group, agent, attached, context)
    checkpoints = Checkpoints(group, agent, context, attached.event_log)
    headers = {snapshot: copies[0].part for snapshot, copies in complete_snapshots(memory.copies).items()}
    if not headers or checkpoints.has_newer(headers[max(headers)], attached.latest_checkpoint):
        group.report("no snapshot is newer than the latest checkpoint")
        return
    # The code after a loop may use the variables of its last iteration, so the next run must repeat that iteration.
    for part in sorted(headers.values(), key=lambda part: (not part.loop_ended, part.snapshot), reverse=True):
        source, problem = memory.source(part.snapshot), ""
        try:
            written = [_read_intact(source, one) for one in source.parts[group.rank :: group.size]]
        except CheckpointError as error:
            problem = str(error)
        if not (problem := next(filter(None, group.all_gather(problem, str)), "")):
            break
        group.report(f"warning: skipped the snapshot of step {part.step}: {problem}")
    else:
        return
    checkpoints.start(written, after_failure=True)
    if checkpoints.finish():
        group.report(f"saved step {part.step} before failing")
    group.barrier()  # No rank may exit before rank 0 has committed.


def _read_intact(source: Source, part: Part) -> WrittenPart:
    """Return a copy of a part in which every whole tensor has its checksum. Split tensors are checked on resume."""
    description = read_description(source, part.rank)

    def is_intact(data: Buffer) -> bool:
        return all(
            has_checksum(stored, data[piece.offset : piece.offset + piece.size], None)
            for piece in pieces_of(description.tensors, part.slices)
            if piece.size == (stored := description.tensors[piece.tensor]).size
        )

    read = functools.partial(source.read, part.rank, 0, part.size)
    return WrittenPart(part, description, first_intact(source, f"the part of rank {part.rank}", read, is_intact))


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
