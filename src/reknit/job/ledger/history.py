"""Builds a run's history of committed steps from its `shards.committed` events (*records*).

A history stores only which generation has committed which steps, and its latest records, so its
size does not grow with the run. An older record is rarely needed: to compare it with a late
duplicate, or with an old checkpoint. The event log is then read again, and that record is kept.
"""

from __future__ import annotations

import bisect
import collections
import contextlib
import functools
import itertools
from array import array
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_count
from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    Logged,
    OrderDrawn,
    Range,
    RunConfiguration,
    StepsCommitted,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.sampling.sample_order import SampleSchedule, schedule_of

LEDGER_AREAS = ("checkpoint", "job", "shards", "worker", "world")


class Span(NamedTuple):
    """The steps `[first, end)`, which one generation has committed."""

    first: int
    end: int
    generation: int


class Conflict(NamedTuple):
    """Two records that disagree from `step` on. `generation` is the older of their generations."""

    step: int
    generation: int
    text: str


class _Record(NamedTuple):
    seq: int
    steps: range
    generation: int
    owners: str
    chains: Sequence[int]  # The rolling hashes of the last steps, normally of all.

    def chain(self, step: int) -> int:
        """Return the rolling hash after a step, or 0 if it is unknown."""
        distance = self.steps.stop - step
        return self.chains[-distance] if distance <= len(self.chains) else 0

    def describe(self, step: int) -> str:
        return (
            f"record {self.seq} (generation {self.generation}, {self.owners}, hash "
            f"{self.chain(step):016x})"
        )


