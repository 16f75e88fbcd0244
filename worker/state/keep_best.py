"""Decides which saved state a value of the ``--keep-best`` metric belongs to.

See docs/design/progress.md.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator

from reknit._utils.errors import UsageError
from reknit.checkpoint.policy import metric_of
from reknit.worker.process.metrics import recorder

from .group import Group, report

_WARNING_DELAY = 60.0  # Seconds for which a rank waits in a collective before it prints a warning.
_HINT = "log it on all ranks, or after the inner state.loop() has ended, where one rank is enough"


class KeepBest:
    """Passes the metric of ``--keep-best`` from ``reknit.log`` to the matching checkpoint.

    ``reknit.log`` leaves the value in ``recorder.evaluation``. It is pending until :meth:`take`
    assigns it to a checkpoint of the same weights, or :meth:`discard` drops it.

    ``recorder`` is global, and the constructor sets the metric that it watches. A process must
    therefore have only one instance. Only :meth:`take` is collective.

    Args:
        goal: The value of ``--keep-best``, such as ``"max:accuracy"``. It is empty without the
            flag.
        group: The ranks.

    Attributes:
        metric: The name of the metric, such as ``"accuracy"``. It is empty without the flag, and no
            value is ever pending then.
    """

    def __init__(self, goal: str, group: Group) -> None:
        self.metric = metric_of(goal)
        recorder.keep_best_metric = self.metric
        self._group = group
        self._was_logged = False  # Whether a value was taken or discarded, for `warn_if_unused`.

    @property
    def is_pending(self) -> bool:
        """Whether this rank has logged a value for the current state."""
        return recorder.evaluation is not None

    def take(self) -> dict[str, float]:
        """Consume the pending value on all ranks, and return the metrics for the checkpoint.

        This is collective. If several ranks have a value, that of the lowest rank applies.

        Returns:
            ``{metric: value}``, or an empty dictionary if no rank has a value or the value is NaN
            or Inf. A checkpoint without the metric cannot become the best one.
        """
        value = self._group.first(recorder.evaluation, float)
        if value is None:
            return {}
        recorder.clear_evaluation()
        self._was_logged = True
        if not math.isfinite(value):
            return {}
        return {self.metric: value}

    def discard(self) -> None:
        """Discard a pending value, because the weights are about to change."""
        if self.is_pending:
            self._was_logged = True
            self._group.report_once(
                f"warning: --keep-best ignores a value of {self.metric}, because training "
                "continued before the state could be saved; log it at the end of a step or an "
                "epoch"
            )
        recorder.clear_evaluation()

    def warn_if_unused(self) -> None:
        """Warn once if the script has not logged the metric. Take any pending value first."""
        if self.metric and not self._was_logged:
            self._group.report_once(
                f"warning: --keep-best has found no value of {self.metric} since the ranks "
                "started; pass it to reknit.log inside state.loop()"
            )

    def missing_on_some_ranks(self) -> UsageError:
        """Return the error for a step in which only some ranks have logged the metric."""
        return UsageError(
            f"only some ranks logged {self.metric}, the metric of --keep-best, in a step",
            hint=_HINT,
        )

    @contextlib.contextmanager
    def explaining_delay(self) -> Iterator[None]:
        """Print the likely cause if a collective blocks for long.

        If a script logs the metric only on rank 0 within a step, only rank 0 enters the collective
        for the checkpoint. The other ranks continue to train, so they cannot report the mistake.
        """
        message = (
            f"warning: rank {self._group.rank} waits for the other ranks to log {self.metric}; "
            f"{_HINT}"
        )
        timer = threading.Timer(_WARNING_DELAY, report, [message])
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
