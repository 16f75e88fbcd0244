"""Serializes state dicts without pickle, using a fixed table of supported types.

`Encoder.encode(value, path)` converts a nested value into a structure that msgpack can pack. Each
tensor or NumPy array is passed to the `store_tensor` callback and replaced by an index. `decode`
reverses the conversion. A container is encoded as a list that starts with a type tag, and values
that msgpack supports natively are left unchanged:

    {"lr": 0.1, 3: (t, None)}   ->   ["d", "lr", 0.1, 3, ["t", ["T", 0], None]]

Types must match exactly (`type(x) is int`), because a subclass would be restored as its base class.
The exceptions are tensors, NumPy scalars, enum members and paths.

The caller stores the data of the tensors, and can use `check_tensor` for that.
"""

from __future__ import annotations

import collections
import datetime
import enum
import functools
import math
import operator
import pathlib
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from reknit._compat import torch_internals
from reknit._utils import msgpack_codec
from reknit._utils.errors import RESTART_MODE_HINT, ReknitError, StateError, WireError
from reknit.checkpoint.tensor_layout import ITEM_BYTES

_LoadTensor = Callable[[int], torch.Tensor]


class _Tag:
    """The stored type tags, each with the payload that follows it.

    They are plain strings instead of enum members, so that an encoding has only msgpack's types.
    """

    BIG_INT = "i"  # The decimal digits.
    SURROGATE_STR = "u"  # The UTF-8 bytes, including lone surrogates.
    COMPLEX = "x"  # The real and the imaginary part.
    BYTEARRAY = "b"  # The bytes.
    TENSOR = "T"  # The index of the stored tensor.
    NUMPY_ARRAY = "N"  # The dtype, the shape, and the index of the tensor with its bytes.
    NUMPY_SCALAR = "n"  # The dtype and the bytes.
    DTYPE = "dtype"  # The name.
    DEVICE = "device"  # The name.
    SIZE = "size"  # The dimensions.
    DATETIME = "datetime"  # The ISO string and `fold`.
    DATE = "date"  # The ISO string.
    TIMEDELTA = "timedelta"  # Days, seconds and microseconds.
    PATH = "path"  # The string.
    ENUM = "enum"  # The names of the module, the class and the member.
    LIST = "l"  # The items.
    TUPLE = "t"  # The items.
    SET = "s"  # The sorted items.
    FROZENSET = "f"  # The sorted items.
    DEQUE = "q"  # `maxlen`, then the items.
    DICT = "d"  # Alternating keys and values.
    ORDERED_DICT = "o"  # torch's state dict metadata, then as for `DICT`.
    COUNTER = "c"  # As for `DICT`.
    DEFAULTDICT = "dd"  # The name of the factory, then as for `DICT`.


# Each level uses five Python frames, and the caller's frames also count toward the recursion limit.
_MAX_DEPTH = 60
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
_MIN_INT = -(2**63)
_MAX_INT = 2**64 - 1
# The NumPy dtype kinds of Python objects and of structured data.
_UNSUPPORTED_KINDS = "OV"
_NATIVE_TYPES = (type(None), bool, float, bytes)
_SEQUENCE_TAGS: dict[type, str] = {list: _Tag.LIST, tuple: _Tag.TUPLE}
_SET_TAGS: dict[type, str] = {set: _Tag.SET, frozenset: _Tag.FROZENSET}
_PLAIN_TENSOR_TYPES = (torch.Tensor, torch.nn.Parameter, torch.nn.Buffer)
_HINT = (
    "state_dict() may contain only tensors, NumPy arrays, None, bool, int, float, str, bytes, "
    "dates and Enum members, nested in dicts, lists, tuples and sets"
)


