"""Tests for the sample ledger's memory usage on long runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from reknit.bus.bus import Received
from reknit.events import (
    Event,
    Logged,
    RunConfiguration,
    StepsCommitted,
)
from reknit.job.ledger.exactly_once import prove
from reknit.job.ledger.history import read_history
from reknit.job.sampling.micro_batch_assignment import split
from support.services.history import registered

MIB = 1 << 20


def memory(field: str) -> int:
    """Return a memory field of /proc/self/status in bytes."""
    (line,) = (
        text
        for text in Path("/proc/self/status").read_text().splitlines()
        if text.startswith(field)
    )
    return int(line.split()[1]) << 10


@pytest.mark.slow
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
    line = asyncio.run(read_history(log))
    proof = prove(line)
    peak = memory("VmHWM") - before
    assert proof.ok, proof.text()
    assert (proof.steps, proof.samples, proof.generations) == (steps, 10**9, 100)
    assert peak < 32 * MIB, f"{peak / MIB:.0f} MiB"
