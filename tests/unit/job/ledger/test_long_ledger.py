"""Tests for the sample ledger's memory usage on long runs and for looking up where a sample was
used.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit._utils.errors import UsageError
from reknit.bus.bus import Received
from reknit.events import (
    CheckpointRestored,
    Event,
    JobSubmitted,
    Logged,
    RunConfiguration,
    StepsCommitted,
)
from reknit.events.common import Order
from reknit.job.ledger.committed_steps import StepHistory
from reknit.job.ledger.exactly_once import prove
from reknit.job.ledger.run_histories import Ledger, read
from reknit.job.ledger.sample_lookup import SampleUse, find_uses
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.sampling.sample_order import schedule_of
from support.services.history import chain_of, member, random_history, registered, world

MIB = 1 << 20


def memory(field: str) -> int:
    """Return a memory field of /proc/self/status in bytes."""
    (line,) = (
        text
        for text in Path("/proc/self/status").read_text().splitlines()
        if text.startswith(field)
    )
    return int(line.split()[1]) << 10


def test_memory_is_bounded_for_ten_million_steps() -> None:
    """Storing even eight bytes per step would take 76 MiB."""
    each, steps = 500, 10**7
    terms = RunConfiguration(slots=10, micro_batch=10, samples=10**9, epochs=1, seed=1)
    chains = tuple(range(1, each + 1))

    async def log(sink: Callable[[Logged], None]) -> None:
        def emit(seq: int, event: Event) -> None:
            sink(Received(event, "j", seq, "", "", 0.0, ""))

        emit(1, registered("a", terms))
        for first in range(0, steps, each):
            generation = 1 + first // (steps // 100)  # 100 generations in total.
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
            emit(2 + first // each, record)

    Path("/proc/self/clear_refs").write_text("5")  # Reset the peak resident set size.
    before = memory("VmRSS")
    line = asyncio.run(read(log)).history()
    proof = prove(line)
    peak = memory("VmHWM") - before
    assert proof.ok, proof.text()
    assert (proof.steps, proof.samples, proof.generations) == (steps, 10**9, 100)
    assert peak < 32 * MIB, f"{peak / MIB:.0f} MiB"
    assert line is not None
    (use,) = find_uses(line, 123_456_789)
    assert use.worker in {"a", "b", "c"}


def ledger_of(events: list[Event]) -> Ledger:
    ledger = Ledger()
    for seq, event in enumerate(events, start=1):
        ledger.add(event, seq)
    return ledger


@given(seed=st.integers(0, 2**32))
@settings(max_examples=20, deadline=None)
def test_sample_lookup_matches_schedule(seed: int) -> None:
    """The lookup by sample index agrees with the samples that workers select by step and slot."""
    history = random_history(seed)
    line = ledger_of(history.events).history()
    assert line is not None
    found = {sample: list(find_uses(line, sample)) for sample in range(history.terms.samples)}
    schedule = history.schedule
    for step in range(schedule.steps):
        span = line.steps.span_at(step)
        assert span is not None
        for worker, first, end in line.steps.owners(span):
            for slot in range(first, end):
                for sample in schedule.slot_samples(step, slot):
                    epoch = schedule.epoch_of(step)
                    assert found[int(sample)][epoch] == SampleUse(
                        epoch, step, slot, worker, span.generation, "r1"
                    )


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


def test_sample_lookup_spans_runs_with_different_batch_sizes() -> None:
    terms = RunConfiguration(slots=4, micro_batch=3, samples=50, epochs=1, seed=7)
    other = RunConfiguration(slots=2, micro_batch=3, samples=50, epochs=1, seed=7)
    events: list[Event] = [
        JobSubmitted(run="r1", script="t.py"),
        registered("a", terms),
        world(1, member("a")),
    ]
    events += [record("r1", step, 4, "a", 1) for step in range(3)]
    events += [
        JobSubmitted(run="r2", script="t.py"),
        registered("b", other, run="r2"),
        world(2, member("b"), run="r2"),
    ]
    events.append(
        CheckpointRestored(
            run="r2", checkpoint="c", step=4, worker="b", generation=2, chain=chain_of(1), counted=2
        )
    )
    events += [record("r2", step, 2, "b", 2) for step in range(4, 6)]
    line = ledger_of(events).history()
    assert line is not None
    for step, run, schedule in [(1, "r1", schedule_of(terms)), (5, "r2", schedule_of(other))]:
        sample = int(schedule.slot_samples(step, 1)[0])
        assert [(use.run, use.step, use.slot, use.worker) for use in find_uses(line, sample)] == [
            (run, step, 1, "a" if run == "r1" else "b")
        ]
    later = int(schedule_of(other).slot_samples(7, 0)[0])
    assert [use.missing for use in find_uses(line, later)] == ["no record of this step"]


def empty_history(terms: RunConfiguration) -> StepHistory:
    line = ledger_of([JobSubmitted(run="r1", script="t.py"), registered("a", terms)]).history()
    assert line is not None
    return line


def test_sample_lookup_explains_missing_results() -> None:
    with pytest.raises(UsageError, match="sample index 50 is out of range"):
        list(
            find_uses(
                empty_history(
                    RunConfiguration(slots=4, micro_batch=3, samples=50, epochs=1, seed=7)
                ),
                50,
            )
        )
    with pytest.raises(UsageError, match="uses its own sampler"):
        list(
            find_uses(
                empty_history(
                    RunConfiguration(
                        slots=4,
                        micro_batch=3,
                        samples=50,
                        epochs=1,
                        seed=7,
                        order=Order.CUSTOM_SAMPLER,
                        batches=9,
                    )
                ),
                1,
            )
        )
    line = empty_history(
        RunConfiguration(
            slots=4,
            micro_batch=3,
            samples=50,
            epochs=1,
            seed=7,
            order=Order.SEQUENTIAL,
            dropped_samples=2,
        )
    )
    line.commit(record("r1", 0, 4, "a", 1), 9)
    assert [use.missing for use in find_uses(line, 49)] == ["skipped by drop_last"]
