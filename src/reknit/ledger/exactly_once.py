"""The ledger: a fold of the log that proves that every sample is in exactly one committed step, once an epoch.

    proof = verify(await bus.backlog(job=job))     # or any iterable of events, in log order
    print(proof.text()); sys.exit(0 if proof.ok else 1)

A run has one *line* of committed steps. `checkpoint.restored` cuts it: steps from the restored one on that were
committed in an earlier generation belong to a lost line, also if their records are heard only afterwards; the same
steps come again. Records may be told twice (a first worker dies before its publication is known); equal ones are one.
Two records of one step with equal chains, other owners and different generations mean that all who had the result
were lost and the others computed the step again, bit for bit: the newer one counts. Everything else that overlaps
is a contradiction.

A log that is too long for memory goes through `Ledger` event by event, see `read`.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence

import numpy as np

from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    Logged,
    ModeSelected,
    StepsCommitted,
    Terms,
    WorkerRegistered,
    WorldChanged,
)
from reknit.runtime.errors import UsageError
from reknit.sampling.permutation import permute
from reknit.sampling.sample_order import SampleSchedule, course_of

from .committed_steps import Line, Span
from .report import EpochProof, Proof

MOST_PROBLEMS = 20  # A broken ledger is broken after twenty reasons; the rest is counted
MOST_COUNTED = 1 << 25
"""Ids that one proof generates and counts, over all epochs (seconds); one byte a sample of memory."""
_CHUNK = 1 << 15  # what fits into a core's own cache
RECENT = 2048
"""Records of which `read` keeps all. There is one a second, and what is told twice is mostly told again by the next."""
AREAS = ("checkpoint", "job", "shards", "worker", "world")  # all that `Ledger.add` looks at is in these


class Ledger:
    """The fold over a whole log: one `Line` a run, in the order in which the runs began.

    With so many `recent` records it takes as much memory for a year as for a day, see `Line`.
    """

    def __init__(self, recent: int = sys.maxsize, keep: Iterable[tuple[int, int]] = ()) -> None:
        self.lines: dict[str, Line] = {}
        self._terms: dict[tuple[str, int], Terms] = {}
        self._recent, self._keep = recent, tuple(keep)

    @property
    def missed(self) -> set[tuple[int, int]]:
        """Steps whose chains were dropped and needed: if there are any, the log must be read again and `keep` them."""
        return {steps for line in self.lines.values() for steps in line.missed}

    def line(self, run: str = "") -> Line | None:
        """Return the line of a run, by default the newest; None if there is no run. UsageError: none of this name."""
        if run and run not in self.lines:
            raise UsageError(f"the log holds no run {run!r}", hint=f"it holds {', '.join(self.lines) or 'none'}")
        return self.lines[run or next(reversed(self.lines))] if self.lines else None

    def add(self, event: Event, seq: int) -> None:
        """Take in the next event of the log; events of other areas change nothing."""
        match event:
            case JobSubmitted(run=run):
                self._of(run).restart = event.mode != "ring"
            case ModeSelected(run=run, mode="ring"):
                self._of(run).restart = False
            case WorkerRegistered():
                self._terms[event.worker, event.incarnation] = event.terms
                self._adopt(self._of(event.run), event.terms)
            case WorldChanged(mode="ring", run=run, status="running", members=members):
                self._adopt_from_world(self._of(run), [(m.worker, m.incarnation) for m in members])
            case StepsCommitted():
                self._of(event.run).commit(event, seq)
            case CheckpointRestored():
                self._restore(event, seq)
            case JobFinished():
                self._of(event.run).finished = event
            case _:
                pass

    def _of(self, run: str) -> Line:
        if run not in self.lines:
            self.lines[run] = Line(run, self._recent, self._keep)
        return self.lines[run]

    def _adopt(self, line: Line, terms: Terms) -> None:
        if line.course is None:
            try:
                line.course = course_of(terms)
            except UsageError as error:
                line.problems.append(f"the run's terms are no course: {error}")

    def _adopt_from_world(self, line: Line, members: list[tuple[str, int]]) -> None:
        # a worker that was refused may have registered first: the terms that hold are those of who was let in
        if not line.begun:
            terms = next((self._terms[m] for m in members if m in self._terms), None)
            if terms is not None:
                line.course = None
                self._adopt(line, terms)

    def _restore(self, event: CheckpointRestored, seq: int) -> None:
        line = self._of(event.run)
        if event.step > 0 and not event.memory and not line.begun:
            donor = self._donor(line, event)
            if donor is not None:
                line.inherit(donor, event.step, _counted(event))
            elif not event.checkpoint:
                line.before = event.step
        line.restore(event, seq)

    def _donor(self, line: Line, event: CheckpointRestored) -> Line | None:
        earlier = [other for other in reversed(self.lines.values()) if other is not line]
        before = _counted(event)
        fitting = [
            other for other in earlier if _goes_on(line.course, other.course, event) and other.chain_before(before)
        ]
        same_chain = [other for other in fitting if other.chain_before(before) == event.chain]
        return next(iter(same_chain or fitting), None)


def _counted(event: CheckpointRestored) -> int:
    """Steps in the checkpoint, as the run counted them that wrote it."""
    return event.step if event.counted < 0 else event.counted


def _goes_on(course: SampleSchedule | None, earlier: SampleSchedule | None, event: CheckpointRestored) -> bool:
    """True if both runs have used the same samples where one is taken up by the other.

    More or fewer epochs, or other batches, are no other order.
    """
    if course is None or earlier is None:
        return False
    try:
        return course.after(earlier, _counted(event)) == event.step
    except UsageError:
        return False


async def read(log: Callable[[Callable[[Logged], None]], Awaitable[None]], recent: int = RECENT) -> Ledger:
    """Fold a log of any length in little memory; `log(sink)` gives its events in order, nearly always once."""
    keep: set[tuple[int, int]] = set()
    while True:
        ledger = Ledger(recent, keep)

        def take(logged: Logged, ledger: Ledger = ledger) -> None:
            ledger.add(logged.event, logged.seq)

        await log(take)
        if ledger.missed <= keep:
            return ledger
        keep |= ledger.missed


def verify(events: Iterable[Event | Logged], run: str = "", *, most_counted: int = MOST_COUNTED) -> Proof:
    """Prove what the log says about a run, by default the newest in it.

    `events` are the job's whole log in order: plain events, or `Received`, whose sequence then names records. At most
    `most_counted` ids are generated and counted; epochs beyond rest on the order's construction.
    """
    ledger = Ledger()
    for number, item in enumerate(events, start=1):
        if isinstance(item, Event):
            ledger.add(item, number)
        else:
            ledger.add(item.event, item.seq)
    return prove(ledger.line(run), most_counted)


def prove(line: Line | None, most_counted: int = MOST_COUNTED) -> Proof:
    """Return the verdict on one run's line; None: the log holds no run."""
    if line is None:
        return Proof()
    problems = line.problems + [c.text for c in line.contradictions]
    problems += [*_gaps(line), *_stale(line)]
    missing = ""
    epochs: tuple[EpochProof, ...] = ()
    course = line.course
    if course is not None:
        if course.order == "drawn":
            epochs = _drawn_epochs(line, course)
        elif course.order != "stream" and not course.endless:  # else nobody knows how many samples there are
            epochs = _epochs(course, line.spans, most_counted)
            repeats = [e.epoch for e in epochs if e.steps == e.of and not e.once]
            problems += [f"epoch {epoch + 1}: the order repeats a sample" for epoch in repeats]
        ended, missing = _ended(line, course)
        problems += ended
    if line.before:
        brought = f"the {line.before} steps before were in the state that the script has loaded itself"
        missing = f"{missing}; {brought}" if missing else brought
    if len(problems) > MOST_PROBLEMS:
        problems = [*problems[:MOST_PROBLEMS], f"and {len(problems) - MOST_PROBLEMS} more"]
    return Proof(
        run=line.run,
        outcome=line.finished.outcome if line.finished else "",
        epochs=epochs,
        steps=sum(span.end - span.first for span in line.spans),
        steps_in_all=course.steps if course and not course.open_ended else 0,
        samples=sum(e.samples for e in epochs),
        rollbacks=line.rollbacks,
        lost_steps=line.lost_steps,
        generations=len({span.generation for span in line.spans}),
        computed_again=line.computed_again,
        compared=line.compared,
        duplicates=line.duplicates,
        problems=tuple(problems),
        missing=missing,
        claim=_claim(course, epochs, line),
    )


