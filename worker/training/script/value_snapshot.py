"""Plain values of a script's variables: whether they have changed, and copies of them as bytes."""

from __future__ import annotations

import collections
import enum
import itertools
import types
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.checkpoint.formats.non_tensor_codec import Encoder, decode, dtype_name, dtype_named
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import StateError

from .resolve_objects import UNKNOWN, Variable

SCALARS = (type(None), bool, int, float, str)
_CONTAINERS = (list, tuple, dict, set, collections.deque, collections.Counter, collections.defaultdict, np.ndarray)
_FEW = 64
"""Items of a container up to which each of them is looked at around each micro-batch."""
_LONG = 1000
"""Items from which on it is worth while to see whether all of them are plain."""
_HUGE = 1 << 63
_MOST_ITEMS = 20_000
_MOST_PLAIN = 1_000_000
"""Items that are numbers or text, which need no looking into."""
MOST_BYTES = 8 << 20
"""Of one variable: what is larger is looked at from outside, and does not travel."""

Tracked = Mapping[int, tuple[str, torch.Tensor]]
"""What travels anyway: place -> name and tensor."""
_NONE: Tracked = types.MappingProxyType({})


def look(value: Any) -> Any:
    """Something that is equal as long as a value has not visibly changed; takes no time."""
    if isinstance(value, torch.Tensor):
        return id(value), version(value)
    if isinstance(value, SCALARS) or not isinstance(value, _CONTAINERS):
        return value if isinstance(value, SCALARS) else (id(value), 0)
    if isinstance(value, np.ndarray):
        return id(value), value.tobytes() if value.size <= _FEW and value.dtype != object else value.size
    if len(value) > _FEW or isinstance(value, set):
        return id(value), len(value)
    items = value.values() if isinstance(value, dict) else value  # `state["mean"] = …` leaves it as long as it was
    return id(value), len(value), *((item if isinstance(item, SCALARS) else id(item)) for item in items)


def is_a_container(value: Any) -> bool:
    """True for lists, tables, arrays."""
    return isinstance(value, _CONTAINERS)


def is_an_object(value: Any) -> bool:
    """True for what has attributes that are values of their own."""
    return not isinstance(value, (*SCALARS, *_CONTAINERS, torch.Tensor, torch.nn.Module)) and not callable(value)


def is_like(value: Any, tracked: Tracked) -> bool:
    """True if it holds a matrix of the same form as one of the `tracked`: it will be a copy of weights."""
    forms = {tensor.shape for _, tensor in tracked.values() if tensor.dim() > 1}
    todo, seen = [value], 0
    while todo and seen < _LONG:
        one, seen = todo.pop(), seen + 1
        if isinstance(one, torch.Tensor) and one.shape in forms:
            return True
        if isinstance(one, dict | list | tuple | collections.deque):
            todo += itertools.islice(one.values() if isinstance(one, dict) else one, _FEW)
    return False


def has_parameters(value: Any, depth: int = 4) -> bool:
    """True for an optimizer's groups and state, or a list for clipping: copies in their place would not be trained."""
    if not isinstance(value, list | tuple | dict | set | collections.deque) or not depth:
        return isinstance(value, torch.nn.Parameter)
    parts = itertools.chain.from_iterable(value.items()) if isinstance(value, dict) else value
    return any(has_parameters(one, depth - 1) for one in itertools.islice(parts, _FEW) if not isinstance(one, SCALARS))


class State(dict[str, torch.Tensor]):
    """What a network holds that is not tracked."""


def place(tensor: torch.Tensor) -> int:
    """Where a tensor's numbers lie: the same for all that shares them."""
    try:
        return tensor.untyped_storage().data_ptr() or id(tensor)  # those that hold nothing share nothing
    except RuntimeError:  # a sparse one has several places
        return id(tensor)


def version(tensor: torch.Tensor) -> int:
    """How often a tensor was changed in place; 0 for one of `torch.inference_mode`, which does not count."""
    try:
        return tensor._version  # noqa: SLF001 - it has no public name
    except RuntimeError:
        return 0


def held(value: Any, tracked: Tracked) -> Any:
    """A value as it can go along; `UNKNOWN` if all of it is tracked.

    Args:
        value: of a variable.
        tracked: tensors that travel anyway.
    """
    if isinstance(value, torch.nn.Module):
        tensors = {**dict(value.named_parameters()), **dict(value.named_buffers())}
        return State({name: one for name, one in tensors.items() if place(one) not in tracked}) or UNKNOWN
    return UNKNOWN if isinstance(value, torch.Tensor) and place(value) in tracked else value


def mark(value: Any, tracked: Tracked = _NONE) -> object:
    """Something that is equal as long as a value holds the same; None for what is no plain value."""
    if type(value) in SCALARS:
        return type(value).__name__, repr(value)
    if isinstance(value, State):
        return tuple(_number(tensor) for tensor in value.values())
    if isinstance(value, torch.Tensor) and value.numel() * value.element_size() > MOST_BYTES:
        return _number(value), version(value)
    coded = encode(value, "", tracked)
    return None if coded is None else xxhash.xxh3_128_digest(msgpack_codec.pack(coded))


