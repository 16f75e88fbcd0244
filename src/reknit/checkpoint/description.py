"""The metadata of a serialized state: where its tensors are stored, and all of its other values.

Each rank writes one *part* of a snapshot or checkpoint. The tensors that are identical on a set of
ranks form a *segment*, of which each of those ranks stores one *slice*. For example, with DDP on
two ranks, each part contains half of the weights. A part ends with the rank's `Description`.

Each item of a `State` is stored as a list of its kind and of values in the form of `codec`:

    ["module", state dict, extras]          The extras are what `state_dict()` omits.
    ["object", state dict]                  Also "generator" and "unstarted loader".
    ["value", value]                        Also "declared value", which is restored in place.

The name of an item that reknit adds for itself contains a dot.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

LOOP_STATE_KEY = "state.loop"  # The item with the values that belong to the loop position.
NOT_DECLARED = -1  # See `StoredTensor.declared_index`.
ALIGNMENT = 64  # Of each tensor. One cache line is sufficient for every dtype and vector unit.
# The element size of each supported torch dtype.
ITEM_BYTES: dict[str, int] = {
    "float64": 8,
    "float32": 4,
    "float16": 2,
    "bfloat16": 2,
    "float8_e4m3fn": 1,
    "float8_e4m3fnuz": 1,
    "float8_e5m2": 1,
    "float8_e5m2fnuz": 1,
    "float8_e8m0fnu": 1,
    "complex128": 16,
    "complex64": 8,
    "complex32": 4,
    "int64": 8,
    "int32": 4,
    "int16": 2,
    "int8": 1,
    "uint64": 8,
    "uint32": 4,
    "uint16": 2,
    "uint8": 1,
    "bool": 1,
}


def aligned(size: int) -> int:
    """Round a number of bytes up to the next multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT


