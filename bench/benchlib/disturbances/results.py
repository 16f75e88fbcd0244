"""The outcome of a disturbance, the verdict on it, and its presentation.

This module performs no I/O.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from reknit._utils.formatting import format_count


@dataclass(frozen=True)
class Outcome:
    """What a disturbance did to one job.

    Attributes:
        survived: Whether the job was training at the end of the observation.
        restarts: How many times the ranks formed a new process group, including attempts that
            completed no step.
        steps_lost: The completed steps that were rolled back. If the job did not survive, this
            includes the steps after its latest checkpoint.
        pause_seconds: The longest time from one step until the next, or None if training did not
            resume.
        trained_meanwhile: Whether the job completed a step in the last seconds of the disturbance.
        exited: Whether so many launchers had exited that the job could never train again.
        exit_codes: The exit code of each node's launcher, or None for one that was still running.
    """

    survived: bool
    restarts: int
    steps_lost: int
    pause_seconds: float | None = None
    trained_meanwhile: bool = False
    exited: bool = False
    exit_codes: tuple[int | None, ...] = ()

    @property
    def is_unharmed(self) -> bool:
        """Whether all processes of the job are still the original ones, and are training."""
        return (
            self.survived and self.restarts == 0 and all(code is None for code in self.exit_codes)
        )


@dataclass(frozen=True)
class Row:
    """The result of one case.

    An outcome is None if the job did not start or the disturbance had no effect.
    """

    case: str
    reknit: Outcome | None
    torchrun: Outcome | None


@dataclass(frozen=True)
class Target:
    """What a case requires of reknit.

    Attributes:
        matches_torchrun: reknit must do no worse than torchrun. This applies below the timeout for
            unresponsive nodes.
        survives: The job must survive, even if torchrun's does not. If false, it must exit with an
            error instead.
        trains_meanwhile: Training must not wait for the end of the disturbance.
        keeps_all_steps: The job must lose no step, even if torchrun's does.
    """

    matches_torchrun: bool = True
    survives: bool = True
    trains_meanwhile: bool = False
    keeps_all_steps: bool = False


def steps_rolled_back(steps: Sequence[int]) -> int:
    """Count the steps that were undone, given the completed steps in chronological order."""
    return sum(max(0, before + 1 - after) for before, after in itertools.pairwise(steps))


def misses(row: Row, target: Target) -> list[str]:
    """Return the reasons for which a case fails."""
    if row.reknit is None or row.torchrun is None:
        return ["the case could not be measured"]
    ours = row.reknit
    found = []
    if target.survives and not ours.survived:
        found.append("reknit did not survive")
    if not target.survives and not all(ours.exit_codes):
        found.append("reknit did not exit with an error")
    if target.trains_meanwhile and not ours.trained_meanwhile:
        found.append("reknit did not train during the disturbance")
    if target.keeps_all_steps and ours.steps_lost:
        found.append("reknit did not save its last step")
    # A job that has ended needs no restart, which does not make it the better one.
    if target.matches_torchrun and row.torchrun.survived:
        if ours.restarts and not row.torchrun.restarts:
            found.append("reknit restarted, and torchrun did not")
        if ours.steps_lost > row.torchrun.steps_lost:
            found.append("reknit lost more steps than torchrun")
    return found


def describe(outcome: Outcome | None) -> str:
    """Summarize an outcome in a few words."""
    if outcome is None:
        return "not measured"
    lost = f"{format_count(outcome.steps_lost, 'step')} lost"
    if not outcome.survived:
        return f"{'exits' if outcome.exited else 'hangs'}, {lost}"
    pause = f"pause {outcome.pause_seconds:.0f} s"
    if outcome.restarts == 0:
        return f"continues, {pause}"
    return f"{format_count(outcome.restarts, 'restart')}, {lost}, {pause}"
