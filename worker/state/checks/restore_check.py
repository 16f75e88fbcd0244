"""Reads restored items back, to find an object that has ignored its saved state.

An *item* is a named value of ``reknit.State``, such as a model or an optimizer. The check
serializes each item again, and compares it with the saved state leaf by leaf. A leaf is a tensor
or a plain value at a path such as ``optimizer.state.0.exp_avg``.

A tensor that is missing, or has a different shape or different values, is an error. A different
dtype, an additional leaf and a changed or missing plain value cause only a warning, because
``load_state_dict()`` may intend them. After a change of the world size, no values are compared,
because the ranks then hold different shards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit.checkpoint.codec import leaves, tensor_index
from reknit.checkpoint.description import Description, StoredTensor
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import CapturedState, EncodedItem, capture
from reknit.worker.state.items.items import Items, is_data_source
from reknit.worker.state.items.restore import with_saved_names
from reknit.worker.state.snapshots.saved import SavedState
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

    Args:
        items: The live items, after the restore.
        saved: The state from which they were restored, which must still be readable.
        names: The items to check. Each must exist in both ``items`` and ``saved``.
        group: The ranks. An error on any rank is raised on all of them.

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
    checked = _checkable_items(items, saved, names)
    live = capture(items, checked)
    comparer = _ItemComparer(saved, live)
    most_serious = []
    for name in checked:
        differences = list(comparer.differences(name))
        if differences:
            most_serious.append(max(differences, key=lambda difference: difference.is_error))
    return most_serious


def _checkable_items(items: Items, saved: SavedState, names: Collection[str]) -> dict[str, Any]:
    """Return the named items that have their own ``load_state_dict()``, except for loaders."""
    checked = {}
    # `state_dict()` may run collectives, so all ranks need the same order.
    for name in sorted(names):
        encoded = saved.description.items[name]
        kind = EncodedItem(*encoded).kind
        if kind in ("module", "object") and not is_data_source(items.values[name]):
            item = items.values[name]
            # A script may use a wrapper such as DDP only at some world sizes, which changes paths.
            checked[name] = with_saved_names(item, encoded) if saved.resized else item
    return checked


def _gather(local: list[RestoreDifference], group: Group) -> dict[tuple[str, bool], str]:
    """Describe the differences on all ranks, by their keys. This is collective."""
    reported: dict[tuple[str, bool], str] = {}
    # In each round, the lowest rank with unreported differences broadcasts them. Usually, all ranks
    # find the same ones, so one broadcast replaces an all-gather.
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
    """Return the encoded leaves of an item by path. A tensor is encoded as its index."""
    return dict(leaves(EncodedItem(*description.items[name]).state, name))


class _ItemComparer:
    """Compares the items of a saved state with those of the live state on one rank."""

    def __init__(self, saved: SavedState, live: CapturedState) -> None:
        self._saved = saved
        self._live = live
        self._compares_values = not saved.resized
        # One call for all tensors synchronizes each device only once.
        self._live_checksums = checksums(live.tensors) if self._compares_values else []

    def differences(self, name: str) -> Iterator[RestoreDifference]:
        """Yield all differences of the named item."""
        expected = _leaves_of(self._saved.description, name)
        actual = _leaves_of(self._live.description, name)
        for path, leaf in expected.items():
            saved_index = tensor_index(leaf)
            if saved_index is not None:
                stored = self._saved.description.tensors[saved_index]
                yield from self._tensor_differences(name, path, stored, actual.get(path))
            elif path not in actual:
                yield RestoreDifference(name, f"{path} is missing", is_error=False)
            elif self._compares_values and not _is_same_leaf(leaf, actual[path]):
                yield RestoreDifference(name, f"{path} has a different value", is_error=False)
        for path in actual:
            if path not in expected:
                yield RestoreDifference(name, f"{path} was not in the saved state", is_error=False)

    def _tensor_differences(
        self, name: str, path: str, expected: StoredTensor, live_leaf: Any
    ) -> Iterator[RestoreDifference]:
        """Compare a saved tensor with the live leaf at its path, which is None if it is absent."""
        live_index = tensor_index(live_leaf)
        if live_index is None:
            yield RestoreDifference(name, f"{path} is missing", is_error=True)
            return

        actual = self._live.description.tensors[live_index]
        shape = list(_global_shape(expected))
        live_shape = list(_global_shape(actual))
        if shape != live_shape:
            yield RestoreDifference(
                name, f"{path} has the shape {live_shape} instead of {shape}", is_error=True
            )
            return
        if actual.dtype != expected.dtype:
            yield RestoreDifference(
                name, f"{path} was cast from {expected.dtype} to {actual.dtype}", is_error=False
            )
        if self._compares_values and not self._has_saved_values(expected, live_index):
            yield RestoreDifference(name, f"{path} does not have the saved values", is_error=True)

    def _has_saved_values(self, expected: StoredTensor, live_index: int) -> bool:
        """Return whether a live tensor equals the saved one, after a cast to the live dtype."""
        live_checksum = self._live_checksums[live_index]
        live_dtype = self._live.description.tensors[live_index].dtype
        if live_dtype == expected.dtype and live_checksum == expected.checksum:
            return True

        # Different checksums do not prove different values, because a checksum also depends on the
        # dtype and on the kind of device. Hash the saved tensor in the same way as the live one.
        tensor = self._live.tensors[live_index]
        algorithm = device_checksums if uses_device_checksum(tensor) else checksums
        (saved_checksum,) = algorithm([self._saved.read(expected).to(tensor.dtype)])
        return saved_checksum == live_checksum


def _is_same_leaf(saved: Any, live: Any) -> bool:
    """Compare the serialized forms, in which NaN equals NaN."""
    return msgpack_codec.pack(saved) == msgpack_codec.pack(live)


def _global_shape(stored: StoredTensor) -> tuple[int, ...]:
    return stored.global_shape if stored.sharded_like else stored.shape
