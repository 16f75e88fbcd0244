"""One row of the report of bench/scale.py."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Cost:
    """A cost that must stay small in a large or long job.

    Attributes:
        cost: What was measured, including the size of the job and the unit.
        value: The result. Less is better.
        target: The largest acceptable value, in the same unit. A time has none, because it depends
            on the machine.
        extrapolated: Whether the value was computed from a measurement of a smaller or shorter job.
    """

    cost: str
    value: float
    target: float | None
    extrapolated: bool = False

    @property
    def met(self) -> bool:
        """Whether the value is within the target."""
        return self.target is None or bool(self.value <= self.target)

    def row(self) -> dict[str, str | float | bool | None]:
        """Return the row of the JSON report."""
        return {
            "cost": self.cost,
            "value": self.value,
            "target": self.target,
            "met": self.met,
            "extrapolated": self.extrapolated,
        }

    def __str__(self) -> str:
        verdict = "met" if self.met else "MISSED"
        method = "extrapolated" if self.extrapolated else "measured"
        target = "no target" if self.target is None else f"target {round(self.target, 4):,}"
        return f"{verdict:6} {self.cost}: {round(self.value, 4):,} ({method}; {target})"
