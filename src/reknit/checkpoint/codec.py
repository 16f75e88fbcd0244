"""Serializes state dicts without pickle, using a fixed set of supported types.

Values that msgpack supports natively are left unchanged. Any other becomes a list that starts with
a type tag; `_decode` shows each form. The caller stores the data of tensors and NumPy arrays:

    {"lr": 0.1, 3: (t, None)}   ->   ["d", "lr", 0.1, 3, ["t", ["T", 0], None]]

Types must match exactly (`type(x) is int`), because a subclass would be restored as its base class.
The exceptions are tensors, NumPy scalars, enum members and paths.
"""

from __future__ import annotations

import enum
import functools
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import date, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import numpy as np
import torch

from reknit._compat import torch_internals
from reknit._utils import msgpack_codec
from reknit._utils.errors import (
    RESTART_MODE_HINT,
    ReknitError,
    StateError,
    WireError,
    describe_error,
)
from reknit._utils.non_utf8_text import SURROGATE

from .description import ITEM_BYTES

# Each level uses several frames, and the caller's frames also count toward the recursion limit.
_MAX_DEPTH = 60
_MIN_INT = -(2**63)
_MAX_INT = 2**64 - 1
# The NumPy dtype kinds of Python objects and of structured data.
_UNSUPPORTED_KINDS = "OV"
_NATIVE_TYPES = (type(None), bool, float, bytes)
_PLAIN_TENSOR_TYPES = (torch.Tensor, torch.nn.Parameter, torch.nn.Buffer)
_COLLECTIONS: dict[str, Any] = {"l": list, "t": tuple, "s": set, "f": frozenset, "size": torch.Size}
_COLLECTION_TAGS = {kind: tag for tag, kind in _COLLECTIONS.items()}
_DEFAULTDICT_FACTORIES: dict[str, Any] = {
    "None": None,
    "int": int,
    "float": float,
    "bool": bool,
    "str": str,
    "list": list,
    "tuple": tuple,
    "dict": dict,
    "set": set,
}
_HINT = (
    "state_dict() may contain only tensors, NumPy arrays, None, bool, int, float, str, bytes, "
    "dates and Enum members, nested in dicts, lists, tuples and sets"
)


@functools.cache
def dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a torch dtype without the `torch.` prefix."""
    return str(dtype).removeprefix("torch.")


def parse_dtype(name: str, *, has_data: bool = True) -> torch.dtype:
    """Return the torch dtype of that name. If it `has_data`, its tensors must be serializable."""
    dtype = vars(torch).get(name)  # getattr could trigger an import.
    if not isinstance(dtype, torch.dtype) or (has_data and name not in ITEM_BYTES):
        raise StateError(f"dtype {name!r} is not supported with torch {torch.__version__}")
    return dtype


def check_tensor(tensor: torch.Tensor, path: str) -> None:
    """Raise `StateError` if a tensor cannot be serialized as raw bytes."""
    # Fast path, because torch's isinstance checks for parameters are slow.
    if type(tensor) not in _PLAIN_TENSOR_TYPES:
        if isinstance(tensor, (torch.nn.UninitializedParameter, torch.nn.UninitializedBuffer)):
            raise StateError(
                f"{path} is an uninitialized parameter or buffer of a lazy module",
                hint="run one forward pass of the lazy module before training starts",
            )
        if not _behaves_like_plain_tensor(tensor):
            raise StateError(
                f"{path} is a {_type_name(type(tensor))}, but only plain tensors can be serialized",
                hint=_HINT,
            )
    if tensor.is_meta:
        raise StateError(
            f"{path} is on the meta device and has no data",
            hint="materialize the module before training starts",
        )
    if tensor.is_nested:
        raise _unserializable(f"{path} is a nested tensor")
    is_dense = tensor.layout == torch.strided and not tensor.is_quantized
    if not is_dense or dtype_name(tensor.dtype) not in ITEM_BYTES:
        raise StateError(
            f"{path} is {tensor.dtype} with layout {tensor.layout}, which cannot be serialized",
            hint=RESTART_MODE_HINT,
        )


def has_plain_data(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a dense array of elements, as `check_tensor` requires."""
    try:
        check_tensor(tensor, "")
    except StateError:
        return False
    return True


