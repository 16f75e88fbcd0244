"""Builds the index of a checkpoint, from which ``reknit.load`` and exports read the state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from reknit.checkpoint.tensor_layout import Entry, Layout
from reknit.runtime import msgpack_codec
from reknit.worker.state.description import LOOPS, Description


def build_layout(descriptions: Sequence[Description], segment_starts: Mapping[int, int], total: int) -> Layout:
    """Return the layout of rank 0's state, with the shards of all ranks.

    Args:
        descriptions: The description of each rank.
        segment_starts: The offset of each segment in the checkpoint's data.
        total: The size of that data in bytes.
    """
    shards: dict[str, dict[Any, Any]] = {stored.path: {} for stored in descriptions[0].tensors}
    for rank, description in enumerate(descriptions):
        for stored in description.tensors:
            if stored.path in shards and (rank == 0 or stored.sharded_like):
                entry = Entry(
                    stored.path, stored.dtype, stored.shape, segment_starts[stored.segment] + stored.offset, stored.size
                )
                shards[stored.path].setdefault((stored.global_offset, stored.shape), entry)
    entries = sorted({e for one in shards.values() for e in one.values()}, key=lambda e: (e.offset, e.size, e.path))
    numbers = {entry: number for number, entry in enumerate(entries)}
    places, objects = _places_and_objects(descriptions[0].items)
    skeleton = {
        "tensors": [
            [stored.global_shape, [[numbers[entry], at] for (at, _), entry in shards[stored.path].items()]]
            for stored in descriptions[0].tensors
        ],
        "places": places,
        "objects": objects,
        "parallel": descriptions[0].parallel,
        "configurations": descriptions[0].configurations,
    }
    return Layout(entries=tuple(entries), skeleton=msgpack_codec.pack(skeleton), total=total)


def _places_and_objects(items: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Split the serialized items of a ``State`` into a table of module tensors and a table of other objects."""
    places, objects = [], {}
    for name, (kind, coded, *_) in items.items():
        if kind == "module":
            pairs = coded[2:] if coded[0] == "o" else coded[1:]
            objects[name] = ["d"]
            for key, value in zip(pairs[::2], pairs[1::2], strict=True):
                if isinstance(value, list) and value[0] == "T":
                    places.append([f"{name}.{key}", "parameter", value[1]])
                else:
                    objects[name] += [key.removesuffix("_extra_state").removesuffix("."), value]
        elif name != LOOPS:
            objects[name] = coded
    return places, objects
