"""Explains how a script has updated its weights differently than its peers."""

from __future__ import annotations

from reknit._utils.errors import RefusedByJob
from reknit.checkpoint.tensor_layout import Layout
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.protocol.verification import UPDATE_HINT
from reknit.worker.ring.replica.serialization import differences
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver

_MAX_DIVERGENCES = 2
"""A worker is evicted when its weight update has differed from its peers' this many times."""
_MAX_REPORTED_DIFFERENCES = 3
_DIVERGENCE_HINT = (
    "code after the loop over the micro-batches may depend only on values that all workers share "
    "(step.loss, step.metrics and tracked state), not on untracked variables, the time, a file, "
    "ring.id or a local loss; " + UPDATE_HINT
)


class DivergenceReporter:
    """Warns when a mismatch is first attributed to this worker's script, and then evicts it."""

    def __init__(self, driver: RingDriver, tracked: Tracked) -> None:
        self._driver = driver
        self._tracked = tracked
        # The number of this worker's differing weight updates that have been reported.
        self._divergences = 0
        # The values that differed from a peer's, which are kept for a later report.
        self._differences: list[str] = []

    def warn_or_evict(self, position: int, step: int, layout: Layout) -> None:
        """Report a new mismatch, if there is one, before a peer's state replaces this worker's.

        Args:
            position: The number of steps in this worker's state.
            step: The number of steps in the peer's state.
            layout: The layout of the peer's state, which contains its plain values.

        Raises:
            RefusedByJob: If this is not the first mismatch.
        """
        if self._driver.state.mismatches_toward_eviction <= self._divergences:
            return
        self._divergences = self._driver.state.mismatches_toward_eviction
        if details := self._describe_differences(layout, lag=step - position):
            self._differences = details[:_MAX_REPORTED_DIFFERENCES]
        summary = (
            f"the script on {self._driver.worker} updated the weights differently than the other "
            f"workers in step {position - 1}"
        )
        reason = "; ".join([summary, *self._differences])

        if self._divergences < _MAX_DIVERGENCES:
            print_notice(
                f"{reason}. If this happens again, the worker is evicted; {_DIVERGENCE_HINT}"
            )
            return
        reason = f"{reason}, and this has happened before"
        self._driver.publish_refusal(f"{reason} ({_DIVERGENCE_HINT})")
        raise RefusedByJob(reason, hint=_DIVERGENCE_HINT)

    def _describe_differences(self, layout: Layout, lag: int) -> list[str]:
        """List the differences from a peer's state that is ``lag`` steps ahead."""
        details = differences(self._tracked, layout)
        if lag == 0:
            return details
        # Counters and schedulers have advanced in the meantime, so they always differ.
        unit = "steps" if lag > 1 else "step"
        return [f"{detail}, {lag} {unit} later" for detail in details if ".param_groups." in detail]
