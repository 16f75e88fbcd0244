"""The line of committed steps of one run: what the ledger keeps of each step, and when two records contradict.

    line = Line("run-1"); line.course = course; line.commit(record, seq); line.restore(restored, seq)
    line.spans                                # who committed which steps
    line.problems, line.contradictions        # what speaks against it

The rules are told in `exactly_once`.
"""

from __future__ import annotations

import bisect
import dataclasses
import functools
import itertools
import sys
from array import array
from collections.abc import Iterable

from reknit.events import CheckpointRestored, JobFinished, OrderDrawn, Range, StepsCommitted
from reknit.sampling.sample_order import SampleSchedule


@functools.lru_cache(maxsize=8)  # those of a world's records are all the same
def owners_of(ranges: tuple[Range, ...]) -> tuple[tuple[str, int, int], ...]:
    """Return (worker, first, end) in the order given, without empty ranges, neighbours of one worker joined."""
    owners: list[tuple[str, int, int]] = []
    for r in ranges:
        if r.first == r.end:
            continue
        if owners and owners[-1][0] == r.worker and owners[-1][2] == r.first:
            owners[-1] = (r.worker, owners[-1][1], r.end)
        else:
            owners.append((r.worker, r.first, r.end))
    return tuple(owners)


@functools.lru_cache(maxsize=8)
def coverage_fault(ranges: tuple[Range, ...], slots: int) -> str:
    """Return why the ranges are not a contiguous cover of [0, slots), in words; empty if they are one."""
    at, before = 0, ""
    for worker, first, end in owners_of(ranges):
        if end < first:
            return f"{worker}'s range {first}..{end} runs backwards"
        if first < at:
            return f"slots {first}..{min(at, end) - 1} are in two ranges, of {before} and {worker}"
        if first > at:
            return f"slots {at}..{first - 1} are in no range"
        at, before = end, worker
    if at < slots:
        return f"slots {at}..{slots - 1} are in no range"
    return f"slots {slots}..{at - 1} do not exist, a step has {slots}" if at > slots else ""


def record_fault(record: StepsCommitted, course: SampleSchedule | None) -> str:
    """Return what is wrong with one record by itself, in words; empty if nothing is."""
    if record.first < 0 or record.last < record.first:
        return f"steps {record.first}..{record.last} are no range of steps"
    if course is not None and record.slots != course.slots:
        return f"a step has {record.slots} slots here, the run's terms say {course.slots}"
    if course is not None and record.last >= course.steps:
        return f"step {record.last} is beyond the run's last step {course.steps - 1}"
    if record.chains and len(record.chains) != record.last - record.first + 1:
        return f"{len(record.chains)} chains for {record.last - record.first + 1} steps"
    return coverage_fault(record.ranges, record.slots)


@dataclasses.dataclass(frozen=True, slots=True)
class Restore:
    """A cut of the line: who committed `step` or later before `generation` is on a lost line."""

    generation: int
    step: int

    def fences(self, generation: int, step: int) -> bool:
        """Return True if a record of this generation does not count for this step."""
        return generation < self.generation and step >= self.step


@dataclasses.dataclass(frozen=True, slots=True)
class Contradiction:
    """Two records, from `step` on, that cannot both be true; `generation` is the older one's."""

    step: int
    generation: int
    text: str


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """Steps `[first, end)` that the same workers have committed in one generation."""

    first: int
    end: int
    generation: int
    owner: int  # their number in `Line.known_owners`
    record: int  # sequence of the record that told the first of them
    last_record: int  # of the one that told the last
    chains: array[int]  # of its last steps; those of the steps before were dropped, or never told
    dead: int = 0  # members that the ring was closed over: of two rings of a generation the later one has more

    def part(self, first: int, end: int) -> Span:
        """The same of `[first, end)`, which lies within it."""
        dropped = self.end - len(self.chains)
        chains = self.chains[max(first - dropped, 0) : max(end - dropped, 0)]
        return dataclasses.replace(self, first=first, end=end, chains=chains)


@dataclasses.dataclass(frozen=True, slots=True)
class Inherited:
    """The steps before `step` are those of an earlier run, whose checkpoint this one took up."""

    line: Line
    step: int


