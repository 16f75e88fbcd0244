"""Reads restored items back, to find an object that has ignored its saved state."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec
import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import leaves, tensor_index
from reknit.worker.state.declared.capture import CapturedState, capture
from reknit.worker.state.declared.items import Items, is_data_source
from reknit.worker.state.declared.optional_wrapper import with_saved_names
from reknit.worker.state.group import Group
from reknit.worker.state.saved import SavedState
from reknit.worker.state.tensors.checksums import checksums, device_checksums, uses_device_checksum


class RestoreDifference(msgspec.Struct, frozen=True):
    """One way in which a restored item differs from its saved state."""

    item: str
    description: str
    is_error: bool

    @property
    def key(self) -> tuple[str, bool]:
        """Differences with the same key are reported only once."""
        return self.item, self.is_error


def check_restored(items: Items, saved: SavedState, names: Collection[str], group: Group) -> None:
    """Compare the named items with their saved state, and warn about minor differences.

    Loaders are not read, because that can start their iterators. This function is collective.

    Raises:
        StateError: If a saved tensor is missing from an item, or differs after casting it to the
            item's dtype.
    """
    reported = _gather(_find_differences(items, saved, names), group)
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


def _find_differences(
    items: Items, saved: SavedState, names: Collection[str]
) -> list[RestoreDifference]:
    """Return the most serious difference of each item, even if thousands of its tensors differ."""
    checked = {}
    for name in sorted(names):
        encoded = saved.description.items[name]
        kind, *_ = encoded
        if kind in ("module", "object") and not is_data_source(items.values[name]):
            item = items.values[name]
            checked[name] = with_saved_names(item, encoded) if saved.resized else item

    live = capture(items, checked)
    # Values are not compared after a resize.
    live_checksums = [0] * len(live.tensors) if saved.resized else checksums(live.tensors)
    most_serious = []
    for name in checked:
        differences = list(_differences(name, saved, live, live_checksums))
        if differences:
            most_serious.append(max(differences, key=lambda difference: difference.is_error))
    return most_serious


def _gather(local: list[RestoreDifference], group: Group) -> dict[tuple[str, bool], str]:
    """Describe the differences on all ranks, by their keys. This is collective."""
    reported: dict[tuple[str, bool], str] = {}
    # Usually, all ranks find the same differences, so only the lowest rank sends them.
    while True:
        unreported = [difference for difference in local if difference.key not in reported]
        offer = (group.rank, unreported) if unreported else None
        received = group.first(offer, tuple[int, list[RestoreDifference]])
        if received is None:
            return reported
        rank, differences = received
        for difference in differences:
            reported[difference.key] = f"on rank {rank}, {difference.description}"


def _leaves_of(description: Description, name: str) -> dict[str, Any]:
    _kind, encoded, *_ = description.items[name]
    return dict(leaves(encoded, name))


def _differences(
    name: str, saved: SavedState, live: CapturedState, live_checksums: list[int]
) -> Iterator[RestoreDifference]:
    """Yield the differences between the saved and the live state of an item.

    After a change of the world size, only the keys and the global shapes are compared.
    """
    expected = _leaves_of(saved.description, name)
    actual = _leaves_of(live.description, name)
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
            yield RestoreDifference(name, f"{path} is missing", is_error=index is not None)
        elif not saved.resized and msgpack_codec.pack(leaf) != msgpack_codec.pack(actual[path]):
            yield RestoreDifference(name, f"{path} has a different value", is_error=False)
    for path in actual:
        if path not in expected:
            yield RestoreDifference(name, f"{path} was not in the saved state", is_error=False)


def _compare_tensors(
    name: str, expected: StoredTensor, actual: StoredTensor, tensor: torch.Tensor, saved: SavedState
) -> Iterator[RestoreDifference]:
    """Yield an error for another shape or other values, and a warning for another dtype."""
    path = actual.path
    shape = _global_shape(expected)
    live_shape = _global_shape(actual)
    if shape != live_shape:
        yield RestoreDifference(
            name, f"{path} has the shape {list(live_shape)} instead of {list(shape)}", is_error=True
        )
        return
    if actual.dtype != expected.dtype:
        yield RestoreDifference(
            name, f"{path} was cast from {expected.dtype} to {actual.dtype}", is_error=False
        )

    is_identical = actual.dtype == expected.dtype and actual.checksum == expected.checksum
    if is_identical or saved.resized:
        return
    # Different checksums do not prove different values, because a checksum also depends on the
    # dtype and on the kind of device. Hash the saved tensor in the same way as the live one.
    algorithm = device_checksums if uses_device_checksum(tensor) else checksums
    if algorithm([saved.read(expected).to(tensor.dtype)]) != [actual.checksum]:
        yield RestoreDifference(name, f"{path} does not have the saved values", is_error=True)


def _global_shape(stored: StoredTensor) -> tuple[int, ...]:
    return stored.global_shape if stored.sharded_like else stored.shape
