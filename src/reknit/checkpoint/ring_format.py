"""The checkpoint format of ring mode, and the names that only its writers use.

The state is one flat buffer. A `Layout` holds the position of each tensor and a `Skeleton` with
everything else. It is the index of a checkpoint, and accompanies the state for a joining worker.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, StateError, WireError, parsing

from .chunks import BLOCK_BYTES, CONCURRENT_READS, READ_BYTES, StoredData
from .description import (
    ALIGNMENT,
    ITEM_BYTES,
    LOOP_STATE_KEY,
    Description,
    SavedOptimizer,
    Slice,
    StoredPart,
    StoredTensor,
)
from .lineage import LATEST_RUN, RunSelection
from .lookup import read_latest
from .manifest import INDEX_NUMBER, checkpoint_id
from .storage import StoragePath

_SKELETON_FORMAT = 2  # It is independent of the version of the manifest.
RING = "ring.steps"  # The item that holds what only ring mode needs in order to resume.


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The name, dtype, shape and byte offset of a tensor in the flat buffer."""

    path: str  # Name within the tracked state, such as `model.layers.0.weight`.
    dtype: str  # A key of `ITEM_BYTES`.
    shape: tuple[int, ...]  # `()` for a scalar.
    offset: int  # Byte offset in the buffer, a multiple of `ALIGNMENT`.
    size: int  # Size in bytes, which may be 0.


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """The positions of all tensors in a flat state buffer, together with the non-tensor state."""

    # Non-overlapping and sorted by offset.
    entries: tuple[Entry, ...] = ()
    # An encoded `Skeleton`.
    skeleton: bytes = b""
    # Size of the buffer in bytes, a multiple of `ALIGNMENT`.
    total: int = 0
    # In ring mode, `name dtype shape` of each module tensor, parameters before buffers. Equal on
    # all workers.
    signature: tuple[str, ...] = ()

    def encode(self) -> bytes:
        """Serialize the tensor layout and the non-tensor state as msgpack."""
        return msgpack_codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Layout:
        """Deserialize a tensor layout.

        Raise `WireError` if it is malformed, or `StateError` if it is inconsistent.
        """
        layout: Layout = msgpack_codec.decode(data, cls)
        layout.check()
        return layout

    def check(self) -> None:
        """Raise `StateError` if a tensor in the layout has an invalid dtype, shape or offset."""
        previous_end = 0
        for entry in self.entries:
            item_bytes = ITEM_BYTES.get(entry.dtype)
            if item_bytes is None:
                raise StateError(f"{entry.path} has the unsupported dtype {entry.dtype!r}")
            has_negative_length = any(length < 0 for length in entry.shape)
            if has_negative_length or entry.size != math.prod(entry.shape) * item_bytes:
                raise StateError(
                    f"{entry.path} has shape {entry.shape}, which does not match its size of "
                    f"{entry.size} bytes"
                )
            is_in_bounds = previous_end <= entry.offset <= self.total - entry.size
            if not is_in_bounds or entry.offset % ALIGNMENT != 0:
                raise StateError(
                    f"{entry.path} has the invalid offset {entry.offset} in a buffer of "
                    f"{self.total} bytes"
                )
            previous_end = entry.offset + entry.size


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """The tensors and other values of a checkpoint."""

    layout: Layout
    script: bytes = b""  # The serialized read position in an iterable dataset, if any.

    def encode(self) -> bytes:
        """Serialize the checkpoint index as msgpack."""
        return msgpack_codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Index:
        """Deserialize and validate the contents of a checkpoint's index file."""
        index: Index = msgpack_codec.decode(data, cls)
        index.layout.check()
        return index


class SavedTensor(msgspec.Struct, frozen=True, array_like=True):
    """Where the data of a tensor is stored."""

    # The global shape of a sharded tensor, and otherwise empty.
    shape: tuple[int, ...]
    # For each shard, its index in `Layout.entries` and its offset in each dimension of the tensor.
    shards: tuple[tuple[int, tuple[int, ...]], ...]
    # The device type.
    device: str = "cpu"
    # Identifies a tensor that was passed to `State` in a container, and is restored in place. With
    # `State(stats=[mean, std])`, it is 0 for `mean` and 1 for `std`. Other tensors have -1.
    declared_index: int = -1
    # The index of the device, relative to that of the worker's first parameter.
    device_offset: int = 0


class Skeleton(msgspec.Struct, frozen=True, kw_only=True):
    """The items of a ``State``."""

    format: int
    tensors: tuple[SavedTensor, ...]
    # The encoded items by name. They refer to `tensors` by index.
    items: dict[str, Any]
    optimizers: dict[str, SavedOptimizer] = {}
    # The modules that are wrapped in DDP.
    parallel: tuple[str, ...] = ()
    # The Hugging Face configuration files of each module.
    configurations: dict[str, dict[str, str]] = {}

    @property
    def declared(self) -> dict[str, Any]:
        """The items that the script has declared."""
        return {name: encoded for name, encoded in self.items.items() if "." not in name}


def encode_skeleton(description: Description, tensors: Sequence[SavedTensor]) -> bytes:
    """Return the value for `Layout.skeleton`."""
    skeleton = Skeleton(
        format=_SKELETON_FORMAT,
        tensors=tuple(tensors),
        items={
            name: encoded for name, encoded in description.items.items() if name != LOOP_STATE_KEY
        },
        optimizers=description.optimizers,
        parallel=description.ddp_modules,
        configurations=description.configurations,
    )
    return msgpack_codec.encode(skeleton)