def _behaves_like_plain_tensor(tensor: torch.Tensor) -> bool:
    """Return whether the elements of a tensor subclass are its entire state, unlike a DTensor's."""
    if type(tensor) is type(torch.empty(0, device=tensor.device)):
        return True  # All tensors on this device have this type.
    return not torch_internals.has_custom_storage(tensor)


def _is_wrapper(kind: Any) -> bool:
    """Return whether a class wraps other tensors, and may be created from untrusted data.

    Its library declares the latter for `torch.load(weights_only=True)`, and has thus been imported.
    """
    return (
        hasattr(kind, "__tensor_unflatten__")
        and not kind.__module__.startswith("torch.")  # The caller stores a DTensor as a shard.
        and kind in torch.serialization.get_safe_globals()
    )


class Encoder:
    """Encodes values. `store_tensor(tensor, path)` returns the index that replaces a tensor.

    With `flatten`, it receives the inner tensors of a wrapper subclass, such as the codes and the
    scales of a quantized moment, instead of the wrapper.
    """

    def __init__(
        self, store_tensor: Callable[[torch.Tensor, str], int], *, flatten: bool = False
    ) -> None:
        self._store_tensor = store_tensor
        self._flatten = flatten
        self._enclosing_ids: set[int] = set()  # The IDs of the containers that are being encoded.

    def encode(self, value: Any, path: str) -> Any:
        """Convert a value to a structure that msgpack can serialize, or raise `StateError`."""
        kind = type(value)
        if kind in _NATIVE_TYPES:
            return value
        if kind is int:
            return value if _MIN_INT <= value <= _MAX_INT else ["i", str(value)]
        if kind is str:
            # msgpack's strings would not restore every surrogate exactly.
            is_utf8 = value.isascii() or not SURROGATE.search(value)
            return value if is_utf8 else ["u", value.encode("utf-8", "surrogatepass")]
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path)
        if isinstance(value, np.ndarray):
            return self._array(value, path)

        if id(value) in self._enclosing_ids:
            raise StateError(f"{path} contains itself", hint=_HINT)
        if len(self._enclosing_ids) >= _MAX_DEPTH:
            raise StateError(f"{path} is nested more than {_MAX_DEPTH} levels deep")
        self._enclosing_ids.add(id(value))
        try:
            return self._container(value, path) or _encode_atom(value, path)
        finally:
            self._enclosing_ids.discard(id(value))

    def _tensor(self, value: Any, path: str) -> list[Any]:
        kind = type(value)
        # The inner tensors are restored as contiguous ones, which other strides would contradict.
        if not (self._flatten and _is_wrapper(kind) and value.is_contiguous()):
            return ["T", self._store_tensor(value, path)]
        names, context = value.__tensor_flatten__()
        inner = {name: getattr(value, name) for name in names}
        arguments = inner, context, value.shape, value.stride()
        return ["w", _type_name(kind), self.encode(arguments, path)]

    def _array(self, value: np.ndarray[Any, Any], path: str) -> list[Any]:
        if type(value) is not np.ndarray or value.dtype.kind in _UNSUPPORTED_KINDS:
            raise _unserializable(f"{path} is a {_type_name(type(value))} of dtype {value.dtype}")
        if not value.flags.c_contiguous or not value.flags.writeable:
            value = value.copy(order="C")
        raw = value.reshape(-1).view(np.uint8) if value.nbytes else np.empty(0, np.uint8)
        index = self._store_tensor(torch.from_numpy(raw), path)
        return ["N", value.dtype.str, list(value.shape), index]

    def _container(self, value: Any, path: str) -> list[Any] | None:
        kind = type(value)
        if kind in _COLLECTION_TAGS or kind is deque:
            items = [self.encode(item, f"{path}.{index}") for index, item in enumerate(value)]
            if kind in (set, frozenset):
                # Set order differs between processes, but all must produce the same encoding.
                items.sort(key=msgpack_codec.pack)
            if kind is deque:
                return ["q", value.maxlen, *items]
            return [_COLLECTION_TAGS[kind], *items]

        encoded = self._mapping_header(value, path)
        if encoded:
            for key, item in value.items():
                if isinstance(key, torch.Tensor):
                    raise _unserializable(f"{path} has a tensor as a key")
                encoded += (self.encode(key, f"{path} (key)"), self.encode(item, f"{path}.{key}"))
        return encoded

    def _mapping_header(self, value: Any, path: str) -> list[Any] | None:
        kind = type(value)
        if kind is dict:
            return ["d"]
        if kind is Counter:
            return ["c"]
        if kind is OrderedDict:
            metadata = torch_internals.state_dict_metadata(value)
            return ["o", self.encode(metadata, f"{path}._metadata")]
        if kind is defaultdict:
            for name, factory in _DEFAULTDICT_FACTORIES.items():
                if value.default_factory is factory:
                    return ["dd", name]
            raise _unserializable(f"{path} is a defaultdict of {value.default_factory!r}")
        return None


