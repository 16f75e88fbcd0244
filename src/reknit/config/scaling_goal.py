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
# `text_of` writes an absolute deadline as a number. A number below this value is a duration.
_MIN_UNIX_TIME = 1e9
_UNITS = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


@dataclasses.dataclass(frozen=True, slots=True)
class Goal:
    """The objective of the autoscaler, its limits, and whether it acts or only suggests."""

    kind: Literal["efficiency", "deadline", "cost"] = "efficiency"
    # For the kind `efficiency`: the minimum scaling efficiency, from 0 to 1.
    efficiency: float = EFFICIENCY
    # For the kind `deadline`: either the seconds from the submission, or a Unix time.
    deadline_after: float | None = None
    deadline_at: float | None = None
    # Whether to scale the job, instead of only suggesting a number of workers.
    act: bool = False
    min_workers: int = 1
    # None leaves only the limits of node capacity and micro-batch count.
    max_workers: int | None = None

    def with_absolute_deadline(self, now: float) -> Goal:
        """Return a copy in which a deadline relative to `now` is converted to Unix time."""
        if self.deadline_after is None:
            return self
        return dataclasses.replace(self, deadline_after=None, deadline_at=now + self.deadline_after)

    def seconds_left(self, now: float) -> float:
        """Return the time until the deadline. A relative deadline counts from `now`."""
        deadline_at = self.with_absolute_deadline(now).deadline_at
        assert deadline_at is not None
        return deadline_at - now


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
    if goal.max_workers is not None and goal.max_workers < goal.min_workers:
        raise UsageError(
            f"invalid autoscaling goal: max={goal.max_workers} is below min={goal.min_workers}",
            hint=HINT,
        )
    return goal


def text_of(goal: Goal | None) -> str:
    """Format an autoscaling goal as a value for `--autoscale`. None becomes the empty string."""
    if goal is None:
        return ""
    mode = "act" if goal.act else "suggest"
    options = [mode, _format_objective(goal)]
    if goal.min_workers > 1:
        options.append(f"min={goal.min_workers}")
    if goal.max_workers is not None:
        options.append(f"max={goal.max_workers}")
    return ",".join(options)


def _format_objective(goal: Goal) -> str:
    match goal.kind:
        case "efficiency":
            return f"efficiency={goal.efficiency:.15g}"
        case "deadline":
            deadline = goal.deadline_after if goal.deadline_at is None else goal.deadline_at
            return f"deadline={deadline:.15g}"
        case "cost":
            return "cost"


def _with_deadline(goal: Goal, seconds: float) -> Goal:
    if seconds < _MIN_UNIX_TIME:
        return dataclasses.replace(goal, kind="deadline", deadline_after=seconds, deadline_at=None)
    return dataclasses.replace(goal, kind="deadline", deadline_after=None, deadline_at=seconds)


def _apply_option(goal: Goal, option: str) -> Goal:
    name, _, value = option.partition("=")
    match name.strip(), value.strip():
        case ("act" | "suggest") as mode, "":
            return dataclasses.replace(goal, act=mode == "act")
        case "cost", "":
            return dataclasses.replace(goal, kind="cost")
        case "efficiency", argument:
            return dataclasses.replace(
                goal, kind="efficiency", efficiency=_parse_efficiency(argument)
            )
        case "deadline", argument if argument:
            return _with_deadline(goal, _parse_deadline(argument))
        case "min", argument if _is_positive_integer(argument):
            return dataclasses.replace(goal, min_workers=int(argument))
        case "max", argument if _is_positive_integer(argument):
            return dataclasses.replace(goal, max_workers=int(argument))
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
