"""The checkpoint service on a desk, and what workers tell it."""

from __future__ import annotations

from typing import Any

from reknit.checkpoint.manifest import Manifest, assign, chunk_file, file_numbers
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointWritten,
    JobSubmitted,
    Range,
    StepsCommitted,
    Terms,
)
from reknit.runtime import msgpack_codec
from reknit.services.checkpoint.decide import Commit, decide
from reknit.services.checkpoint.state import View
from support.services.history import member, registered, world
from support.services.reducer_harness import Desk

TERMS = Terms(slots=4, micro_batch=5, samples=1000, epochs=2, seed=9)  # 50 steps an epoch, 100 in all


def steps(first: int, last: int) -> StepsCommitted:
    ranges = (Range(worker="a", first=0, end=4),)
    return StepsCommitted(run="r1", first=first, last=last, generation=1, ranges=ranges, slots=4)


def written(
    checkpoint: str, chunk: int, worker: str, step: int = 20, *, chunks: int = 4, writers: str = "abc", chain: int = 5
) -> CheckpointWritten:
    return CheckpointWritten(
        checkpoint=checkpoint,
        step=step,
        worker=worker,
        file=chunk_file(chunk, worker),
        chunk=chunk,
        chunks=chunks,
        bytes=10,
        hash="00",
        generation=1,
        chain=chain,
        writers=tuple(writers),
    )


class Service(Desk[View]):
    """The reducer at work for job `j`, run `r1`, workers a, b, c."""

    def requests(self) -> list[CheckpointRequested]:
        return self.events(CheckpointRequested)

    def failures(self) -> list[CheckpointFailed]:
        return self.events(CheckpointFailed)

    def commits(self) -> list[Manifest]:
        found = [msgpack_codec.decode(action.draft, Manifest) for action in self.done if isinstance(action, Commit)]
        return [m for i, m in enumerate(found) if m not in found[:i]]

    def write_all(self, checkpoint: str, step: int = 20, writers: str = "abc", *, ledger: bool = True) -> None:
        if ledger and self.state.ledger < step:
            self.publish(steps(self.state.ledger, step - 1))
        for worker, part in assign(file_numbers(4), writers).items():
            for chunk in part:
                self.publish(written(checkpoint, chunk, worker, step, writers=writers))

    def commit(self, checkpoint: str, step: int = 20) -> None:
        self.write_all(checkpoint, step)
        self.publish(CheckpointCommitted(checkpoint=checkpoint, step=step, path="", bytes=1, seconds=0.0))


def service(workers: str = "abc", terms: Terms = TERMS, **spec: Any) -> Service:
    spec = {"checkpoint_dir": "/ck", "checkpoint_every_steps": 20, **spec}
    it = Service(decide, View("j"))
    it.publish(JobSubmitted(run="r1", script="s.py", **spec))
    it.publish(*(registered(worker, terms) for worker in workers))
    it.publish(world(1, *(member(worker) for worker in workers)))
    return it
