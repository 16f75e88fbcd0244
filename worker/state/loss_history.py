"""Detects spikes in a sequence of losses.

All functions are pure. See docs/design/loss-spikes.md.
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


class LossHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the detector. Its size is bounded, and it is saved with each snapshot."""

    first_step: int = 0  # The step at which the current training started.
    latest_step: int | None = None  # The step of the latest loss, or None before the first one.
    window: tuple[float, ...] = ()  # The latest losses before `pending`.
    scale: float = 0.0  # The median magnitude of the losses during the warmup.
    # The point to roll back to after a spike. The first loss of the warmup sets it.
    last_normal: Loss | None = None
    # The consecutive outliers that have not entered the window. During `observe`, the new loss is
    # also here. Checkpoints store this field as "outliers".
    pending: tuple[Loss, ...] = msgspec.field(default=(), name="outliers")
    # The losses that have entered the window since outliers last formed a spike, including those
    # outliers. It is None until this training has a spike, which is then `spikes[-1]`.
    since_spike: int | None = None
    spikes: tuple[LossSpike, ...] = ()  # Oldest first.


class _Thresholds(msgspec.Struct, frozen=True, kw_only=True):
    """The levels with which a loss is compared.

    With a mean of 2.0, a standard deviation of 0.1 and a scale of 4.0, the margin is the larger of
    0.6 and 0.4. A loss is then normal up to 2.2, an outlier above 2.6, and extreme above 8.0. A
    spike has recovered once the mean is at most 2.04.
    """

    mean: float
    normal: float
    outlier: float
    extreme: float
    recovery: float


def _thresholds(window: tuple[float, ...], scale: float) -> _Thresholds:
    mean = sum(window) / len(window)
    # This is the sample standard deviation, which `statistics.stdev` computes much more slowly.
    deviation = math.dist(window, [mean] * len(window)) / math.sqrt(len(window) - 1)
    smallest_margin = max(_RELATIVE_MARGIN * scale, _ABSOLUTE_MARGIN)
    margin = max(_OUTLIER_DEVIATIONS * deviation, smallest_margin)
    return _Thresholds(
        mean=mean,
        normal=mean + _NORMAL_DEVIATIONS * deviation,
        outlier=mean + margin,
        extreme=mean + _EXTREME_MARGINS * margin,
        recovery=mean + _RECOVERY_TOLERANCE * smallest_margin,
    )


def start_training(history: LossHistory, step: int) -> LossHistory:
    """Return the history for a further training, whose losses have an unrelated level."""
    return LossHistory(first_step=step, spikes=history.spikes)


def observe(history: LossHistory, loss: Loss) -> LossHistory:
    """Return the history after a loss. Only the first finite loss of each step counts.

    A loss is an *outlier* if it exceeds the mean of the window by a *margin*. Each loss first joins
    ``pending``. These stay outside the window so that they do not raise their own limit. They move
    into it when the latest loss is no outlier, or when they form a spike.
    """
    if loss.step == history.latest_step or not math.isfinite(loss.value):
        return history

    clamped = max(-_MAX_MAGNITUDE, min(loss.value, _MAX_MAGNITUDE))
    loss = Loss(loss.step, clamped)
    history = replace(history, latest_step=loss.step, pending=(*history.pending, loss))
    if len(history.window) < _MIN_VALUES or loss.step - history.first_step < _WARMUP_STEPS:
        return _warm_up(history, loss)
    return _classify(history, loss)


def _warm_up(history: LossHistory, loss: Loss) -> LossHistory:
    """Accept the latest pending loss as normal, and update the scale."""
    scale = statistics.median(map(abs, (*history.window, loss.value)))
    return _extend_window(replace(history, last_normal=loss, scale=scale))


def _classify(history: LossHistory, loss: Loss) -> LossHistory:
    """Compare the latest pending loss with the window, and record a spike or a recovery."""
    thresholds = _thresholds(history.window, history.scale)
    if loss.value <= thresholds.normal:
        history = replace(history, last_normal=loss)
    if loss.value <= thresholds.outlier:
        return _extend_window(_mark_recoveries(history, thresholds.mean))

    if not _are_enough_for_spike(history.pending, extreme_level=thresholds.extreme):
        return history
    if not _is_in_spike(history):
        history = _add_spike(history, recovery_level=thresholds.recovery)
    return _extend_window(replace(history, since_spike=0))


def _are_enough_for_spike(outliers: tuple[Loss, ...], *, extreme_level: float) -> bool:
    extreme = [outlier for outlier in outliers if outlier.value > extreme_level]
    return len(outliers) >= _OUTLIERS_PER_SPIKE or len(extreme) >= _EXTREME_OUTLIERS_PER_SPIKE


def _is_in_spike(history: LossHistory) -> bool:
    """Return whether further outliers belong to the latest spike, as when a loss diverges."""
    is_recent = history.since_spike is not None and history.since_spike < WINDOW
    return is_recent and not history.spikes[-1].has_recovered


def _extend_window(history: LossHistory) -> LossHistory:
    """Move the pending losses into the window, so that the limit adapts to their distribution."""
    values = [loss.value for loss in history.pending]
    window = (*history.window, *values)[-WINDOW:]
    since_spike = history.since_spike
    if since_spike is not None:
        since_spike += len(values)
    return replace(history, window=window, pending=(), since_spike=since_spike)


def _mark_recoveries(history: LossHistory, mean: float) -> LossHistory:
    """Mark the spikes of this training after which the mean loss has returned to its level."""
    spikes = []
    for spike in history.spikes:
        if spike.step > history.first_step and mean <= spike.recovery_level:
            spikes.append(replace(spike, has_recovered=True))
        else:
            spikes.append(spike)
    return replace(history, spikes=tuple(spikes))


def _add_spike(history: LossHistory, *, recovery_level: float) -> LossHistory:
    """Record the pending outliers as a spike, and keep at most ``MAX_SPIKES`` spikes."""
    assert history.last_normal is not None
    spike = LossSpike(
        # A loss that is logged after n completed steps belongs to step n + 1.
        step=history.pending[0].step + 1,
        loss=max(outlier.value for outlier in history.pending),
        normal_loss=history.last_normal.value,
        good_step=history.last_normal.step,
        recovery_level=recovery_level,
    )
    earlier = list(history.spikes)
    if len(earlier) == MAX_SPIKES:
        # The oldest spikes without a recovery matter most, because all later states are affected by
        # them.
        recovered = [candidate for candidate in earlier if candidate.has_recovered]
        dropped = recovered[0] if recovered else earlier[-1]
        earlier.remove(dropped)
    return replace(history, spikes=(*earlier, spike))
