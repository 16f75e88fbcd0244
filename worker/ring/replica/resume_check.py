"""Compares the steps that a restore repeats with their record, which reveals undeclared state.

The writer of a snapshot or a checkpoint records the steps that follow it. The member that restores
this state compares them, and tells its peers the outcome in its proposal. Different weights prove
nothing if the script is nondeterministic, so the ring first computes one step several times.

Nothing here uses I/O or a clock.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Mapping
from typing import NamedTuple

from reknit._utils.errors import CONTINUE_HINT, UsageError
from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.tensors.rounding import MARGIN

# An unseeded coin flip in each step gives this many equal sums in one of 128 resumes.
_CONFIRMING_SUMS = 8


class StepRecord(NamedTuple):
    """What a step has done. A digest that was not computed is 0."""

    weights_before: int
    weights_after: int  # This needs a further hash, so only the first step after a copy has it.
    learning_rate: float  # The sum over all parameter groups, after the step.

    def encode(self) -> StepDigests:
        """Return the form that journals and checkpoints store for both modes."""
        rate = int.from_bytes(struct.pack(">d", self.learning_rate))
        return StepDigests(self.weights_before, learning_rates=rate, weights=self.weights_after)

    @classmethod
    def decode(cls, digests: StepDigests) -> StepRecord:
        """Reverse `encode`."""
        (rate,) = struct.unpack(">d", digests.learning_rates.to_bytes(8))
        return cls(digests.batch, digests.weights, rate)


class ResumeCheck:
    """The comparison of one member. It is empty unless that member has restored the state.

    Args:
        records: The original steps, by index.
        is_exact: Whether the same computation gives bitwise the same weights as in these steps.
        is_explained: Returns whether a difference is expected, as after an edit of the script.
        warn: Receives a difference that must not stop the job. With None, a difference stops it.
    """

    def __init__(
        self,
        records: Mapping[int, StepRecord] = {},
        *,
        is_exact: bool = False,
        is_explained: Callable[[], bool] = bool,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        self._records = dict(records)
        self._first_step = min(records, default=0)
        self._is_exact = is_exact
        self._is_explained = is_explained
        self._warn = warn
        self._suspicion = ""  # A difference that nondeterminism may explain.
        self._sums: list[int] = []
        self.difference = ""  # The one for which all members must stop.

    @property
    def is_open(self) -> bool:
        """Whether a further resume would still need the restored state and its record."""
        return bool(self._records or self._suspicion or self.difference)

    @property
    def needs_repetition(self) -> bool:
        """Whether the ring must compute the sum of this step again, instead of committing it."""
        return bool(self._suspicion)

    def needs_result(self, step: int) -> bool:
        """Return whether `after_step` compares the weights.

        If a later step was recorded, its weights are used instead, which all members had verified.
        """
        is_last = self._records.keys() == {step}
        return self._is_exact and is_last and bool(self._records[step].weights_after)

    def before_sum(self, step: int, weights: int, *, can_repeat: bool) -> None:
        """Compare the weights with which a step starts.

        ``can_repeat`` is whether equal sums of this step would show a deterministic script.
        """
        record = self._records.get(step)
        if self._is_exact and record and weights and record.weights_before not in (0, weights):
            self._suspect(f"the weights before step {step} are not the same")
        if not can_repeat:
            self._suspicion = ""

    def add_sum(self, chain: int) -> None:
        """Take the hash of a sum for which `needs_repetition` was set."""
        if not self._suspicion:
            return
        self._sums.append(chain)
        if chain != self._sums[0]:
            self._suspicion = ""
        elif len(self._sums) == _CONFIRMING_SUMS:
            self._confirm()

    def after_step(self, step: int, result: StepRecord) -> None:
        """Compare the outcome of the script's update."""
        compares_weights = self.needs_result(step)
        record = self._records.get(step)
        self._records = {later: each for later, each in self._records.items() if later > step}
        if record is None:
            return
        # A rate may follow the loss, which nondeterminism has hardly changed in the first step.
        rates = result.learning_rate, record.learning_rate
        if step == self._first_step and not math.isclose(*rates, rel_tol=MARGIN):
            self._suspect(f"the learning rate after step {step} is not the same")
            if self._suspicion:
                self._confirm()
        elif compares_weights and result.weights_after != record.weights_after:
            self._suspect(f"the weights after step {step} are not the same")

    def _suspect(self, difference: str) -> None:
        self._records = {}
        if not self._is_explained():
            self._suspicion = f"{difference} as before the restart"

    def _confirm(self) -> None:
        difference, self._suspicion = self._suspicion, ""
        if self._warn:
            self._warn(f"warning: resume differs: {difference}")
        else:
            self.difference = difference


def mismatch_error(difference: str) -> UsageError:
    """Return the error with which each member stops."""
    return UsageError(
        f"the resume differs: {difference}, so the job would end with another result than without "
        "the restart; its checkpoints are kept",
        hint="declare each variable that changes during the training in the State, or compute it "
        f"from step.index; a change of the data or a library has the same effect; {CONTINUE_HINT}",
    )
