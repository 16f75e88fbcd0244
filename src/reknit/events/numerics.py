"""The findings of the numerical checks of `reknit.State` in restart mode.

See docs/design/rollback.md.
"""

from __future__ import annotations

from typing import Literal

from .common import Event, Record

FaultKind = Literal["non-finite", "replicas-differ"]
FaultOutcome = Literal["detected", "transient", "recurred", "ignored"]


class NumericalFault(Record, frozen=True):
    """Describes a training state that is suspect. Steps count from 1."""

    kind: FaultKind
    # The earliest step after which the state is known to be suspect.
    step: int
    # The step of the latest good snapshot or checkpoint, or 0 if the script would start again.
    good_step: int
    # The name of the first suspect tensor.
    tensor: str
    # Set only if there is evidence against this rank.
    rank: int | None = None
    # The node on which that rank ran. The agent adds it.
    node: str | None = None
    # The dataset indices of that rank's batch, if they are known.
    samples: tuple[int, ...] = ()
    # The first and last step that `--skip-steps` must skip to avoid the fault, if the loop supports
    # that option.
    skip_steps: tuple[int, int] | None = None


class NumericalChecks(Record, frozen=True):
    """Specifies how the ranks of an attempt check their state."""

    # If it is set, the ranks check each step up to the step of this fault.
    replay: NumericalFault | None = None
    compare_replicas: bool = True


class NumericalFaultReported(Event, frozen=True, tag="job.numerical_fault"):
    """Reports a suspect state, or the result of the replay of its steps."""

    run: str
    # The generation of the attempt that reports.
    generation: int
    # A `detected` fault is replayed, and is then `transient` or has `recurred`. An `ignored` one is
    # not replayed.
    outcome: FaultOutcome
    fault: NumericalFault

    @property
    def is_recurring_non_finite(self) -> bool:
        """Whether the replay has produced non-finite values again."""
        return self.outcome == "recurred" and self.fault.kind == "non-finite"

    @property
    def ends_attempt(self) -> bool:
        """Whether the ranks have stopped training, and wait for their agents to kill them."""
        return self.outcome == "detected" or self.is_recurring_non_finite

    def requires_health_check(self, node: str) -> bool:
        """Return whether a node must pass its health check before it runs ranks again."""
        if self.is_recurring_non_finite:
            return True
        return self.outcome != "transient" and node == self.fault.node


class LossSpike(Record, frozen=True):
    """A sudden rise of the loss that a script logs."""

    # The first step in which an unusually high loss was observed.
    step: int
    # The highest loss until the spike was detected.
    loss: float
    # The last normal loss.
    normal_loss: float
    # Retention keeps the latest checkpoint up to this step, which precedes the last normal loss.
    good_step: int
    # The spike has ended when the mean of the recent losses is back at this value.
    recovery_level: float
    has_recovered: bool = False
    # Whether `good_step` has a checkpoint. None if the storage did not respond.
    has_checkpoint: bool | None = None


class LossSpikesChanged(Event, frozen=True, tag="job.loss_spikes"):
    """The loss has spiked or recovered, or the ranks have restored a state with earlier spikes."""

    run: str
    spikes: tuple[LossSpike, ...]  # All spikes for which a checkpoint is retained, oldest first.