@functools.cache
def dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a torch dtype without the `torch.` prefix."""
    return str(dtype).removeprefix("torch.")


def parse_dtype(name: str) -> torch.dtype:
    """Return the torch dtype with the given name.

    Raise `StateError` if the dtype is not supported.
    """
    dtype = getattr(torch, name, None) if name in ITEM_BYTES else None
    if not isinstance(dtype, torch.dtype):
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
                f"{path} is a {_type_name(tensor)}, but only plain tensors can be serialized",
                hint=_HINT,
            )
    if tensor.is_meta:
        raise StateError(
            f"{path} is on the meta device and has no data",
            hint="materialize the module before training starts",
        )
    if tensor.is_nested:
        raise StateError(f"{path} is a nested tensor, which cannot be serialized", hint=_HINT)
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


class Encoder:
    """Converts the values of a state dict to structures that msgpack can serialize.

    Each tensor is passed to `store_tensor(tensor, path)`, which stores it and returns the index
    that replaces it.
    """

    def __init__(self, store_tensor: Callable[[torch.Tensor, str], int]) -> None:
        self._store_tensor = store_tensor
        self._enclosing_ids: set[int] = set()  # The IDs of the containers that are being encoded.

    def encode(self, value: Any, path: str) -> Any:  # noqa: PLR0911 - one return per type
        """Convert a state dict value to a structure that msgpack can serialize.

        Raises `StateError` if the value contains an unsupported type.
        """
        kind = type(value)
        if kind in _NATIVE_TYPES:
            return value
        if kind is int:
            return value if _MIN_INT <= value <= _MAX_INT else [_Tag.BIG_INT, str(value)]
        if kind is str:
            return (
                value
                if _is_utf8(value)
                else [_Tag.SURROGATE_STR, value.encode("utf-8", "surrogatepass")]
            )
        if isinstance(value, torch.Tensor):
            return [_Tag.TENSOR, self._store_tensor(value, path)]
        if isinstance(value, np.ndarray):
            return self._array(value, path)
        if isinstance(value, np.generic) and value.dtype.kind not in _UNSUPPORTED_KINDS:
            return [_Tag.NUMPY_SCALAR, value.dtype.str, value.tobytes()]
        plain = _encode_atom(value)
        return plain if plain is not None else self._encode_container(value, path)

    def _array(self, value: np.ndarray[Any, Any], path: str) -> Any:
        if type(value) is not np.ndarray or value.dtype.kind in _UNSUPPORTED_KINDS:
            raise StateError(
                f"{path} is a {_type_name(value)} of dtype {value.dtype}, which cannot be "
                "serialized",
                hint=_HINT,
            )
        if not value.flags.c_contiguous or not value.flags.writeable:
            value = value.copy(order="C")
        raw = value.reshape(-1).view(np.uint8) if value.nbytes else np.empty(0, np.uint8)
        return [
            _Tag.NUMPY_ARRAY,
            value.dtype.str,
            list(value.shape),
            self._store_tensor(torch.from_numpy(raw), path),
        ]

    def _encode_container(self, value: Any, path: str) -> Any:
        """Encode a container, and reject cycles and excessive nesting."""
        if id(value) in self._enclosing_ids:
            raise StateError(f"{path} contains itself", hint=_HINT)
        if len(self._enclosing_ids) >= _MAX_DEPTH:
            raise StateError(f"{path} is nested more than {_MAX_DEPTH} levels deep")
        self._enclosing_ids.add(id(value))
        try:
            return self._encode_contents(value, path)
        finally:
            self._enclosing_ids.discard(id(value))

    def _encode_contents(self, value: Any, path: str) -> Any:  # noqa: PLR0911 - one return per type
        kind = type(value)
        if kind is dict:
            return [_Tag.DICT, *self._pairs(value, path)]
        if kind in _SEQUENCE_TAGS:
            return [_SEQUENCE_TAGS[kind], *self._items(value, path)]
        if kind in _SET_TAGS:
            # Sort, because set order differs between processes and all workers must produce the
            # same encoding.
            return [_SET_TAGS[kind], *sorted(self._items(value, path), key=msgpack_codec.pack)]
        if kind is collections.OrderedDict:
            metadata = torch_internals.state_dict_metadata(value)
            return [
                _Tag.ORDERED_DICT,
                self.encode(metadata, f"{path}._metadata"),
                *self._pairs(value, path),
            ]
        if kind is collections.Counter:
            return [_Tag.COUNTER, *self._pairs(value, path)]
        if kind is collections.deque:
            return [_Tag.DEQUE, value.maxlen, *self._items(value, path)]
        if kind is collections.defaultdict:
            for name, factory in _DEFAULTDICT_FACTORIES.items():
                if value.default_factory is factory:
                    return [_Tag.DEFAULTDICT, name, *self._pairs(value, path)]
            raise StateError(
                f"{path} is a defaultdict of {value.default_factory!r}, which cannot be serialized",
                hint=_HINT,
            )
        raise StateError(f"{path} is a {_type_name(value)}, which cannot be serialized", hint=_HINT)

    def _items(self, values: Iterable[Any], path: str) -> list[Any]:
        return [self.encode(value, f"{path}.{i}") for i, value in enumerate(values)]

    def _pairs(self, value: dict[Any, Any], path: str) -> list[Any]:
        encoded: list[Any] = []
        for key, item in value.items():
            if isinstance(key, torch.Tensor):
                raise StateError(
                    f"{path} has a tensor as a key, which cannot be serialized", hint=_HINT
                )
            encoded += (self.encode(key, f"{path} (key)"), self.encode(item, f"{path}.{key}"))
        return encoded


def decode(encoded: Any, load_tensor: _LoadTensor) -> Any:
    """Restore a value that `Encoder.encode` produced. `load_tensor` receives each tensor index.

    Raises `WireError` if the encoding is malformed.
    """
    if not isinstance(encoded, list):
        return encoded
    try:
        return _DECODERS[encoded[0]](encoded[1:], load_tensor)
    except (ReknitError, torch.OutOfMemoryError, torch.AcceleratorError):
        raise
    except Exception as error:  # Malformed input can make any of the constructors raise.
        raise WireError(f"malformed serialized state ({type(error).__name__}: {error})") from error


def leaves(encoded: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and encoding of each nested value that is not a dict or a sequence."""
    match encoded:
        case [_Tag.DICT | _Tag.COUNTER, *pairs] | [_Tag.ORDERED_DICT | _Tag.DEFAULTDICT, _, *pairs]:
            for key, value in zip(pairs[::2], pairs[1::2], strict=True):
                yield from leaves(value, f"{path}.{key}")
        case [_Tag.LIST | _Tag.TUPLE, *items] | [_Tag.DEQUE, _, *items]:
            for index, value in enumerate(items):
                yield from leaves(value, f"{path}.{index}")
        case _:
            yield path, encoded


