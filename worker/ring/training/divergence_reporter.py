"""Explains how a script has updated its weights differently than its peers."""

from __future__ import annotations

from reknit._utils.errors import RefusedByJob
from reknit.checkpoint.ring_format import Layout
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
    """Warns at the first mismatch that this worker's script causes, and evicts at the second."""

    def __init__(self, driver: RingDriver, tracked: Tracked) -> None:
        self._driver = driver
        self._tracked = tracked
        # The number of this worker's differing weight updates that have been reported.
        self._divergences = 0
        # The latest differences that could be identified. If the second mismatch reveals none,
        # its report repeats those of the first mismatch as the likely cause.
        self._differences: list[str] = []

    def warn_or_evict(self, local_steps: int, peer_steps: int, layout: Layout) -> None:
        """Report a new mismatch, if there is one, before a peer's state replaces this worker's.

        Args:
            local_steps: The number of steps in this worker's state.
            peer_steps: The number of steps in the peer's state.
            layout: The layout of the peer's state, which contains its plain values.

        Raises:
            RefusedByJob: If this is not the first mismatch.
        """
        if self._driver.state.mismatches_toward_eviction <= self._divergences:
            return
        self._divergences = self._driver.state.mismatches_toward_eviction
        if details := self._describe_differences(layout, lag=peer_steps - local_steps):
            self._differences = details[:_MAX_REPORTED_DIFFERENCES]
        summary = (
            f"the script on {self._driver.worker} updated the weights differently than the other "
            f"workers in step {local_steps - 1}"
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
        # Counters and schedulers have advanced in the meantime, so they always differ. Report only
        # the optimizers' hyperparameters, such as the learning rate, which are in `param_groups`.
        unit = "steps" if lag > 1 else "step"
        return [f"{detail}, {lag} {unit} later" for detail in details if ".param_groups." in detail]
