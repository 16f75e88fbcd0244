"""The sample ledger, which builds each run's history of committed steps from the event log.

`Ledger` routes each event to its run's `StepHistory`, which applies these rules to the
`shards.committed` events (*records*):

* A `checkpoint.restored` event rolls the history back. Later steps from earlier generations are
  discarded, even if their records arrive afterward.
* Identical records are deduplicated. They occur when a worker dies before its record is
  acknowledged.
* If two records of a step have equal rolling hashes but different workers and generations, the step
  was recomputed with a bitwise identical result, and the newer record is used.
* Any other overlap is a contradiction.
* Steps that a restored checkpoint records as verified need no record, so a run can resume without
  its event log.

Use `read` for an event log that does not fit in memory.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable

from reknit._utils.errors import UsageError
from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    Logged,
    RunConfiguration,
    StepsCommitted,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.sampling.sample_order import SampleSchedule

from .committed_steps import StepHistory

# The number of recent spans (see `Ledger`) for which `read` keeps each step's rolling hash, to
# compare it with late duplicates.
UNMERGED_SPANS = 2048
# The event categories that `Ledger.add` uses.
LEDGER_AREAS = ("checkpoint", "job", "shards", "worker", "world")


class Ledger:
    """Builds the history of committed steps for each run in an event log.

    A *span* is a range of consecutive steps with the same micro-batch assignment. With a finite
    `unmerged_spans`, `SpanStore` merges older spans, so memory use does not grow with the run.
    """

    def __init__(
        self, unmerged_spans: int = sys.maxsize, protected_ranges: Iterable[tuple[int, int]] = ()
    ) -> None:
        self.histories: dict[str, StepHistory] = {}
        self._configurations: dict[tuple[str, int], RunConfiguration] = {}
        self._unmerged_spans = unmerged_spans
        self._protected_ranges = tuple(protected_ranges)

    @property
    def missing_hash_ranges(self) -> set[tuple[int, int]]:
        """The step ranges whose hashes were needed, but had been discarded to save memory.

        If there are any, read the event log again and pass them as `protected_ranges`.
        """
        return {
            steps
            for history in self.histories.values()
            for steps in history.steps.missing_hash_ranges
        }

    def history(self, run: str = "") -> StepHistory | None:
        """Return the history of a run, by default the latest, or None if the event log has no runs.

        Raises:
            UsageError: If the event log has no run with the given ID.
        """
        if run and run not in self.histories:
            raise UsageError(
                f"the event log has no run {run!r}",
                hint=f"available runs: {', '.join(self.histories) or 'none'}",
            )
        if run:
            return self.histories[run]
        return next(reversed(self.histories.values()), None)

    def add(self, event: Event, seq: int) -> None:
        """Apply the next event of the log. Unrelated events are ignored."""
        match event:
            case JobSubmitted(run=run):
                self._history_for(run).is_restart_mode = event.mode != "ring"
            case WorkerRegistered():
                self._configurations[event.worker, event.incarnation] = event.terms
                history = self._history_for(event.run)
                if history.schedule is None:
                    history.configure(event.terms)
            case WorldChanged(mode="ring", run=run, status="running", members=members):
                self._set_schedule_from_members(
                    self._history_for(run),
                    [(member.worker, member.incarnation) for member in members],
                )
            case StepsCommitted():
                self._history_for(event.run).commit(event, seq)
            case CheckpointRestored():
                self._restore(event, seq)
            case JobFinished():
                self._history_for(event.run).finished = event
            case _:
                pass

    def _history_for(self, run: str) -> StepHistory:
        if run not in self.histories:
            self.histories[run] = StepHistory(run, self._unmerged_spans, self._protected_ranges)
        return self.histories[run]

    def _set_schedule_from_members(
        self, history: StepHistory, members: list[tuple[str, int]]
    ) -> None:
        # The first worker to register may have been rejected, so use the configuration of an
        # admitted worker.
        if history.has_had_steps:
            return
        for member in members:
            if member in self._configurations:
                history.configure(self._configurations[member])
                return

    def _restore(self, event: CheckpointRestored, seq: int) -> None:
        """Apply a restore. A run's first restore also determines the origin of earlier steps.

        They come from an earlier run in this log, or from a state that the script has loaded
        itself. Otherwise, only the checkpoint's verified steps account for them.
        """
        history = self._history_for(event.run)
        resumes_from_storage = event.step > 0 and not event.memory
        if resumes_from_storage and not history.has_had_steps:
            resumed = self._find_resumed_run(history, event)
            if resumed is not None:
                history.inherit(resumed, event.step, event.original_step)
            elif not event.checkpoint:
                history.script_loaded_steps = event.step
        history.restore(event, seq)

    def _find_resumed_run(
        self, history: StepHistory, event: CheckpointRestored
    ) -> StepHistory | None:
        """Return the latest run that can have written the restored checkpoint.

        A run with the checkpoint's rolling hash is preferred. Otherwise, a run with a compatible
        sample order is returned, so that the different hash is reported as a problem.
        """
        earlier = [other for other in reversed(self.histories.values()) if other is not history]
        compatible = []
        for other in earlier:
            if not _is_continuation(history.schedule, other.schedule, event):
                continue
            # If the hash was discarded, this request makes `read` repeat its pass over the log.
            rolling_hash = other.steps.request_hash_before(event.original_step)
            if not rolling_hash:
                continue
            compatible.append((other, rolling_hash))

        for other, rolling_hash in compatible:
            if rolling_hash == event.chain:
                return other
        return next((other for other, _ in compatible), None)


def _is_continuation(
    schedule: SampleSchedule | None, earlier: SampleSchedule | None, event: CheckpointRestored
) -> bool:
    """Return whether a resumed run starts with the first sample after its checkpoint.

    Changing the number of epochs or the batch size does not change the sample order. For example,
    after the batch size is doubled, an `original_step` of 100 must resume at `step` 50.
    """
    if schedule is None or earlier is None:
        return False
    try:
        return schedule.resume_step(earlier, event.original_step) == event.step
    except UsageError:
        return False


async def read(
    log: Callable[[Callable[[Logged], None]], Awaitable[object]],
    unmerged_spans: int = UNMERGED_SPANS,
) -> Ledger:
    """Build the ledger from an event log of any length, in bounded memory.

    `log(sink)` must pass all events to `sink` in order. In rare cases it is called more than once.
    """
    protected_ranges: set[tuple[int, int]] = set()
    while True:
        ledger = Ledger(unmerged_spans, protected_ranges)

        def add_logged(logged: Logged, ledger: Ledger = ledger) -> None:
            ledger.add(logged.event, logged.seq)

        await log(add_logged)
        if ledger.missing_hash_ranges <= protected_ranges:
            return ledger
        protected_ranges |= ledger.missing_hash_ranges
