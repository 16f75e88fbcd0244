"""Notices which attributes of some owners have changed, cheaply enough for each micro-batch.

A watch keeps a shallow copy of each container, and the version of each tensor. It compares members
by identity, so its cost does not depend on their size. Only a *thorough* comparison reads the
contents of tensors, which reveals a change through ``.data``.
"""

from __future__ import annotations

import functools
import itertools
import operator
import pickle
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
import xxhash

from reknit._compat.torch_internals import tensor_version
from reknit.worker.device.checksums import checksums
from reknit.worker.process.fields import fields
from reknit.worker.process.object_walker import Members, Walk
from reknit.worker.state.items.items import accessors

from .descriptions import ABSENT, SCALARS, Address, Describer, Place, put, refill
from .opaque import is_traced
from .owners import Owner, is_watched, spread

# A change that leaves no trace within these limits is not noticed.
_MAX_DEPTH = 6
_MAX_NODES = 4096  # For each place.
_MAX_MEMBERS = 2**14  # Of the short containers in each place.
_MAX_WHOLE_MEMBERS = 64
_SAMPLED_MEMBERS = 8
_MAX_QUICK_LENGTH = 1024  # Of a container that each comparison reads whole.
_MAX_COPIED_LENGTH = 2**18
_MAX_QUICK_ARRAY_BYTES = 2**16
_MAX_HASHED_ARRAY_BYTES = 2**24
_SAMPLED_ELEMENTS = 2**12
MAX_UNDO_BYTES = 2**22  # Of the tensors in each place, which a copy in their memory can restore.


class Change(NamedTuple):
    """A difference from the latest `Watch.accept`.

    Attributes:
        kind: Whether the address has another value, or whether its value has received further
            members at its end, or was changed in place in any other way.
        new: The live value, or `ABSENT`. For an extension, it is the list of the new members.
    """

    address: Address
    kind: Literal["assigned", "extended", "overwritten"]
    new: Any
    old: Any = ABSENT

    @property
    def place(self) -> Place:
        """The owner's path and the attribute's name."""
        return self.address[:2]

    @property
    def replaces_place(self) -> bool:
        """Whether the attribute itself was assigned, and not one of its members."""
        return len(self.address) == 2 and self.kind == "assigned"


