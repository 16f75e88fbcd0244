"""Tests for the accounting, the verdict and the table of bench/disturbances.py."""

from __future__ import annotations

import dataclasses

import pytest

from benchlib.disturbances.results import Outcome, Row, Target, describe, misses, steps_rolled_back

CONTINUED = Outcome(
    survived=True, restarts=0, steps_lost=0, pause_seconds=6.6, exit_codes=(None, None)
)
EXITED = Outcome(survived=False, restarts=0, steps_lost=0, exited=True, exit_codes=(1, 1))
HUNG = Outcome(survived=False, restarts=0, steps_lost=25, exit_codes=(None, -9))


def restarted(restarts: int, steps_lost: int) -> Outcome:
    return dataclasses.replace(CONTINUED, restarts=restarts, steps_lost=steps_lost)


@pytest.mark.parametrize(
    ("steps", "expected"),
    [([], 0), ([4, 5, 6], 0), ([4, 5, 5, 6], 1), ([128, 129, 0, 1], 130), ([7, 8, 5, 6, 5], 6)],
)
def test_steps_rolled_back(steps: list[int], expected: int) -> None:
    assert steps_rolled_back(steps) == expected


@pytest.mark.parametrize(
    ("reknit", "torchrun", "passes"),
    [
        (CONTINUED, CONTINUED, True),
        (EXITED, CONTINUED, False),
        (HUNG, CONTINUED, False),
        (EXITED, EXITED, False),
        (restarted(1, 0), CONTINUED, False),
        (restarted(1, 1), restarted(1, 0), False),
        (restarted(1, 26), restarted(1, 25), False),
        (restarted(3, 25), restarted(1, 25), True),
        (restarted(1, 3), EXITED, True),
        (None, CONTINUED, False),
        (CONTINUED, None, False),
    ],
)
def test_verdict_for_short_disturbance(
    reknit: Outcome | None, torchrun: Outcome | None, passes: bool
) -> None:
    assert (not misses(Row("case", reknit, torchrun), Target())) == passes


@pytest.mark.parametrize(
    ("target", "torchrun", "good", "bad"),
    [
        (Target(matches_torchrun=False), CONTINUED, restarted(2, 5), EXITED),
        (Target(survives=False), EXITED, EXITED, HUNG),
        (Target(survives=False), EXITED, EXITED, dataclasses.replace(EXITED, exit_codes=(0,))),
        (
            Target(trains_meanwhile=True),
            CONTINUED,
            dataclasses.replace(CONTINUED, trained_meanwhile=True),
            CONTINUED,
        ),
        (Target(keeps_all_steps=True), restarted(1, 50), restarted(1, 0), restarted(1, 16)),
    ],
)
def test_verdict_for_other_targets(
    target: Target, torchrun: Outcome, good: Outcome, bad: Outcome
) -> None:
    assert not misses(Row("case", good, torchrun), target)
    assert misses(Row("case", bad, torchrun), target)


def test_job_is_harmed_by_a_restart_or_an_exited_launcher() -> None:
    assert CONTINUED.is_unharmed
    assert not restarted(1, 0).is_unharmed
    assert not dataclasses.replace(CONTINUED, exit_codes=(None, 0)).is_unharmed


def test_description_distinguishes_an_exit_from_a_hang() -> None:
    assert describe(EXITED) == "exits, 0 steps lost"
    assert describe(HUNG) == "hangs, 25 steps lost"
