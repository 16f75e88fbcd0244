"""Decides which iterations of ``state.loop()`` are omitted for ``--skip-steps``. See docs/design/rollback.md."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypedDict

from torch.utils.data import DataLoader

from reknit.runtime.errors import UsageError
from reknit.worker.state.coordinator import Coordinator
from reknit.worker.state.verification.verdict import Condition


class Iterations(TypedDict):
    """The completed iterations of one ``state.loop()`` call, over all iterations of the loops around it."""

    enclosing: int  # Those that contained another loop.
    steps: int  # The other ones. Those before the first enclosing one do not count, since they may be empty epochs.


class SavedSkips(TypedDict):
    """The part of a snapshot that belongs to :class:`SkippedSteps`."""

    ranges: str
    loops: dict[str, Iterations]


def count_iteration(iterations: Iterations, *, is_step: bool) -> None:
    """Add a completed iteration."""
    if is_step:
        iterations["steps"] += 1
        return
    if not iterations["enclosing"]:
        iterations["steps"] = 0
    iterations["enclosing"] += 1


def yields_steps(iterations: Iterations, iterable: object) -> bool:
    """Return whether a loop is known to iterate over steps, as opposed to epochs."""
    if iterations["steps"] or iterations["enclosing"]:
        return iterations["steps"] > iterations["enclosing"]  # A few steps may contain an evaluation loop.
    return isinstance(iterable, DataLoader)


class SkippedSteps:
    """Applies the run's skipped steps to the loops of one training."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._loops: dict[str, Iterations] = {}
        self._last_skipped: int | None = None

    def state_dict(self) -> SavedSkips:
        """Return what a resume needs in order to skip the same iterations."""
        return SavedSkips(ranges=str(self._coordinator.skipped_steps), loops=self._loops)

    def resume(self, saved: SavedSkips | None) -> None:
        """Continue from a saved state, whose recorded steps may differ if the ranges have changed."""
        if saved is not None:
            self._loops = saved["loops"]
            if saved["ranges"] != str(self._coordinator.skipped_steps):
                self._coordinator.note_change(Condition.SKIPPED_STEPS)

    def iterations(self, ordinals: Iterable[int]) -> Iterations:
        """Return the counts of a loop, given the ``Frame.ordinal`` of each loop around it and its own."""
        return self._loops.setdefault(".".join(map(str, ordinals)), Iterations(enclosing=0, steps=0))

    def covers_rest(self, remaining: int | None) -> bool:
        """Return whether all ``remaining`` steps of a loop, after the current one, are to be skipped."""
        return self._covers(self._step + 1, remaining)

    def warn_if_none_runs(self, remaining: int | None) -> None:
        """Warn if all ``remaining`` steps of a resumed loop are to be skipped."""
        if self._covers(self._step, remaining):
            self._coordinator.group.report(
                "warning: all remaining steps of the resumed loop are skipped, so the variables that its body assigns "
                "are not set; if later code needs them, initialize them before the loop, or use --rollback-to"
            )

    def skips(self, iterations: Iterations, iterable: object) -> bool:
        """Return whether to omit the iteration that is starting. This is collective within a skipped range."""
        group = self._coordinator.group
        if not self._is_requested or not group.is_true_on_all(yields_steps(iterations, iterable)):
            return False
        if self._last_skipped != self._step - 1:
            group.report(f"skipping from step {self._step} (--skip-steps {self._coordinator.skipped_steps})")
        self._last_skipped = self._step
        return True

    def warn_if_missed(self) -> None:
        """Warn if the step that is ending has run although it was to be skipped."""
        if self._is_requested and self._last_skipped != self._step:
            self._coordinator.group.report(
                f"warning: step {self._step} was not skipped, because state.loop() could not distinguish it from an "
                "epoch before it ran; to omit this step, use `continue` in the script"
            )

    def reject_in_trainer(self) -> None:
        """Raise ``UsageError`` if the step that a Trainer is starting is to be skipped."""
        if self._is_requested:
            raise UsageError(
                f"step {self._step} cannot be skipped, because it belongs to a Trainer and not to state.loop()",
                hint="resume with --skip-steps none, and repair or replace the samples in the dataset",
            )

    def _covers(self, start: int, count: int | None) -> bool:
        if count is None or count <= 0:
            return False
        ranges = self._coordinator.skipped_steps.ranges
        return any(first <= start and start + count - 1 <= last for first, last in ranges)

    @property
    def _step(self) -> int:
        return self._coordinator.step + 1

    @property
    def _is_requested(self) -> bool:
        return self._step in self._coordinator.skipped_steps
