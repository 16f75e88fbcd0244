"""A node provider that submits one Slurm job per node.

It is configured as `slurm:[SBATCH OPTIONS] /path/to/elastic.sbatch`.

All Slurm jobs are named after the reknit job. The Slurm queue is the only record of earlier
requests. Pending jobs count as nodes, so a repeated request submits nothing.
"""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import NamedTuple

from reknit._utils.errors import UsageError
from reknit.config.resolve import NOT_FOR_NEW_NODES
from reknit.services.monitor import user_command

from .provider import ProviderRequest

COMMAND_TIMEOUT = 60.0  # Timeout of each Slurm command, in seconds.
_STATES = "PENDING,CONFIGURING,RUNNING,SUSPENDED,REQUEUED"


class _QueuedJob(NamedTuple):
    number: str  # The job number, which is part of the node's name.
    id: str  # The ID that `scancel` accepts.
    directory: str


class Slurm:
    """Starts nodes with `sbatch`.

    To scale down, it first cancels pending jobs and then drains the most recently started nodes.
    """

    def __init__(self, arguments: str) -> None:
        hint = (
            "use slurm:--partition=NAME /absolute/path/to/elastic.sbatch (the script is in "
            "infra/slurm)"
        )
        try:
            self._arguments = shlex.split(arguments)
        except ValueError as error:
            raise UsageError(
                f"invalid sbatch arguments {arguments!r}: {error}", hint=hint
            ) from error
        if not self._arguments or not Path(self._arguments[-1]).is_file():
            raise UsageError(
                f"the sbatch arguments {arguments!r} must end with the path of an existing batch "
                "script",
                hint=hint,
            )

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Submit or cancel Slurm jobs, and return the names of the surplus nodes to drain."""
        # List this user's jobs with the fields of `_QueuedJob`, the latest job first.
        listed = await _slurm(
            "squeue", "--me", "-hr", f"--name={request.job}", "-t", _STATES, "-S-i", "-o%A %i %Z"
        )
        queue = [_QueuedJob(*line.split(" ", 2)) for line in listed.splitlines()]
        # The nodes that have joined, by the Slurm job number that follows `slurm-` in their names.
        nodes = {
            node.split("-")[1]: node for node in request.current_nodes if node.startswith("slurm-")
        }
        waiting = [job.id for job in queue if job.number not in nodes]
        training = [nodes[job.number] for job in queue if job.number in nodes]
        outside_slurm = len(request.current_nodes) - len(nodes)
        missing = request.nodes - len(queue) - outside_slurm

        # Use the working directory of the other nodes, so that relative paths in the script's
        # arguments stay valid.
        chdir = [f"--chdir={queue[0].directory}"] if queue else []
        for _ in range(missing):
            await _slurm(
                "sbatch", f"--job-name={request.job}", *chdir, *self._arguments, *request.arguments
            )

        surplus = max(-missing, 0)
        if canceled := waiting[:surplus]:
            await _slurm("scancel", *canceled)
        return tuple(training[: surplus - len(canceled)])


async def _slurm(*argv: str) -> str:
    """Run a Slurm command without the variables of the Slurm job in which the monitor may run."""
    inherited = [
        name
        for name in os.environ
        if name.startswith(("SLURM_", "SQUEUE_")) and not name.startswith("SLURM_CONF")
    ]
    return await user_command.run(
        argv, timeout_seconds=COMMAND_TIMEOUT, unset=(*inherited, *NOT_FOR_NEW_NODES, "REKNIT_HOST")
    )
