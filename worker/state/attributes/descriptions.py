"""Converts the values of attributes to descriptions that the checkpoint codec accepts, and back.

A number, a string or another immutable value of the codec describes itself. Any other description
is a tuple that starts with its kind::

    ("container", in_place, class, option, keys, members)    Also for an object's attributes.
    ("packed", in_place, bytes)                              A long list or dictionary.
    ("tensor", in_place, is_on_host, tensor)
    ("array", in_place, array)
    ("generator", state)
    ("function", name)
    ("method", owner, name)
    ("partial", function, arguments, keywords)
    ("module", class, original, attributes, tensors, children)
    ("reference", name)                                      An object that each process has.
    ("id", name)                                             The `id` of one, as a key.
    ("opaque", kind)                                         See `opaque_kind`.
    ("absent",)

A value is restored *in place* only if the saved one was still the script's initial object. A hook
may refer to that object, whereas a replaced one may be shared, for example with a pool of rows.
"""

from __future__ import annotations

import collections
import contextlib
import datetime
import enum
import functools
import itertools
import pathlib
import random
import types
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import msgspec
import numpy as np
import torch
from torch import nn

from reknit._compat.torch_internals import own_buffers, own_modules, own_parameters
from reknit._utils import msgpack_codec
from reknit._utils.assignment import assigned
from reknit.checkpoint.codec import Encoder, decode, dtype_name, has_plain_data, parse_dtype
from reknit.worker.device.copies import Downloads, raw
from reknit.worker.device.inventory import HOST, available_accelerator
from reknit.worker.process.fields import fields
from reknit.worker.state.items.capture import serialization_problem
from reknit.worker.state.items.items import RNG_CLASSES, accessors
from reknit.worker.state.items.modules import has_same_form, is_writable

from . import modules
from .functions import find_function, look_up, name_function
from .owners import has_attributes, is_helper, is_record_class, is_transform

Place = tuple[str, str]
Address = tuple[Any, ...]
Description = Any

ABSENT: Any = ("absent",)
"""Stands for a missing attribute or key, both as a value and as its description."""

SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_ATOMS = (np.generic, complex, torch.dtype, torch.device, pathlib.Path, enum.Enum, torch.Size)
_TIMES = (datetime.date, datetime.timedelta)
_CONTAINERS: tuple[Any, ...] = (
    collections.OrderedDict,
    collections.defaultdict,
    collections.Counter,
    dict,
    list,
    tuple,
    collections.deque,
    set,
    frozenset,
)
_FACTORIES = {kind.__name__: kind for kind in (int, float, list, dict, set, collections.Counter)}
_MAX_DEPTH = 12
_MIN_PACKED_LENGTH = 256  # The codec takes about a microsecond for each member.
# A larger tensor with a graph is an activation that the forward pass has left behind.
_MAX_ATTACHED_BYTES = 2**16
_INSPECTED_MEMBERS = 64
# A new module may have this many parameters more than the initial ones together. A larger one is
# no copy of the model, but a model that the script can load again.
_MAX_EXTRA_PARAMETERS = 2**24


class Unavailable(Exception):
    """A description needs an object that this process lacks, such as an open file."""


class TooLarge(Exception):
    """A description exceeds its limit."""


def get(container: Any, key: Any) -> Any:
    """Return a member of a container or an attribute of an object, or `ABSENT`."""
    if isinstance(container, dict):
        return dict.get(container, key, ABSENT)  # A default must not be created.
    if isinstance(container, list | tuple | collections.deque):
        return container[key] if type(key) is int and key < len(container) else ABSENT
    return fields(container).get(key, ABSENT)


def is_unset(value: Any) -> bool:
    """Return whether a result of `get` is None or `ABSENT`."""
    return value is None or value is ABSENT


def put(container: Any, key: Any, value: Any) -> None:
    """Set or delete a member or an attribute, without running a property."""
    if isinstance(container, type):
        if value is not ABSENT:
            setattr(container, key, value)
        elif key in vars(container):
            delattr(container, key)
        return
    members = container if isinstance(container, _CONTAINERS) else fields(container)
    if value is not ABSENT:
        members[key] = value
    elif key in members:
        del members[key]


