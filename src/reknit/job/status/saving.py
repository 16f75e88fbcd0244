"""The part of a job's status that describes its checkpoints, in both modes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SavingStatus:
    """A run's latest committed checkpoint, and what has happened since that commit."""

    step: int | None = None
    checkpoint: str = ""
    path: str = ""
    at: float | None = None
    finite: bool = True  # False if the weights contain NaN or Inf.
    # If this checkpoint is not finite, the step and the path of the latest one that is.
    last_good: tuple[int, str] | None = None
    requested: bool = False
    failures: int = 0
    failure_reason: str = ""
    failed_id: str = ""
    restored: int | None = None  # The step of the checkpoint from which the run resumed.
    latest_restore: tuple[int, float] | None = None  # Restart mode: the step and the time.
    is_elsewhere: bool = False  # A launcher has not found the checkpoint in its own directory.

    @property
    def resumable_step(self) -> int | None:
        """The latest step that the run has saved or restored, if any."""
        return max((step for step in (self.step, self.restored) if step is not None), default=None)

    @property
    def saved_step(self) -> int | None:
        """The step of the run's latest checkpoint, or else of the one that it has restored."""
        return self.restored if self.step is None else self.step

    def covers(self, step: int) -> bool:
        """Return whether the latest checkpoint is at `step` or later."""
        return self.step is not None and self.step >= step

    def after_commit(
        self, step: int, checkpoint: str, path: str, at: float | None, *, finite: bool
    ) -> SavingStatus:
        """Return the status after a further checkpoint has been committed."""
        last_good = self.last_good
        if self.finite and self.step is not None:
            last_good = (self.step, self.path)
        return SavingStatus(step, checkpoint, path, at, finite, None if finite else last_good)

    @property
    def non_finite_warning(self) -> str:
        """A warning that names the last good checkpoint; empty if the latest one is finite."""
        if self.finite:
            return ""
        problem = f"the checkpoint of step {self.step} contains NaN or Inf"
        if self.last_good is None:
            return f"{problem}; this run has saved no recent checkpoint without such values"
        step, path = self.last_good
        return f"{problem}; the last good checkpoint is at step {step}: {path}"
