"""How many micro-batches a step has where a framework counts them: the last step of an epoch has what is left."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from reknit.core.settings.child_process_env import WorkerContext
from reknit.worker.process import script_misuse
from reknit.worker.session.ring_api import Ring
from reknit.worker.training_loop.step_api import Step

from . import unchanged_script


def processes(context: WorkerContext | None) -> int:
    """How many processes' batches a step has: as under torchrun, but a script that imports reknit is one process."""
    if context is None:
        return 1
    return context.processes if unchanged_script.Seen.unchanged else context.slots or 1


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
        """Say what a step is, and it if some workers will have nothing to do; in the first step.

        Args:
            ring: who takes part.
            setting: of the framework, that says how many micro-batches a process has in a step.
        """
        if not ring.lead:
            return
        count = processes(ring._session.context)  # noqa: SLF001 - ours
        batches = f"{self.slots} batch{'es' * (self.slots > 1)}"
        text = f"{count} processes, as under torchrun" if count > 1 else "1 process"
        script_misuse.tell("steers", f"{text}, whoever is alive; a step: {batches} of the loader")
        if count > 1 and (name := unchanged_script.Seen.counts):
            script_misuse.tell(
                "world size",
                f"the script reads {name}. To the library it is one process, with {setting}={self.slots}: world_size "
                f"is 1, and batches are counted over all {count}. See to it that rates and schedules are as you mean",
            )
        if ring.size > self.slots:
            idle = f"{ring.size - self.slots} of {ring.size} workers have nothing to compute"
            script_misuse.tell(
                "slots", f"a step has {batches}, so {idle}. Take {setting}=8, say, or reknit run --slots 8"
            )
