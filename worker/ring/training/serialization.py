"""Serializes tracked objects to a flat byte buffer and restores them bitwise, without pickle.

captured = capture(tracked)                     # On the training thread, between two steps.
write(captured, memory)                         # On any thread, while the tensors do not change.
load(tracked, captured.layout, memory)          # On a different worker, or after a restart.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import xxhash

from reknit.checkpoint.formats.model_config import config_files, is_parallel
from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor, decode, dtype_name, parse_dtype, size_of
from reknit.checkpoint.tensor_layout import Entry, Layout, aligned
from reknit.runtime import _torch_compat, msgpack_codec
from reknit.runtime.errors import StateError, WireError
from reknit.worker.process import script_misuse
from reknit.worker.state.tensor_bytes import raw

from .optimizer_metadata import check_order, has_same_groups, load_object, regroup
from .tracked import OURS, TensorLocation, Tracked, signature_line

Memory = memoryview | bytearray | bytes

_STRUCTURE_HINT = (
    "either the state belongs to a different model, or the script added, replaced, pruned or parametrized a layer "
    "during training, which a new worker does not repeat; make such changes before ring.track, and to prune later, "
    "call torch.nn.utils.prune.identity there (see docs/how-to/ring-recipes.md)"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Capture:
    """The layout of a serialized state, and the live tensors that belong to its entries."""

    layout: Layout  # The offset of each tensor in the buffer.
    tensors: tuple[torch.Tensor, ...]  # One live tensor, not a copy, for each entry.
    # For each entry, whether only the optimizer step modifies it, as for parameters and optimizer state. Such a tensor
    # can be copied during the forward and backward passes; buffers and user objects cannot.
    steady: tuple[bool, ...]

    def by_path(self) -> dict[str, torch.Tensor]:
        """Return the tensors by their names in the layout."""
        return {entry.path: tensor for entry, tensor in zip(self.layout.entries, self.tensors, strict=True)}


def capture(tracked: Tracked) -> Capture:
    """Compute the layout of the tracked state. Raise `StateError` if a value is untracked or cannot be serialized."""
    tracked.check()
    if tracked.obstacle:
        raise StateError(tracked.obstacle)
    walk = _Walk()
    places, signature = [], []
    for place in tracked.places():
        walk.steady_now = place.kind == "parameter"
        known = len(walk.tensors)
        number = None if place.tensor is None else walk.take(place.tensor, place.name)
        if place.tensor is not None and number == known:
            signature.append(signature_line(place.name, place.tensor))
        places.append([place.name, place.kind, number, _encode_flags(tracked, place)])
    walk.steady_now = False
    objects = {name: _encode_module_values(name, module, walk) for name, module in tracked.modules.items()}
    for name, other in tracked.others.items():
        walk.steady_now = isinstance(other, torch.optim.Optimizer)
        objects[name] = walk.encoder.encode(other.state_dict(), name)
    entries, total = _lay_out(walk.tensors, walk.paths)
    layout = Layout(
        entries=entries,
        skeleton=msgpack_codec.pack(
            {
                "places": places,
                "objects": objects,
                "groups": tracked.groups(),
                "built": tracked.built.groups,
                "settings": tracked.settings.changed(),
                "configurations": {name: config_files(module) for name, module in tracked.modules.items()},
                "parallel": [name for name, module in tracked.modules.items() if is_parallel(module)],
            }
        ),
        total=total,
        signature=tuple(signature),
    )
    return Capture(layout, tuple(walk.tensors), tuple(walk.steady))


def load(tracked: Tracked, layout: Layout, memory: Memory) -> None:
    """Load a serialized state into the tracked objects, so that they are bitwise identical to the saved ones.

    Parameters are copied in place, and ``.grad`` is unchanged. Buffers are copied in place if their shape and dtype
    match, and replaced otherwise. Other objects receive new tensors through ``load_state_dict``. The names, shapes and
    dtypes of all module tensors are checked before any of them is modified.

    Raises:
        StateError: If the state does not match the objects. The message names the first difference.
        WireError: If the layout's metadata is corrupted.
    """
    layout.check()
    flat = _flat(memory, layout.total)
    skeleton = msgpack_codec.unpack(layout.skeleton)
    try:
        saved = {name: (kind, number) for name, kind, number, *_ in skeleton["places"]}
        marks = {name: int(more[0]) for name, _, _, *more in skeleton["places"] if more}
        objects = dict(skeleton["objects"])
    except (KeyError, TypeError, ValueError) as error:
        raise WireError(f"invalid state metadata ({error})") from error

    def fresh(number: int) -> torch.Tensor:
        return _read(flat, layout.entries[number])

    here = set(tracked.objects)
    held = set(objects) - (OURS - here)
    if not here - tracked.optional <= held <= here:
        raise StateError(f"the saved state contains {sorted(held)}, but the script tracks {sorted(here)}")
    for name in sorted(here - held - OURS):
        script_misuse.warn_once(
            f"absent {name}", f"the checkpoint does not contain {name}, which keeps its initial values"
        )
    values = {name: decode(objects[name], fresh) for name in tracked.objects if name in held}
    places = {place.name: place for place in tracked.places()}
    _check_places(places, saved, layout)
    with torch.no_grad():
        _load_places(tracked, places, saved, fresh)
    _restore_flags(tracked, marks)
    tracked.settings.take(skeleton.get("settings", {}))
    built, groups = skeleton.get("built", {}), skeleton.get("groups", {})
    for name, module in tracked.modules.items():
        for path, value in values[name].items():
            module.get_submodule(path).set_extra_state(value)
    for name, other in tracked.others.items():
        if name not in values:
            continue  # The object was not tracked when the state was saved.
        if (
            isinstance(other, torch.optim.Optimizer)
            and name in groups
            and name in built
            and has_same_groups(built[name], tracked.built.groups.get(name, []))
        ):
            regroup(tracked, name, other, groups[name])
        if isinstance(other, torch.optim.Optimizer) and name in groups:
            check_order(name, groups[name], tracked.groups()[name])
        load_object(name, other, values[name])


def digest(tracked: Tracked, *, optimizers: bool = True) -> int:
    """Return a 64-bit xxh3 hash of all module and optimizer tensors. Identical replicas have the same hash."""
    hasher = xxhash.xxh3_64()

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        hasher.update(f"{dtype_name(tensor.dtype)} {tuple(tensor.shape)};".encode())
        hasher.update(raw(tensor).data)
        return 0

    for name, parameter in tracked.parameters():
        take(parameter, name)
    for name, buffer in tracked.buffers():
        check_tensor(buffer, name)
        take(buffer.detach().clone(), name)  # A NumPy view would prevent the forward pass from resizing the buffer.
    for name, other in tracked.others.items():
        if optimizers and isinstance(other, torch.optim.Optimizer):
            Encoder(take).encode(other.state_dict(), name)
            hasher.update(repr(tracked.groups()[name]).encode())  # Optimizer state is indexed by parameter order.
    return hasher.intdigest()


class _Walk:
    """Collects the tensors of the state being serialized, and assigns one index to each distinct tensor."""

    def __init__(self) -> None:
        self.encoder = Encoder(self.take)
        self.tensors: list[torch.Tensor] = []
        self.paths: list[str] = []
        self.steady: list[bool] = []
        self.steady_now = False
        self._numbers: dict[int, int] = {}

    def take(self, tensor: torch.Tensor, path: str) -> int:
        number = self._numbers.get(id(tensor))
        if number is None:
            check_tensor(tensor, path)
            number = self._numbers[id(tensor)] = len(self.tensors)
            self.tensors.append(tensor)
            self.paths.append(path)
            self.steady.append(self.steady_now)
        return number


def _encode_module_values(name: str, module: torch.nn.Module, walk: _Walk) -> dict[str, Any]:
    extra = {}
    for path, part in module.named_modules():
        if type(part).get_extra_state is not torch.nn.Module.get_extra_state:
            extra[path] = part.get_extra_state()
    coded: dict[str, Any] = walk.encoder.encode(extra, f"{name} extra state")
    return coded


def _lay_out(tensors: Sequence[torch.Tensor], paths: Sequence[str]) -> tuple[tuple[Entry, ...], int]:
    entries, offset = [], 0
    for tensor, path in zip(tensors, paths, strict=True):
        dtype, shape = dtype_name(tensor.dtype), tuple(tensor.shape)
        size = size_of(shape, dtype)
        entries.append(Entry(path, dtype, shape, offset, size))
        offset = aligned(offset + size)
    return tuple(entries), offset


def _flat(memory: Memory, size: int) -> torch.Tensor | None:
    view = memoryview(memory).cast("B")
    if len(view) < size:
        raise StateError(f"the buffer has {len(view)} bytes, but the state needs {size}")
    if size == 0:
        return None  # torch.frombuffer rejects an empty buffer.
    if view.readonly:
        view = memoryview(bytearray(view[:size]))
    return torch.frombuffer(view, dtype=torch.uint8, count=size)


def _read(flat: torch.Tensor | None, entry: Entry) -> torch.Tensor:
    tensor = torch.empty(entry.shape, dtype=parse_dtype(entry.dtype), device="cpu")
    if flat is not None and entry.size:
        tensor.view(-1).view(torch.uint8).copy_(flat[entry.offset : entry.offset + entry.size])
    return tensor


def _check_places(places: dict[str, TensorLocation], saved: dict[str, tuple[str, int | None]], layout: Layout) -> None:
    for name in places:
        if name not in saved:
            raise StateError(f"the saved state does not contain {name}", hint=_STRUCTURE_HINT)
    for name, (kind, number) in saved.items():
        place = places.get(name)
        if place is None and kind == "parameter":
            raise StateError(
                f"the saved state contains {name}, but no tracked module has this parameter",
                hint=_STRUCTURE_HINT,
            )
        if place is None or "parameter" not in (kind, place.kind) or (number is None and place.tensor is None):
            continue
        if number is None or place.tensor is None:
            raise StateError(f"{name} is None only {'in the model' if place.tensor is None else 'in the saved state'}")
        check_tensor(place.tensor, name)
        entry = layout.entries[number]
        if (dtype_name(place.tensor.dtype), tuple(place.tensor.shape)) != (entry.dtype, entry.shape):
            raise StateError(
                f"{name} is {dtype_name(place.tensor.dtype)} {tuple(place.tensor.shape)} in the model, but "
                f"{entry.dtype} {entry.shape} in the saved state"
            )


def _load_places(
    tracked: Tracked,
    places: dict[str, TensorLocation],
    saved: dict[str, tuple[str, int | None]],
    fresh: Callable[[int], torch.Tensor],
) -> None:
    # Maps an index in the saved state to the local tensor that it was loaded into.
    filled: dict[int, torch.Tensor] = {}
    taken: dict[int, int] = {}  # Maps the id of a local tensor to the index that was loaded into it.
    for name, (kind, number) in saved.items():
        place = places.get(name)
        if place is None:
            value = None if number is None else filled.setdefault(number, fresh(number))
            _register_buffer(tracked, name, value, persistent=kind == "buffer")
            continue
        here = place.tensor
        if place.kind == "parameter":
            if number is None or here is None:
                continue
            if taken.setdefault(id(here), number) != number:
                raise StateError(f"{name} is tied to a different parameter in the model, but not in the saved state")
            here.copy_(fresh(number))
            filled[number] = here
        elif number is None:
            _torch_compat.own_buffers(place.module)[place.attribute] = None
        else:
            _torch_compat.own_buffers(place.module)[place.attribute] = filled[number] = _buffer(
                here, number, fresh, filled, taken
            )


def _buffer(
    here: torch.Tensor | None,
    number: int,
    fresh: Callable[[int], torch.Tensor],
    filled: dict[int, torch.Tensor],
    taken: dict[int, int],
) -> torch.Tensor:
    if number in filled:
        return filled[number]
    value = fresh(number)
    if here is None:
        return value
    fits = here.dtype == value.dtype and here.shape == value.shape and not _overlaps(here)
    if not fits or taken.setdefault(id(here), number) != number:
        return value.to(here.device)
    here.copy_(value)
    return here


def _register_buffer(tracked: Tracked, name: str, value: torch.Tensor | None, *, persistent: bool) -> None:
    # The forward pass registered this buffer on the source worker, and has not run on this worker yet.
    root, *path, attribute = name.split(".")
    try:
        tracked.modules[root].get_submodule(".".join(path)).register_buffer(attribute, value, persistent=persistent)
    except (KeyError, AttributeError) as error:
        raise StateError(
            f"the saved state contains the buffer {name}, which cannot be added to any tracked module: {error}"
        ) from error


def _encode_flags(tracked: Tracked, place: TensorLocation) -> int:
    """Return the bit flags that are saved with a parameter or buffer.

    For a parameter, bit 0 is its current ``requires_grad``, and bit 1 is the value before the first step. For a buffer,
    bit 0 indicates a cache.
    """
    if place.kind != "parameter":
        return int(place.name in tracked.caches)
    now = place.tensor is not None and place.tensor.requires_grad
    return int(now) + 2 * int(tracked.built.trained.get(place.name, now))


def _restore_flags(tracked: Tracked, marks: dict[str, int]) -> None:
    """Restore each parameter's saved ``requires_grad``, unless this script sets a different initial value."""
    for place in tracked.places():
        mark = marks.get(place.name, -1)
        if mark < 0 or place.tensor is None:
            continue
        if place.kind != "parameter":
            (tracked.caches.add if mark else tracked.caches.discard)(place.name)
        elif tracked.built.trained.get(place.name) == bool(mark & 2) and place.tensor.requires_grad != bool(mark & 1):
            place.tensor.requires_grad_(bool(mark & 1))


def _overlaps(tensor: torch.Tensor) -> bool:
    return any(stride == 0 and n > 1 for stride, n in zip(tensor.stride(), tensor.shape, strict=True))


def differences(tracked: Tracked, layout: Layout) -> list[str]:
    """Describe the plain values in which the tracked objects differ from a saved state.

    Each entry is a sentence such as `opt.param_groups.0.lr is 0.2 here and 0.1 there`.
    """
    objects = msgpack_codec.unpack(layout.skeleton)["objects"]
    found = []
    for name, other in tracked.others.items():
        theirs = dict(_scalars(decode(objects.get(name), lambda _: torch.empty(0)), name))
        for path, mine in _scalars(other.state_dict(), name):
            there = theirs.get(path, mine)
            if type(there) is type(mine) and there != mine:
                found.append(f"{path} is {mine} here and {there} there")
    return found


def _scalars(value: Any, path: str) -> Iterator[tuple[str, bool | int | float | str]]:
    if isinstance(value, bool | int | float | str):
        yield path, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _scalars(item, f"{path}.{key}")
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value):
            yield from _scalars(item, f"{path}.{number}")
