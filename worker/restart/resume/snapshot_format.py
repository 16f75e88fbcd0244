"""Defines the format of state snapshots, assigns their tensors to ranks, and selects the snapshot to resume from.

A snapshot has one part per rank, which contains that rank's tensor data followed by its metadata
(:class:`Description`). A large tensor that is identical on several ranks is stored by only one of them.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from reknit.checkpoint.tensor_layout import aligned

SHARED_FROM_BYTES = 16 * 1024
"""Minimum size in bytes at which a tensor that is identical on several ranks is stored only once."""
_MAX_SECONDS_TO_VERIFY = 5.0  # Training time that may be repeated only to verify a resume.

LOOPS = "state.loop"
"""The reserved name under which the values that belong to the loop position are saved in a snapshot."""

SnapshotId = tuple[int, int]
"""A snapshot's membership generation and its number within that generation. Later snapshots compare greater."""


class StoredTensor(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a tensor, or of one rank's DTensor shard, in a snapshot."""

    path: str  # For example, `optimizer.state.0.exp_avg`.
    dtype: str
    shape: tuple[int, ...]
    device: str  # The device type.
    size: int  # Bytes.
    digest: int  # Covers the bytes only.
    owner: int = 0  # The rank whose part holds the bytes.
    offset: int = 0  # Within that part.
    global_shape: tuple[int, ...] = ()
    global_offset: tuple[int, ...] = ()
    declared_index: int = -1  # Among the tensors that were in a declared container from the start.
    sharded_like: str = ""  # For a DTensor: a module tensor with the same mesh and placements.


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """The tensor metadata, non-tensor state and loop position that one rank saves in a snapshot."""

    tensors: tuple[StoredTensor, ...]
    items: dict[str, Any]  # In the form of `checkpoint/formats/non_tensor_codec.py`, with indices into `tensors`.
    position: bytes  # An encoded `loops.Position`.
    replicated_digest: int  # Covers the parameters and optimizer states that are not DTensors.


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """The header of one rank's part of a snapshot."""

    step: int
    rank: int
    world_size: int
    snapshot: SnapshotId = (0, 0)
    description_offset: int = 0
    size: int = 0
    previous: SnapshotId | None = None
    seconds_since_previous: float = 0.0
    planned: bool = False  # The ranks stopped after this snapshot.
    loop_ended: bool = False  # An outermost loop had run to its end.


class StepDigests(NamedTuple):
    """The digests that a rank records for a step, to verify a resume that repeats this step."""

    batch: int  # The item that the innermost loop yielded.
    learning_rates: int
    torch_generators: int
    numpy_generator: int
    python_generator: int
    declared_generators: int
    weights: int  # The parameters and their gradients.


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """A copy of one rank's part of a snapshot in the memory of a node."""

    part: Part
    name: str
    node: str
    address: str  # Where the node's agent serves it.
    last_step: int  # The last step that the rank completed while this was its latest snapshot.
    digests: dict[int, StepDigests]  # By step.


def sharing_key(tensor: StoredTensor) -> tuple[str, int, int]:
    """Return a key that is equal on all ranks that have the same large tensor."""
    return f"{tensor.path}{tensor.global_offset}", tensor.digest, tensor.size


def place_shared(keys: Sequence[Sequence[tuple[str, int, int]]]) -> tuple[dict[Any, tuple[int, int]], list[int]]:
    """Assign each distinct large tensor in a snapshot to the least loaded of the ranks that have it.

    Args:
        keys: The :func:`sharing_key` of each large tensor, by rank.

    Returns:
        The owner and offset for each key, and the number of bytes assigned to each rank.
    """
    holders = collections.defaultdict(list)
    for rank, own in enumerate(keys):
        for key in own:
            holders[key].append(rank)
    places, sizes = {}, [0] * len(keys)
    for key, ranks in holders.items():
        owner = min(ranks, key=sizes.__getitem__)
        places[key] = owner, sizes[owner]
        sizes[owner] += aligned(key[2])
    return places, sizes


def complete_snapshots(copies: Iterable[Copy]) -> dict[SnapshotId, list[Copy]]:
    """Return the snapshots for which the data of every rank is available, each as a list of copies in rank order."""
    found: dict[SnapshotId, dict[int, Copy]] = collections.defaultdict(dict)
    for copy in sorted(copies, key=lambda copy: copy.last_step):  # The original has more digests than its replica.
        found[copy.part.snapshot][copy.part.rank] = copy
    return {
        snapshot: [parts[rank] for rank in sorted(parts)]
        for snapshot, parts in found.items()
        if all(copy.part.world_size == len(parts) for copy in parts.values())
    }


def choose(complete: Mapping[SnapshotId, Sequence[Copy]], world_size: int, *, fixed_interval: bool) -> SnapshotId:
    """Select the snapshot to resume from, which is normally the latest one.

    The previous snapshot is selected instead in two cases:

    * The latest snapshot was taken after the loop ended. The last iteration must run again, because the code after the
      loop may use its variables.
    * No weight hashes were recorded after the latest snapshot, so the resumed run could not be verified, and the steps
      between the two snapshots are cheap to repeat. With ``fixed_interval``, at most one step is repeated for this
      purpose.
    """
    latest = complete[max(complete)]
    part = latest[0].part
    if part.previous is None or part.previous not in complete:
        return part.snapshot
    previous = complete[part.previous][0].part
    if not previous.world_size == part.world_size == world_size or part.planned:
        return part.snapshot
    brief = not fixed_interval and part.seconds_since_previous <= _MAX_SECONDS_TO_VERIFY
    cheap = brief or part.step - previous.step == 1
    verifiable = any(copy.digests for copy in latest)
    return previous.snapshot if part.loop_ended or (cheap and not verifiable) else part.snapshot
