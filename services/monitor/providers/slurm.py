"""A node provider that submits one Slurm job per node, configured as `slurm:[SBATCH OPTIONS] /path/to/elastic.sbatch`.

All Slurm jobs are named after the reknit job. The Slurm queue is the only record of earlier
requests. Pending jobs count as nodes, so a repeated request submits nothing.
"""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from reknit._utils.errors import UsageError
from reknit.config.resolve import NOT_FOR_NEW_NODES
from reknit.services.monitor import user_command

from .provider import ProviderRequest

COMMAND_TIMEOUT = 60.0  # Timeout of each Slurm command, in seconds.
_STATES = "PENDING,CONFIGURING,RUNNING,SUSPENDED,REQUEUED"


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

    async def provide(self, wanted: ProviderRequest) -> tuple[str, ...]:
        """Submit or cancel Slurm jobs, and return the names of the surplus nodes to drain."""
        listed = await _slurm(
            "squeue", "--me", "-hr", f"--name={wanted.job}", "-t", _STATES, "-S-i", "-o%A %i %Z"
        )
        # Job number, ID for scancel, working directory.
        queue = [line.split(" ", 2) for line in listed.splitlines()]
        nodes = {
            node.split("-")[1]: node for node in wanted.current_nodes if node.startswith("slurm-")
        }
        waiting = [job for number, job, _ in queue if number not in nodes]
        training = [nodes[number] for number, _, _ in queue if number in nodes]
        missing = wanted.nodes - len(queue) - (len(wanted.current_nodes) - len(nodes))
        # Use the working directory of the other nodes, so that relative paths in the script's
        # arguments stay valid.
        chdir = [f"--chdir={queue[0][2]}"] if queue else []
        for _ in range(missing):
            await _slurm(
                "sbatch", f"--job-name={wanted.job}", *chdir, *self._arguments, *wanted.arguments
            )
        surplus = max(-missing, 0)
        if canceled := waiting[:surplus]:
            await _slurm("scancel", *canceled)
        return tuple(training[: surplus - len(canceled)])


async def _slurm(*argv: str) -> str:
    """Run a Slurm command, without the environment variables of any Slurm job or node in which the monitor runs."""
    inherited = [
        name
        for name in os.environ
        if name.startswith(("SLURM_", "SQUEUE_")) and not name.startswith("SLURM_CONF")
    ]
    return await user_command.run(
        argv, timeout_seconds=COMMAND_TIMEOUT, unset=(*inherited, *NOT_FOR_NEW_NODES, "REKNIT_HOST")
    )
