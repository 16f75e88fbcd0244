"""The saver process, which writes the latest snapshot as a checkpoint without the script."""

from __future__ import annotations

import os
import signal
import socket
from typing import NoReturn

from reknit._utils import process_title
from reknit._utils.errors import ReknitError
from reknit._utils.prctl import die_with_parent
from reknit.worker.process import agent_channel
from reknit.worker.state.save_requests import GroupSave


def main(request: GroupSave, agent: socket.socket) -> NoReturn:
    """Write the checkpoint, send the result to the agent, and exit."""
    die_with_parent(os.getppid())
    # Slurm signals every process of a job.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    process_title.set_title(f"reknit saver {request.context.job}/{request.context.node}")
    problem = None
    try:
        _save(request, agent)
    except (ReknitError, OSError, RuntimeError) as error:
        # gloo raises RuntimeError if another saver exits.
        problem = str(error).partition("\n")[0]
    agent_channel.send(agent, agent_channel.SaverEnded(problem))
    os._exit(0)


def _save(request: GroupSave, agent: socket.socket) -> None:
    # The agent imports this module, and must not load torch.
    from reknit.worker.state.saver import save_with_group  # noqa: PLC0415

    save_with_group(request, agent)