class _Container:
    """A list, a deque, a set, a dictionary or the attributes of an object, with a shallow copy."""

    def __init__(self, address: Address, live: Any, members: Any) -> None:
        self.address = address
        self.live = live
        self.is_mapping = isinstance(members, Mapping)
        self.members = members
        self.view = members.values() if self.is_mapping else members
        self.length = len(members)
        self.is_long = self.length > _MAX_QUICK_LENGTH
        self.can_undo = self.length <= _MAX_COPIED_LENGTH
        self.sample = spread(self.view, _MAX_QUICK_LENGTH // 8) if self.is_long else []
        self.copy: Any = None
        if self.can_undo:
            self.copy = dict(members) if self.is_mapping else list(members)

    def has_changed(self, *, thorough: bool) -> bool:
        if len(self.members) != self.length:
            return True
        if self.is_long and not (thorough and self.can_undo):
            sample = spread(self.view, _MAX_QUICK_LENGTH // 8)
            return not (_are_identical(sample, self.sample) and self._has_equal_members())
        if self.is_mapping:
            has_same_keys = _are_identical(self.members, self.copy)
            return not (has_same_keys and _are_identical(self.view, self.copy.values()))
        return not _are_identical(self.view, self.copy)

    def _has_equal_members(self) -> bool:
        """Compare a long list or dictionary in C, which skips identical members quickly."""
        kind: Any = type(self.copy)
        if not isinstance(self.members, kind):
            return True
        try:
            return bool(kind.__eq__(self.copy, self.members))
        except Exception:  # noqa: BLE001 - A replaced member, such as an array, may raise anything.
            return False

    def changes(self) -> Iterator[Change]:
        old, address = self.copy, self.address
        if self.is_mapping and self.can_undo:
            for key, value in list(self.members.items()):
                if value is not (previous := old.get(key, ABSENT)):
                    yield Change((*address, key), "assigned", value, previous)
            for key in old.keys() - self.members.keys():
                yield Change((*address, key), "assigned", ABSENT, old[key])
        elif not self.can_undo or isinstance(self.live, set):
            yield Change(address, "overwritten", self.live)
        elif isinstance(self.live, list) and len(old) == len(self.live) <= _MAX_WHOLE_MEMBERS:
            for index, (value, previous) in enumerate(zip(self.live, old, strict=True)):
                if value is not previous:
                    yield Change((*address, index), "assigned", value, previous)
        elif added := self._appended():
            yield Change(address, "extended", added)
        else:
            yield Change(address, "overwritten", self.live)

    def _appended(self) -> list[Any]:
        old, new = self.copy, list(self.live)
        is_full = len(new) == getattr(self.live, "maxlen", None)  # It drops its oldest members.
        for dropped in range(len(old) + 1 if is_full else 1):
            kept = len(old) - dropped
            if kept < len(new) and _are_identical(old[dropped:], new):
                return new[kept:]
        return []

    def undo(self) -> None:
        if self.is_mapping:
            for change in list(self.changes()):
                put(self.live, change.address[-1], change.old)
        else:
            refill(self.live, self.copy)


class _Contents:
    """A tensor, an array or a random generator, with a digest and possibly a copy."""

    def __init__(self, address: Address, live: Any, *, is_copied: bool) -> None:
        self.address = address
        self.live = live
        self.is_tensor = isinstance(live, torch.Tensor)
        self.is_array = isinstance(live, np.ndarray)
        self.version = tensor_version(live) if self.is_tensor else 0
        self.digest: int | None = None
        self.copy: Any = None
        if is_copied and self.is_tensor:
            self.copy = live.detach().clone()
        elif is_copied:
            self.copy = live.copy() if self.is_array else accessors(live).read()
        self.can_undo = is_copied
        # Only a tensor has a version, and reading its contents would wait for its device.
        self.is_quick = not self.is_tensor and getattr(live, "nbytes", 0) <= _MAX_QUICK_ARRAY_BYTES

    def undo(self) -> None:
        if self.is_tensor:
            with torch.inference_mode(self.live.is_inference()):
                if self.live.shape == self.copy.shape:
                    self.live.detach().copy_(self.copy)
                else:
                    self.live.data = self.copy.clone()
            self.version = tensor_version(self.live)
        elif self.is_array:
            self.live[...] = self.copy
        else:
            accessors(self.live).load(self.copy)


def _digests(nodes: Collection[_Contents]) -> list[int]:
    """Hash the contents, or a sample of large ones, and wait for each device only once."""
    tensors = iter(checksums([_sample(node.live) for node in nodes if node.is_tensor]))
    return [next(tensors) if node.is_tensor else _host_digest(node) for node in nodes]


def _set_digests(nodes: Collection[_Contents]) -> None:
    for node, digest in zip(nodes, _digests(nodes) if nodes else (), strict=True):
        node.digest = digest


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    tensor = tensor.detach()
    while tensor.numel() > _SAMPLED_ELEMENTS:
        longest = max(range(tensor.dim()), key=tensor.size)
        stride = -(-tensor.numel() // _SAMPLED_ELEMENTS)
        tensor = tensor[(*[slice(None)] * longest, slice(None, None, stride))]
    return tensor.contiguous()


def _host_digest(node: _Contents) -> int:
    value = node.live
    if isinstance(value, torch.Generator):
        value = value.get_state().numpy()
    elif not node.is_array:
        return hash(pickle.dumps(accessors(value).read()))
    if value.nbytes > _MAX_HASHED_ARRAY_BYTES:
        value = value.flat[:: value.size // _SAMPLED_ELEMENTS]
    return xxhash.xxh3_64_intdigest(np.ascontiguousarray(value).reshape(-1).view(np.uint8).data)


def _are_identical(first: Iterable[Any], second: Iterable[Any]) -> bool:
    """Return whether the shorter iterable has the first members of the longer one."""
    return all(map(operator.is_, first, second))


_Node = _Container | _Contents


class _Summary:
    """All nodes of a watch in flat lists, so that a quick comparison needs no Python loop."""

    def __init__(self, nodes: Iterable[_Node], owners: Mapping[str, Owner]) -> None:
        self.containers: list[_Container] = []
        self.contents: list[_Contents] = []
        for node in nodes:
            if isinstance(node, _Container):
                self.containers.append(node)
            else:
                self.contents.append(node)
        self.long = [node for node in self.containers if node.is_long]
        short = [node for node in self.containers if not node.is_long]
        self.views = [node.view for node in short]
        self.lengths = [node.length for node in short]
        # Most attributes of a module are torch's own, and reading them would take most of the time.
        self.holders: list[Any] = []
        self.names: list[str] = []
        self.members: list[Any] = []
        for node in short:
            if len(node.address) == 1:
                names = [name for name in node.copy if is_watched(owners[node.address[0]], name)]
                self.holders += [node.members] * len(names)
                self.names += names
                self.members += map(node.copy.get, names)
        nested = [node for node in short if len(node.address) > 1 and node.length]
        self.nested_views = [node.view for node in nested]
        for node in nested:
            self.members += node.copy.values() if node.is_mapping else node.copy
        self.tensors = [node for node in self.contents if node.is_tensor]
        self.quick = [node for node in self.contents if node.is_quick]

    def has_same_short_containers(self) -> bool:
        if list(map(len, self.views)) != self.lengths:
            return False
        attributes = map(operator.getitem, self.holders, self.names)
        try:
            return _are_identical(itertools.chain(attributes, *self.nested_views), self.members)
        except KeyError:  # One attribute has replaced another.
            return False


class Watch:
    """The places of some owners, as of the latest `accept`.

    Args:
        can_undo: Whether to copy the tensors and arrays of each place, up to `MAX_UNDO_BYTES`.
    """

    def __init__(
        self, owners: Mapping[str, Owner], describer: Describer, *, can_undo: bool
    ) -> None:
        self._describer = describer
        self._can_undo = can_undo
        self._owners = dict(owners)
        self._attributes: dict[str, _Container] = {}
        self._nodes: dict[Place, list[_Node]] = {}
        self._opaque: dict[Place, list[tuple[Address, Any]]] = {}
        self._sampled: set[Place] = set()  # They have members that are not watched.
        # The places whose contents have changed without a version, and whether a new version of
        # another tensor in the place has always revealed that. If not, each comparison reads them.
        self._unversioned: dict[Place, bool] = {}
        self._has_changed: set[Place] = set()
        self._changed_nodes: list[_Node] = []  # Of the latest comparison.
        unhashed = []
        for path, owner in owners.items():
            self._attributes[path] = _Container((path,), owner.value, fields(owner.value))
            for name in list(fields(owner.value)):
                if is_watched(owner, name):
                    unhashed += self._record((path, name), with_digests=True)
        _set_digests(unhashed)

    @functools.cached_property
    def _summary(self) -> _Summary:
        nodes = itertools.chain(self._attributes.values(), *self._nodes.values())
        return _Summary(nodes, self._owners)

    def values(self) -> Iterator[tuple[Address, Any]]:
        """Yield each watched container, tensor, array and generator below a place."""
        return ((node.address, node.live) for nodes in self._nodes.values() for node in nodes)

    def opaque_values(self) -> Iterator[tuple[Address, Any]]:
        """Yield the values that `changes` does not inspect, but that have a `Trace`."""
        return itertools.chain.from_iterable(self._opaque.values())

    def generators(self) -> list[tuple[Address, Any]]:
        """Return the random generators with their addresses."""
        return [(node.address, node.live) for node in self._summary.quick if not node.is_array]

    def changes(self, *, thorough: bool) -> list[Change]:
        """Return what has changed. `accept` or `undo` must follow, for all or some places."""
        summary = self._summary
        is_quick = not thorough and summary.has_same_short_containers()
        if is_quick and not (summary.long or summary.contents):
            self._changed_nodes = []
            return []
        containers = [
            node
            for node in (summary.long if is_quick else summary.containers)
            if node.has_changed(thorough=thorough or node.address[:2] in self._has_changed)
        ]
        changes = []
        for node in containers:
            found = list(node.changes())
            if len(node.address) == 1:
                owner = self._owners[node.address[0]]
                found = [change for change in found if is_watched(owner, change.address[1])]
                self._copy_attributes(node.address[0], kept={change.address[1] for change in found})
            changes += found

        contents = [node for node in summary.tensors if tensor_version(node.live) != node.version]
        # Batch normalization increments the version of its count, but not that of its statistics.
        revealed = {node.address[:2] for node in contents}
        suspects = revealed.union(p for p, is_seen in self._unversioned.items() if not is_seen)
        read = summary.contents if thorough else summary.quick
        if suspects and not thorough:
            read = [n for n in summary.contents if n.is_quick or n.address[:2] in suspects]
        known = set(contents)
        read = [node for node in read if node not in known]
        for each, digest in zip(read, _digests(read) if read else (), strict=True):
            if each.digest is None:
                each.digest = digest
            elif each.digest != digest:
                contents.append(each)
                place = each.address[:2]
                self._unversioned[place] = self._unversioned.get(place, True) and place in revealed

        self._changed_nodes = [*(node for node in containers if len(node.address) > 1), *contents]
        return changes + [Change(node.address, "overwritten", node.live) for node in contents]

    def _copy_attributes(self, path: str, kept: Collection[str]) -> None:
        """Accept an owner's attributes, except the ``kept`` ones."""
        node = self._attributes[path]
        copy = dict(node.members)
        for name in kept:
            put(copy, name, node.copy.get(name, ABSENT))
        if len(copy) != len(node.copy) or not _are_identical(copy.values(), node.copy.values()):
            node.copy, node.length = copy, len(copy)
            vars(self).pop("_summary", None)

    def accept(self, places: Collection[Place]) -> None:
        """Make the current values of some places those with which `changes` compares."""
        unhashed = []
        for place in places:
            path, name = place
            if not is_watched(self._owners[path], name):
                continue
            node = self._attributes[path]
            put(node.copy, name, node.members.get(name, ABSENT))
            node.length = len(node.copy)
            is_unknown = place in self._unversioned or place not in self._has_changed
            unhashed += self._record(place, with_digests=is_unknown)
            self._has_changed.add(place)
            vars(self).pop("_summary", None)
        _set_digests(unhashed)

    def ignore(self, place: Place) -> None:
        """Stop watching a place."""
        path, name = place
        owner = self._owners[path]
        self._owners[path] = Owner(owner.value, {*owner.ignored, name})
        self._opaque.pop(place, None)
        self._nodes.pop(place, None)
        vars(self).pop("_summary", None)

    def accept_versions(self) -> None:
        """Assume that the tensors have their accepted values, although they were written to."""
        for node in self._summary.tensors:
            node.version = tensor_version(node.live)

    def irreversible(self, changes: Iterable[Change]) -> set[Place]:
        """Return the places of the latest comparison that `undo` cannot restore."""
        places = {node.address[:2] for node in self._changed_nodes if not node.can_undo}
        # If a sampled member has changed, then others may have changed too.
        nested = {node.address[:2] for node in self._changed_nodes if len(node.address) > 2}
        return (places | nested & self._sampled) & {change.place for change in changes}

    def undo(self, changes: Iterable[Change]) -> None:
        """Restore the places of some changes that the latest comparison has returned."""
        places = set()
        for change in changes:
            places.add(change.place)
            path, name = change.place
            if change.replaces_place and path in self._owners:
                put(self._owners[path].value, name, change.old)
        for node in self._changed_nodes:
            if node.address[:2] in places:
                node.undo()

    def _record(self, place: Place, *, with_digests: bool) -> list[_Contents]:
        """Create the nodes of a place, and return those that need a digest."""
        path, name = place
        value = fields(self._owners[path].value).get(name)
        self._sampled.discard(place)
        self._opaque.pop(place, None)
        parts = () if type(value) in SCALARS else self._walk(place, value)
        found = dict(itertools.islice(parts, _MAX_NODES))
        if not found:
            self._nodes.pop(place, None)
            return []
        if len(found) == _MAX_NODES:
            self._sampled.add(place)
        arrays = [each for each in found.values() if isinstance(each, torch.Tensor | np.ndarray)]
        is_copied = self._can_undo and sum(each.nbytes for each in arrays) <= MAX_UNDO_BYTES
        nodes: list[_Node] = []
        for address, live in found.items():
            members = self._describer.members(live)
            if members is None:
                nodes.append(_Contents(address, live, is_copied=is_copied))
            else:
                nodes.append(_Container(address, live, members))
        self._nodes[place] = nodes
        return [n for n in nodes if isinstance(n, _Contents) and (with_digests or n.is_quick)]

    def _walk(self, place: Place, root: Any) -> Iterator[tuple[Address, Any]]:
        """Yield the mutable parts of a value, breadth first, and collect the opaque ones."""
        walk = Walk([(place[1], root)])
        remaining = _MAX_MEMBERS
        for visit in walk:
            address, value = (place[0], *visit.keys), visit.value
            members = self._describer.members(value)
            if members is None:
                if self._describer.has_contents(value):
                    yield address, value
                elif is_traced(value) and self._describer.is_opaque(value):
                    self._opaque.setdefault(place, []).append((address, value))
                continue
            if not isinstance(value, tuple | frozenset):
                yield address, value
            if visit.depth < _MAX_DEPTH and not isinstance(value, set | frozenset):
                walk.enter(visit, self._watched_members(place, members))
            remaining -= min(len(members), _MAX_QUICK_LENGTH)
            if remaining <= 0:
                break
        if not walk.is_complete:
            self._sampled.add(place)

    def _watched_members(self, place: Place, members: Any) -> Members:
        keys: Collection[Any] = members if isinstance(members, Mapping) else range(len(members))
        get: Callable[[Any], Any] = members.__getitem__
        is_whole = len(keys) <= _MAX_QUICK_LENGTH
        if not is_whole:
            keys = spread(keys, _SAMPLED_MEMBERS)
        watched = [(key, get(key)) for key in keys if type(get(key)) not in SCALARS]
        if watched and not is_whole:
            self._sampled.add(place)
        return watched
