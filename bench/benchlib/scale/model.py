"""The metadata of a Llama with 70 billion parameters that trains with FSDP2 and AdamW.

No tensor is allocated.
"""

from __future__ import annotations

import math

import xxhash

from reknit._utils import msgpack_codec
from reknit.checkpoint.description import Description, Slice, StoredTensor, aligned
from reknit.worker.state.snapshots.parts import Part

LAYERS = 80
_LAYER = (
    [(8192, 8192)] * 2 + [(1024, 8192)] * 2 + [(28672, 8192)] * 2 + [(8192, 28672)] + [(8192,)] * 2
)
_PATHS = (
    "model.layers.{}.self_attn.q_proj.weight",
    "optimizer.state.{}.exp_avg",
    "optimizer.state.{}.exp_avg_sq",
)
_LARGE = 2**63  # Hashes take nine bytes in msgpack.


def shapes(layers: int = LAYERS) -> list[tuple[int, ...]]:
    """Return the global shape of each parameter."""
    return [*_LAYER * layers, (128256, 8192), (128256, 8192), (8192,)]


def description(rank: int, ranks: int, layers: int = LAYERS) -> Description:
    """Return a rank's shards of the parameters and of both moments, divided as by `torch.chunk`."""
    parameters = shapes(layers)
    tensors = []
    offset = 0
    for path in _PATHS:
        for number, whole in enumerate(parameters):
            rows = -(-whole[0] // ranks)
            first = min(rank * rows, whole[0])
            shape = (min(rows, whole[0] - first), *whole[1:])
            stored = StoredTensor(
                path.format(number),
                "float32",
                shape,
                "cuda",
                size=4 * math.prod(shape),
                checksum=_LARGE + offset,
                segment=_LARGE + rank,
                offset=offset,
                global_shape=whole,
                global_offset=(first, 0)[: len(whole)],
                sharded_like=_PATHS[0].format(0),
            )
            tensors.append(stored)
            offset += aligned(stored.size)
    return Description(tensors=tuple(tensors), items={}, parameters=tuple(range(len(parameters))))


def part(rank: int, ranks: int, layers: int = LAYERS) -> tuple[Part, bytes]:
    """Return the header of a rank's part of a snapshot, and its encoded description."""
    described = description(rank, ranks, layers)
    encoded = msgpack_codec.encode(described)
    last = described.tensors[-1]
    tensor_bytes = aligned(last.offset + last.size)
    size = tensor_bytes + aligned(len(encoded))
    header = Part(
        step=100_000,
        rank=rank,
        world_size=ranks,
        snapshot=(1, 1000),
        slices=(Slice(last.segment, 0, size, 0),),
        description_offset=tensor_bytes,
        description_size=len(encoded),
        description_digest=xxhash.xxh3_64_intdigest(encoded),
        size=size,
        replicated_digest=_LARGE,
        previous=(1, 999),
        seconds_since_previous=30.5,
    )
    return header, encoded
