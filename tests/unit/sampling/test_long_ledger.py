"""A run of months: what its ledger takes, and where each sample was used."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.bus.bus import Received
from reknit.events import CheckpointRestored, Event, JobSubmitted, Logged, StepsCommitted, Terms
from reknit.ledger.committed_steps import Line
from reknit.ledger.exactly_once import Ledger, prove, read
from reknit.ledger.sample_lookup import Use, uses
from reknit.runtime.errors import UsageError
from reknit.sampling.micro_batch_assignment import split
from reknit.sampling.sample_order import course_of
from support.services.history import chain_of, member, random_history, registered, world

MIB = 1 << 20


def memory(what: str) -> int:
    """Bytes of this process, as the kernel counts them."""
    (line,) = (text for text in Path("/proc/self/status").read_text().splitlines() if text.startswith(what))
    return int(line.split()[1]) << 10


def test_ten_million_steps_take_no_more_memory_than_a_few() -> None:
    """Eight bytes a step would be 76 MiB."""
    each, steps = 500, 10**7
    terms = Terms(slots=10, micro_batch=10, samples=10**9, epochs=1, seed=1)
    chains = tuple(range(1, each + 1))

    async def log(sink: Callable[[Logged], None]) -> None:
        def tell(seq: int, event: Event) -> None:
            sink(Received(event, "j", seq, "", "", 0.0, ""))

        tell(1, registered("a", terms))
        for first in range(0, steps, each):
            generation = 1 + first // (steps // 100)  # a hundred worlds
            ranges = split(10, ["a", "b"] if generation % 2 else ["a", "b", "c"])
            record = StepsCommitted(
                run="r1",
                first=first,
                last=first + each - 1,
                generation=generation,
                ranges=ranges,
                slots=10,
                chains=chains,
            )
            tell(2 + first // each, record)

    Path("/proc/self/clear_refs").write_text("5")  # the most memory that was had is counted from now on
    before = memory("VmRSS")
    line = asyncio.run(read(log)).line()
    proof = prove(line)
    most = memory("VmHWM") - before
    assert proof.ok, proof.text()
    assert (proof.steps, proof.samples, proof.generations) == (steps, 10**9, 100)
    assert most < 32 * MIB, f"{most / MIB:.0f} MiB"
    assert line is not None
    (use,) = uses(line, 123_456_789)
    assert use.worker in {"a", "b", "c"}


def lines_of(events: list[Event]) -> Ledger:
    ledger = Ledger()
    for seq, event in enumerate(events, start=1):
        ledger.add(event, seq)
    return ledger


@given(seed=st.integers(0, 2**32))
@settings(max_examples=20, deadline=None)
def test_where_each_sample_was_used(seed: int) -> None:
    """Computed from the sample's number; compared with what the workers take by theirs."""
    history = random_history(seed)
    line = lines_of(history.events).line()
    assert line is not None
    found = {sample: list(uses(line, sample)) for sample in range(history.terms.samples)}
    course = history.course
    for step in range(course.steps):
        span = line.at(step)
        assert span is not None
        for worker, first, end in line.known_owners[span.owner]:
            for slot in range(first, end):
                for sample in course.slot_samples(step, slot):
                    epoch = course.epoch_of(step)
                    assert found[int(sample)][epoch] == Use(epoch, step, slot, worker, span.generation, "r1")


def record(run: str, step: int, slots: int, worker: str, generation: int) -> StepsCommitted:
    return StepsCommitted(
        run=run,
        first=step,
        last=step,
        generation=generation,
        ranges=split(slots, [worker]),
        slots=slots,
        chains=(chain_of(step),),
    )


def test_a_run_that_went_on_with_other_batches_names_the_earlier_runs_steps() -> None:
    terms = Terms(slots=4, micro_batch=3, samples=50, epochs=1, seed=7)
    other = Terms(slots=2, micro_batch=3, samples=50, epochs=1, seed=7)
    events: list[Event] = [JobSubmitted(run="r1", script="t.py"), registered("a", terms), world(1, member("a"))]
    events += [record("r1", step, 4, "a", 1) for step in range(3)]
    events += [JobSubmitted(run="r2", script="t.py"), registered("b", other, run="r2"), world(2, member("b"), run="r2")]
    events.append(
        CheckpointRestored(run="r2", checkpoint="c", step=4, worker="b", generation=2, chain=chain_of(1), counted=2)
    )
    events += [record("r2", step, 2, "b", 2) for step in range(4, 6)]
    line = lines_of(events).line()
    assert line is not None
    for step, run, course in [(1, "r1", course_of(terms)), (5, "r2", course_of(other))]:
        sample = int(course.slot_samples(step, 1)[0])
        assert [(use.run, use.step, use.slot, use.worker) for use in uses(line, sample)] == [
            (run, step, 1, "a" if run == "r1" else "b")
        ]
    later = int(course_of(other).slot_samples(7, 0)[0])
    assert [use.missing for use in uses(line, later)] == ["no record of this step"]


def only_terms(terms: Terms) -> Line:
    line = lines_of([JobSubmitted(run="r1", script="t.py"), registered("a", terms)]).line()
    assert line is not None
    return line


def test_what_cannot_be_said_of_a_sample() -> None:
    with pytest.raises(UsageError, match="no sample 50"):
        list(uses(only_terms(Terms(slots=4, micro_batch=3, samples=50, epochs=1, seed=7)), 50))
    with pytest.raises(UsageError, match="a sampler of the script's own"):
        list(uses(only_terms(Terms(slots=4, micro_batch=3, samples=50, epochs=1, seed=7, order="drawn", batches=9)), 1))
    line = only_terms(Terms(slots=4, micro_batch=3, samples=50, epochs=1, seed=7, order="in order", left_out=2))
    line.commit(record("r1", 0, 4, "a", 1), 9)
    assert [use.missing for use in uses(line, 49)] == ["left out by drop_last"]
