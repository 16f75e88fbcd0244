"""The entry point of the process that saves a node's snapshot. The agent imports it, so it does not import torch."""

from __future__ import annotations

import dataclasses
import importlib
import os
import signal

from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointRestored, Terms
from reknit.runtime.prctl import die_with_parent


@dataclasses.dataclass(frozen=True, slots=True)
class SaveRequest:
    """Everything that is needed to write a snapshot as a checkpoint without the script and the broker."""

    context: RunContext
    memory: tuple[str, ...]  # The paths of the node's snapshot files.
    terms: Terms
    generation: int  # The generation of the latest membership.
    restored: CheckpointRestored | None  # The run's latest restore.
    done: int  # The number of steps in a state that the script has loaded itself.
    event_log: str
    after_failure: bool


def main(request: SaveRequest) -> None:
    """Save the snapshot in this newly forked process."""
    die_with_parent(os.getppid())
    # Slurm signals every process of a job.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    importlib.import_module("reknit.worker.ring.training.saver").save(request)