class StepHistory:
    """The committed steps of one run, and the faults that were found while adding them."""

    def __init__(self, run: str, recent_records: int | None, wanted_steps: set[int]) -> None:
        self.run = run
        self.is_restart_mode = False
        self.schedule: SampleSchedule | None = None
        self.finished: JobFinished | None = None
        self.orders: dict[int, OrderDrawn] = {}  # Those of a custom sampler, by epoch.
        self.spans: list[Span] = []  # They are sorted, and do not overlap.
        self.has_had_steps = False  # Inherited steps count too.
        # The first steps need no records if the script has loaded their result itself, or if they
        # were verified when the restored checkpoint was written.
        self.loaded_steps = 0
        self.verified_steps = 0
        self.counts = collections.Counter[str]()  # The keys are fields of `Proof`.
        self.problems: list[str] = []
        self.conflicts: list[Conflict] = []  # Unlike a problem, a rollback can resolve them.
        # A ring keeps training when its log is replaced, so its records can reach the new log
        # before its workers have registered there. The keys are sequence numbers.
        self.early_records: dict[int, StepsCommitted] = {}

        self.recent = collections.deque[_Record](maxlen=recent_records)
        self.kept: dict[tuple[int, int], _Record] = {}  # Further records, by step and generation.
        self._has_own_steps = False
        self._restores: list[CheckpointRestored] = []
        self._wanted_steps = wanted_steps

    @property
    def end(self) -> int:
        """The step after the last committed one."""
        return self.spans[-1].end if self.spans else 0

    def configure(self, terms: RunConfiguration) -> None:
        """Replace the sample schedule."""
        try:
            self.schedule = schedule_of(terms)
        except UsageError as error:
            self.schedule = None
            self.problems.append(f"the run configuration is invalid: {error}")
        early, self.early_records = self.early_records, {}
        for seq, event in early.items():
            self.commit(event, seq)

    def commit(self, event: StepsCommitted, seq: int) -> None:
        """Check a record, and add those of its steps that no rollback has discarded."""
        if self.schedule is None:
            self.early_records[seq] = event
            return
        steps = range(event.first, event.last + 1)
        try:
            _check_record(event, self.schedule)
            owners = _describe_owners(event.ranges, event.slots)
        except ValueError as fault:
            self.problems.append(
                f"record {seq} ({describe_steps(steps)}, generation {event.generation}): {fault}"
            )
            return
        for order in event.orders:
            known = self.orders.setdefault(order.epoch, order)
            if known.digest != order.digest:
                self.problems.append(
                    f"record {seq}: the samplers of {order.worker} and {known.worker} produced "
                    f"different orders for epoch {order.epoch + 1}"
                )

        record = _Record(seq, steps, event.generation, owners, array("Q", event.chains))
        end = self._end_after_restores(steps.stop, event.generation)
        is_accepted = event.first < self.end and self._reconcile(record, min(end, self.end))
        if new_steps := range(max(event.first, self.end), end):
            self._assign(new_steps, record, keep=self._wanted_steps.intersection(new_steps))
            self.recent.append(record)
        if is_accepted or new_steps:
            self.has_had_steps = self._has_own_steps = True
            self.counts["computed_again"] += event.computed_again
            self.counts["compared"] += event.compared

    def _reconcile(self, new: _Record, end: int) -> bool:
        """Add the steps of a late or repeated record, and return whether any counts as new."""

        def compare(step: int) -> tuple[_Record | None, bool]:
            old = self.record_of(step)
            return old, old is not None and old.chain(step) == new.chain(step)

        is_accepted = False
        for (old, is_equal), group in itertools.groupby(range(new.steps.start, end), compare):
            numbers = list(group)
            first = numbers[0]
            steps = range(first, numbers[-1] + 1)
            if old is None:
                chosen = new
                is_accepted = True
            elif is_equal and old.owners == new.owners:
                # A worker has died before its record was acknowledged. The older generation is
                # kept, so that the order of arrival does not affect a rollback.
                chosen = new if new.generation < old.generation else old
                self.counts["duplicates"] += len(steps)
            else:
                chosen = new if new.generation > old.generation else old
                if is_equal and new.chains and old.generation != new.generation:
                    is_accepted |= chosen is new  # Other workers have computed the same result.
                else:
                    self.conflicts.append(_conflict(steps, old, new))
            self._assign(steps, chosen, keep=steps)
        return is_accepted

    def _assign(self, steps: range, record: _Record, *, keep: Iterable[int]) -> None:
        """Attribute steps to a record's generation. `keep` are those that retain the record."""
        for step in keep:
            self.kept[step, record.generation] = record
        first, end = steps.start, steps.stop
        left = bisect.bisect_left(self.spans, first, key=lambda span: span.end)
        right = bisect.bisect_left(self.spans, (end,))
        pieces = []
        for span in self.spans[left:right]:
            if span.generation == record.generation:
                first, end = min(first, span.first), max(end, span.end)
            else:
                pieces += [span._replace(end=first), span._replace(first=end)]
        pieces.append(Span(first, end, record.generation))
        self.spans[left:right] = sorted(span for span in pieces if span.first < span.end)

    def record_of(self, step: int) -> _Record | None:
        """Return the record of a step, or None if the step is not committed."""
        index = bisect.bisect_left(self.spans, (step + 1,))
        if not index or self.spans[index - 1].end <= step:
            return None
        first, end, generation = self.spans[index - 1]
        if record := self.kept.get((step, generation)):
            return record
        for record in reversed(self.recent):
            if step in record.steps and record.generation == generation:
                return record
        self._wanted_steps.add(step)  # The next pass over the log keeps the record.
        return _Record(0, range(first, end), generation, "unknown workers", ())

    def _end_after_restores(self, end: int, generation: int) -> int:
        """A restore discards later steps of older generations, whenever their records arrive."""
        for restore in self._restores:
            if generation < restore.generation:
                end = min(end, restore.step)
        return end

    def restore(self, event: CheckpointRestored, seq: int, runs: Iterable[StepHistory]) -> None:
        """Roll back to a checkpoint, which one of `runs` (the latest first) may have written."""
        if event.step and not (event.memory or self.has_had_steps):
            self._inherit(event, runs)
        self._restores.append(event)
        self.verified_steps = max(min(self.verified_steps, event.step), event.verified_steps)
        self.counts["rollbacks"] += self._has_own_steps

        spans = [
            span._replace(end=end)
            for span in self.spans
            if span.first < (end := self._end_after_restores(span.end, span.generation))
        ]
        self.counts["lost_steps"] += count_steps(self.spans) - count_steps(spans)
        self.spans = spans
        self.conflicts = [
            conflict
            for conflict in self.conflicts
            if conflict.step < event.step or conflict.generation >= event.generation
        ]

        if event.chain and (record := self.record_of(event.step - 1)):
            chain = record.chain(event.step - 1)
            if chain and chain != event.chain:
                self.problems.append(
                    f"restore {seq} loaded checkpoint {event.checkpoint} at step {event.step} with "
                    f"rolling hash {event.chain:016x}, but record {record.seq} has "
                    f"{chain:016x} for that step"
                )

    def _inherit(self, event: CheckpointRestored, runs: Iterable[StepHistory]) -> None:
        """Copy the steps of the latest run that can have written the checkpoint."""
        step, end = event.step, event.original_step
        candidates = []
        for run in runs:
            with contextlib.suppress(UsageError):  # The run has a different sample order.
                if (
                    self.schedule
                    and run.schedule
                    and self.schedule.resume_step(run.schedule, end) == step
                    and (record := run.record_of(end - 1))
                    and (chain := record.chain(end - 1))
                ):
                    same_batch = self.schedule.global_batch_size == run.schedule.global_batch_size
                    candidates.append((chain, run, record, same_batch))
        if not candidates:
            if not event.checkpoint:
                self.loaded_steps = step
            return
        # If no run has the checkpoint's hash, the caller reports the difference.
        chain, run, record, same_batch = max(candidates, key=lambda found: found[0] == event.chain)

        self.has_had_steps = True
        self.orders = run.orders | self.orders
        first_recorded = max(run.loaded_steps, run.verified_steps)
        if same_batch and step == end:
            self.spans = clip(run.spans, 0, end)
            self.recent += run.recent
            self.kept |= run.kept
            self.loaded_steps = min(run.loaded_steps, step)
        elif count_steps(clip(run.spans, first_recorded, end)) < end - first_recorded:
            return  # Steps with gaps cannot be converted to another batch size.
        elif run.loaded_steps:
            self.loaded_steps = step  # The loaded state may end within a new step.
        else:
            # For example, 100 steps of 32 samples become 50 steps of 64. Only the last hash remains
            # valid, because the others belong to the old step boundaries.
            record = record._replace(steps=range(step), chains=[chain])
            self._assign(record.steps, record, keep=[step - 1])


