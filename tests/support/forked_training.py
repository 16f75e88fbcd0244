"""A script for `ForkedJob`, the faults to inject into it, and the comparison of its results.

The script runs two epochs of five steps, and takes a snapshot after the first step of a process and
after every second step. It cannot save after step 5, which ends an inner loop. The reference is the
same script with plain loops, which never fails.
"""

from __future__ import annotations

import errno
import functools
import os
import pickle
import random
import shutil
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import reknit
from harness.waiting import TIMEOUT
from reknit.checkpoint.manifest import Manifest
from reknit.worker.process.agent_channel import ResumeCompared
from reknit.worker.state.checkpoints import writer
from reknit.worker.state.snapshots.protocol import DATA_OFFSET
from support.forked_job import JOB, Attempt, ForkedJob, Node, Rank, stop_request

Fault = Callable[[Rank], object]
BATCHES = 5
STEPS = 2 * BATCHES
MAX_FOLDS = 3


class Break(Exception):
    """Makes the script leave its loops and continue, which they cannot distinguish from `break`."""


class Model(nn.Linear):
    """The ranks share the weights, and each has its own sum of random numbers."""

    def __init__(self) -> None:
        super().__init__(64, 80)
        self.noise = nn.Buffer(torch.zeros(8192))
        self.epochs = nn.Buffer(torch.zeros(()))

    @torch.no_grad()
    def accumulate_gradients(self, batch: torch.Tensor) -> None:
        # `.data` bypasses the version counter, so only a checksum reveals the change.
        self.noise.data += torch.rand(8192) + random.random() + np.random.rand()
        error = self(batch) - 1
        for parameter, gradient in (self.weight, error.T @ batch), (self.bias, error.sum(0)):
            if dist.is_initialized():
                dist.all_reduce(gradient)
            parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient


class Samples(Dataset[torch.Tensor]):
    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.sin(torch.arange(64.0) * (index + 1))


def train(
    faults: Mapping[int, Fault] = {},
    *,
    folds: Sequence[int] = (0,),
    accumulation: int = 1,
    is_plain: bool = False,
) -> Fault:
    """Return a script with one training for each fold. Fold 1 has the steps 11 to 20.

    Args:
        faults: What each rank does at the start of a step, or with the key 0, before each loop.
    """

    def train_fold(rank: Rank, fold: int) -> None:
        torch.manual_seed(fold)
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
        for seed in torch.manual_seed, random.seed, np.random.seed:
            seed(100 * fold + rank.number)
        samples = Samples(2 * BATCHES * rank.size)
        sampler: Any = DistributedSampler(samples, rank.size, rank.number)
        loader = DataLoader(samples, 2, sampler=sampler)
        rank.state = state = reknit.State(
            model=model, optimizer=optimizer, fold=fold, step=fold * STEPS, snapshot_every=2
        )
        loop: Any = iter if is_plain else state.loop
        faults.get(0, bool)(rank)
        try:
            for epoch in loop(range(2)):
                sampler.set_epoch(epoch)
                model.epochs += 1  # A resume runs this again, and must undo it.
                for batch in loop(loader):
                    faults.get(state.step + 1, bool)(rank)
                    model.accumulate_gradients(batch)
                    state.step += 1
                    if state.step % accumulation == 0:
                        optimizer.step()
                        optimizer.zero_grad()
                    note_state(rank, "step")
        except Break:
            pass
        note_state(rank, "result")

    def script(rank: Rank) -> None:
        for fold in folds:
            train_fold(rank, fold)

    return script


def note_state(rank: Rank, kind: str) -> None:
    state = rank.state
    momenta = [values["momentum_buffer"] for values in state.optimizer.state.values()]
    tensors = [*state.model.state_dict().values(), *momenta, torch.get_rng_state()]
    data = [tensor.numpy().tobytes() for tensor in tensors]
    data += repr(random.getstate()).encode(), pickle.dumps(np.random.get_state())
    rank.note((kind, state.step, xxhash.xxh3_64_hexdigest(b"".join(data))))


@functools.cache
def _reference(size: int, accumulation: int) -> list[dict[int, str]]:
    """Return the digest of each rank's state after each step."""
    script = train(folds=range(MAX_FOLDS), accumulation=accumulation, is_plain=True)
    with tempfile.TemporaryDirectory() as directory, closing(ForkedJob(Path(directory))) as job:
        attempt = job.run(script, "a" * size)
    assert attempt.exit_codes == [0] * size
    return [{step: digest for _, step, digest in notes} for notes in attempt.notes]