_CLAIMS = {"draws": "every draw", "stream": "every micro-batch of each lane of the stream"}


def _claim(course: SampleSchedule | None, epochs: tuple[EpochProof, ...], line: Line) -> str:
    """Say what is in exactly one committed step, as far as the log can tell."""
    if course is not None and course.order == "drawn":
        if any(epoch.how != "drawn" for epoch in epochs):
            return "every micro-batch that the sampler gave"
        all_of_them = all(drawn.samples == course.samples for drawn in line.orders.values())
        return "every sample" if all_of_them else "every sample that the sampler gave"
    if course is not None and course.order in _CLAIMS:
        return _CLAIMS[course.order]
    if course is not None and course.left_out:
        return f"every sample but the {course.left_out} that drop_last leaves out of each epoch"
    return "every sample"


def _gaps(line: Line) -> Iterator[str]:
    at = line.before
    for span in line.spans:
        if at < span.first:
            steps = f"step {at}" if at + 1 == span.first else f"steps {at}..{span.first - 1}"
            lost = "" if at else ": the log begins there, and what was before it is lost"
            yield f"no record of {steps}, although step {span.first} is committed{lost}"
        at = span.end


def _stale(line: Line) -> Iterator[str]:
    for before, span in itertools.pairwise(line.spans):
        if span.generation < before.generation:
            yield (
                f"record {span.record} commits step {span.first} in generation {span.generation}, although record "
                f"{before.last_record} committed step {before.end - 1} in generation {before.generation}"
            )