def clip(spans: Iterable[Span], first: int, end: int) -> list[Span]:
    """Return the parts of the spans that are in `[first, end)`."""
    parts = (Span(max(span.first, first), min(span.end, end), span.generation) for span in spans)
    return [span for span in parts if span.first < span.end]


def count_steps(spans: Iterable[Span]) -> int:
    """Return the total length of the spans."""
    return sum(span.end - span.first for span in spans)


def describe_steps(steps: range) -> str:
    """Return a text such as "step 3" or "steps 3..5"."""
    first, last = steps.start, steps.stop - 1
    return f"step {first}" if first == last else f"steps {first}..{last}"


def _conflict(steps: range, old: _Record, new: _Record) -> Conflict:
    difference = "different workers"
    if old.owners == new.owners:
        difference = "the same workers but different results"
    text = (
        f"{describe_steps(steps)} {'is' if len(steps) == 1 else 'are'} recorded twice with "
        f"{difference}: {old.describe(steps.start)} and {new.describe(steps.start)}"
    )
    return Conflict(steps.start, min(old.generation, new.generation), text)


def _check_record(event: StepsCommitted, schedule: SampleSchedule) -> None:
    count = event.last - event.first + 1
    if event.first < 0 or count < 1:
        raise ValueError("invalid step range")
    if event.slots != schedule.slots:
        raise ValueError(
            f"the record has {event.slots} slots per step, but the run is configured with "
            f"{schedule.slots}"
        )
    if event.last >= schedule.steps:
        raise ValueError(f"step {event.last} is beyond the run's last step {schedule.steps - 1}")
    if len(event.chains) not in (0, count):
        raise ValueError(
            f"the record has {len(event.chains)} rolling hashes for {format_count(count, 'step')}"
        )


