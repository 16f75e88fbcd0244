"""Detects spikes in a sequence of losses.

The detector uses no I/O or clock. See docs/design/state.md.
"""

from __future__ import annotations

import math
import statistics

import msgspec
from msgspec.structs import replace

from reknit.events import LossSpike

# The number of recent losses that define the normal level. This number and `_OUTLIER_DEVIATIONS`
# are the defaults of OLMo-core's `SkipStepOptimizer`.
WINDOW = 128
MAX_SPIKES = 3
_OUTLIER_DEVIATIONS = 6
# A loss above this many standard deviations may be the start of a spike, even if it is not an
# outlier. It therefore does not become `LossHistory.last_normal`.
_NORMAL_DEVIATIONS = 2
# The consecutive outliers that form a spike, as in LLM Foundry's `KillLossSpike`.
_OUTLIERS_PER_SPIKE = 5
# An outlier is extreme if it exceeds the mean by this many margins. Fewer of those form a spike,
# because five entries of a sparse log can take hours.
_EXTREME_MARGINS = 10
_EXTREME_OUTLIERS_PER_SPIKE = 2
# Detection starts once a training has this many losses and `_WARMUP_STEPS` steps.
_MIN_VALUES = 4
_WARMUP_STEPS = 50
# The smallest margin, as a fraction of `LossHistory.scale`. Without it, noise would count as a
# spike once the loss has converged and its deviation is almost zero.
_RELATIVE_MARGIN = 0.1
# The smallest margin for a loss that starts at zero, as that of a policy gradient does.
_ABSOLUTE_MARGIN = 0.01
# A spike has recovered once the mean is within this fraction of the smallest margin of its earlier
# level.
_RECOVERY_TOLERANCE = 0.1
# Losses are clamped to this magnitude, so that their sums cannot overflow.
_MAX_MAGNITUDE = 1e100


class Loss(msgspec.Struct, frozen=True, array_like=True):
    """A logged loss."""

    step: int  # The number of steps that had been completed when the script logged it.
    value: float


class LossHistory(msgspec.Struct, kw_only=True):
    """The state of the detector. Its size is bounded, and each snapshot saves a shallow copy."""

    first_step: int = 0  # The step at which the current training started.
    latest_step: int | None = None
    window: tuple[float, ...] = ()
    scale: float = 0.0  # The median magnitude of the losses during the warmup.
    last_normal: Loss | None = None  # The point to roll back to after a spike.
    # Consecutive outliers stay outside the window, so that they do not raise their own limit. They
    # enter it when a loss is no outlier, or when they form a spike.
    pending: tuple[Loss, ...] = ()
    # The losses that have entered the window since outliers last formed a spike in this training.
    since_spike: int = WINDOW
    spikes: tuple[LossSpike, ...] = ()  # Oldest first.

    def observe(self, step: int, value: float) -> None:
        """Add a loss that was logged after ``step`` steps. Only a step's first finite one counts.

        A loss is an *outlier* if it exceeds the mean of the window by a *margin*. With a mean of
        2.0, a standard deviation of 0.1 and a scale of 4.0, the margin is the larger of 0.6 and
        0.4. A loss is then normal up to 2.2, an outlier above 2.6, and extreme above 8.0. A spike
        has recovered once the mean is at most 2.04.
        """
        if step == self.latest_step or not math.isfinite(value):
            return
        value = max(-_MAX_MAGNITUDE, min(value, _MAX_MAGNITUDE))
        loss = Loss(step, value)
        self.latest_step = step
        self.pending += (loss,)

        count = len(self.window)
        if count < _MIN_VALUES or step - self.first_step < _WARMUP_STEPS:
            self.scale = statistics.median(map(abs, (*self.window, value)))
            self.last_normal = loss
            self._extend_window()
            return

        mean = sum(self.window) / count
        # This is the sample standard deviation, which `statistics.stdev` computes much more slowly.
        deviation = math.dist(self.window, [mean] * count) / math.sqrt(count - 1)
        smallest_margin = max(_RELATIVE_MARGIN * self.scale, _ABSOLUTE_MARGIN)
        margin = max(_OUTLIER_DEVIATIONS * deviation, smallest_margin)
        if value <= mean + _NORMAL_DEVIATIONS * deviation:
            self.last_normal = loss
        if value <= mean + margin:
            self.spikes = tuple(
                replace(spike, has_recovered=True)
                if spike.step > self.first_step and mean <= spike.recovery_level
                else spike
                for spike in self.spikes
            )
            self._extend_window()
            return

        extreme = sum(outlier.value > mean + _EXTREME_MARGINS * margin for outlier in self.pending)
        if len(self.pending) >= _OUTLIERS_PER_SPIKE or extreme >= _EXTREME_OUTLIERS_PER_SPIKE:
            # Outliers soon after a spike without a recovery belong to it, as when a loss diverges.
            if self.since_spike >= WINDOW or self.spikes[-1].has_recovered:
                self._add_spike(mean + _RECOVERY_TOLERANCE * smallest_margin)
            self.since_spike = 0
            self._extend_window()

    def _extend_window(self) -> None:
        self.window = (*self.window, *(loss.value for loss in self.pending))[-WINDOW:]
        self.since_spike += len(self.pending)
        self.pending = ()

    def _add_spike(self, recovery_level: float) -> None:
        assert self.last_normal is not None
        earlier = list(self.spikes)
        if len(earlier) == MAX_SPIKES:
            # The oldest spikes without a recovery matter most, as they affect all later states.
            earlier.remove(next((spike for spike in earlier if spike.has_recovered), earlier[-1]))
        spike = LossSpike(
            # A loss that is logged after n completed steps belongs to step n + 1.
            step=self.pending[0].step + 1,
            loss=max(outlier.value for outlier in self.pending),
            normal_loss=self.last_normal.value,
            good_step=self.last_normal.step,
            recovery_level=recovery_level,
        )
        self.spikes = (*earlier, spike)
