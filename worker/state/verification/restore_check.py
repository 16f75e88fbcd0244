"""Reads the items of a ``State`` back after they were restored, to find an object that ignored its saved state."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec
import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import leaves, tensor_index
from reknit.worker.state.declared.capture import CapturedState, capture
from reknit.worker.state.declared.items import Items, is_data_source
from reknit.worker.state.declared.optional_wrapper import with_saved_names
from reknit.worker.state.group import Group
from reknit.worker.state.saved import SavedState
from reknit.worker.state.tensors.checksums import checksums, device_checksums, uses_device_checksum


class Difference(msgspec.Struct, frozen=True):
    """One way in which a restored item differs from its saved state."""

    item: str
    description: str
    is_error: bool


def check_restored(items: Items, saved: SavedState, names: Collection[str], group: Group) -> None:
    """Compare the named items with their saved state on all ranks, and print a warning for each minor difference.

    Loaders are not read, because that can start their iterators. This function is collective.

    Raises:
        StateError: If a saved tensor is missing from an item, or differs after casting it to the
            item's dtype.
    """
    coded = saved.description.items
    checked = {
        name: items.values[name]
        for name in sorted(names)
        if coded[name][0] in ("module", "object") and not is_data_source(items.values[name])
    }
    if saved.resized:
        checked = {name: with_saved_names(item, coded[name]) for name, item in checked.items()}
    live = capture(items, checked)
    live_checksums = [0] * len(live.tensors) if saved.resized else checksums(live.tensors)
    ours = []
    for name in checked:
        # One difference for each item is enough, even if thousands of tensors differ.
        found = max(
            _differences(name, saved, live, live_checksums),
            key=lambda one: one.is_error,
            default=None,
        )
        ours += [found] if found else []
    reported: dict[tuple[str, bool], str] = {}
    # Usually, all ranks find the same differences, so only the lowest rank sends them.
    while first := group.first((group.rank, ours) if ours else None, tuple[int, list[Difference]]):
        rank, theirs = first
        reported |= {
            (one.item, one.is_error): f"on rank {rank}, {one.description}" for one in theirs
        }
        ours = [one for one in ours if (one.item, one.is_error) not in reported]
    for (name, is_error), description in reported.items():
        if is_error:
            raise StateError(
                f"{name} was not restored correctly: {description}",
                hint=(
                    "make load_state_dict() load everything that state_dict() returns; if the "
                    f"difference is intended, pass skip_restore_check=[{name!r}] to State"
                ),
            )
    for (name, _), description in reported.items():
        group.report(
            f"warning: {name} differs from its saved state after the restore: {description}"
        )


def _differences(
    name: str, saved: SavedState, live: CapturedState, live_checksums: list[int]
) -> Iterator[Difference]:
    """Yield the differences between the saved and the live state of an item.

    After a change of the world size, only the keys and the global shapes are compared.
    """
    expected: dict[str, Any] = dict(leaves(saved.description.items[name][1], name))
    actual: dict[str, Any] = dict(leaves(live.description.items[name][1], name))
    for path, leaf in expected.items():
        index = tensor_index(leaf)
        live_index = tensor_index(actual.get(path))
        if index is not None and live_index is not None:
            entry = msgspec.structs.replace(
                live.description.tensors[live_index], path=path, checksum=live_checksums[live_index]
            )
            yield from _compare_tensors(
                name, saved.description.tensors[index], entry, live.tensors[live_index], saved
            )
        elif index is not None or path not in actual:
            yield Difference(name, f"{path} is missing", is_error=index is not None)
        elif not saved.resized and msgpack_codec.pack(leaf) != msgpack_codec.pack(actual[path]):
            yield Difference(name, f"{path} has a different value", is_error=False)
    for path in actual:
        if path not in expected:
            yield Difference(name, f"{path} was not in the saved state", is_error=False)


def _compare_tensors(
    name: str, expected: StoredTensor, actual: StoredTensor, tensor: torch.Tensor, saved: SavedState
) -> Iterator[Difference]:
    path = actual.path
    shape, live_shape = (
        one.global_shape if one.sharded_like else one.shape for one in (expected, actual)
    )
    if shape != live_shape:
        yield Difference(
            name, f"{path} has the shape {list(live_shape)} instead of {list(shape)}", is_error=True
        )
        return
    if actual.dtype != expected.dtype:
        yield Difference(
            name, f"{path} was cast from {expected.dtype} to {actual.dtype}", is_error=False
        )
    if saved.resized or (actual.dtype == expected.dtype and actual.checksum == expected.checksum):
        return
    # A checksum also depends on the dtype and on the kind of device.
    algorithm = device_checksums if uses_device_checksum(tensor) else checksums
    if algorithm([saved.read(expected).to(tensor.dtype)]) != [actual.checksum]:
        yield Difference(name, f"{path} does not have the saved values", is_error=True)