@functools.lru_cache(maxsize=8)  # The records of one generation usually have equal ranges.
def _describe_owners(ranges: tuple[Range, ...], slots: int) -> str:
    """Return a canonical text such as "a 0..1, b 2..3", if each slot has exactly one owner."""
    owners: list[tuple[str, int, int]] = []
    covered = 0
    previous = None
    for assigned in ranges:
        worker, first, end = assigned.worker, assigned.first, assigned.end
        if first == end:
            continue
        if end < first:
            raise ValueError(f"{worker}'s range {first}..{end} ends before it starts")
        if first < covered:
            shared = f"{first}..{min(covered, end) - 1}"
            raise ValueError(f"slots {shared} are assigned to both {previous} and {worker}")
        if first > covered:
            raise ValueError(f"slots {covered}..{first - 1} are not assigned to any worker")
        if worker == previous:
            _, first, _ = owners.pop()
        owners.append((worker, first, end))
        covered, previous = end, worker
    if covered < slots:
        raise ValueError(f"slots {covered}..{slots - 1} are not assigned to any worker")
    if covered > slots:
        raise ValueError(f"slots {slots}..{covered - 1} do not exist; a step has {slots} slots")
    return ", ".join(f"{worker} {first}..{end - 1}" for worker, first, end in owners)


class RunHistories:
    """One pass over an event log, which adds the steps whose records it lacks to `wanted_steps`."""

    def __init__(self, recent_records: int | None, wanted_steps: set[int]) -> None:
        self.latest: StepHistory | None = None
        self._runs: dict[str, StepHistory] = {}
        self._terms: dict[tuple[str, int], RunConfiguration] = {}
        self._recent_records = recent_records
        self._wanted_steps = wanted_steps

    def add(self, event: Event, seq: int) -> None:
        """Apply the next event of the log."""
        match event:
            case StepsCommitted():
                self._run(event.run).commit(event, seq)
            case JobSubmitted():
                self._run(event.run).is_restart_mode = event.mode != "ring"
            case WorkerRegistered():
                self._terms[event.worker, event.incarnation] = event.terms
                if self._run(event.run).schedule is None:
                    self._run(event.run).configure(event.terms)
            case WorldChanged(mode="ring", status="running"):
                # The first worker to register may have been rejected, unlike a member.
                history = self._run(event.run)
                for member in event.members:
                    terms = self._terms.get((member.worker, member.incarnation))
                    if terms and not history.has_had_steps:
                        history.configure(terms)
                        break
            case CheckpointRestored():
                self._run(event.run).restore(event, seq, reversed(self._runs.values()))
            case JobFinished():
                self._run(event.run).finished = event

    def _run(self, run: str) -> StepHistory:
        if run not in self._runs:
            self.latest = StepHistory(run, self._recent_records, self._wanted_steps)
            self._runs[run] = self.latest
        return self._runs[run]


async def read_history(
    log: Callable[[Callable[[Logged], None]], Awaitable[object]], recent_records: int = 2048
) -> StepHistory | None:
    """Return the history of the latest run, if any. `log(sink)` must pass all events to `sink`."""

    def add(logged: Logged) -> None:
        runs.add(logged.event, logged.seq)

    wanted_steps: set[int] = set()
    while True:
        known = len(wanted_steps)
        runs = RunHistories(recent_records, wanted_steps)
        await log(add)
        if len(wanted_steps) == known:
            return runs.latest