def tensor_index(leaf: Any) -> int | None:
    """Return the index of the tensor or array that an encoded value refers to, if any."""
    is_tensor = isinstance(leaf, list) and leaf[0] in (_Tag.TENSOR, _Tag.NUMPY_ARRAY)
    return leaf[-1] if is_tensor else None


def _decode_array(payload: list[Any], load_tensor: _LoadTensor) -> np.ndarray[Any, Any]:
    name, shape, number = payload
    dtype = np.dtype(name)
    if dtype.kind in _UNSUPPORTED_KINDS:
        raise WireError(f"arrays of dtype {name} cannot be deserialized")
    raw = load_tensor(number).numpy()
    if math.prod(map(operator.index, shape)) * dtype.itemsize != raw.nbytes or not dtype.itemsize:
        raise WireError(
            f"an array of dtype {name} and shape {shape} does not match the stored size of "
            f"{raw.nbytes} bytes"
        )
    array: np.ndarray[Any, Any] = np.empty(shape, dtype)
    if array.nbytes:
        array.reshape(-1).view(np.uint8)[...] = raw
    return array


def _decode_dtype(name: str) -> torch.dtype:
    """Restore a dtype value. Unlike in `parse_dtype`, its tensors need not be serializable."""
    dtype = vars(torch).get(name)  # getattr could trigger an import.
    if not isinstance(dtype, torch.dtype):
        raise StateError(f"dtype {name!r} is not supported with torch {torch.__version__}")
    return dtype


def _decode_scalar(payload: list[Any], _: _LoadTensor) -> Any:
    dtype = np.dtype(payload[0])
    if dtype.kind in _UNSUPPORTED_KINDS:
        raise WireError(f"scalars of dtype {dtype} cannot be deserialized")
    if dtype.itemsize == 0:
        return dtype.type()
    return np.frombuffer(payload[1], dtype=dtype, count=1)[0]


def _decode_pairs(payload: list[Any], load_tensor: _LoadTensor) -> list[tuple[Any, Any]]:
    if len(payload) % 2:
        raise WireError("a dict in the serialized state has a key without a value")
    return [
        (decode(payload[i], load_tensor), decode(payload[i + 1], load_tensor))
        for i in range(0, len(payload), 2)
    ]


def _decode_ordered(payload: list[Any], load_tensor: _LoadTensor) -> Any:
    ordered: Any = collections.OrderedDict(_decode_pairs(payload[1:], load_tensor))
    if payload[0] is not None:
        torch_internals.set_state_dict_metadata(ordered, decode(payload[0], load_tensor))
    return ordered


class _SimpleCodec(NamedTuple):
    """Converts any value of a type to a payload of msgpack's native values, and back."""

    tag: str
    to_payload: Callable[[Any], Iterable[Any]]
    from_payload: Callable[[list[Any]], Any]

    def decode(self, payload: list[Any], _: _LoadTensor) -> Any:
        return self.from_payload(payload)


