"""Decides which iterations of ``state.loop()`` are omitted for ``--skip-steps``.

See docs/design/rollback.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

from torch.utils.data import DataLoader

from reknit._utils.errors import UsageError
from reknit.events import StepRanges
from reknit.worker.state.checks.verdict import Condition
from reknit.worker.state.session import Session


class Iterations(TypedDict):
    """What is known about one ``state.loop()`` call, over all iterations of the loops around it.

    Both flags start as false and are never reset. A loop with ``has_inner_loop`` skips no steps.
    """

    has_steps: bool  # Whether an iteration has ended without an inner loop.
    has_inner_loop: bool  # Whether an iteration has started an inner loop.
    skipped_step: int | None  # The first step that this loop has skipped, if any.


class SavedSkips(TypedDict):
    """The part of a snapshot that belongs to :class:`SkippedSteps`."""

    ranges: str  # The value of `--skip-steps` when the snapshot was taken.
    loops: dict[str, Iterations]  # By the ordinals of a loop, joined as in "0.1".


def record_inner_loop(iterations: Iterations, skipped: StepRanges) -> None:
    """Record that a loop contains another one.

    Raises:
        UsageError: If the loop has skipped an iteration as a step, and ``skipped``, the current
            value of ``--skip-steps``, still includes that step.
    """
    step = iterations["skipped_step"]
    if step is not None and step in skipped:
        raise UsageError(
            f"--skip-steps may have omitted a whole epoch as step {step}, because the loop that "
            "skipped it now contains another state.loop()",
            hint=(
                "resume with --skip-steps none and --rollback-to a checkpoint before step "
                f"{step}, and use `continue` in the script; do not pass evaluation loops to "
                "state.loop()"
            ),
        )
    iterations["has_inner_loop"] = True


def yields_steps(iterations: Iterations, iterable: object) -> bool:
    """Return whether a loop is known to iterate over steps, as opposed to epochs."""
    if iterations["has_inner_loop"]:
        return False
    return iterations["has_steps"] or isinstance(iterable, DataLoader)


class SkippedSteps:
    """Applies the run's skipped steps to the loops of one training.

    An iteration is a step only if it has no inner loop, which is unknown before it runs. For
    example, with ``--skip-steps 1``, both of these loops start an iteration before step 1::

        for epoch in state.loop(range(10)):  # Skipping here would omit a whole epoch.
            for batch in state.loop(loader):
                ...

    A loop therefore skips only if it has had no inner loop so far, and either iterates over a
    ``DataLoader`` or has already completed a step.

    Each loop calls :meth:`enter_loop` once. It passes the result to :meth:`try_skip` before each
    iteration, and to :meth:`step_ends` after each step, including a skipped one.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._loops: dict[str, Iterations] = {}
        self._last_skipped: int | None = None  # The latest step that this process has skipped.

    def state_dict(self) -> SavedSkips:
        """Return what a resume needs in order to skip the same iterations."""
        return SavedSkips(
            ranges=str(self._session.attached.history.skipped_steps), loops=self._loops
        )

    def resume(self, saved: SavedSkips | None) -> None:
        """Continue from a saved state, and record whether the ranges have changed since then.

        ``saved`` is ``None`` for a checkpoint from a version without ``--skip-steps``.
        """
        if saved is not None:
            self._loops = saved["loops"]
            if saved["ranges"] != str(self._session.attached.history.skipped_steps):
                self._session.resume_check.note_change(Condition.SKIPPED_STEPS)

    def enter_loop(self, ordinals: Sequence[int]) -> Iterations:
        """Return the record of a starting loop, and mark the loop around it as having an inner one.

        Args:
            ordinals: The index of each open loop among its siblings, ending with this loop. For
                example, ``[0, 1]`` is the second inner loop of the first outer loop.

        Raises:
            UsageError: If the enclosing loop has already skipped an iteration as a step.
        """
        if enclosing := ordinals[:-1]:
            record_inner_loop(
                self._iterations(enclosing), self._session.attached.history.skipped_steps
            )
        return self._iterations(ordinals)

    def covers_rest(self, remaining: int | None) -> bool:
        """Return whether all ``remaining`` steps after the current one are to be skipped."""
        return self._covers(self._step + 1, remaining)

    def warn_if_none_runs(self, remaining: int | None) -> None:
        """Warn if all ``remaining`` steps of a resumed loop are to be skipped."""
        if self._covers(self._step, remaining):
            self._session.group.report(
                "warning: all remaining steps of the resumed loop are skipped, so the variables "
                "that its body assigns are not set; if later code needs them, initialize them "
                "before the loop, or use --rollback-to"
            )

    def try_skip(self, iterations: Iterations, iterable: object, number: int) -> bool:
        """Return whether to omit a loop's starting iteration ``number``, and record it if so.

        This is collective if ``--skip-steps`` includes the starting step. It prints one message for
        each sequence of skipped steps.
        """
        if not self._is_skip_requested:
            return False
        group = self._session.group
        # The ranks may have different types of iterables, but must skip the same iterations.
        is_step = group.is_true_on_all(yields_steps(iterations, iterable))
        if not is_step:
            return False
        if self._last_skipped != self._step - 1:
            group.report(
                f"skipping from step {self._step}, which is iteration {number} of the loop over a "
                f"{type(iterable).__name__} "
                f"(--skip-steps {self._session.attached.history.skipped_steps})"
            )
        if iterations["skipped_step"] is None:
            iterations["skipped_step"] = self._step
        self._last_skipped = self._step
        return True

    def step_ends(self, iterations: Iterations) -> None:
        """Record that an iteration had no inner loop, and warn if it should have been skipped."""
        iterations["has_steps"] = True
        if self._is_skip_requested and self._last_skipped != self._step:
            self._session.group.report(
                f"warning: step {self._step} was not skipped, because state.loop() could not "
                "distinguish it from an epoch before it ran; to omit this step, use `continue` "
                "in the script"
            )

    def reject_in_trainer(self) -> None:
        """Raise ``UsageError`` if the step that a Trainer is starting is to be skipped."""
        if self._is_skip_requested:
            raise UsageError(
                f"step {self._step} cannot be skipped, because it belongs to a Trainer and not to "
                "state.loop()",
                hint=(
                    "resume with --skip-steps none, and repair or replace the samples in the "
                    "dataset"
                ),
            )

    def _iterations(self, ordinals: Sequence[int]) -> Iterations:
        unknown = Iterations(has_steps=False, has_inner_loop=False, skipped_step=None)
        return self._loops.setdefault(".".join(map(str, ordinals)), unknown)

    def _covers(self, start: int, count: int | None) -> bool:
        """Return whether ``count`` steps from ``start`` are skipped. ``None`` means unknown."""
        if count is None or count <= 0:
            return False
        ranges = self._session.attached.history.skipped_steps.ranges
        return any(first <= start and start + count - 1 <= last for first, last in ranges)

    @property
    def _step(self) -> int:
        """The number of the step that is starting or running. Steps count from 1."""
        return self._session.step + 1

    @property
    def _is_skip_requested(self) -> bool:
        return self._step in self._session.attached.history.skipped_steps
