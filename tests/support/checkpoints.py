"""Creates small checkpoints with the real writer, and commits them as the checkpoint service does."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from reknit.checkpoint.latest import read_latest
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    Manifest,
    StoredFile,
    assign,
    directory_name,
    file_numbers,
    list_manifests,
    verify,
    write_manifest,
)
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.worker.ring.training.tracked import Tracked
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.state.snapshots.buffers import Snapshot
from support.worker.flat_state import copy_out, describe

JOB = "job"
RUN = "run-a"
CHUNK = 4096


class Model(torch.nn.Module):
    """A model with about 20 kB of parameters and one buffer, all of whose values encode the step."""

    def __init__(self, step: int = 0) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.empty(5000))
        self.register_buffer("step", torch.zeros((), dtype=torch.int64))
        self.set(step)

    def set(self, step: int) -> None:
        """Set the values that represent the state after `step` steps."""
        with torch.no_grad():
            self.weight.copy_(torch.arange(5000) * 0.5 + step)
        self.step.fill_(step)

    def encoded_step(self) -> int:
        """Return the step that the state encodes. Fail if the state mixes values of several steps."""
        step = int(self.step)
        assert torch.equal(self.weight.detach(), torch.arange(5000) * 0.5 + step), f"torn state of step {step}"
        return step


def snapshot(
    step: int, *, model: Model | None = None, tracked: Tracked | None = None, chain: int = 7, generation: int = 1
) -> Snapshot:
    """Return a snapshot of `tracked`, of `model`, or by default of a `Model` at the given step."""
    tracked = tracked or Tracked(model=model or Model(step))
    layout = describe(tracked)
    memory = memoryview(bytearray(layout.total))
    copy_out(tracked, layout, memory)
    return Snapshot(step, chain, generation, layout, memory)


def write_files(
    root: Path | str,
    step: int,
    checkpoint: str,
    workers: Sequence[str] = ("w0",),
    *,
    chunk_bytes: int = CHUNK,
    tracked: Tracked | None = None,
) -> list[CheckpointWritten | CheckpointFailed]:
    """Write all files of a checkpoint, divided among the workers, and return the writers' events."""
    reports: list[CheckpointWritten | CheckpointFailed] = []
    copied = snapshot(step, tracked=tracked)
    numbers = file_numbers(chunk_count(copied.layout.total, chunk_bytes))
    for worker, part in assign(numbers, workers).items():
        writer = Writer(worker, job=JOB, checkpoint_dir=root, post=reports.append, chunk_bytes=chunk_bytes)
        writer.write(copied, checkpoint, part, writers=workers)
        assert writer.close(30)
    return reports


def manifest_of(root: Path, written: Sequence[CheckpointWritten], *, run: str = RUN, parent: str = "") -> Manifest:
    """Return a manifest for the written files, with the next unused checkpoint number."""
    files = {
        w.chunk: StoredFile(number=w.chunk, file=w.file, bytes=w.bytes, hash=w.hash, worker=w.worker) for w in written
    }
    index = files.pop(INDEX_NUMBER)
    numbers = [item.manifest.number for item in list_manifests(root, JOB) if item.manifest]
    return Manifest(
        checkpoint=written[0].checkpoint,
        number=max(numbers, default=0) + 1,
        job=JOB,
        run=run,
        step=written[0].step,
        index=index,
        chunks=tuple(files[n] for n in sorted(files)),
        parent=parent,
        chain=written[0].chain,
    )


def save(
    root: Path,
    step: int,
    checkpoint: str = "",
    *,
    run: str = RUN,
    parent: str = "",
    workers: Sequence[str] = ("w0", "w1"),
    tracked: Tracked | None = None,
) -> Path:
    """Write and commit a checkpoint, and return its directory."""
    checkpoint = checkpoint or f"{run}-{step}"
    written = [
        w for w in write_files(root, step, checkpoint, workers, tracked=tracked) if isinstance(w, CheckpointWritten)
    ]
    path = root / JOB / directory_name(step, checkpoint)
    write_manifest(path, manifest_of(root, written, run=run, parent=parent))
    return path


def latest_verified(checkpoint_dir: Path, job: str, **which: Any) -> tuple[Manifest | None, tuple[str, ...]]:
    """Return the latest valid checkpoint (or None), and the reasons why later checkpoints were skipped."""
    return read_latest(checkpoint_dir, job, verify, **which)
