"""Counts how often a batch script has already run a command, so that a repetition trains again.

Slurm gives the same job ID to a repeated command, to a late node and to a requeued command. The
latter two have not finished the command in the current allocation, so their count is 0.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Sequence
from pathlib import Path

from reknit._utils import output
from reknit._utils.errors import ReknitError
from reknit.checkpoint.storage import call_within
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.job.run.lifecycle import hash_command

from .job_name import is_at_terminal

_TASK = ("SLURM_CLUSTER_NAME", "SLURM_RESTART_COUNT", "SLURM_NODEID", "SLURM_PROCID")


class Repetitions:
    """How often this node has finished a command in this allocation. A file has a line for each."""

    def __init__(self, settings: Settings, command: Sequence[str], home: Home) -> None:
        self.count = 0
        self._file: Path | None = None
        self._starts_fresh = settings.checkpoint.resume == "never"
        slurm_job, name = os.getenv("SLURM_JOB_ID"), settings.job.job or settings.torchrun.rdzv_id
        # With `--run-id`, the user decides which commands belong to the same run.
        if not slurm_job or not name or settings.job.run_id or is_at_terminal():
            return
        key = [*map(os.getenv, _TASK), socket.gethostname(), settings.node.node, name, *command]
        digest = hash_command(json.dumps(key).encode(), slurm_job.encode())[:16]
        file = self._file = home.root / "requeues" / f"finished-{digest}"
        with contextlib.suppress(ReknitError, OSError):
            self.count = call_within(file.read_bytes, file).count(b"\n")

    def record_success(self, *, left_loop_early: bool = False) -> None:
        """Count this command, unless the next identical one would continue its run."""
        file = self._file
        if not file or (left_loop_early and not self._starts_fresh):
            return

        def write() -> None:
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            file.write_bytes(b"\n" * (self.count + 1))

        try:
            call_within(write, file)
        except (ReknitError, OSError) as error:
            output.warn(
                f"failed to write {file}, so this batch script must use another --job to train "
                f"again: {error}"
            )
