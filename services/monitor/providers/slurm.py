"""Slurm: a single-node job a node, all with the job's name. `slurm:[OPTIONS OF sbatch] /path/to/elastic.sbatch`.

The queue is the only record of what was asked for: what waits there counts, so asking twice submits nothing twice.
"""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from reknit.config.resolve import NOT_FOR_NEW_NODES
from reknit.runtime.errors import UsageError
from reknit.services.monitor import user_command

from .provider import Wanted

PATIENCE = 60.0  # seconds that a command of Slurm's may take
_STATES = "PENDING,CONFIGURING,RUNNING,SUSPENDED,REQUEUED"


class Slurm:
    """Submits what is missing; of too many it cancels those that do not train yet, and has the newest drained."""

    def __init__(self, what: str) -> None:
        hint = "slurm:--partition=NAME /absolute/path/to/elastic.sbatch (the file is in infra/slurm)"
        try:
            self._words = shlex.split(what)
        except ValueError as error:
            raise UsageError(f"{what!r} are no arguments for sbatch: {error}", hint=hint) from error
        if not self._words or not Path(self._words[-1]).is_file():
            raise UsageError(f"{what!r} does not end with a batch script that exists", hint=hint)

    async def provide(self, wanted: Wanted) -> tuple[str, ...]:
        """See `Provider`."""
        listed = await _slurm("squeue", "--me", "-hr", f"--name={wanted.job}", "-t", _STATES, "-S-i", "-o%A %i %Z")
        queue = [line.split(" ", 2) for line in listed.splitlines()]  # number, id as scancel takes it, folder
        nodes = {node.split("-")[1]: node for node in wanted.there if node.startswith("slurm-")}
        waiting = [job for number, job, _ in queue if number not in nodes]
        training = [nodes[number] for number, _, _ in queue if number in nodes]
        missing = wanted.nodes - len(queue) - (len(wanted.there) - len(nodes))
        # relative paths among the script's arguments mean what they do for the other nodes
        folder = [f"--chdir={queue[0][2]}"] if queue else []
        for _ in range(missing):
            await _slurm("sbatch", f"--job-name={wanted.job}", *folder, *self._words, *wanted.arguments)
        surplus = max(-missing, 0)
        if cancelled := waiting[:surplus]:
            await _slurm("scancel", *cancelled)
        return tuple(training[: surplus - len(cancelled)])


async def _slurm(*words: str) -> str:
    """Run a command; a new job must inherit nothing of the Slurm job, or the node, that this monitor may run in."""
    own = [name for name in os.environ if name.startswith(("SLURM_", "SQUEUE_")) and not name.startswith("SLURM_CONF")]
    return await user_command.run(words, patience=PATIENCE, unset=(*own, *NOT_FOR_NEW_NODES, "REKNIT_HOST"))