def _number(values: Any) -> str:
    """One of a tensor's numbers."""
    if (
        isinstance(values, torch.nn.UninitializedParameter | torch.nn.UninitializedBuffer)
        or values.layout != torch.strided
        or values.is_meta
        or not values.numel()
    ):
        return ""
    return repr(values.detach().reshape(-1)[values.numel() // 2].item())


def encode(value: Any, path: str, tracked: Tracked = _NONE) -> list[Any] | None:
    """A value and its tensors, those that are `tracked` by name; None for what does not travel."""
    value = _plain(value)
    if _is_long_and_plain(value):
        return [value, [], True]
    if not isinstance(value, (*SCALARS, *_CONTAINERS, np.generic, torch.Tensor)) or _items(value) > _MOST_ITEMS:
        return None
    tensors: list[Any] = []
    room = MOST_BYTES

    def take(tensor: torch.Tensor, where: str) -> int:
        nonlocal room
        name, there = tracked.get(place(tensor), ("", tensor))
        if name and there.shape == tensor.shape and there.data_ptr() == tensor.data_ptr():
            tensors.append([name])
            return len(tensors) - 1
        room -= tensor.numel() * tensor.element_size()
        if room < 0 or name:
            raise StateError(f"{where} is too large, or a part of what is tracked")
        raw = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        tensors.append([dtype_name(tensor.dtype), list(tensor.shape), str(tensor.device.type), raw])
        return len(tensors) - 1

    try:
        return [Encoder(take).encode(value, path), tensors, False]
    except Exception:  # noqa: BLE001 - whatever is odd about it, it is no plain value
        return None


def _is_long_and_plain(value: Any) -> bool:
    """True for the losses of all steps, or a weight for each sample: there is time for a million then."""
    if type(value) not in (list, dict) or not _LONG < len(value) <= _MOST_PLAIN:
        return False
    items = itertools.chain(value, value.values() if isinstance(value, dict) else ())
    return all(type(item) is float or type(item) is str or (type(item) is int and abs(item) < _HUGE) for item in items)


def _plain(value: Any) -> Any:
    """The script's own kinds of lists and tables as those that travel, a stage (`enum`) as its name; see `put`."""
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, list):
        return list(value)
    own = isinstance(value, dict) and type(value) not in (dict, collections.OrderedDict, collections.Counter)
    return dict(value) if own else value


def decoded(coded: list[Any], tracked: Tracked = _NONE) -> Any:
    """The value that `encode` was given, with fresh tensors, and those that are tracked here."""
    value, tensors, is_plain = coded
    if is_plain:
        return value
    here = dict(tracked.values())

    def fresh(number: int) -> torch.Tensor:
        if len(tensors[number]) == 1:
            return here[tensors[number][0]]
        dtype, shape, device, raw = tensors[number]
        flat = (
            torch.frombuffer(bytearray(raw), dtype=torch.uint8)
            if raw
            else torch.empty(0, dtype=torch.uint8, device="cpu")
        )
        return flat.view(dtype_named(dtype)).reshape(shape).to(_device(device))

    return decode(value, fresh)


def _device(kind: str) -> torch.device:
    """Where a tensor belongs that was on a device of this kind: a state may come to a machine without one."""
    here = torch.accelerator.current_accelerator() if kind != "cpu" and torch.accelerator.is_available() else None
    return here or torch.device("cpu")


def _items(value: Any) -> int:
    """How many things are in a container, and in those in it; counted only as far as it matters."""
    todo, count = [value], 0
    while todo and count <= _MOST_ITEMS:
        one = todo.pop()
        count += 1
        if isinstance(one, dict):
            count += len(one)
            todo += list(one.values())[:_MOST_ITEMS]
        elif isinstance(one, list | tuple | set | collections.deque):
            count += len(one)
            todo += [item for item in list(one)[:_MOST_ITEMS] if not isinstance(item, SCALARS)]
    return count


def refill(container: Any, items: Any) -> None:
    """Give a list, table or set other items; a table one by one, since transformers' outputs forbid `update`."""
    container.clear()
    if isinstance(container, dict):
        for key, item in items.items():
            container[key] = item
    else:
        container.update(items) if isinstance(container, set) else container.extend(items)


def put(one: Variable, value: Any) -> None:
    """In place where that is possible: others may hold the same tensor or list."""
    here = one.get()
    if isinstance(here, torch.nn.Module):
        if isinstance(value, dict):
            here.load_state_dict(value, strict=False)
    elif isinstance(here, torch.Tensor) and isinstance(value, torch.Tensor):
        same = here.shape == value.shape and here.dtype == value.dtype
        if same and not here.requires_grad and not here.is_inference():
            here.copy_(value)
        else:
            one.set(value.to(here.device))
    elif isinstance(here, enum.Enum) and isinstance(value, str):
        one.set(type(here)[value])
    elif isinstance(here, list) and isinstance(value, list):
        here[:] = value
    elif (isinstance(here, dict) and isinstance(value, dict)) or (isinstance(here, set) and isinstance(value, set)):
        refill(here, value)
    elif here is UNKNOWN or isinstance(here, (*SCALARS, *_CONTAINERS, np.generic, torch.Tensor)):
        one.set(value)