class Describer:
    """Describes and restores the values of one training.

    Attributes:
        initial: The `id` of the object that each address had when the training began.
        foreign: The `id` of each module that another item saves.
    """

    def __init__(self) -> None:
        self.foreign: set[int] = set()
        self.initial: dict[Address, int] = {}
        self._objects: dict[str, Any] = {}
        self._names: dict[int, str] = {}
        self._modules: list[nn.Module] = []
        self._remaining_bytes: float = 0
        self._is_effect = False
        self._is_in_module = False
        self._downloads = Downloads()
        self._is_waiting_later = False

    def name(self, objects: Mapping[str, Any]) -> None:
        """Describe these objects and their parameters by name, because each process has them."""
        named = {name: each for name, each in objects.items() if modules.is_module(each)}
        parameters = {
            f"{path}/{name}": parameter
            for path, module in named.items()
            for name, parameter in module.named_parameters(recurse=False)
        }
        self._modules += named.values()
        vars(self).pop("_weight_storages", None)
        for name, value in {**objects, **parameters}.items():
            self._objects[name] = value
            self._names.setdefault(id(value), name)

    @functools.cached_property
    def _weight_storages(self) -> set[int]:
        parameters = (each for module in self._modules for each in module.parameters(recurse=False))
        return {_storage(each) for each in parameters if has_plain_data(each)} - {0}

    def members(self, value: Any) -> Any:
        """Return the live members of a container or a helper object, and otherwise None."""
        kind = type(value)
        if kind in SCALARS or value is ABSENT or id(value) in self._names:
            return None
        if issubclass(kind, _CONTAINERS):
            return None if kind is torch.Size else value
        is_special = issubclass(kind, (nn.Module, torch.Tensor, *_ATOMS)) or is_generator(value)
        return fields(value) if not is_special and is_helper(value) else None

    def has_contents(self, value: Any) -> bool:
        """Return whether a value is a tensor, an array or a generator that can be described."""
        kind = type(value)
        if kind is np.ndarray:
            return value.dtype.kind not in "OV"
        if not issubclass(kind, torch.Tensor):
            return is_generator(value)
        if issubclass(kind, nn.Parameter) or not has_plain_data(value):
            return False
        if value.requires_grad and (value.is_leaf or value.nbytes > _MAX_ATTACHED_BYTES):
            return False
        # A restored copy of a view would no longer follow its weight.
        return _storage(value) not in self._weight_storages

    def opaque_parts(self, value: Any, depth: int = 2) -> Iterator[Any]:
        """Yield what cannot be described in a value, or among its first members."""
        members = self.members(value)
        if members is None:
            is_known = value is ABSENT or id(value) in self._names or _is_atom(value)
            if not is_known and not self.has_contents(value):
                yield value
        elif depth:
            values = members.values() if isinstance(members, Mapping) else members
            for member in itertools.islice(values, _INSPECTED_MEMBERS):
                if type(member) not in SCALARS:
                    yield from self.opaque_parts(member, depth - 1)

    def is_opaque(self, value: Any) -> bool:
        """Return whether a value cannot be described at all."""
        return any(True for _ in self.opaque_parts(value, depth=0))

    def can_recreate(self, value: Any) -> bool:
        """Return whether one of the `opaque_parts` is a function or a module that can be saved."""
        if not modules.is_module(value):
            return self._can_recreate_function(value)
        if id(value) in self.foreign:
            return False
        parts = [each for each in value.modules() if id(each) not in self._names]
        if not all(modules.is_local(each) and id(each) not in self.foreign for each in parts):
            return False
        excess = _count_parameters(parts) - _MAX_EXTRA_PARAMETERS
        return (excess <= 0 or excess <= _count_parameters(self._modules)) and self._has_parts(
            value
        )

    def _can_recreate_function(self, value: Any) -> bool:
        if type(value) is functools.partial:
            arguments = (value.func, *value.args, *value.keywords.values())
            parts = itertools.chain.from_iterable(map(self.opaque_parts, arguments))
            return all(map(self._can_recreate_function, parts))
        if type(value) is types.MethodType:
            return id(value.__self__) in self._names and name_function(value.__func__) is not None
        return name_function(value) is not None

    def _has_parts(self, module: nn.Module | None) -> bool:
        """Return whether each process can copy a module's hooks and functions, or needs none."""
        if module is None or id(module) in self._names or self._original_of(module):
            return True
        parts = map(self.opaque_parts, modules.plain_attributes(module).values())
        return (
            modules.can_create(module)
            and all(map(self._can_recreate_function, itertools.chain.from_iterable(parts)))
            and all(map(self._has_parts, own_modules(module).values()))
        )

    def _original_of(self, module: nn.Module) -> str | None:
        """Return the name of the initial module of which a module seems to be a copy."""
        if not own_modules(module):
            return None
        layout = modules.layout(module)
        similar = (each for each in self._modules if type(each) is type(module))
        return next((self._names[id(e)] for e in similar if modules.layout(e) == layout), None)

    # ---------------------------------------------------------------------------------- Describing

    def describe(
        self,
        value: Any,
        address: Address | None = None,
        *,
        is_effect: bool = False,
        max_bytes: float = float("inf"),
    ) -> Description:
        """Describe a value. Without its ``address``, no part of it is restored in place.

        The result shares its tensors and arrays with the value. That of an effect has copies in
        host memory instead, and is never packed, so that it can be combined with others.

        Raises:
            TooLarge: If it would have about ``max_bytes`` or more.
        """
        self._remaining_bytes, self._is_effect = max_bytes, is_effect
        with self.sharing_one_wait():
            return self._describe(value, address, _MAX_DEPTH)

    @contextlib.contextmanager
    def sharing_one_wait(self) -> Iterator[None]:
        """Let the effects of this context wait for the device together, at its end."""
        is_nested = self._is_waiting_later
        with assigned(self, "_is_waiting_later", True):
            yield
        if not is_nested:
            self._downloads.wait()

    def _spend(self, size: int) -> None:
        self._remaining_bytes -= size
        if self._remaining_bytes < 0:
            raise TooLarge

    def _describe(self, value: Any, address: Address | None, depth: int) -> Description:
        self._spend(len(value) if type(value) in (str, bytes) else 8)
        if value is ABSENT or _is_atom(value):
            return value
        if id(value) in self._names:
            return "reference", self._names[id(value)]
        in_place = address is not None and self.initial.get(address) == id(value)
        if self.has_contents(value):
            return self._describe_contents(value, in_place=in_place)
        members = self.members(value)
        if members is None or not depth:
            return self._describe_object(value, depth)

        self._spend(len(members))
        is_long = len(members) >= _MIN_PACKED_LENGTH and not self._is_effect
        if is_long and (packed := _pack_long(value)):
            self._spend(len(packed))
            return "packed", in_place, np.frombuffer(bytearray(packed), np.uint8)
        if not in_place and not isinstance(value, tuple):
            address = None
        is_mapping = isinstance(members, Mapping)
        pairs = list(members.items() if is_mapping else enumerate(members))
        keys = tuple(self._describe_key(key) for key, _ in pairs) if is_mapping else None
        described = tuple(
            self._describe(member, address and (*address, key), depth - 1) for key, member in pairs
        )
        return "container", in_place, _class_name(value), _option(value), keys, described

    def _describe_contents(self, value: Any, *, in_place: bool) -> Description:
        if is_generator(value):
            return "generator", accessors(value).read()
        self._spend(value.nbytes)
        if isinstance(value, np.ndarray):
            return "array", in_place, value.copy() if self._is_effect else value
        tensor = value.detach()
        if self._is_effect:
            tensor = tensor.clone() if tensor.is_cpu else self._downloads.start(tensor)
        return "tensor", in_place, value.is_cpu, tensor

    def _describe_object(self, value: Any, depth: int) -> Description:
        is_nested = self._is_in_module and modules.is_module(value)  # It may be the parent.
        if not depth or self._is_effect or is_nested or not self.can_recreate(value):
            return "opaque", opaque_kind(value)
        if not modules.is_module(value):
            return self._describe_function(value, depth - 1)
        with assigned(self, "_is_in_module", True):
            return self._describe_module(value, is_copy=False)

    def _describe_function(self, value: Any, depth: int) -> Description:
        if type(value) is functools.partial:
            parts = value.func, value.args, value.keywords
            return "partial", *(self._describe(each, None, depth) for each in parts)
        if type(value) is types.MethodType:
            return "method", self._names[id(value.__self__)], name_function(value.__func__)
        return "function", name_function(value)

    def _describe_module(self, module: nn.Module | None, *, is_copy: bool) -> Description:
        if module is None or id(module) in self._names:
            return self._describe(module, None, 0)
        original = None if is_copy else self._original_of(module)
        attributes = {
            name: self._describe(value, None, _MAX_DEPTH)
            for name, value in modules.plain_attributes(module).items()
        }
        tensors = {}
        for name, tensor in modules.own_tensors(module).items():
            if tensor is None or id(tensor) in self._names:
                values = self._describe(tensor, None, 0)
            else:
                values = self._describe_contents(tensor, in_place=False)
            is_trained = tensor is not None and tensor.requires_grad
            tensors[name] = name in own_parameters(module), is_trained, values
        children = {
            name: self._describe_module(child, is_copy=is_copy or original is not None)
            for name, child in own_modules(module).items()
        }
        return "module", modules.class_name(module), original, attributes, tensors, children

    def _describe_key(self, key: Any) -> Description:
        if type(key) is int and key in self._names:
            return "id", self._names[key]
        return self._describe(key, None, _MAX_DEPTH)

    def describe_address(self, address: Address) -> Address:
        """Return an address in the form that another process can pass to `restore_address`."""
        self._remaining_bytes = float("inf")
        return tuple(map(self._describe_key, address))

    # ----------------------------------------------------------------------------------- Restoring

    def restore_address(self, address: Address) -> Address:
        """Reverse `describe_address`, or raise `Unavailable`."""
        return tuple(self.restore(key) for key in address)

    def restore(self, description: Description, live: Any = ABSENT) -> Any:
        """Return the described value, which is ``live`` if that can be restored in place.

        Raises:
            Unavailable: If the value has an opaque part that ``live`` lacks.
        """
        if type(description) is not tuple or description[0] == "absent":
            return ABSENT if type(description) is tuple else description
        match description:
            case ("reference" | "id" as kind, name) if name in self._objects:
                return self._objects[name] if kind == "reference" else id(self._objects[name])
            case ("opaque", _) if self.is_opaque(live):
                return live
            case ("tensor" | "array" | "generator", *_):
                return self._restore_contents(description, live)
            case ("packed", in_place, data):
                value = msgspec.msgpack.decode(data.data)
                return refill(live, value) if in_place and type(live) is type(value) else value
        return self._restore_object(description, live)

    def _restore_object(self, description: Description, live: Any) -> Any:
        match description:
            case ("container", *_):
                return self._restore_container(description, live)
            case ("module", *_):
                return self._restore_module(description, live)
            case ("function", name) if function := find_function(name):
                return function
            case ("method", owner, name):
                function = self.restore(("function", name))
                return types.MethodType(function, self.restore(("reference", owner)))
            case ("partial", function, args, keywords):
                function, args, keywords = map(self.restore, (function, args, keywords))
                return functools.partial(function, *args, **keywords)
        raise Unavailable

    def _restore_module(self, description: Description, live: Any) -> nn.Module:
        _, kind, original, attributes, tensors, children = description
        # The script may still use an initial module elsewhere.
        is_initial = id(live) in self._names or id(live) in self.foreign
        module: nn.Module | None = live
        if is_initial or modules.class_name(live) != kind:
            module = modules.create(kind, original and self.restore(("reference", original)))
        if module is None:
            raise Unavailable
        for name, saved in attributes.items():
            # An equal value, such as a configuration, may be shared.
            with assigned(self, "_is_in_module", True):
                is_equal = pack(self.describe(get(module, name))) == pack(saved)
            if not is_equal:
                with contextlib.suppress(Unavailable):  # The copy has the original's value.
                    put(module, name, self.restore(saved, get(module, name)))
        for name, (is_parameter, is_trained, saved) in tensors.items():
            table: Any = own_parameters(module) if is_parameter else own_buffers(module)
            is_owned = saved is not None and saved[0] == "tensor"
            tensor = table.get(name)
            if (
                not is_owned
                or id(tensor) in self._names
                or not modules.overwrite(tensor, saved[-1])
            ):
                table[name] = self.restore(saved)
                if is_owned and is_parameter:
                    table[name] = nn.Parameter(table[name], requires_grad=False)
            if is_owned and is_parameter:
                table[name].requires_grad_(is_trained)
        old = own_modules(module)
        refill(old, {name: self.restore(each, old.get(name)) for name, each in children.items()})
        return module

    def _restore_contents(self, description: Description, live: Any) -> Any:
        kind, saved = description[0], description[-1]
        if kind == "generator":
            if not is_generator(live):
                live = _new_generator(saved)
            accessors(live).load(saved)
            return live
        has_form = (
            description[1]  # It is restored in place.
            and self.has_contents(live)
            and not is_generator(live)
            and has_same_form(live, saved)
        )
        if kind == "array":
            if not (has_form and live.flags.writeable):
                return saved.copy()
            live[...] = saved
        else:
            if not (has_form and is_writable(live)):
                new = saved.to("cpu" if description[2] else _accelerator(), copy=True)
                return new.pin_memory() if new.is_cpu and saved.is_pinned() else new
            # Pageable memory is read before `copy_` returns, so only pinned memory needs a wait.
            is_upload = saved.is_cpu and not live.is_cpu
            live.detach().copy_(saved, non_blocking=is_upload and not saved.is_pinned())
        return live

    def _restore_container(self, description: Description, live: Any) -> Any:
        _, in_place, name, option, keys, described = description
        kind = _find_class(name)
        has_live = self.members(live) is not None and kind in (None, type(live))
        if kind is None and not has_live:
            raise Unavailable
        if not has_live:
            live = ABSENT
        if keys is None:
            members = [self.restore(each, get(live, index)) for index, each in enumerate(described)]
            kind = kind or type(live)
            if issubclass(kind, tuple | frozenset):
                return _base(kind).__new__(kind, members)
            return refill(live if in_place and has_live else _new(kind, option, live), members)

        target = live if has_live and (in_place or kind is None) else _new(kind, option, live)
        factory = getattr(target, "default_factory", None) if isinstance(target, dict) else None
        restored, skipped = {}, {}
        for key, each in zip(map(self.restore, keys), described, strict=True):
            old = get(live, key)
            try:
                restored[key] = self.restore(each, factory() if factory and old is ABSENT else old)
            except Unavailable:
                if not has_live and not isinstance(target, dict):
                    raise
                skipped[key] = old
        if skipped:  # A flag may state that the missing object exists.
            skipped |= {key: get(live, key) for key in restored if type(restored[key]) is bool}
        present = {key: each for key, each in (restored | skipped).items() if each is not ABSENT}
        refill(self.members(target), present)
        return target