def _encode_atom(value: Any, path: str) -> list[Any]:  # noqa: PLR0911 - one return per type
    kind = type(value)
    if isinstance(value, np.generic) and value.dtype.kind not in _UNSUPPORTED_KINDS:
        return ["n", value.dtype.str, value.tobytes()]
    if kind is complex:
        return ["x", value.real, value.imag]
    if kind is bytearray:
        return ["b", bytes(value)]
    if kind is torch.dtype:
        return ["dtype", dtype_name(value)]
    if kind is torch.device:
        return ["device", str(value)]
    if kind is date:
        return ["date", value.isoformat()]
    if kind is datetime and type(value.tzinfo) in (type(None), timezone):
        return ["datetime", value.isoformat(), value.fold]
    if kind is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if isinstance(value, Path) and not SURROGATE.search(str(value)):
        return ["path", str(value)]
    if isinstance(value, enum.Enum):
        names = (kind.__module__, kind.__qualname__, value.name)
        if _find_member(*names) is value:  # It is not if the class is local to a function.
            return ["enum", *names]
    raise _unserializable(f"{path} is a {_type_name(kind)}")


def decode(encoded: Any, load_tensor: Callable[[int], torch.Tensor]) -> Any:
    """Reverse `Encoder.encode`, or raise `WireError`. `load_tensor` receives each tensor index."""
    if not isinstance(encoded, list):
        return encoded
    try:
        return _decode(encoded, load_tensor)
    except (ReknitError, torch.OutOfMemoryError, torch.AcceleratorError):
        raise
    except Exception as error:  # Malformed input can make any of the constructors raise.
        raise WireError(f"malformed serialized state ({describe_error(error)})") from error


