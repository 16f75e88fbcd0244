"""The entry point of the saver, the process that writes a node's share of the latest snapshot without the script."""

from __future__ import annotations

import dataclasses
import datetime
import os
import signal
import socket
from typing import NoReturn

from reknit.config.address import split
from reknit.config.child_process_env import AgentContext
from reknit.runtime import process_title
from reknit.runtime.errors import ReknitError
from reknit.runtime.prctl import die_with_parent
from reknit.worker.process import agent_channel

_RENDEZVOUS_TIMEOUT = datetime.timedelta(seconds=60)  # With `--preload off`, a node may have to import torch first.


@dataclasses.dataclass(frozen=True, slots=True)
class SaverGroup:
    """The savers that write one checkpoint together."""

    nodes: tuple[str, ...]  # In rank order.
    store: str  # The address of the TCPStore, which the first saver serves.
    after_failure: bool


def main(
    context: AgentContext,
    group: SaverGroup,
    attached: agent_channel.Attached,
    agent: socket.socket,
    listener: socket.socket | None,
) -> NoReturn:
    """Join the other savers, write the checkpoint, send the result to the agent, and exit.

    Args:
        context: The configuration of the agent.
        group: The savers.
        attached: This node's snapshot files.
        agent: The channel to the agent.
        listener: The listening socket for the TCPStore, on the first node.
    """
    die_with_parent(os.getppid())
    # Slurm signals every process of a job.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    process_title.set_title(f"reknit saver {context.job}/{context.node}")
    # The agent imports this module, and must not load torch.
    import torch.distributed as dist  # noqa: PLC0415

    from reknit.worker.state.saver import save_latest_snapshot  # noqa: PLC0415

    size = len(group.nodes)
    os.environ.update(WORLD_SIZE=str(size), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    problem = None
    try:
        if size > 1:
            store = dist.TCPStore(  # type: ignore[attr-defined]
                *split(group.store),
                is_master=listener is not None,
                timeout=_RENDEZVOUS_TIMEOUT,
                wait_for_workers=False,
                master_listen_fd=None if listener is None else listener.detach(),
            )
            rank = group.nodes.index(context.node)
            dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=_RENDEZVOUS_TIMEOUT)
        save_latest_snapshot(context, agent, attached, after_failure=group.after_failure)
    except (ReknitError, OSError, RuntimeError) as error:  # gloo raises RuntimeError if another saver exits.
        problem = str(error).partition("\n")[0]
    agent_channel.send(agent, agent_channel.SaverEnded(problem))
    os._exit(0)