# A new type without nested state needs only a tag and an entry here.
_SIMPLE_CODECS: dict[type, _SimpleCodec] = {
    complex: _SimpleCodec(
        _Tag.COMPLEX,
        lambda value: [value.real, value.imag],
        lambda payload: complex(payload[0], payload[1]),
    ),
    bytearray: _SimpleCodec(
        _Tag.BYTEARRAY,
        lambda value: [bytes(value)],
        lambda payload: bytearray(memoryview(payload[0])),
    ),
    torch.dtype: _SimpleCodec(
        _Tag.DTYPE, lambda value: [dtype_name(value)], lambda payload: _decode_dtype(payload[0])
    ),
    torch.device: _SimpleCodec(
        _Tag.DEVICE, lambda value: [str(value)], lambda payload: torch.device(payload[0])
    ),
    torch.Size: _SimpleCodec(_Tag.SIZE, list, torch.Size),
    datetime.date: _SimpleCodec(
        _Tag.DATE,
        lambda value: [value.isoformat()],
        lambda payload: datetime.date.fromisoformat(payload[0]),
    ),
    datetime.timedelta: _SimpleCodec(
        _Tag.TIMEDELTA,
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda payload: datetime.timedelta(*payload),
    ),
}
_DECODERS: dict[str, Callable[[list[Any], _LoadTensor], Any]] = {
    **{codec.tag: codec.decode for codec in _SIMPLE_CODECS.values()},
    _Tag.BIG_INT: lambda payload, _: int(payload[0]),
    _Tag.SURROGATE_STR: lambda payload, _: payload[0].decode("utf-8", "surrogatepass"),
    _Tag.TENSOR: lambda payload, load_tensor: load_tensor(payload[0]),
    _Tag.NUMPY_ARRAY: _decode_array,
    _Tag.NUMPY_SCALAR: _decode_scalar,
    _Tag.DATETIME: lambda payload, _: datetime.datetime.fromisoformat(payload[0]).replace(
        fold=payload[1]
    ),
    _Tag.PATH: lambda payload, _: pathlib.Path(*payload),
    _Tag.ENUM: lambda payload, _: _decode_member(*payload),
    _Tag.LIST: lambda payload, load_tensor: [decode(item, load_tensor) for item in payload],
    _Tag.TUPLE: lambda payload, load_tensor: tuple(decode(item, load_tensor) for item in payload),
    _Tag.SET: lambda payload, load_tensor: {decode(item, load_tensor) for item in payload},
    _Tag.FROZENSET: lambda payload, load_tensor: frozenset(
        decode(item, load_tensor) for item in payload
    ),
    _Tag.DEQUE: lambda payload, load_tensor: collections.deque(
        (decode(item, load_tensor) for item in payload[1:]), maxlen=payload[0]
    ),
    _Tag.DICT: lambda payload, load_tensor: dict(_decode_pairs(payload, load_tensor)),
    _Tag.ORDERED_DICT: _decode_ordered,
    _Tag.COUNTER: lambda payload, load_tensor: collections.Counter(
        dict(_decode_pairs(payload, load_tensor))
    ),
    _Tag.DEFAULTDICT: lambda payload, load_tensor: collections.defaultdict(
        _DEFAULTDICT_FACTORIES[payload[0]], _decode_pairs(payload[1:], load_tensor)
    ),
}


def _encode_atom(value: Any) -> list[Any] | None:
    """Encode a value that has no nested state, or return None if its type is not supported."""
    kind = type(value)
    if codec := _SIMPLE_CODECS.get(kind):
        return [codec.tag, *codec.to_payload(value)]
    if isinstance(value, enum.Enum):
        return _encode_member(value)
    if isinstance(value, pathlib.Path) and _is_utf8(str(value)):
        return [_Tag.PATH, str(value)]
    if kind is datetime.datetime and type(value.tzinfo) in (type(None), datetime.timezone):
        return [_Tag.DATETIME, value.isoformat(), value.fold]
    return None


def _encode_member(value: enum.Enum) -> list[Any] | None:
    """Encode an enum member, or return None if it cannot be looked up by name."""
    kind = type(value)
    if _find_enum_class(kind.__module__, kind.__qualname__) is not kind:
        return None  # For example, the class is local to a function.
    if value.name not in kind.__members__:
        return None
    return [_Tag.ENUM, kind.__module__, kind.__qualname__, value.name]


def _find_enum_class(module: str, name: str) -> Any:
    scope: Any = sys.modules.get(module)  # Never import, so that loading a state cannot run code.
    for part in name.split("."):
        # getattr on a lazy module could trigger an import.
        scope = getattr(scope, "__dict__", {}).get(part)
    return scope


def _decode_member(module: str, kind: str, name: str) -> Any:
    enum_class = _find_enum_class(module, kind)
    if not isinstance(enum_class, enum.EnumType) or name not in enum_class.__members__:
        raise StateError(
            f"the state contains the enum member {module}.{kind}.{name}, which is not defined in "
            "this process",
            hint="import the module that defines the enum before loading the state",
        )
    return enum_class[name]


def _is_utf8(text: str) -> bool:
    if text.isascii():
        return True
    try:
        text.encode()
    except UnicodeEncodeError:  # Lone surrogates, as in file names that are not valid UTF-8.
        return False
    return True


def _type_name(value: object) -> str:
    kind = type(value)
    if kind.__module__ == "builtins":
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"