def _decode(  # noqa: C901, PLR0911, PLR0912 - one case per type
    encoded: list[Any], load_tensor: Callable[[int], torch.Tensor]
) -> Any:
    def values(items: list[Any]) -> list[Any]:
        return [decode(item, load_tensor) for item in items]

    match encoded:
        case ["T", index]:
            return load_tensor(index)
        case ["w", name, arguments]:
            return _find_wrapper(name).__tensor_unflatten__(*decode(arguments, load_tensor))
        case ["d", *items]:
            return dict(_pairs(values(items)))
        case ["c", *items]:
            return Counter(dict(_pairs(values(items))))
        case ["dd", factory, *items]:
            return defaultdict(_DEFAULTDICT_FACTORIES[factory], _pairs(values(items)))
        case ["o", metadata, *items]:
            ordered = OrderedDict(_pairs(values(items)))
            if metadata is not None:
                torch_internals.set_state_dict_metadata(ordered, decode(metadata, load_tensor))
            return ordered
        case ["q", maxlen, *items]:
            return deque(values(items), maxlen)
        case ["N", dtype, shape, index]:
            return (
                np.frombuffer(load_tensor(index).numpy(), _numpy_dtype(dtype)).reshape(shape).copy()
            )
        case ["n", name, data]:
            dtype = _numpy_dtype(name)
            return np.frombuffer(data, dtype, count=1)[0] if dtype.itemsize else dtype.type()
        case ["i", digits]:
            return int(digits)
        case ["u", data]:
            return data.decode("utf-8", "surrogatepass")
        case ["x", real, imaginary]:
            return complex(real, imaginary)
        case ["b", data]:
            return bytearray(memoryview(data))
        case ["dtype", name]:
            return parse_dtype(name, has_data=False)
        case ["device", name]:
            return torch.device(name)
        case ["date", text]:
            return date.fromisoformat(text)
        case ["datetime", text, fold]:
            return datetime.fromisoformat(text).replace(fold=fold)
        case ["timedelta", *fields]:
            return timedelta(*fields)
        case ["path", text]:
            return Path(text)
        case ["enum", *names]:
            if (member := _find_member(*names)) is None:
                raise StateError(
                    f"the state contains the enum member {'.'.join(names)}, which is not defined "
                    "in this process",
                    hint="import the module that defines the enum before loading the state",
                )
            return member
    tag, *items = encoded
    return _COLLECTIONS[tag](values(items))


def leaves(encoded: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and encoding of each nested value that is not a dict, sequence or wrapper."""
    match encoded:
        case ["d" | "c", *items] | ["o" | "dd", _, *items]:
            for key, value in _pairs(items):
                yield from leaves(value, f"{path}.{key}")
        case ["l" | "t", *items] | ["q", _, *items]:
            for index, value in enumerate(items):
                yield from leaves(value, f"{path}.{index}")
        case ["w", _, arguments]:
            yield from leaves(arguments, path)
        case _:
            yield path, encoded


def tensor_index(leaf: Any) -> int | None:
    """Return the index of the tensor or array that an encoded value refers to, if any."""
    return leaf[-1] if isinstance(leaf, list) and leaf and leaf[0] in ("T", "N") else None


def tensor_indices(values: list[Any]) -> Iterator[int]:
    """Yield the indices of all tensors and arrays in some encoded values, even within sets."""
    for value in values:
        if (index := tensor_index(value)) is not None:
            yield index
        elif isinstance(value, list):
            yield from tensor_indices(value)


def _pairs(items: list[Any]) -> Iterable[tuple[Any, Any]]:
    return zip(items[::2], items[1::2], strict=True)


def _numpy_dtype(name: str) -> np.dtype[Any]:
    dtype = np.dtype(name)
    if dtype.kind in _UNSUPPORTED_KINDS:
        raise WireError(f"values of dtype {name} cannot be deserialized")
    return dtype


def _find_member(module: str, qualified_class: str, name: str) -> Any:
    scope: Any = sys.modules.get(module)  # Never import, so that loading a state cannot run code.
    for part in qualified_class.split("."):
        # getattr on a lazy module could trigger an import.
        scope = getattr(scope, "__dict__", {}).get(part)
    return scope.__members__.get(name) if isinstance(scope, enum.EnumType) else None


def _find_wrapper(name: str) -> Any:
    for kind in torch.serialization.get_safe_globals():
        if _is_wrapper(kind) and _type_name(kind) == name:
            return kind
    raise StateError(
        f"the state contains a tensor of type {name}, which is not registered in this process",
        hint="use the same optimizer as the run that saved the state, or import its library before "
        "loading the state",
    )


def _type_name(kind: Any) -> str:
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


def _unserializable(problem: str) -> StateError:
    return StateError(f"{problem}, which cannot be serialized", hint=_HINT)