def _by_epoch(spans: Sequence[Span], size: int) -> Iterator[tuple[int, list[tuple[int, int]]]]:
    """Each epoch that has committed steps, and which they are: `[first, end)`, counted from its beginning."""
    pieces = (
        (epoch, max(span.first - epoch * size, 0), min(span.end - epoch * size, size))
        for span in spans
        for epoch in range(span.first // size, (span.end - 1) // size + 1)
    )
    for epoch, found in itertools.groupby(pieces, lambda piece: piece[0]):
        yield epoch, [(first, end) for _, first, end in found]


def _epochs(course: SampleSchedule, spans: Sequence[Span], most_counted: int) -> tuple[EpochProof, ...]:
    size, proofs, budget = course.steps_an_epoch, [], most_counted
    for epoch, pieces in _by_epoch(spans, size):
        steps = sum(end - first for first, end in pieces)
        samples = sum(min(end * course.batch, course.taken) - first * course.batch for first, end in pieces)
        whole = steps == size and samples == course.taken
        counted = course.samples <= budget
        if whole and counted:
            budget -= course.samples
        once = whole and (not counted or _once(course, epoch))
        proofs.append(EpochProof(epoch, steps, size, samples, once, "counted" if counted else "order"))
    return tuple(proofs)


def _drawn_epochs(line: Line, course: SampleSchedule) -> tuple[EpochProof, ...]:
    """What a sampler drew cannot be drawn here: the workers have told how many samples it gave, and how many others."""
    size, proofs = course.steps_an_epoch, []
    for epoch, pieces in _by_epoch(line.spans, size):
        steps, drawn = sum(end - first for first, end in pieces), line.orders.get(epoch)
        whole = steps == size and drawn is not None
        once = whole and drawn is not None and drawn.samples == drawn.distinct
        samples = drawn.samples if whole and drawn is not None else 0
        how = "untold" if drawn is None else "drawn" if drawn.samples == drawn.distinct else "repeated"
        proofs.append(EpochProof(epoch, steps, size, samples, once, how))
    return tuple(proofs)


def _once(course: SampleSchedule, epoch: int) -> bool:
    """Generate all N ids of an epoch, as the workers do: N ids that fill [0, N) have no repetition."""
    if course.order != "shuffled":
        return True
    met = np.zeros(course.samples, dtype=np.bool_)
    for begin in range(0, course.taken, _CHUNK):
        positions = np.arange(begin, min(begin + _CHUNK, course.taken), dtype=np.uint64)
        ids = permute(positions, course.samples, course.seed, epoch)
        if ids.min() < 0 or ids.max() >= course.samples:
            return False
        met[ids] = True
    return int(met.sum()) == course.taken


def _ended(line: Line, course: SampleSchedule) -> tuple[list[str], str]:
    """Return problems of a run that claims to be complete, and what is missing otherwise."""
    count = line.end
    if count >= course.steps:
        return [], ""
    finished = line.finished
    if course.open_ended:  # it ends where its data do, or its script
        lost = finished is not None and finished.outcome == "completed" and count < finished.step
        return ["the run completed, but there is no record of its last steps"] if lost else [], ""
    rest = f"steps {count}..{course.steps - 1}"
    if finished is None:
        return [], f"{rest} are not committed yet"
    if finished.outcome != "completed":
        return [], f"{rest} were never run: the run {finished.outcome}"
    if 0 < finished.step < course.steps - 1 and count >= finished.step:
        return [], f"{rest} were never run: the script left the loop early"
    return [f"the run completed, but there is no record of {rest}"], ""
