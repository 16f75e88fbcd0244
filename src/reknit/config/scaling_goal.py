"""Parses and formats the goal of `--autoscale`, such as `act,efficiency=0.8`."""

from __future__ import annotations

import dataclasses

from reknit._utils.errors import UsageError

EFFICIENCY = 0.8
HINT = "use a goal such as efficiency=0.8,max=16; prefix it with `act,` to scale automatically"


@dataclasses.dataclass(frozen=True, slots=True)
class Goal:
    """The objective of the autoscaler, its limits, and whether it acts or only suggests."""

    # The minimum scaling efficiency, from 0 to 1.
    efficiency: float = EFFICIENCY
    # Whether to scale the job, instead of only suggesting a number of workers.
    act: bool = False
    min_workers: int = 1
    # None leaves only the limits of node capacity and micro-batch count.
    max_workers: int | None = None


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
    options = [mode, f"efficiency={goal.efficiency:.15g}"]
    if goal.min_workers > 1:
        options.append(f"min={goal.min_workers}")
    if goal.max_workers is not None:
        options.append(f"max={goal.max_workers}")
    return ",".join(options)


def _apply_option(goal: Goal, option: str) -> Goal:
    name, _, value = option.partition("=")
    match name.strip(), value.strip():
        case ("act" | "suggest") as mode, "":
            return dataclasses.replace(goal, act=mode == "act")
        case "efficiency", argument:
            return dataclasses.replace(goal, efficiency=_parse_efficiency(argument))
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