class StoredTensor(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a tensor, or of one rank's DTensor shard. The field order is stored."""

    path: str  # For example, `optimizer.state.0.exp_avg`.
    dtype: str
    shape: tuple[int, ...]
    device: str  # The device type.
    size: int  # In bytes.
    checksum: int = 0  # It covers the data, but not this metadata.
    segment: int = 0
    offset: int = 0  # In bytes, within the segment.
    # For a DTensor: the shape of the whole tensor, and the position of this shard in it.
    global_shape: tuple[int, ...] = ()
    global_offset: tuple[int, ...] = ()
    # If the tensor was already in a container when the script declared that as state, this is its
    # index among such tensors. A restore uses it to find the script's tensor.
    declared_index: int = NOT_DECLARED
    sharded_like: str = ""  # For a DTensor: a module tensor with the same mesh and placements.
    device_checksum: bool = False  # Whether the checksum has the algorithm for accelerators.
    device_offset: int = 0  # The index of the device, relative to that of `Items.device()`.
    in_base: bool = False  # Whether the tensor belongs to the frozen base.
    is_pinned: bool = False  # Whether it was in pinned host memory.


class ShardGrid(msgspec.Struct, frozen=True, array_like=True):
    """The ranks that together hold one replica of DTensors with the same mesh and placements."""

    # The tensor dimension and the number of chunks, with the coarsest split first.
    splits: tuple[tuple[int, int], ...]
    # In the row-major order of the splits.
    ranks: tuple[int, ...]


class SavedOptimizer(msgspec.Struct, frozen=True):
    """What the state dict of an optimizer does not record."""

    # The parameter names in each group, with "" for a parameter outside any module.
    groups: list[list[str]]


class Condition(enum.StrEnum):
    """Something apart from the state that determines the results. Checkpoints store the values."""

    CODE = "code"
    ARGUMENTS = "command line"
    HYPERPARAMETERS = "hyperparameters"
    FILES = "configuration files"
    DATASET = "dataset"
    SKIPPED_STEPS = "skipped steps"
    HARDWARE = "hardware"
    TORCH = "torch version"
    THREADS = "thread count"
    DROPOUT_MASKS = "dropout masks of cuDNN"


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """The tensor metadata, non-tensor state and loop position of one rank."""

    tensors: tuple[StoredTensor, ...]
    # In the form of `codec`, with indices into `tensors`.
    items: dict[str, Any]
    # An encoded `frames.Position`.
    position: bytes = b""
    # The indices of the tensors that are parameters.
    parameters: tuple[int, ...] = ()
    # The ranks that hold the shards of each DTensor, keyed by `StoredTensor.sharded_like`.
    grids: dict[str, ShardGrid] = {}
    # Maps each further path of a tied DTensor to its index in `tensors`, as in
    # `{"model.head.weight": 0}`. A rank with an empty shard stores each path.
    aliases: dict[str, int] = {}
    # The names of the modules that are wrapped in DDP.
    ddp_modules: tuple[str, ...] = msgspec.field(default=(), name="parallel")
    # The Hugging Face configuration files of each module.
    configurations: dict[str, dict[str, str]] = {}
    optimizers: dict[str, SavedOptimizer] = {}
    # Maps each factor outside the state that affects results to its value or digest, as in
    # `{"command line": "<digest>"}`. The keys are values of `verification.verdict.Condition`.
    conditions: dict[str, str] = {}
    # Maps the name of each intentionally non-finite tensor to the worst value that it may contain:
    # 1 for Inf, as in an attention mask, or 2 for NaN. See `numerics.rules.Level`.
    tolerated: dict[str, int] = {}
    # Whether all other tensors of modules and optimizers are finite, on all ranks.
    is_finite: bool = True
    # For each nested loop, the attributes and entries of the items whose tensors the training has
    # replaced since the start of that loop. Versions before 0.8.0 did not record them.
    replaced: tuple[tuple[str, ...], ...] | None = None

    @property
    def has_shards(self) -> bool:
        """Whether the state contains a DTensor."""
        return any(stored.sharded_like for stored in self.tensors)


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """A byte range of a segment that one rank stores in its part."""

    segment: int
    start: int  # Within the segment.
    size: int
    offset: int  # Within the part.


class StoredPart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of a part's header that describe its bytes."""

    slices: tuple[Slice, ...] = ()  # The last slice includes the rank's `Description`.
    description_offset: int = 0
    description_size: int = 0
    description_digest: int = 0
    size: int = 0
    base_size: int = 0  # The bytes at the start of the part that belong to the frozen base.
    replicated_digest: int = 0  # Covers the parameters and optimizer states that are not DTensors.


class Segments:
    """Maps the concatenated segments, in which each tensor is contiguous, to the stored parts.

    Suppose that two ranks each store 50 bytes of the shared segment 0, followed by a private
    segment of 10 bytes::

        parts:     | 0, first half | 1 | 0, second half | 2 |
        segments:  | 0, first half | 0, second half | 1 | 2 |

    Attributes:
        starts: The offset of each segment, here {0: 0, 1: 100, 2: 110}.
        bounds: The offset of each slice, and the total size, here [0, 50, 100, 110, 120].
        stored_at: The offset of each slice in the concatenated parts, here [0, 60, 50, 110].
    """

    def __init__(self, parts: Sequence[StoredPart]) -> None:
        slices = []
        part_start = 0
        for part in parts:
            slices += [
                (piece.segment, piece.start, piece.size, part_start + piece.offset)
                for piece in part.slices
            ]
            part_start += part.size

        self.starts: dict[int, int] = {}
        self.bounds = [0]
        self.stored_at: list[int] = []
        for segment, _start, size, stored_at in sorted(slices):
            self.starts.setdefault(segment, self.bounds[-1])
            self.bounds.append(self.bounds[-1] + size)
            self.stored_at.append(stored_at)


class Piece(NamedTuple):
    """A range of a tensor's bytes in row-major order, and its place in a buffer."""

    tensor: int  # An index.
    start: int  # Within the tensor.
    size: int
    offset: int  # Within the buffer.


def pieces_of(tensors: Sequence[StoredTensor], slices: Iterable[Slice]) -> Iterator[Piece]:
    """Yield the pieces that fill the slices of a part."""
    by_segment = {stored.segment: stored for stored in slices}
    for index, tensor in enumerate(tensors):
        stored = by_segment.get(tensor.segment)
        if stored and (piece := piece_within(stored, tensor.offset, tensor.size, index)):
            yield piece


def piece_within(stored: Slice, offset: int, size: int, tensor: int = 0) -> Piece | None:
    """Return the overlap of a slice with the tensor at ``offset`` in its segment, if any."""
    start = max(offset, stored.start)
    end = min(offset + size, stored.start + stored.size)
    if start >= end:
        return None
    return Piece(tensor, start - offset, end - start, stored.offset + start - stored.start)