def opaque_kind(value: Any) -> str:
    """Return whether an opaque value is an "activation", other "data", or else a "resource"."""
    kind = type(value)
    if issubclass(kind, torch.Tensor):
        return "activation" if value.grad_fn else "data"
    if modules.is_module(value):
        return "resource"  # `HeldModules` saves it, or names it in a warning.
    parts = fields(value).values() if has_attributes(value) else ()
    has_data = any(issubclass(type(each), torch.Tensor | np.ndarray) for each in (value, *parts))
    return "data" if has_data else "resource"


def kinds_in(description: Description) -> Iterator[tuple[Any, ...]]:
    """Yield the parts of a description that are neither containers nor immutable values."""
    if type(description) is tuple and description[0] == "container":
        for member in description[-1]:
            yield from kinds_in(member)
    elif type(description) is tuple:
        yield description


def pack(description: Description) -> bytes:
    """Serialize descriptions for another worker. Equal ones give equal bytes."""
    tensors: list[Any] = []

    def add(tensor: torch.Tensor, _path: str) -> int:
        tensors.append([dtype_name(tensor.dtype), list(tensor.shape), raw(tensor).tobytes()])
        return len(tensors) - 1

    return msgpack_codec.pack([Encoder(add).encode(description, ""), tensors])


def unpack(data: bytes) -> Description:
    """Reverse `pack`. All tensors are in host memory."""
    encoded, tensors = msgpack_codec.unpack(data)

    def load(index: int) -> torch.Tensor:
        name, shape, content = tensors[index]
        if not content:
            return torch.empty(shape, dtype=parse_dtype(name), device="cpu")
        return torch.frombuffer(bytearray(content), dtype=parse_dtype(name)).view(shape)

    return decode(encoded, load)