class Line:
    """Committed steps of one run: spans without overlap, in order.

    A run of months has millions of steps, and each has a chain. So of all but the newest `recent` records one span a
    world is left, with the chain of its last step. Where another one is needed (a suspended worker wakes up and tells
    its old steps; a run goes on from an old checkpoint), these steps are `missed`: the log must be read once more with
    them in `keep`, and what this line says does not count.
    """

    def __init__(self, run: str, recent: int = sys.maxsize, keep: Iterable[tuple[int, int]] = ()) -> None:
        self.run = run
        self.course: SampleSchedule | None = None
        self.finished: JobFinished | None = None
        self.spans: list[Span] = []
        self.missed: set[tuple[int, int]] = set()
        self.known_owners: list[tuple[tuple[str, int, int], ...]] = []
        self._owner_numbers: dict[tuple[tuple[str, int, int], ...], int] = {}
        self._recent, self._keep = recent, tuple(keep)
        self._full = 2 * recent  # spans at which old ones are joined
        self.restores: list[Restore] = []
        self.orders: dict[int, OrderDrawn] = {}  # epoch -> what a sampler drew for it
        self.rollbacks = self.lost_steps = self.computed_again = self.duplicates = self.compared = 0
        self.before = 0  # steps that were in the state which the script itself brought along
        self.inherited: Inherited | None = None
        self.restart = False  # True in restart mode, which does not track samples.
        self.begun = False  # there is, or was, a step on it
        self._stepped = False  # this run itself has committed a step
        self.problems: list[str] = []
        self.contradictions: list[Contradiction] = []

    @property
    def end(self) -> int:
        """The step after the newest that is committed."""
        return self.spans[-1].end if self.spans else 0

    def commit(self, record: StepsCommitted, seq: int) -> None:
        """Take one record in; what is wrong with it becomes a problem."""
        if self.course is None:
            self.problems.append(f"record {seq} comes before any worker told its terms")
            return
        fault = record_fault(record, self.course)
        if fault:
            steps = f"{record.first}" if record.first == record.last else f"{record.first}..{record.last}"
            self.problems.append(f"record {seq} (step {steps}, generation {record.generation}): {fault}")
            return
        for order in record.orders:
            self.drew(order, seq)
        end = min([record.last + 1, *(r.step for r in self.restores if record.generation < r.generation)])
        if end <= record.first:
            return  # of a lost line
        owner, chains = self._owner(owners_of(record.ranges)), array("Q", record.chains[: end - record.first])
        if self._put(Span(record.first, end, record.generation, owner, seq, seq, chains, record.dead)):
            self._stepped = True
            self.computed_again += record.computed_again
            self.compared += record.compared

    def drew(self, event: OrderDrawn, seq: int) -> None:
        """A sampler has drawn an epoch's order: it is the same whoever tells it."""
        known = self.orders.setdefault(event.epoch, event)
        if known.digest != event.digest:
            self.problems.append(
                f"record {seq}: the sampler of {event.worker} gives another order for epoch {event.epoch + 1} than "
                f"that of {known.worker}"
            )

    def _put(self, new: Span) -> bool:
        """Take a span in; returns whether the line says something else than before."""
        self.begun = True
        if new.first >= self.end:
            self.spans.append(new)
            if len(self.spans) >= self._full:
                self.join(self._recent)
            return True
        begin = bisect.bisect_right(self.spans, new.first, key=lambda span: span.end)
        end = bisect.bisect_left(self.spans, new.end, key=lambda span: span.first)
        there, found, news = self.spans[begin:end], [], False
        cuts = {new.first, new.end}
        for old in there:
            cuts |= {old.first, old.end, self._differs(old, new)}
        for first, last in itertools.pairwise(sorted(cuts)):
            parts = [span.part(first, last) for span in (*there, new) if span.first <= first < span.end]
            span, another = self._one_of(*parts) if len(parts) > 1 else (parts[0], new.first <= first < new.end)
            found.append(span)
            news |= another
        self.spans[begin:end] = found
        return news

    def _differs(self, old: Span, new: Span) -> int:
        """Return the first step that left another chain in one than in the other; the end of what both have if none."""
        first, end = max(old.first, new.first), min(old.end, new.end)
        a, b = old.part(first, end).chains, new.part(first, end).chains
        known = min(len(a), len(b))
        if known < end - first or old.record != old.last_record:  # joined: which record told them is not known
            self.missed.add((first, end))
        pairs = zip(a[len(a) - known :], b[len(b) - known :], strict=True)
        return next((step for step, (x, y) in enumerate(pairs, end - known) if x != y), end)

    def _one_of(self, old: Span, new: Span) -> tuple[Span, bool]:
        """Two records of the same steps: which one counts, and whether that is news."""
        same = self._differs(old, new) == old.end
        if same and old.owner == new.owner:
            self.duplicates += old.end - old.first
            return dataclasses.replace(old, generation=min(old.generation, new.generation)), False
        newer = (new.generation, new.dead) > (old.generation, old.dead)
        if same and old.chains and new.chains and (old.generation, old.dead) != (new.generation, new.dead):
            return (new, True) if newer else (old, False)
        what = "the same owners but other results" if new.owner == old.owner else "other owners"
        one = new.end - new.first == 1
        steps = f"step {new.first} is" if one else f"steps {new.first}..{new.end - 1} are"
        text = f"{steps} told twice and differently ({what}): {self._name(old)} and {self._name(new)}"
        self.contradictions.append(Contradiction(new.first, min(new.generation, old.generation), text))
        # a restore that is heard later may settle it in favour of the newer one
        return new if newer else old, False

    def join(self, recent: int) -> None:
        """Make one span of all but the newest ones where the same workers went on, and drop their chains."""
        cut = max(len(self.spans) - recent, 0)
        old, self.spans = self.spans[:cut], self.spans[cut:]
        joined: list[Span] = []
        after_kept = True
        for span in old:
            kept = any(first < span.end and span.first < end for first, end in self._keep)
            last = span if kept or after_kept else joined[-1]  # none follows on itself
            if (last.end, last.generation, last.owner) == (span.first, span.generation, span.owner):
                joined[-1] = dataclasses.replace(
                    last, end=span.end, last_record=span.last_record, chains=span.chains[-1:]
                )
            else:
                joined.append(span if kept else dataclasses.replace(span, chains=span.chains[-1:]))
            after_kept = kept
        self.spans = joined + self.spans
        self._full = len(self.spans) + self._recent

    def restore(self, event: CheckpointRestored, seq: int) -> None:
        """Cut the line: what earlier generations committed from `event.step` on is lost."""
        restore = Restore(event.generation, event.step)
        self.restores.append(restore)
        kept: list[Span] = []
        for span in self.spans:
            cut = max(span.first, event.step) if restore.fences(span.generation, span.end - 1) else span.end
            self.lost_steps += span.end - cut
            if cut > span.first:
                kept.append(span.part(span.first, cut))
        self.spans = kept
        if self.inherited is not None:
            self.inherited = Inherited(self.inherited.line, min(self.inherited.step, event.step))
        self.rollbacks += self._stepped
        self.contradictions = [c for c in self.contradictions if not restore.fences(c.generation, c.step)]
        before, last = self.chain_before(event.step) if event.chain else 0, self.at(event.step - 1)
        if last is not None and before and before != event.chain:
            self.problems.append(
                f"restore {seq} takes up checkpoint {event.checkpoint} at step {event.step} with chain "
                f"{event.chain:016x}, but record {last.last_record} left {before:016x} there"
            )

    def at(self, step: int) -> Span | None:
        """Return the span that holds a step, None if the step is not committed."""
        place = bisect.bisect_right(self.spans, step, key=lambda span: span.end)
        return self.spans[place] if place < len(self.spans) and self.spans[place].first <= step else None

    def chain_before(self, step: int) -> int:
        """Return the chain that the step before `step` left, 0 if it is not known."""
        span = self.at(step - 1)
        if span is None:
            return 0
        chains = span.part(step - 1, step).chains
        if not chains:
            self.missed.add((step - 1, step))
        return chains[0] if chains else 0

    def inherit(self, earlier: Line, step: int, counted: int) -> None:
        """Begin with the first steps of an earlier run's line, whose checkpoint this run took up.

        They are `counted` there, and `step` steps of this run's course have used the same samples.
        """
        self.begun, self.inherited = True, Inherited(earlier, step)
        self.orders = earlier.orders | self.orders
        self.known_owners, self._owner_numbers = list(earlier.known_owners), dict(earlier._owner_numbers)
        brought = [span.part(span.first, min(span.end, counted)) for span in earlier.spans if span.first < counted]
        batches = {line.course.batch for line in (self, earlier) if line.course is not None}
        if step == counted and len(batches) == 1:
            self.spans = brought
        elif 0 < counted == sum(span.end - span.first for span in brought):
            # other batches: its steps have other numbers here, but each of the samples was used by one of them
            self.spans = [dataclasses.replace(brought[-1], first=0, end=step, record=brought[0].record)]

    def _owner(self, owners: tuple[tuple[str, int, int], ...]) -> int:
        number = self._owner_numbers.setdefault(owners, len(self.known_owners))
        if number == len(self.known_owners):
            self.known_owners.append(owners)
        return number

    def _name(self, span: Span) -> str:
        who = ", ".join(f"{w} {first}..{end - 1}" for w, first, end in self.known_owners[span.owner])
        return f"record {span.record} (generation {span.generation}, {who}, chain {(span.chains or [0])[0]:016x})"
