"""A reducer harness for the checkpoint service, and factories for the events that workers publish."""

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
from reknit.services.checkpoint.state import CheckpointState
from support.services.history import member, registered, world
from support.services.reducer_harness import ReducerHarness

TERMS = Terms(slots=4, micro_batch=5, samples=1000, epochs=2, seed=9)  # 50 steps per epoch, 100 in total.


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


class Service(ReducerHarness[CheckpointState]):
    """The checkpoint reducer for job `j` and run `r1`, by default with the workers a, b and c."""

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
    harness = Service(decide, CheckpointState("j"))
    harness.publish(JobSubmitted(run="r1", script="s.py", **spec))
    harness.publish(*(registered(worker, terms) for worker in workers))
    harness.publish(world(1, *(member(worker) for worker in workers)))
    return harness
