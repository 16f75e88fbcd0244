"""The item for the completions that an online trainer of TRL has generated for later steps."""

from __future__ import annotations

from typing import Any

from reknit.worker.integrations.transformers import _compat
from reknit.worker.restart.loops.trainer_loops import TrainerLoops
from reknit.worker.state.items.capture import serialization_problem


class BufferedGenerations:
    """The completions that TRL's online trainers generate once and then use for several steps.

    For example, a ``GRPOTrainer`` generates in step 8 and trains on the result until step 11. After
    a resume at step 10, the updated model would generate different completions.
    """

    def __init__(self, trainer: Any, loops: TrainerLoops) -> None:
        self._trainer = trainer
        self._loops = loops
        self._initial = _compat.generation_buffers(trainer)
        # The attributes that were restored since the last check. It is None on all ranks or none.
        self._restored: list[str] | None = None

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's buffers, and the position in them."""
        buffers = _compat.generation_buffers(self._trainer)
        if problem := serialization_problem(buffers, "trainer"):
            self._loops.warn(
                f"a resume generates the buffered completions again, because {problem}"
            )
            buffers = {}
        return {"layout": self._layout(), "buffers": buffers}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the buffers if their layout still applies. Otherwise, TRL generates new ones."""
        if saved["layout"] == self._layout():
            vars(self._trainer).update(saved["buffers"])
            self._restored = list(saved["buffers"])

    def discard_if_incomplete(self) -> None:
        """Undo a restore unless all ranks had saved their buffers, as they must generate together.

        This collective is not part of the load, because ranks may load items in different orders.
        """
        names = self._restored
        self._restored = None
        if names is None or self._loops.is_true_on_all(bool(names)):
            return
        if self._initial and self._is_between_generations():
            self._loops.report_difference(
                "the buffered completions could not be saved, so the updated model generates others"
            )
        if names:
            self._loops.warn(
                "all ranks generate the buffered completions again, because a rank failed to "
                "save its buffers"
            )
            self._loops.note_caveat("the buffered completions are generated again")
            for name in names:
                delattr(self._trainer, name)
            vars(self._trainer).update(self._initial)

    def _is_between_generations(self) -> bool:
        args = self._trainer.args
        period = getattr(args, "steps_per_generation", None) or 1
        period *= getattr(args, "num_iterations", 1)
        return bool(self._trainer.state.global_step * args.gradient_accumulation_steps % period)

    def _layout(self) -> list[int | None]:
        args = self._trainer.args
        return [
            args.world_size,
            args.gradient_accumulation_steps,
            getattr(args, "steps_per_generation", None),
        ]
