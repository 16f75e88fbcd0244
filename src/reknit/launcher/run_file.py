"""Maintains this node's entry in run.json, which lists the processes of a job."""

from __future__ import annotations

from collections.abc import Callable

from reknit._utils import state_files
from reknit._utils.errors import (
    UsageError,
)
from reknit.config.home import JobDirectory, NodeRun


class RunFileWriter:
    """Writes run.json in the background. Training does not need it, so a failure only warns."""

    def __init__(self, directory: JobDirectory, warn: Callable[[str], None]) -> None:
        self._directory = directory
        self._warn = warn

    def record(self, run: NodeRun, checkpoint_dir: str) -> None:
        """Add or replace the entry of a node."""
        self._submit(lambda: self._directory.record_node(run, checkpoint_dir))

    def remove(self, node: str, outcome_text: str) -> None:
        """Remove the entry of a node, and record the outcome for `reknit status --all`."""
        self._submit(lambda: self._directory.remove_node(node, ended=outcome_text))

    def _submit(self, update: Callable[[], object]) -> None:
        def write() -> None:
            try:
                update()
            except (UsageError, OSError) as error:
                self._warn(f"{error}; `reknit status` may show outdated processes for this node")

        state_files.writer.submit(write)
