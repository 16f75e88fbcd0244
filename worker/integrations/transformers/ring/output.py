"""Lets a ring's main process copy ``output_dir`` if its successor could lack that directory."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from reknit.worker.integrations.transformers.output_copy import OutputCopy
from reknit.worker.integrations.transformers.output_location import OutputLocation
from reknit.worker.ring.between_steps import meet
from reknit.worker.trainer.driver import Decisions
from reknit.worker.trainer.trainer_ring import TrainerRing


class RingOutput:
    """Compares the members' directories whenever the members have changed."""

    def __init__(self, trainer: Any, ring: TrainerRing, decisions: Decisions) -> None:
        self.copy = OutputCopy(
            trainer,
            ring.context,
            lambda: ring.loop.core.job.generation,
            lambda: ring.loop.core.job.event_log,
        )
        self._args = trainer.args
        self._ring = ring
        self._decisions = decisions
        self._is_unshared = False
        self._checked_generation: int | None = None

    def take_over(self) -> None:
        """On a new main process, start the copy if the run needs one."""
        own = self._locate()
        if not (self._is_unshared or self.copy.is_needed(own)):
            return
        if self.copy.is_possible():
            self.copy.start(own)
        else:
            self.copy.warn_of_unshared()

    def check(self) -> None:
        """Start the copy if a member has another directory. All members call this in each step."""
        ring = self._ring
        generation = ring.loop.step_generation
        if ring.context.max_nodes == 1 or generation == self._checked_generation:
            return
        self._checked_generation = generation

        def locate() -> dict[str, Any]:
            return {} if self.copy.is_started else asdict(self._locate())

        if not (fields := self._decisions.follow_main("location", locate)):
            return
        is_lacking = OutputLocation(**fields).is_missing_on(ring.context.node)
        peers = meet(ring.loop.core, self._decisions.key("location"), parts={0: is_lacking})
        ring.loop.allow_long_pause()
        self._is_unshared |= any(peer.parts[0] for peer in peers)
        if self._is_unshared and ring.is_main_process:
            self.take_over()

    def _locate(self) -> OutputLocation:
        return OutputLocation.of(self._args.output_dir, self._ring.context.node)
