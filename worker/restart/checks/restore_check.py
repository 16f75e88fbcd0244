"""Compares the restored items, and the script that has restored them, with the saved state."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from typing import Any

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit._utils.file_digests import text_digest
from reknit._utils.formatting import format_names
from reknit.checkpoint.codec import leaves, tensor_index
from reknit.checkpoint.description import Condition, Description, StoredTensor
from reknit.worker.device.checksums import checksums, device_checksums, uses_device_checksum
from reknit.worker.process import script_snapshot
from reknit.worker.process.script_misuse import advise
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import EncodedItem, capture
from reknit.worker.state.items.items import Items, is_data_source, root_name
from reknit.worker.state.items.restore import with_saved_names
from reknit.worker.state.snapshots.contents import CapturedState
from reknit.worker.state.snapshots.saved import SavedState

_LISTED_FILES = 5


def check_restored(items: Items, saved: SavedState, names: Collection[str], group: Group) -> None:
    """Read the named items back, to find one that has ignored its saved state. This is collective.

    A different dtype, an additional entry and a changed or missing plain value cause only a
    warning, because ``load_state_dict()`` may intend them. After a change of the world size, no
    values are compared, because the ranks then hold different shards.

    Raises:
        StateError: On all ranks, if a saved tensor is missing from an item on any rank, or differs
            after casting it to the item's dtype.
    """
    checked = {}
    for name in sorted(names):  # `state_dict()` may run collectives, so all ranks need one order.
        item = items.values[name]
        encoded = saved.description.items[name]
        # Reading a loader can start its iterator.
        if EncodedItem(*encoded).kind in ("module", "object") and not is_data_source(item):
            # A script may use a wrapper such as DDP only at some world sizes, which changes paths.
            checked[name] = with_saved_names(item, encoded) if saved.resized else item
    live = capture(items, checked)
    # One call for all tensors synchronizes each device only once.
    live_checksums = [] if saved.resized else checksums(live.tensors)

    errors: dict[str, str] = {}
    warnings: dict[str, str] = {}
    for name in checked:
        for difference, is_error in _differences(name, saved, live, live_checksums):
            found = errors if is_error else warnings
            found.setdefault(name, f"on rank {group.rank}, {difference}")

    if error := group.first(min(errors.items(), default=None), tuple[str, str]):
        name, difference = error
        raise StateError(
            f"{name} was not restored correctly: {difference}",
            hint=advise(
                "make load_state_dict() load everything that state_dict() returns; if the "
                f"difference is intended, pass skip_restore_check=[{root_name(name)!r}] to State"
            ),
        )
    # Usually, all ranks find the same items, so one broadcast replaces an all-gather.
    while received := group.first(dict(warnings) or None, dict[str, str]):
        for name, difference in received.items():
            warnings.pop(name, None)
            group.report(
                f"warning: {name} differs from its saved state after the restore: {difference}"
            )


def _differences(
    name: str, saved: SavedState, live: CapturedState, live_checksums: list[int]
) -> Iterator[tuple[str, bool]]:
    """Yield each difference of an item, and whether it is an error."""
    live_leaves = _leaves(live.description, name)
    for path, leaf in _leaves(saved.description, name).items():
        saved_index = tensor_index(leaf)
        if path not in live_leaves:
            yield f"{path} is missing", saved_index is not None
            continue
        live_leaf = live_leaves.pop(path)
        if saved_index is None:
            # In the serialized forms, NaN equals NaN.
            if not saved.resized and msgpack_codec.pack(leaf) != msgpack_codec.pack(live_leaf):
                yield f"{path} has a different value", False
            continue
        index = tensor_index(live_leaf)
        if index is None:
            yield f"{path} is missing", True
            continue

        expected = saved.description.tensors[saved_index]
        actual = live.description.tensors[index]
        if _shape(actual) != _shape(expected):
            yield f"{path} has the shape {_shape(actual)} instead of {_shape(expected)}", True
            continue
        is_cast = actual.dtype != expected.dtype
        if is_cast:
            yield f"{path} was cast from {expected.dtype} to {actual.dtype}", False
        if not saved.resized and (is_cast or live_checksums[index] != expected.checksum):
            # A checksum also depends on the dtype and on the kind of device, so the saved tensor is
            # hashed in the same way as the live one.
            tensor = live.tensors[index]
            algorithm = device_checksums if uses_device_checksum(tensor) else checksums
            if algorithm([saved.read(expected).to(tensor.dtype)])[0] != live_checksums[index]:
                yield f"{path} does not have the saved values", True

    for path in live_leaves:
        yield f"{path} was not in the saved state", False


def _leaves(description: Description, name: str) -> dict[str, Any]:
    """Return an item's encoded values by a path such as ``optimizer.state.0.exp_avg``."""
    return dict(leaves(EncodedItem(*description.items[name]).state, name))


def _shape(stored: StoredTensor) -> list[int]:
    return list(stored.global_shape if stored.sharded_like else stored.shape)


class _Script(msgspec.Struct):
    """The properties of the script that are saved with its state."""

    sources: dict[bytes, str]  # The digest of each file, by its path, which need not be UTF-8.
    settings: dict[str, str] = {}  # See `read_settings`.


class ScriptChanges:
    """Saves the digests of the script's files and its settings, and reports edits, on rank 0.

    Args:
        rank: The rank of this process.
        report: Prints a message for the user.
        note_change: Receives each change that takes effect, and may thus explain other results.
    """

    def __init__(
        self, rank: int, report: Callable[[str], None], note_change: Callable[[Condition], None]
    ) -> None:
        self._is_enabled = rank == 0
        self._report = report
        self._note_change = note_change
        if self._is_enabled:
            sources = script_snapshot.read_loaded_sources()
            digests = script_snapshot.digests(sources)
            # The states of 0.7.0 and earlier have these digests instead.
            self._text_digests = script_snapshot.digests(sources, text_digest)
            self._sources = {os.fsencode(path): digest for path, digest in digests.items()}

    def record(self, settings: dict[str, str]) -> bytes | None:
        """Return the value to save, which the other methods receive after a restart."""
        if not self._is_enabled:
            return None
        return msgpack_codec.encode(_Script(self._sources, settings))

    def saved_settings(self, record: bytes | None) -> dict[str, str]:
        """Return the settings that :meth:`record` has received."""
        if record is None or not self._is_enabled:
            return {}
        return msgpack_codec.decode(record, _Script).settings

    def compare_sources(self, record: bytes | None) -> None:
        """Report the edited files before the restore, because an edit may make it fail."""
        if record is None or not self._is_enabled:
            return
        saved = msgpack_codec.decode(record, _Script).sources
        edited = [
            os.fsdecode(path)
            for path, digest in self._sources.items()
            if saved.get(path, digest) not in (digest, self._text_digests[os.fsdecode(path)])
        ]
        if edited:
            self._report(
                f"warning: the code in {format_names(edited, _LISTED_FILES)} has changed since "
                "the state was saved; training continues with the new code"
            )
            self._note_change(Condition.CODE)
