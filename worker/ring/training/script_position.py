"""Locates an evaluation in the step loop, and shows it in heartbeats and failure reports."""

from __future__ import annotations

import dataclasses

from reknit._utils.errors import UsageError

from .step_loop import Stage, StepLoop


@dataclasses.dataclass(frozen=True, slots=True)
class ScriptPosition:
    """A point in the script between two micro-batch loops. It is the same on all workers."""

    stage: Stage
    step: int  # The number of committed steps.
    chain: int  # The rolling hash of their results.


def current_position(loop: StepLoop) -> ScriptPosition:
    """Return the script's position in the run.

    Raise ``UsageError`` before the first step or in a micro-batch.
    """
    if loop.slots.lifecycle.tracker.current is not None:
        raise UsageError(
            "ring.evaluate was called inside the loop over the micro-batches of step "
            f"{loop.round_index}",
            hint=(
                "call it between two steps or after the last one, because workers have "
                "different numbers of micro-batches"
            ),
        )
    if loop.stage is None:
        raise UsageError(
            "ring.evaluate was called before the first step",
            hint=(
                "call it in or after the loop over the steps; before the loop, a joining "
                "worker does not have the current weights"
            ),
        )
    committed = loop.driver.state.total if loop.stage == "end" else loop.replica.position
    return ScriptPosition(loop.stage, committed, loop.replica.chain)


def report_busy(loop: StepLoop, samples: tuple[int, ...] = ()) -> None:
    """Make heartbeats and failure reports show that this worker is evaluating ``samples``."""
    loop.raise_if_ended()
    loop.slots.lifecycle.tracker.reset_failure_context(samples)
    loop.driver.set_phase("evaluate")


def report_back_in_script(loop: StepLoop) -> None:
    """Make heartbeats show that the script's code runs again after :func:`report_busy`."""
    loop.slots.lifecycle.tracker.clear_samples()
    if loop.stage == "end":
        loop.driver.set_phase("finish")
    else:
        loop.driver.set_phase("user")
