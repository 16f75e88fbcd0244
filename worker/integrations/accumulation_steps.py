"""How many micro-batches a step has where a framework counts them: the last step of an epoch has what is left."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from reknit.config.child_process_env import WorkerContext
from reknit.worker.process import script_misuse
from reknit.worker.training.ring_api import Ring
from reknit.worker.training.step_api import Step

from . import substitution


def processes(context: WorkerContext | None) -> int:
    """Return the number of processes whose batches make up one step.

    A substituted Trainer keeps the global batch that it has under torchrun. A ring Trainer that the script imports
    counts as one process. ``--slots`` overrides both.
    """
    if context is None:
        return 1
    return context.processes if substitution.substituted() else context.slots or 1


@dataclasses.dataclass(frozen=True, slots=True)
class MicroBatches:
    """An epoch's micro-batches in steps."""

    slots: int  # of a step
    epoch: int  # of an epoch

    @property
    def steps(self) -> int:
        """Steps of an epoch."""
        return -(-self.epoch // self.slots)

    def before(self, step: int) -> int:
        """How many of the epoch come before a step of the run."""
        return step % self.steps * self.slots

    def of(self, step: int) -> int:
        """How many a step of the run has."""
        return min(self.slots, self.epoch - self.before(step))

    def ring_steps(self, ring: Ring, loader: Any, *, epochs: int, seed: int, done: int) -> Iterator[Step]:
        """As `Ring.steps`; `--slots` counts processes here, and each may have several micro-batches."""
        ring._session.slots = self.slots  # noqa: SLF001 - ours
        return ring.steps(loader, epochs=epochs, seed=seed, done=done)

    def say(self, ring: Ring, setting: str) -> None:
        """Print the size of a step and, for a substituted Trainer, the differences from torchrun.

        Args:
            ring: The ring, which must have started its first step.
            setting: The name of the library's option for gradient accumulation.
        """
        if not ring.lead:
            return
        batches = f"{self.slots} batch{'es' * (self.slots > 1)}"
        script_misuse.tell("step size", f"each step has {batches} of the data loader, for any number of workers")
        if substitution.substituted():
            count = processes(ring._session.context)  # noqa: SLF001 - The session is internal to reknit.
            script_misuse.tell(
                "substitution",
                "--ring replaced the Trainer with reknit's ring Trainer. Differences from torchrun:\n"
                f"  - The library sees one process with {setting}={self.slots} instead of a world size of {count}.\n"
                "    world_size is 1, batch indices count the batches of all workers, and no process group exists.\n"
                "  - Sample order, random numbers, rounding and batch norm statistics can differ.\n"
                "  - Callbacks run once per step. The main process, which logs and saves, can change after a failure.",
            )
        if ring.size > self.slots:
            idle = f"{ring.size - self.slots} of {ring.size} workers have nothing to compute"
            script_misuse.tell(
                "slots", f"a step has {batches}, so {idle}. Take {setting}=8, say, or reknit run --slots 8"
            )
