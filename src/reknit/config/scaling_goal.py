"""What the number of workers shall follow: `--autoscale act,efficiency=0.8`. Pure.

goal = parse("act,deadline=6h")
text_of(goal)              # as it stands in a submission
"""

from __future__ import annotations

import dataclasses
import datetime
import re
from typing import Literal

from reknit.runtime.errors import UsageError

EFFICIENCY = 0.8
HINT = "say what counts, as in efficiency=0.8, deadline=6h, deadline=2026-12-24T08:00 or cost; with `act,` it is done"
_UNITS = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


@dataclasses.dataclass(frozen=True, slots=True)
class Goal:
    """What counts, and whether the cluster acts on it."""

    kind: Literal["efficiency", "deadline", "cost"] = "efficiency"
    value: float = EFFICIENCY  # least efficiency, 0 to 1; or seconds: of the run, or since the epoch; cost: unused
    act: bool = False  # True: the job is scaled; False: the number is only suggested
    least: int = 1  # workers
    most: int = 0  # 0: as many as nodes have room for and a step has slots

    def by(self, now: float) -> Goal:
        """Return the goal with a deadline that counts from `now`, seconds since the epoch, as a moment."""
        counts = self.kind == "deadline" and self.value < _MOMENT
        return dataclasses.replace(self, value=now + self.value) if counts else self


_MOMENT = 1e9  # seconds from which on a deadline is one since the epoch


def parse(text: str) -> Goal | None:
    """Read a goal; None for `off` and for nothing at all.

    Raises:
        UsageError: it is none; the text names the part.
    """
    words = [word.strip() for word in text.replace(">=", "=").split(",") if word.strip()]
    if words in ([], ["off"]):
        return None
    goal = Goal()
    for word in words:
        goal = _with(goal, word)
    if goal.most and goal.most < goal.least:
        raise UsageError(f"max={goal.most} is below min={goal.least}", hint=HINT)
    return goal


def text_of(goal: Goal | None) -> str:
    """Write a goal so that `parse` reads the same; empty for none."""
    if goal is None:
        return ""
    counts = goal.kind if goal.kind == "cost" else f"{goal.kind}={goal.value:.15g}"
    words = ["act" if goal.act else "suggest", counts]
    words += [f"min={goal.least}"] if goal.least > 1 else []
    return ",".join(words + ([f"max={goal.most}"] if goal.most else []))


def _with(goal: Goal, word: str) -> Goal:
    name, _, value = word.partition("=")
    change = dataclasses.replace
    match name.strip(), value.strip():
        case ("act" | "suggest") as mode, "":
            return change(goal, act=mode == "act")
        case "cost", "":
            return change(goal, kind="cost", value=0.0)
        case "efficiency", said:
            return change(goal, kind="efficiency", value=_share(said) if said else EFFICIENCY)
        case "deadline", said if said:
            return change(goal, kind="deadline", value=_moment(said))
        case ("min" | "max") as bound, said if said.isdecimal() and int(said) > 0:
            return change(goal, least=int(said)) if bound == "min" else change(goal, most=int(said))
    raise UsageError(f"{word!r} is no goal", hint=HINT)


def _share(text: str) -> float:
    try:
        share = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    except ValueError:
        share = -1.0
    if not 0 < share <= 1:
        raise UsageError(f"efficiency={text} is not between 0 and 1", hint=HINT)
    return share


def _moment(text: str) -> float:
    """Return seconds from a duration such as 90m or 6h, or seconds since the epoch from a date with a time."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd]?)", text)
    if match:
        return float(match[1]) * _UNITS[match[2]]
    try:
        return datetime.datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise UsageError(f"deadline={text} is neither a duration nor a date with a time", hint=HINT) from None
