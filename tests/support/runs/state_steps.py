"""Follows a restart mode job that runs `state_step_log.py`, and compares its steps with those under
torchrun.
"""

from __future__ import annotations

import collections
import functools
import subprocess
import tempfile
from pathlib import Path

from harness.sandbox import Sandbox
from harness.step_log import Step, StepLog
from harness.waiting import TIMEOUT, until
from support.launcher_comparison import SCRIPTS, forking_torchrun
from support.runs.step_notes import SLOTS, wait_until_training_together

STATE_SCRIPT = SCRIPTS / "state_step_log.py"


def long_state_script() -> str:
    """Return the source of the script, with more steps than any test waits for."""
    return STATE_SCRIPT.read_text().replace("STEPS, SLOTS = 240,", "STEPS, SLOTS = 10_000,")


def assert_each_step_ran_once(records: list[Step]) -> None:
    """Assert that the ranks have together computed exactly one global batch for each step."""
    micro_batches: collections.Counter[int] = collections.Counter()
    for record in records:
        micro_batches[record.step] += record.slots
    assert micro_batches == dict.fromkeys(range(len(micro_batches)), SLOTS)


def wait_for_restart(step_log: StepLog, previous: set[str]) -> set[str]:
    """Wait until new processes have replaced all of the `previous` ranks and train together.

    Return their names.
    """

    def replacements() -> set[str]:
        ranks = wait_until_training_together(step_log, len(previous), TIMEOUT)
        return ranks if ranks.isdisjoint(previous) else set()

    return until(replacements, "the ranks restart", TIMEOUT)


def repeated_steps(step_log: StepLog, ranks: int) -> set[int]:
    """Return the steps that have been completed by more processes than one attempt has."""
    counts = collections.Counter(record.step for record in step_log.read())
    return {step for step, count in counts.items() if count > ranks}


def assert_resumed_exactly(step_log: StepLog, ranks: int) -> None:
    """Assert that a completed job has never started over, and that it had torchrun's weights after
    every step.
    """
    assert 0 not in repeated_steps(step_log, ranks), "the ranks started again from the beginning"
    assert _digests(step_log) == _digests_under_torchrun(ranks)


def _digests(step_log: StepLog) -> set[tuple[int, str]]:
    return {(record.step, record.digest) for record in step_log.read()}


@functools.cache
def _digests_under_torchrun(ranks: int) -> set[tuple[int, str]]:
    with tempfile.TemporaryDirectory() as path:
        sandbox = Sandbox(Path(path))
        sandbox.open("go")
        subprocess.run(
            [*forking_torchrun(ranks), STATE_SCRIPT, path],
            env=sandbox.env,
            check=True,
            timeout=TIMEOUT,
        )
        return _digests(StepLog(sandbox.directory))
