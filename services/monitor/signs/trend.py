"""A figure over the last minutes, and how fast it grows."""

from __future__ import annotations

import dataclasses
import statistics

SPACING = 2.0  # seconds between two samples
MOST = 90
FIRST = 8.0  # seconds that samples must span before they say anything at all


@dataclasses.dataclass(frozen=True, slots=True)
class Trend:
    """Samples (monotonic seconds, value), the newest last."""

    samples: tuple[tuple[float, float], ...] = ()

    def add(self, now: float, value: float) -> Trend:
        """Take in a measurement; too soon after the one before it changes nothing."""
        if self.samples and now - self.samples[-1][0] < SPACING:
            return self
        return Trend((*self.samples[-MOST + 1 :], (now, value)))

    @property
    def span(self) -> float:
        """Seconds between the oldest sample and the newest."""
        return self.samples[-1][0] - self.samples[0][0] if self.samples else 0.0

    @property
    def grown(self) -> float:
        """How much the newest sample is above the oldest."""
        return self.samples[-1][1] - self.samples[0][1] if self.samples else 0.0

    def slope(self) -> float:
        """Return the growth a second by least squares; 0 if it is not known yet, or has all but stopped lately."""
        if self.span < FIRST or len(self.samples) < 4:
            return 0.0
        whole = _slope(self.samples)
        return whole if _slope(self.samples[-max(len(self.samples) // 3, 3) :]) > whole / 2 else 0.0


def runs_out(left: float, span: float, soon: float) -> bool:
    """True if what lasts for `left` seconds more is about to run out, as far as growth over `span` seconds can tell.

    A minute of growth is believed for `soon` seconds ahead; a shorter one for three times as long as it lasts.
    """
    return left < (soon if span >= 60.0 else 3.0 * span)


def _slope(samples: tuple[tuple[float, float], ...]) -> float:
    return statistics.linear_regression(*zip(*samples, strict=True)).slope