@parsing("the index of the checkpoint")
def read_skeleton(layout: Layout) -> Skeleton:
    """Return the skeleton of a checkpoint. Raise `WireError` if it is invalid."""
    fields = msgpack_codec.unpack(layout.skeleton)
    if fields["format"] != _SKELETON_FORMAT:
        raise WireError(
            f"the state has format {fields['format']}, which needs another version of reknit"
        )
    return msgpack_codec.typed(fields, Skeleton)


class FlatCheckpoint(StoredData):
    """The index and the flat buffer of a checkpoint."""

    def __init__(self, path: StoragePath) -> None:
        super().__init__(path)
        if self.manifest.has_parts:
            # A ring rejects a state without the item `RING`, instead of skipping it as damaged.
            skeleton = encode_skeleton(Description(tensors=(), items={}), ())
            self.index = Index(layout=Layout(skeleton=skeleton))
            return
        try:
            self.index = Index.decode(self.read_index_file())
        except (StateError, WireError) as error:
            name = f"{path.name}/{self.manifest.index.file}"
            raise CheckpointError(f"invalid checkpoint index {name}: {error}") from error
        if not 0 <= self.index.layout.total <= self.size:
            raise CheckpointError(
                f"{path.name}: the index declares {self.index.layout.total} bytes, which does not "
                "match the size of the chunks"
            )

    def as_parts(self) -> tuple[list[StoredPart], Description]:
        """Describe the state as that of one rank with one segment."""
        layout = self.index.layout
        skeleton = read_skeleton(layout)
        tensors = tuple(
            StoredTensor(
                entry.path, entry.dtype, entry.shape, "cpu", entry.size, offset=entry.offset
            )
            for entry in layout.entries
        )
        description = Description(
            tensors=tensors,
            items=skeleton.items,
            ddp_modules=skeleton.parallel,
            configurations=skeleton.configurations,
        )
        return [StoredPart(slices=(Slice(0, 0, layout.total, 0),))], description


def open_verified(path: Path) -> FlatCheckpoint:
    """Verify all data of a checkpoint without keeping it."""
    checkpoint = FlatCheckpoint(path)
    total = checkpoint.index.layout.total

    def check(first: int) -> None:
        block = memoryview(bytearray(min(BLOCK_BYTES, total)))
        for offset in range(first, min(first + READ_BYTES, total), BLOCK_BYTES):
            checkpoint.read(offset, block[: total - offset])

    with ThreadPoolExecutor(CONCURRENT_READS, "checkpoint-read") as pool:
        list(pool.map(check, range(0, total, READ_BYTES)))
    return checkpoint


def open_latest(
    checkpoint_dir: Path | str, job: str, selection: RunSelection = LATEST_RUN
) -> tuple[FlatCheckpoint | None, tuple[str, ...]]:
    """Find and verify the latest valid checkpoint of the selected runs. See `read_latest`."""
    return read_latest(checkpoint_dir, job, open_verified, selection)


def file_numbers(chunks: int) -> range:
    """Return the numbers of a checkpoint's files: `INDEX_NUMBER`, then 0 to `chunks - 1`."""
    return range(INDEX_NUMBER, chunks)


def assign(numbers: Iterable[int], workers: Sequence[str]) -> dict[str, tuple[int, ...]]:
    """Divide a checkpoint's files evenly, and return the file numbers that each worker writes.

    Each worker gets a contiguous range, and the first worker also writes the index file. The result
    is deterministic, so the workers can compute it independently.
    """
    if not workers:
        raise CheckpointError("no worker is available to write the checkpoint")

    wanted = set(numbers)
    data = sorted(wanted - {INDEX_NUMBER})
    size, extra = divmod(len(data), len(workers))
    parts: dict[str, tuple[int, ...]] = {}
    first = 0
    for index, worker in enumerate(workers):
        end = first + size
        if index < extra:
            end += 1
        parts[worker] = tuple(data[first:end])
        first = end
    if INDEX_NUMBER in wanted:
        parts[workers[0]] = (INDEX_NUMBER, *parts[workers[0]])
    return parts


def final_checkpoint_id(run: str, generation: int, step: int, writers: Sequence[str]) -> str:
    """Return the ID under which `writers` save the final state of a ring.

    It changes if one of them is lost.
    """
    writers_digest = xxhash.xxh32_hexdigest(" ".join(writers).encode())
    return f"{checkpoint_id(run, generation, step)}end{writers_digest}"


def saver_claim_name(
    run: str, snapshot_generation: int, generation: int, takeovers: int = 0
) -> str:
    """Return the name of the file with which the savers of a ring elect their writer.

    `takeovers` is the number of earlier claims of the same election that have expired.
    """
    name = f".saving-{run}-g{snapshot_generation}-g{generation}"
    return f"{name}-t{takeovers}" if takeovers else name


def run_of_saver_claim(name: str) -> str | None:
    """Extract the run ID from a result of `saver_claim_name`, or return None for other names."""
    match = re.fullmatch(r"\.saving-(.+)-g\d+-g\d+(?:-t\d+)?", name)
    return match[1] if match else None
