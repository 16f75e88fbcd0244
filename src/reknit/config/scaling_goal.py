"""Parses and formats the goal of `--autoscale`, such as `act,efficiency=0.8` or `deadline=6h`."""

from __future__ import annotations

import dataclasses
import datetime
import re
from typing import Literal

from reknit._utils.errors import UsageError

EFFICIENCY = 0.8
HINT = (
    "use efficiency=0.8, deadline=6h, deadline=2026-12-24T08:00 or cost; prefix it with `act,` "
    "to scale automatically"
)
# A deadline at or above this value is a Unix time, and a smaller one is a duration.
_MIN_UNIX_TIME = 1e9
_UNITS = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


@dataclasses.dataclass(frozen=True, slots=True)
class Goal:
    """The objective of the autoscaler, its limits, and whether it acts or only suggests."""

    kind: Literal["efficiency", "deadline", "cost"] = "efficiency"
    # Minimum efficiency (0 to 1), or the deadline as seconds or Unix time. Unused for cost.
    value: float = EFFICIENCY
    # Whether to scale the job, instead of only suggesting a number of workers.
    act: bool = False
    # Minimum number of workers.
    least: int = 1
    # Maximum number of workers. 0 leaves only the limits of node capacity and micro-batch count.
    most: int = 0

    def by(self, now: float) -> Goal:
        """Return a copy in which a deadline relative to `now` is converted to Unix time."""
        is_relative = self.kind == "deadline" and self.value < _MIN_UNIX_TIME
        return dataclasses.replace(self, value=now + self.value) if is_relative else self


def parse(text: str) -> Goal | None:
    """Parse an autoscaling goal. Return None for `off` or an empty string.

    Raises:
        UsageError: If any part of the goal is invalid.
    """
    options = [option.strip() for option in text.replace(">=", "=").split(",") if option.strip()]
    if options in ([], ["off"]):
        return None
    goal = Goal()
    for option in options:
        goal = _apply_option(goal, option)
    if goal.most and goal.most < goal.least:
        raise UsageError(
            f"invalid autoscaling goal: max={goal.most} is below min={goal.least}", hint=HINT
        )
    return goal


def text_of(goal: Goal | None) -> str:
    """Format an autoscaling goal as a value for `--autoscale`. None becomes the empty string."""
    if goal is None:
        return ""
    objective = goal.kind if goal.kind == "cost" else f"{goal.kind}={goal.value:.15g}"
    mode = "act" if goal.act else "suggest"
    options = [mode, objective]
    if goal.least > 1:
        options.append(f"min={goal.least}")
    if goal.most:
        options.append(f"max={goal.most}")
    return ",".join(options)


def _apply_option(goal: Goal, option: str) -> Goal:
    name, _, value = option.partition("=")
    match name.strip(), value.strip():
        case ("act" | "suggest") as mode, "":
            return dataclasses.replace(goal, act=mode == "act")
        case "cost", "":
            return dataclasses.replace(goal, kind="cost", value=0.0)
        case "efficiency", argument:
            return dataclasses.replace(goal, kind="efficiency", value=_parse_efficiency(argument))
        case "deadline", argument if argument:
            return dataclasses.replace(goal, kind="deadline", value=_parse_deadline(argument))
        case "min", argument if _is_positive_integer(argument):
            return dataclasses.replace(goal, least=int(argument))
        case "max", argument if _is_positive_integer(argument):
            return dataclasses.replace(goal, most=int(argument))
    raise UsageError(f"invalid autoscaling goal {option!r}", hint=HINT)


def _is_positive_integer(text: str) -> bool:
    return text.isdecimal() and int(text) > 0


def _parse_efficiency(text: str) -> float:
    if not text:
        return EFFICIENCY
    scale = 100 if text.endswith("%") else 1
    try:
        share = float(text.removesuffix("%")) / scale
    except ValueError:
        share = None
    if share is None or not 0 < share <= 1:
        raise UsageError(f"efficiency={text} is not between 0 and 1", hint=HINT)
    return share


def _parse_deadline(text: str) -> float:
    """Parse a duration such as 90m into seconds, or an ISO 8601 date and time into Unix time."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd]?)", text)
    if match:
        return float(match[1]) * _UNITS[match[2]]
    try:
        return datetime.datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise UsageError(
            f"invalid deadline={text}: expected a duration or a date and time", hint=HINT
        ) from None
