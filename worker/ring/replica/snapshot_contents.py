"""The format of a ring mode snapshot: the flat state, followed by its description.

Snapshot files hold one *part* for each rank. All ring workers have the same state, so their
snapshot is a single part, which is labeled as rank 0 of 1.
"""

from __future__ import annotations

import dataclasses
import os

import msgspec
import numpy as np
import xxhash

from reknit._utils import memfd, msgpack_codec
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.ring_format import Layout
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.protocol import DATA_OFFSET

from .file_pair import FilePair


@dataclasses.dataclass(eq=False, slots=True)
class Snapshot:
    """All or part of the serialized state after ``step`` steps, in ring mode.

    A pool may reuse ``memory`` when no view of it remains. A reader must therefore keep a view,
    and not only an address.

    Attributes:
        step: Number of committed steps, which is also the index of the next step.
        chain: Rolling hash of the results of those steps.
        generation: The number of the worker membership in which the snapshot was taken.
        layout: The offset of each tensor in the serialized state.
        memory: The serialized state, starting at the offset `offset`.
        script_state: The serialized position in an iterable dataset, or empty if there is none.
        seconds: Seconds that the snapshot cost the training, including the CPU time of the copy.
        offset: The offset of `memory` in the serialized state.
        digests: The digests of the weights and of the optimizer state, or 0 if unknown.
    """

    step: int
    chain: int
    generation: int
    layout: Layout
    memory: memoryview
    script_state: bytes = b""
    seconds: float = 0.0
    offset: int = 0
    digests: tuple[int, int] = (0, 0)


class _Description(msgspec.Struct, frozen=True):
    layout: bytes  # The encoded `Layout`, which locates each tensor in the flat state.
    script: bytes  # The serialized position in an iterable dataset.
    ledger: bytes  # The step records that may not be in the event log yet.
    chain: int  # The rolling hash of all results in this state.
    checksum: int  # Of the flat state.


def seal(file: SnapshotFile, snapshot: Snapshot, ledger: bytes) -> None:
    """Complete a snapshot whose flat state is already in ``file``.

    ``ledger`` has the unpublished step records.
    """
    size = len(snapshot.memory)
    description = msgpack_codec.encode(
        _Description(
            layout=snapshot.layout.encode(),
            script=snapshot.script_state,
            ledger=ledger,
            chain=snapshot.chain,
            checksum=_checksum(snapshot.memory),
        )
    )
    memfd.write_all(file.descriptor, description, DATA_OFFSET + size)

    part = Part(
        step=snapshot.step,
        rank=0,
        world_size=1,
        snapshot=(snapshot.generation, snapshot.step),
        description_offset=size,
        description_size=len(description),
        description_digest=_checksum(description),
        size=size + len(description),
    )
    file.seal(part)


def read(pair: FilePair, part: Part, *, copy: bool = False) -> tuple[Snapshot, bytes]:
    """Verify a snapshot, and return it with its step records.

    Without ``copy``, the caller must hold the pair's lock.

    Raises:
        CheckpointError: If the snapshot has been overwritten or is damaged.
    """
    file = pair.find(part)
    if file is None:
        raise CheckpointError(f"the snapshot of step {part.step} has been overwritten")

    size = part.description_offset
    if copy:
        memory = np.fromfile(
            f"/proc/self/fd/{file.descriptor}", np.uint8, size, offset=DATA_OFFSET
        ).data
    else:
        memory = file.allocate(size).data  # This maps the existing bytes without changing them.

    encoded = os.pread(file.descriptor, part.description_size, DATA_OFFSET + size)
    if _checksum(encoded) != part.description_digest:
        raise CheckpointError(f"the metadata of the snapshot of step {part.step} is damaged")
    description: _Description = msgpack_codec.decode(encoded, _Description)
    if _checksum(memory) != description.checksum:
        raise CheckpointError(f"the snapshot of step {part.step} is damaged")

    snapshot = Snapshot(
        step=part.step,
        chain=description.chain,
        generation=part.generation,
        layout=Layout.decode(description.layout),
        memory=memory,
        script_state=description.script,
    )
    return snapshot, description.ledger


def _checksum(data: bytes | memoryview) -> int:
    hasher = xxhash.xxh3_64()
    hasher.update(data)  # This method releases the GIL, so training continues meanwhile.
    return hasher.intdigest()
