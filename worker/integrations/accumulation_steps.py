"""Groups a framework's micro-batches into optimizer steps. The last step of an epoch gets the remainder."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from reknit.config.child_process_env import WorkerContext
from reknit.worker.process import script_misuse
from reknit.worker.ring.training.ring_api import Ring
from reknit.worker.ring.training.step_api import Step

from . import substitution


def processes(context: WorkerContext | None) -> int:
    """Return the world size that a Trainer emulates in ring mode, which determines the global batch size.

    If ``--ring`` replaced the script's Trainer, the result is the world size that torchrun would use. If the script
    imports the Trainer from reknit, the result is 1. ``--slots`` overrides both values.
    """
    if context is None:
        return 1
    return context.processes if substitution.substituted() else context.slots or 1


@dataclasses.dataclass(frozen=True, slots=True)
class MicroBatches:
    """The division of an epoch's micro-batches into optimizer steps."""

    slots: int  # Micro-batches per full step.
    epoch: int  # Micro-batches per epoch.

    @property
    def steps(self) -> int:
        """The number of optimizer steps per epoch."""
        return -(-self.epoch // self.slots)

    def before(self, step: int) -> int:
        """Return how many micro-batches of the current epoch precede a global step."""
        return step % self.steps * self.slots

    def of(self, step: int) -> int:
        """Return the number of micro-batches in a global step."""
        return min(self.slots, self.epoch - self.before(step))

    def ring_steps(self, ring: Ring, loader: Any, *, epochs: int, seed: int, done: int) -> Iterator[Step]:
        """Call `Ring.steps` with the Trainer's number of micro-batches per step, which overrides `--slots`."""
        ring._session.slots = self.slots  # noqa: SLF001 - The session is internal to reknit.
        return ring.steps(loader, epochs=epochs, seed=seed, done=done)

    def print_step_size(self, ring: Ring, setting: str) -> None:
        """Print the number of batches per step and, if ``--ring`` replaced the Trainer, the differences from torchrun.

        Args:
            ring: The ring, which must have started its first step.
            setting: The name of the library's option for gradient accumulation.
        """
        if not ring.is_main_process:
            return
        batches = f"{self.slots} batch{'es' * (self.slots > 1)}"
        script_misuse.warn_once("step size", f"each step has {batches} of the data loader, for any number of workers")
        if substitution.substituted():
            count = processes(ring._session.context)  # noqa: SLF001 - The session is internal to reknit.
            script_misuse.warn_once(
                "substitution",
                "--ring replaced the Trainer with reknit's ring Trainer. Differences from torchrun:\n"
                f"  - The library sees one process with {setting}={self.slots} instead of a world size of {count}.\n"
                "    world_size is 1, batch indices count the batches of all workers, and no process group exists.\n"
                "  - Sample order, random numbers, rounding and batch norm statistics can differ.\n"
                "  - Callbacks run once per step. The main process, which logs and saves, can change after a failure.",
            )
        if ring.size > self.slots:
            idle = f"{ring.size - self.slots} of {ring.size} workers have nothing to compute"
            script_misuse.warn_once(
                "slots",
                f"a step has {batches}, so {idle}. Increase {setting} (for example to 8), or use reknit run --slots 8",
            )