def steps_of(attempt: Attempt, kind: str = "step", *, accumulation: int = 1) -> list[int]:
    """Return the steps that an attempt has run, after checking each rank's state in all of them."""
    reference = _reference(len(attempt.notes), accumulation)
    by_rank = []
    for expected, notes in zip(reference, attempt.notes, strict=True):
        states = [(step, digest) for noted, step, digest in notes if noted == kind]
        assert [step for step, digest in states if step and digest != expected[step]] == []
        by_rank.append([step for step, _ in states])
    assert by_rank == [by_rank[0]] * len(by_rank)
    return by_rank[0]


def finish(job: ForkedJob, nodes: str = "a", **settings: Any) -> list[int]:
    """Run an attempt without faults, and return its steps."""
    attempt = job.run(train(), nodes, **settings)
    assert attempt.exit_codes == [0] * len(nodes)
    assert steps_of(attempt, "result") == [STEPS]
    return steps_of(attempt)


def restored_step(job: ForkedJob, nodes: str = "a", **settings: Any) -> int:
    """Return the step whose state the ranks restore, and kill them before they save anything."""

    def note_and_kill(rank: Rank) -> None:
        note_state(rank, "result")
        rank.kill()

    attempt = job.run(train(dict.fromkeys(range(1, STEPS + 1), note_and_kill)), nodes, **settings)
    steps = steps_of(attempt, "result")
    assert len(steps) == 1, attempt.output
    return steps[0]


def verdicts(attempt: Attempt) -> list[str]:
    """Return what the ranks have reported about their resume."""
    return [message.event.verdict for message in attempt.sent(ResumeCompared)]


# Faults


def on_rank(number: int, fault: Fault) -> Fault:
    return lambda rank: rank.number == number and fault(rank)


def together(*faults: Fault) -> Fault:
    return lambda rank: [fault(rank) for fault in faults]


def stop(rank: Rank) -> None:
    rank.receive(stop_request())


def leave_loops(_: Rank) -> None:
    raise Break


def poison(rank: Rank) -> None:
    rank.state.model.weight.data[0, 0] = torch.nan


class Storage:
    """Faults of the checkpoint directory."""

    def __init__(self, job: ForkedJob) -> None:
        self._directory = job.checkpoint_dir / JOB
        self._moved = job.checkpoint_dir / "moved"
        self._is_writable = threading.Event()
        self._is_blocked = threading.Event()
        self._blocks_writes = True

    def fail(self, _: Rank | None = None) -> None:
        """Make all operations fail, by putting a file in the place of the job's directory."""
        self._directory.mkdir(exist_ok=True)
        self._directory.rename(self._moved)
        self._directory.touch()

    def repair(self, _: Rank | None = None) -> None:
        self._directory.unlink()
        # A retry may already have created the directory again.
        shutil.copytree(self._moved, self._directory, dirs_exist_ok=True)

    def hang(self, rank: Rank) -> None:
        """Block each chunk that a rank starts to write, before any of its data is read."""
        write_chunk = writer.write_chunk

        def write_later(*arguments: Any, **options: Any) -> str:
            if self._blocks_writes:
                self._is_blocked.set()
                self._is_writable.wait()
            return write_chunk(*arguments, **options)

        rank.patch.setattr(writer, "write_chunk", write_later)

    def hang_only_current_write(self) -> None:
        assert self._is_blocked.wait(TIMEOUT)
        self._blocks_writes = False

    def release(self, _: Rank) -> None:
        self._is_writable.set()


def fill_disk(rank: Rank) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    rank.patch.setattr(writer, "write_chunk", fail)


def time_out_immediately(rank: Rank) -> None:
    """Make a rank regard any checkpoint that it would wait for as stalled."""
    rank.patch.setattr("reknit.worker.state.checkpoints.rank_checkpoints.STALL_TIMEOUT", 0.0)


def damage_snapshot(node: Node, step: int, rank: int) -> None:
    """Flip a bit in a node's copy of a part, in a tensor that only its rank loads."""
    parts = node.store.parts()
    (name,) = (name for name, part in parts.items() if (part.step, part.rank) == (step, rank))
    private = parts[name].slices[-1].offset
    _flip(Path(node.store.paths()[name]), DATA_OFFSET + private + 16_384)


def damage_checkpoint(job: ForkedJob, manifest: Manifest, rank: int = 0) -> None:
    """Flip a bit in a checkpoint, in a tensor that only one rank loads."""
    (file,) = job.path_of(manifest).glob(f"chunk-*-rank{rank}.*")
    _flip(file, file.stat().st_size // 2)


def _flip(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        (value,) = file.read(1)
        file.seek(offset)
        file.write(bytes([value ^ 1]))
