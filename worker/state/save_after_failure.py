"""The program that the ranks of a failing job run instead of the script, to write its latest snapshot as a checkpoint.

The snapshots are lost when the agents exit. This program needs no accelerator, and works with fewer ranks than took the
snapshot, as long as the remaining nodes hold a copy of every part.
"""

from __future__ import annotations

import torch.distributed as dist

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import agent_channel
from reknit.worker.process.step_counter import StepCounter

from .checkpoints.rank_checkpoints import Checkpoints
from .group import Group
from .saved import read_description
from .snapshots.contents import WrittenPart
from .snapshots.parts import complete_snapshots
from .snapshots.replicated import MemorySnapshots


def main() -> None:
    """Write the latest complete snapshot as a checkpoint, unless a checkpoint already has it."""
    agent, context = agent_channel.to_agent(), from_env(WORKER, WorkerContext)
    assert agent is not None
    dist.init_process_group("gloo")
    group = Group()
    memory = MemorySnapshots(group, agent, agent_channel.attach(agent, StepCounter().descriptor), context)
    checkpoints = Checkpoints(group, agent, context)
    headers = {snapshot: copies[0].part for snapshot, copies in complete_snapshots(memory.copies).items()}
    if not headers or checkpoints.has_newer(latest := headers[max(headers)]):
        group.report("no snapshot is newer than the latest checkpoint")
        return
    # The code after a loop may use the variables of its last iteration, so the next run must repeat that iteration.
    part = headers[latest.previous] if latest.loop_ended and latest.previous in headers else latest
    source = memory.source(part.snapshot)
    checkpoints.start(
        [
            WrittenPart(one, read_description(source, one.rank), source.read(one.rank, 0, one.size, 0))
            for one in source.parts[group.rank :: group.size]
        ],
        after_failure=True,
    )
    if checkpoints.finish(wait=True):
        group.report(f"saved step {part.step} before failing")
    group.barrier()  # No rank may exit before rank 0 has committed.


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