def _is_atom(value: Any) -> bool:
    kind = type(value)
    return kind in SCALARS or (
        issubclass(kind, (*_ATOMS, *_TIMES)) and not serialization_problem(value, "")
    )


def is_generator(value: Any) -> bool:
    """Return whether a value is a random generator with a state."""
    return issubclass(type(value), RNG_CLASSES) and type(value) is not random.SystemRandom


def _new_generator(state: Any) -> Any:
    """Return a generator of the kind to which a state belongs."""
    if isinstance(state, tuple):
        return random.Random()
    if isinstance(state, dict) and "has_gauss" in state:
        return np.random.RandomState()
    if isinstance(state, dict) and state["bit_generator"] == "PCG64":
        return np.random.default_rng()
    if isinstance(state, torch.Tensor) and len(state) == len(torch.Generator().get_state()):
        return torch.Generator()
    raise Unavailable


def _storage(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def _count_parameters(parts: list[nn.Module]) -> int:
    return sum(each.numel() for part in parts for each in part.parameters(recurse=False))


def _accelerator() -> torch.device:
    return available_accelerator() or HOST


def _pack_long(value: Any) -> bytes | None:
    """Return a list or a dictionary as msgpack, if that preserves it."""
    if type(value) in (list, dict):
        with contextlib.suppress(TypeError, ValueError, OverflowError, msgspec.MsgspecError):
            packed = msgspec.msgpack.encode(value)
            if msgspec.msgpack.decode(packed) == value:
                return packed
    return None


def _base(kind: Any) -> Any:
    return next(base for base in (*_CONTAINERS, object) if issubclass(kind, base))


def _can_create(kind: Any) -> bool:
    """Return whether a saved state may create an instance, which must not run any code."""
    if not isinstance(kind, type) or hasattr(kind, "__del__"):
        return False
    is_record = is_record_class(kind) or is_transform(kind) or hasattr(kind, "_fields")
    return kind in _CONTAINERS or is_record


def _class_name(value: Any) -> tuple[str, str] | None:
    name = modules.class_name(value)
    return name if _find_class(name) is type(value) else None


def _find_class(name: tuple[str, str] | None) -> Any:
    kind = name and look_up(name)
    return kind if _can_create(kind) else None


def _option(container: Any) -> Any:
    """Return a deque's limit, or the name of a defaultdict's factory, which is "" if unknown."""
    if isinstance(container, collections.deque):
        return container.maxlen
    if isinstance(container, collections.defaultdict) and container.default_factory:
        factory = container.default_factory
        return next((name for name, kind in _FACTORIES.items() if kind is factory), "")
    return None


def _new(kind: Any, option: Any, live: Any) -> Any:
    """Return an empty instance, without calling the constructor of a script's class."""
    base = _base(kind)
    new = kind() if kind.__module__ == "types" else base.__new__(kind)
    if base is collections.deque:
        base.__init__(new, maxlen=option)
    elif base is collections.defaultdict and option is not None:
        new.default_factory = _FACTORIES.get(option) or getattr(live, "default_factory", None)
        if new.default_factory is None:
            raise Unavailable
    return new


def refill(container: Any, members: Any) -> Any:
    """Replace the members of a container in place, and return it."""
    container.clear()
    if isinstance(container, MutableMapping):
        for key, member in members.items():  # The `update` of a Counter would add.
            container[key] = member
    else:
        (container.update if isinstance(container, set) else container.extend)(members)
    return container
