"""Loads the items from a snapshot or a checkpoint.

The script keeps its tensors, as ``places.py`` describes. A job may fill its accelerator and the
host's memory, so a restore also avoids holding a tensor twice where that is safe. It frees the
tensors that it replaces first, and reads directly into the live ones, which are called *targets*.

A resume restores the items once for each nested loop::

    for epoch in state.loop(range(10)):  # First restore, because the next line uses the state.
        scheduler.step()
        for batch in state.loop(loader):  # Final restore, which undoes the repeated call.
            ...

A tensor of an earlier restore is *intact* if it still has its checksum, and is not read again.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from reknit._utils.errors import StateError
from reknit._utils.formatting import format_names
from reknit.checkpoint.codec import (
    Encoder,
    decode,
    leaves,
    parse_dtype,
    tensor_index,
    tensor_indices,
)
from reknit.checkpoint.description import Description, StoredTensor
from reknit.worker.device.checksums import checksums, device_checksums
from reknit.worker.device.copies import upload
from reknit.worker.device.inventory import HOST, available_accelerator
from reknit.worker.process.failure import is_communication_error
from reknit.worker.state.group import report
from reknit.worker.state.tensors.dtensors import (
    Block,
    is_dtensor,
    local,
    own_block,
    placeholder,
    resolve_device,
    shard_identity,
    sharding,
)

from . import _compat, modules, optimizers, quantized, random_state
from .capture import EncodedItem
from .frameworks import EngineState, unwrap_optimizer
from .held_modules import HeldModules
from .items import MUTABLE_CONTAINERS, Items, accessors, is_data_source, members
from .parameter_groups import ParameterGroups
from .places import KeptTensors, storage_of

# An object normally loads from a second copy of its tensors. After an earlier restore has filled
# the device, it receives its own tensors instead if that copy would be larger than this.
_MAX_EXTRA_DEVICE_BYTES = 2**20
_MAX_LISTED_KEYS = 5

_ByIndex = dict[int, torch.Tensor]


class RestoreSource(Protocol):
    """A snapshot, a checkpoint, or the state that a ring worker has received from a peer."""

    description: Description
    resized: bool  # Whether it was saved with another world size.

    def read_all(self, targets: Iterable[tuple[StoredTensor, torch.Tensor]]) -> None:
        """Copy saved tensors into tensors of the same global shapes, which share no memory."""


class _LoadedModule(NamedTuple):
    module: nn.Module
    extras: dict[str, Any]  # With indices in place of tensors.
    buffers: _ByIndex
    in_place: bool
    hook_changed_weights: bool


class Restorer:
    """Loads one saved state into the items, once or repeatedly.

    The ``unchecked`` attributes may intentionally load other values than the saved ones, so only
    their own ``load_state_dict()`` changes their weights.
    """

    def __init__(self, items: Items, saved: RestoreSource, unchecked: Collection[str] = ()) -> None:
        self._items = items
        self._saved = saved
        self._unchecked = unchecked
        self._encoded = {name: EncodedItem(*item) for name, item in saved.description.items.items()}
        self._reader = _Reader(items, saved, {})
        self._restored: set[str] = set()  # The items that an earlier restore has tried to load.
        # The containers that it has given to each item, to which the script may refer by now.
        self._containers: dict[str, dict[str, Any]] = {}

    def restore(
        self,
        names: Collection[str],
        *,
        depth: int = 0,
        ignore_errors: bool = False,
        is_true_on_all: Callable[[bool], bool] | None = None,
    ) -> None:
        """Load the named items, or raise ``StateError`` and leave them partly loaded.

        Args:
            names: The items. All ranks load them in sorted order, since they may run collectives.
            depth: The number of loops around the one that is starting.
            ignore_errors: Whether to skip the items that cannot be loaded yet, for example because
                the script adds a parameter group before it reaches its inner loop.
            is_true_on_all: A collective, or ``bool`` in a single process. Only the final restore
                receives it, and calls it once.
        """
        items = self._items
        reader = self._reader = _Reader(
            items, self._saved, self._reader.checksums, records=not is_true_on_all
        )
        reader.kept = self._kept_tensors(depth)
        replaced_earlier = items.loop_starts.replaced(items.places)
        each = functools.partial(_for_each, ignore_errors=ignore_errors)
        objects = self._of_kind(names, "object", "unstarted loader")
        groups = [
            name for name in objects if isinstance(self._items.values.get(name), ParameterGroups)
        ]
        objects = [name for name in objects if name not in groups]
        with_tensors = [name for name in objects if _indices_by_path(self._encoded[name].state)]

        each(objects, self._free_optimizer)
        loaded = each(self._of_kind(names, "module"), self._load_module)
        # One load hook may reset a weight, and a second one may cache its norm, which only another
        # load corrects. Hooks may run collectives, so either all ranks load again, or none does.
        has_changed = any(module.hook_changed_weights for module in loaded.values())
        if is_true_on_all and not is_true_on_all(not has_changed):
            each(loaded, lambda name: self._reload_module(name, loaded[name]))
        each(groups, self._load_object)

        # `set_optimizer_state_dict` initializes a new optimizer only if no gradients exist. An
        # object with tensors needs that, whereas an unused optimizer must stay empty.
        each(with_tensors, self._load_object)
        each(self._of_kind(names, "value", "declared value"), self._load_plain_value)
        each(loaded, lambda name: self._load_gradients(loaded[name]))
        each([name for name in objects if name not in with_tensors], self._load_object)
        # Generators are last, because loading any other item may draw from them.
        each(self._of_kind(names, "generator"), self._load_object)
        reader.kept.put_back(items.places(), self._declared_tensors())
        if self._saved.description.replaced is None:  # The training may not have replaced these.
            items.loop_starts.accept(items.places(), replaced_earlier)

        self._restored.update(names)
        self._reader = _Reader(self._items, self._saved, reader.checksums)  # Free unused tensors.

    def assume_restored(self, names: Collection[str]) -> None:
        """Let the next restore keep each live tensor that has its saved checksum."""
        self._restored.update(names)
        tensors = enumerate(self._saved.description.tensors)
        self._reader.checksums |= {index: each.checksum for index, each in tensors if each.checksum}

    def restore_generators(self, names: Collection[str]) -> None:
        """Load those of the named items that are random number generators."""
        _for_each(self._of_kind(names, "generator"), self._load_object)

    def decode_item(self, name: str) -> Any:
        """Return the saved state of an item, without loading it."""
        return self._reader.decode(self._encoded[name].state, {})

    def _of_kind(self, names: Collection[str], *kinds: str) -> list[str]:
        return sorted(name for name in names if self._encoded[name].kind in kinds)

    def _object(self, name: str) -> Any:
        item = self._items.values.get(name)
        if item is None:
            raise StateError(
                f"the saved state contains {name}, but the script has not declared it",
                hint="pass it to State() before the loop, or with --attach, use the settings of "
                "the run that saved it",
            )
        item = unwrap_optimizer(self._items.stand_in(item))
        return with_saved_names(item, self._encoded[name]) if self._saved.resized else item

    def _kept_tensors(self, depth: int) -> KeptTensors:
        places = self._items.places()
        by_loop = self._saved.description.replaced
        if by_loop is None:
            # Version 0.7.0 did not record them. Optimizers and autograd rarely use foreign memory.
            values = self._items.values
            own = tuple(f"{name}." for name in values if isinstance(values[name], Optimizer))
            by_loop = (
                tuple(
                    path for path in places if not (path.startswith(own) or path.endswith(".grad"))
                ),
            )
        replaced = by_loop[min(depth, len(by_loop) - 1)] if by_loop else ()
        weights = [*self._items.parameters(), *self._reader.contained.values()]
        views: set[torch.Tensor] = set()
        for module in self._items.modules().values():
            weights += module.buffers()
            views.update(modules.bucket_views(module).values())
        # The saved state decides whether a gradient returns to its bucket.
        replaced += tuple(path for path in places if places[path].tensor in views)
        return KeptTensors(places, replaced, filter(shard_identity, weights))

    def _is_checked(self, name: str) -> bool:
        return name not in self._items.expand(self._unchecked)

    def _live_tensors(self, read: Callable[[], Any]) -> dict[str, torch.Tensor]:
        """Return the tensors in a live state by path, such as ``.state.0.exp_avg``."""
        tensors: list[torch.Tensor] = []

        def take(tensor: torch.Tensor, _path: str) -> int:
            tensors.append(tensor)
            return len(tensors) - 1

        try:
            with random_state.preserved(self._reader.accelerator):
                encoded = Encoder(take, flatten=True).encode(read(), "")
        except Exception as error:
            if _is_transient(error):
                raise
            return {}  # A `state_dict()` may fail before the first update. That costs only memory.
        return {path: tensors[index] for path, index in _indices_by_path(encoded).items()}

    def _loaded_earlier(self, name: str, read: Callable[[], Any]) -> _ByIndex:
        # `read` may run collectives, so this condition must not depend on this rank's tensors.
        if name not in self._restored:
            return {}
        return self._reader.match(self._encoded[name].state, self._live_tensors(read))

    def _free_optimizer(self, name: str) -> None:
        item = self._object(name)
        if optimizers.can_free_state(item):
            live = self._live_tensors(accessors(item).read)
            # torch copies the options of the groups, so only the state can be loaded in place.
            state = {path: live[path] for path in live if ".param_groups." not in path}
            self._reader.add_spares(self._encoded[name].state, state)
            optimizers.local_optimizer(item).state.clear()

    def _load_module(self, name: str) -> _LoadedModule:
        """Load everything except gradients, and remove the live gradients if any were saved."""
        reader = self._reader
        module = self._object(name)
        _, state, encoded_extras = self._encoded[name]
        extras = _with_indices(encoded_extras)
        # A custom `load_state_dict()` may need the old weights, which a direct read would destroy.
        in_place = self._is_checked(name) and _has_standard_load(module)
        targets = self._module_targets(module, state) if in_place else {}
        if "grad" in extras:
            reader.bucket_views |= modules.bucket_views(module)
            for key, parameter in module.named_parameters():
                if parameter.grad is not None:
                    reader.add_spare(extras["grad"].get(key), parameter.grad)
                parameter.grad = None

        read = reader.weight_reader(targets, _extra_state(state))
        with reader.copying_from({} if in_place else self._loaded_earlier(name, module.state_dict)):
            buffers = modules.load_buffers(
                module,
                extras,
                lambda index, is_new: reader.as_buffer(index, read(index), is_new),
                transient=not self._saved.resized,  # They may depend on the world size.
                is_misplaced=reader.is_misplaced,
            )
            # As in torch.distributed.checkpoint, the module receives its own tensors, so that its
            # hooks still run.
            weights = decode(state, read) if targets else reader.copy_of_weights(state)
        reader.record(targets)
        _load_weights(module, weights)
        has_changed = reader.repair(targets)
        modules.load_flags(module, extras)
        return _LoadedModule(module, extras, buffers, in_place, has_changed)

    def _module_targets(self, module: nn.Module, state: Any) -> _ByIndex:
        """Return the parameters, buffers and scales that the load would overwrite anyway."""
        live = self._live_tensors(module.state_dict)
        # A new module may register one tensor as `mean` and as a non-persistent `initial_mean`,
        # although they differed when they were saved, so tied buffers are not targets.
        buffers = collections.Counter(
            shard_identity(buffer) for _, buffer in module.named_buffers(remove_duplicate=False)
        )
        registered = {key for key in buffers if buffers[key] == 1}
        registered.update(map(shard_identity, module.parameters()))
        registered.update(shard_identity(scale) for _, scale in quantized.named_scales(module))
        kept = _extra_state(state)
        targets = {}
        for index, tensor in self._reader.match(state, live).items():
            key = shard_identity(tensor)
            destination = self._reader.contained.get(index, tensor)
            if key in registered and index not in kept and shard_identity(destination) == key:
                targets[index] = tensor
        return targets

    def _reload_module(self, name: str, loaded: _LoadedModule) -> None:
        if loaded.in_place:
            _load_weights(loaded.module, self._reader.copy_of_weights(self._encoded[name].state))
            modules.load_flags(loaded.module, loaded.extras)

    def _load_gradients(self, loaded: _LoadedModule) -> None:
        reader = self._reader
        extras = loaded.extras
        if "grad" not in extras:
            return
        in_buckets = set(extras["in_buckets"])
        for name, parameter in loaded.module.named_parameters():
            parameter.grad = None  # Another module may have restored a shared parameter's gradient.
            if name in extras["sparse_grad"]:
                indices, values = (
                    reader.read(index, device=HOST) for index in extras["sparse_grad"][name]
                )
                parameter.grad = torch.sparse_coo_tensor(
                    indices, values, parameter.shape, device="cpu", check_invariants=True
                ).to(parameter.device)

        def read(name: str, parameter: nn.Parameter) -> torch.Tensor:
            index = extras["grad"][name]
            view = reader.bucket_views.get(parameter)
            if name in in_buckets and view is not None and reader.has_layout(view, index):
                return reader.fill(index, view, earlier=view)
            if is_dtensor(parameter) or parameter.is_contiguous():
                return reader.read(index, loaded.buffers.get(index), parameter.device)
            # Autograd expects a gradient to have the strides of its parameter.
            target = spare = reader.spares.pop(index, None)
            if target is None or target not in reader.kept:
                dtype = parse_dtype(reader.stored[index].dtype)
                target = torch.empty_like(parameter, dtype=dtype)
            return reader.fill(index, target, spare)

        with reader.together():
            gradients = [
                (parameter, read(name, parameter))
                for name, parameter in loaded.module.named_parameters()
                if extras["grad"].get(name) is not None
            ]
        for parameter, gradient in gradients:
            parameter.grad = gradient

    def _load_plain_value(self, name: str) -> None:
        items = self._items
        reader = self._reader
        kind, state, encoded_extras = self._encoded[name]
        extras = _with_indices(encoded_extras) or {}
        original: Any = items.originals.get(name) if kind == "declared value" else None
        if original is None:
            original = self._kept_parameter(name)
        origins = extras.get("origins", {})
        containers = self._containers.setdefault(name, {})
        containers |= {
            path: items.containers[origin]
            for path, origin in origins.items()
            if origin in items.containers
        }

        if _indices_by_path(state):
            reader.add_spares(state, self._live_tensors(lambda: items.values[name]))
        if reader.on_accelerator(state):  # Free the old tensors before the new ones are allocated.
            items.replace(name, original)
            for container in (original, *containers.values()):
                if isinstance(container, MUTABLE_CONTAINERS):
                    container.clear()
        target = original if isinstance(original, torch.Tensor) else None
        read = reader.read_ahead(tensor_indices([state]), lambda index: reader.read(index, target))
        saved = decode(state, read)
        value = _update_in_place(original, _refill(saved, (name,), containers))
        items.replace(name, value)
        # Workers in ring mode must save equal origins, even if their initial values differed.
        items.containers |= {
            origins[path]: containers[path] for path in origins.keys() & containers
        }

        if "grad" in extras and value is original:
            if value.grad is not None:
                reader.add_spare(extras["grad"], value.grad)
            value.grad = None  # This frees the old gradient before the saved one is allocated.
            if extras["grad"] is not None:
                value.grad = reader.read(extras["grad"])

    def _kept_parameter(self, name: str) -> torch.Tensor | None:
        """Return a parameter that the script has assigned to its ``State`` before the loop."""
        match self._encoded[name].state, self._items.values.get(name):
            case ["T", _], torch.Tensor(requires_grad=True) as item if shard_identity(item):
                return item if item in self._reader.kept else None
        return None

    def _load_object(self, name: str) -> None:
        item = self._object(name)
        reader = self._reader
        kind = self._encoded[name].kind
        if kind == "unstarted loader":
            _compat.set_pending_state(item, self.decode_item(name))
            return
        read, load = accessors(item)
        # `state_dict()` may have side effects on a data source or on an unchecked item.
        can_read = kind == "object" and self._is_checked(name) and not is_data_source(item)
        has_tensors = not isinstance(item, HeldModules) and not optimizers.can_free_state(item)
        earlier = self._loaded_earlier(name, read) if can_read and has_tensors else {}
        own = {} if isinstance(item, EngineState) else reader.too_large_to_copy(earlier)
        with reader.copying_from(earlier):
            state = self._decode_object(name, item, own)
        reader.record(own)
        if isinstance(item, Optimizer) and not optimizers.is_zero_redundancy(item):
            optimizers.load(item, state, moved=self._moved_parameters(item))
        else:
            load(state)
        reader.repair(own)

    def _decode_object(self, name: str, item: Any, own: _ByIndex) -> Any:
        """Return the argument for a ``load_state_dict()`` that may copy or keep the tensors."""
        reader = self._reader
        state = self._encoded[name].state
        indices = _indices_by_path(state)
        if isinstance(item, EngineState):
            return reader.copy_of_weights(state)
        if isinstance(item, HeldModules):
            live = item.restore_targets()
            new = {indices[path] for path in indices.keys() - live if path.startswith(".modules.")}
            return decode(state, reader.weight_reader(reader.match(state, live), new))

        # Sharded parameters and optimizer state, whose owners are known, are overwritten and
        # passed back, as torch's `set_state_dict` expects.
        sharded = {index for index in indices.values() if reader.stored[index].sharded_like}
        large = sharded | reader.on_accelerator(state)
        indices = {path: index for path, index in indices.items() if index in large}
        prefixes = tuple(
            {
                path.partition(".param_groups")[0] + ".state."
                for path, _ in leaves(state, "")
                if ".param_groups" in path
            }
        )
        parameters = set(self._saved.description.parameters)
        owned = {
            path: index
            for path, index in indices.items()
            if index in parameters or path.startswith(prefixes)
        }
        targets = self._claim_targets(item, owned) if sharded.intersection(owned.values()) else {}
        targets |= own

        # An `except` block would keep the failed attempt's tensors alive through the traceback.
        with suppress(torch.OutOfMemoryError):
            return reader.decode(state, targets)
        if reader.spares:  # Those that are not kept can be read again.
            reader.spares = {key: one for key, one in reader.spares.items() if one in reader.kept}
            with suppress(torch.OutOfMemoryError):
                return reader.decode(state, targets)
        report(
            f"warning: the device has no memory for a second copy of {name}, so State overwrites "
            "its current tensors; if they share memory with another object, create them with "
            "clone()"
        )
        return reader.decode(state, self._claim_targets(item, indices) | own)

    def _claim_targets(self, item: Any, indices: Mapping[str, int]) -> _ByIndex:
        """Return an object's tensors that can be overwritten without changing another item."""
        reader = self._reader
        live = self._live_tensors(accessors(item).read)
        if not live:
            return {}
        weights = self._weight_indices()
        saved_weights = set(weights.values())
        storages = set(map(storage_of, self._declared_tensors()))
        targets = {}
        for path, index in indices.items():
            tensor = live.get(path)
            if tensor is None or not reader.can_hold(tensor, index, reader.device(index)):
                continue
            key = shard_identity(tensor)
            if key in weights or index in saved_weights:  # A weight receives only its own values.
                is_safe = weights.get(key) == index
            else:  # Undeclared memory belongs to the first saved tensor that claims it.
                is_safe = (
                    storage_of(tensor) not in storages
                    and reader.claims.setdefault(key, index) == index
                )
            if is_safe:
                targets[index] = tensor
        return targets

    def _moved_parameters(self, optimizer: Optimizer) -> set[torch.Tensor]:
        """Return the parameters that were saved on the CPU, but are no longer there."""
        stored = self._reader.stored
        candidates = {weight for weight in optimizers.parameters_of(optimizer) if not weight.is_cpu}
        indices = self._saved.description.parameters
        on_host = {index for index in indices if stored[index].device == "cpu"}
        if not candidates or len(on_host) == len(indices):
            return candidates
        weights = self._weight_indices() if on_host else {}
        return {weight for weight in candidates if weights.get(shard_identity(weight)) in on_host}

    def _weight_indices(self) -> dict[Any, int]:
        """Return the saved index of each declared parameter and module tensor, by its identity."""
        indices = {}
        for name, item in sorted(zip(self._items.values, self._items, strict=True)):
            if name in self._encoded and isinstance(item, nn.Module | nn.Parameter):
                live = self._live_tensors(
                    item.state_dict if isinstance(item, nn.Module) else item.detach
                )
                for path, index in _indices_by_path(self._encoded[name].state).items():
                    if path in live and (key := shard_identity(live[path])):
                        indices[key] = index
        return indices

    def _declared_tensors(self) -> list[torch.Tensor]:
        return list(filter(shard_identity, self._items.tensors()))


class _Reader:
    """Reads the saved tensors for one restore, into the live ones where that is safe.

    A tensor of an earlier restore is not read again if it is intact.

    Attributes:
        checksums: The checksums of this rank's shards of the tensors that have been loaded. With
            ``records``, each read adds to them.
        contained: The tensors that were passed to ``State`` in containers, which are targets.
        kept: The tensors that the items had before this restore, and must still have after it.
        spares: The live tensors that can be reused, because they are kept or may be intact.
        bucket_views: The removed gradients that are views of DDP's buckets, by parameter.
        claims: The saved index for which an object's tensor is the target, by its identity.
    """

    def __init__(
        self, items: Items, saved: RestoreSource, known: dict[int, int], *, records: bool = False
    ) -> None:
        self._items = items
        self._saved = saved
        self._records = records
        self._templates: dict[str, Any] = {}
        self._earlier: _ByIndex = {}
        # Within `together`, the index and the target of each postponed read, by its storage.
        self._pending: dict[Any, tuple[int, torch.Tensor]] | None = None
        self.checksums = known
        self.stored = saved.description.tensors
        self.accelerator = items.device()
        self.kept = KeptTensors({}, (), ())
        self.spares: _ByIndex = {}
        self.bucket_views: dict[torch.Tensor, torch.Tensor] = {}
        self.claims: dict[Any, int] = {}
        contained = items.contained_tensors(saved.description.items)
        self.contained = {
            index: contained[stored.declared_index]
            for index, stored in enumerate(self.stored)
            if stored.declared_index in contained
        }

    @contextmanager
    def copying_from(self, earlier: _ByIndex) -> Iterator[None]:
        """Let the enclosed reads copy the intact tensors that an item still owns."""
        self._earlier = earlier
        try:
            yield
        finally:
            earlier.clear()

    def add_spares(self, encoded: Any, live: Mapping[str, torch.Tensor]) -> None:
        for index, tensor in self.match(encoded, live).items():
            self.add_spare(index, tensor)

    def add_spare(self, index: int | None, tensor: torch.Tensor) -> None:
        if index is None or not self.has_layout(tensor, index) or self.kept.is_shared(tensor):
            return
        if tensor in self.kept or index in self.checksums:  # Any other would only occupy memory.
            self.spares[index] = tensor

    def too_large_to_copy(self, live: _ByIndex) -> _ByIndex:
        """Return the tensors of an object that can be its targets, if a copy of them is large."""
        usable = {
            index: tensor
            for index, tensor in live.items()
            if self.stored[index].device != "cpu"
            and self.can_hold(tensor, index, self.device(index))
            and not self.kept.is_shared(tensor)
        }
        if sum(self.stored[index].size for index in usable) <= _MAX_EXTRA_DEVICE_BYTES:
            return {}
        intact = self.intact(usable)
        return {index: one for index, one in usable.items() if index in intact or one in self.kept}

    def decode(self, encoded: Any, targets: _ByIndex) -> Any:
        def read(index: int) -> torch.Tensor:
            return self.read(index, targets.get(index))

        return decode(encoded, self.read_ahead(tensor_indices([encoded]), read))

    def weight_reader(self, targets: _ByIndex, kept: set[int]) -> Callable[[int], torch.Tensor]:
        """Return a reader for a receiver that copies all but the ``kept`` tensors from the host."""

        def read(index: int) -> torch.Tensor:
            return self.read(
                index, targets.get(index), None if index in kept else HOST, reuses=False
            )

        users = collections.Counter(map(storage_of, targets.values()))
        separate = [index for index in targets if users[storage_of(targets[index])] == 1]
        return self.read_ahead(separate, read)

    def read_ahead(
        self, indices: Iterable[int], read: Callable[[int], torch.Tensor]
    ) -> Callable[[int], torch.Tensor]:
        """Read some tensors :meth:`together`, and return a reader for these and all others."""
        read = functools.cache(read)  # Tied tensors have the same index, and must remain one.
        with self.together():
            for index in indices:
                read(index)
        return read

    @contextmanager
    def together(self) -> Iterator[None]:
        """Postpone the enclosed reads, and run them concurrently. Their results are valid then."""
        self._pending = {}
        try:
            yield
            self._read_pending()
        finally:
            self._pending = None

    def _read_pending(self) -> None:
        if self._pending:
            self._read_now(list(self._pending.values()))
            self._pending.clear()

    def _read_now(self, targets: Sequence[tuple[int, torch.Tensor]]) -> None:
        self._saved.read_all((self.stored[index], target) for index, target in targets)
        if self._records:
            self.record(dict(targets))

    def copy_of_weights(self, encoded: Any) -> Any:
        read = self.weight_reader({}, _extra_state(encoded))
        return decode(encoded, self.read_ahead(tensor_indices([encoded]), read))

    def read(
        self,
        index: int,
        target: torch.Tensor | None = None,
        device: torch.device | None = None,
        *,
        reuses: bool = True,
    ) -> torch.Tensor:
        """Return a saved tensor in its target, or else on ``device`` or its saved device."""
        target = self.contained.get(index, target)
        if target is not None:
            if self.has_layout(target, index):
                return self.fill(index, target, earlier=target)
            copy = self.fill(index, self._allocate(index, HOST, may_pin=False), None)
            self._read_pending()
            _update_in_place(target, copy)
            return target
        is_temporary = device is not None and not reuses
        device = device or self.device(index)
        spare = self.spares.pop(index, None)
        # The script may refer to a tensor that is not kept, so that is never overwritten.
        if reuses and spare is not None and self.can_hold(spare, index, device):
            if spare in self.kept:
                return self.fill(index, spare, earlier=spare)
            if self.intact({index: spare}):
                return spare
            spare = None  # Free it before its replacement is allocated.
        target = self._allocate(index, device, may_pin=not is_temporary)
        return self.fill(index, target, self._earlier.pop(index, spare))

    def fill(self, index: int, target: torch.Tensor, earlier: torch.Tensor | None) -> torch.Tensor:
        """Give ``target`` the values of ``earlier`` if that is intact, or else read them."""
        pending = self._pending
        if pending and storage_of(target) in pending:  # Views of one buffer may overlap.
            self._read_pending()
        if earlier is not None and self.intact({index: earlier}):
            if earlier is not target:
                local(target).detach().copy_(local(earlier).detach())
        elif pending is None:
            self._read_now([(index, target)])
        else:
            pending[storage_of(target)] = index, target
        return target

    def as_buffer(self, index: int, values: torch.Tensor, is_new: bool) -> torch.Tensor:
        """Pin a buffer's values if it was pinned, and move those of a new one to its device."""
        values = values.to(self.device(index)) if is_new else values
        return values.pin_memory() if values.is_cpu and self.needs_pinning(index) else values

    def is_misplaced(self, index: int, buffer: torch.Tensor) -> bool:
        """Return whether the training had moved a buffer to another kind of memory."""
        if buffer.device.type != self.stored[index].device:
            return not self._have_weights_moved
        return self.needs_pinning(index) and not buffer.is_pinned()

    @functools.cached_property
    def _have_weights_moved(self) -> bool:
        saved = [self.stored[index].device for index in self._saved.description.parameters]
        live = [parameter.device.type for parameter in self._items.parameters()]
        return saved != live or self.accelerator is None

    def repair(self, targets: _ByIndex) -> bool:
        """Fill the targets again that a load has changed, and return whether there were any.

        A load or its hook may overwrite a tensor, and expect to copy the saved values afterward.
        """
        changed = targets.keys() - self.intact(targets)
        for index in changed:
            self._saved.read_all([(self.stored[index], targets[index])])
        return bool(changed)

    def record(self, tensors: _ByIndex) -> None:
        """Record the checksums of loaded tensors, without hashing if the saved ones apply."""
        for index, tensor in tensors.items():
            stored = self.stored[index]
            has_same_algorithm = stored.device_checksum or tensor.is_cpu
            if stored.checksum and has_same_algorithm and own_block(tensor) == Block.of(stored):
                self.checksums[index] = stored.checksum
        self.checksums.update(
            self._hash(tensors, [index for index in tensors if index not in self.checksums])
        )

    def intact(self, tensors: _ByIndex) -> set[int]:
        current = self._hash(tensors, tensors.keys() & self.checksums.keys())
        return {index for index, checksum in current if checksum == self.checksums[index]}

    def _hash(self, tensors: _ByIndex, indices: Collection[int]) -> Iterator[tuple[int, int]]:
        # A tensor that was saved from an accelerator keeps its algorithm, which runs anywhere.
        for from_device, algorithm in ((True, device_checksums), (False, checksums)):
            if group := [
                index for index in indices if self.stored[index].device_checksum == from_device
            ]:
                yield from zip(
                    group, algorithm([local(tensors[index]) for index in group]), strict=True
                )

    def match(self, encoded: Any, live: Mapping[str, torch.Tensor]) -> _ByIndex:
        """Return the live tensors that have the path and the layout of a saved one."""
        by_memory: dict[Any, _ByIndex] = collections.defaultdict(dict)
        for path, index in _indices_by_path(encoded).items():
            if path in live:
                by_memory[shard_identity(live[path])][index] = live[path]
        # Two paths may share one tensor in a restarted script, although training had untied them.
        pairs = (tied.popitem() for tied in by_memory.values() if len(tied) == 1)
        return {index: tensor for index, tensor in pairs if self.has_layout(tensor, index)}

    def has_layout(self, tensor: torch.Tensor, index: int) -> bool:
        """Return whether a tensor is writable, and has the saved shape, dtype and sharding."""
        stored = self.stored[index]
        return (
            modules.is_writable(local(tensor))
            and tensor.shape == (stored.global_shape if stored.sharded_like else stored.shape)
            and tensor.dtype == parse_dtype(stored.dtype)
            and sharding(tensor) == sharding(self._template(stored))
        )

    def can_hold(self, tensor: torch.Tensor, index: int, device: torch.device) -> bool:
        """Return whether a tensor can take the place of a newly allocated one."""
        shard = local(tensor)
        has_memory = shard.device == device and (not self.needs_pinning(index) or shard.is_pinned())
        return has_memory and self.has_layout(tensor, index)

    def needs_pinning(self, index: int) -> bool:
        return self.stored[index].is_pinned and available_accelerator() is not None

    def device(self, index: int) -> torch.device:
        return resolve_device(self.stored[index], self.accelerator)

    def on_accelerator(self, encoded: Any) -> set[int]:
        indices = tensor_indices([encoded])
        return {index for index in indices if self.stored[index].device != "cpu"}

    def _allocate(self, index: int, device: torch.device, *, may_pin: bool = True) -> torch.Tensor:
        """Allocate a tensor. torch never frees pinned memory, so temporary copies avoid it."""
        stored = self.stored[index]
        pin = may_pin and device.type == "cpu" and self.needs_pinning(index)
        if stored.sharded_like:
            shard = placeholder(stored, self._template(stored))
            return torch.empty_like(shard, device=device, pin_memory=pin)
        dtype = parse_dtype(stored.dtype)
        return torch.empty(stored.shape, dtype=dtype, device=device, pin_memory=pin)

    def _template(self, stored: StoredTensor) -> Any:
        """Return the live DTensor whose sharding a saved shard adopts, if any."""
        if stored.sharded_like and stored.sharded_like not in self._templates:
            self._templates = dict(self._items.sharded_tensors())
        return self._templates.get(stored.sharded_like)


def _for_each(
    names: Collection[str], load: Callable[[str], Any], *, ignore_errors: bool = False
) -> dict[str, Any]:
    """Return the results of ``load`` for each item, and name an item that rejects its state."""
    results = {}
    for name in names:
        try:
            results[name] = load(name)
        except (
            StateError,
            ValueError,
            RuntimeError,
            LookupError,
            TypeError,
            AssertionError,
        ) as error:
            if ignore_errors:
                continue
            if isinstance(error, StateError) or _is_transient(error):
                raise
            raise StateError(
                f"failed to restore {name}: {type(error).__name__}: {error}",
                hint="create the object as in the run that saved it, or start a new run with "
                "--resume never",
            ) from error
    return results


def _is_transient(error: Exception) -> bool:
    """Return whether an error is due to a device or a peer, and not to a mismatched state."""
    is_device_error = isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError)
    return is_device_error or is_communication_error(error)


def _indices_by_path(encoded: Any) -> dict[str, int]:
    """Return the index of each tensor in a saved value by path, as in ``{".linear.bias": 1}``."""
    return {
        path: index
        for path, leaf in leaves(encoded, "")
        if (index := tensor_index(leaf)) is not None
    }


def _with_indices(encoded: Any) -> Any:
    """Decode a value that has no arrays, but leave the indices in place of its tensors."""
    keep_index: Any = int
    return decode(encoded, keep_index)


def _extra_state(encoded: Any) -> set[int]:
    """Return the tensors that ``set_extra_state()`` or an engine may keep instead of copying."""
    return {
        index
        for path, index in _indices_by_path(encoded).items()
        if "._extra_state" in path or path.startswith(".extras.")
    }


def with_saved_names(item: Any, encoded: Sequence[Any]) -> Any:
    """Return a view of a module whose keys have DDP's prefix only if the saved keys do.

    Accelerate uses DDP on CPUs only if there are several ranks, so a resize can add or remove it.
    """
    kind, state, *_ = encoded
    if kind != "module" or not isinstance(item, nn.Module):
        return item
    paths = _indices_by_path(state)
    was_wrapped = paths and all(path.startswith(".module.") for path in paths)
    if isinstance(item, DistributedDataParallel):
        return item if was_wrapped else item.module
    # A model with its own `module` attribute, such as DataParallel, already has the prefix.
    return nn.ModuleDict({"module": item}) if was_wrapped and not hasattr(item, "module") else item


def _has_standard_load(module: nn.Module) -> bool:
    return type(module).load_state_dict is nn.Module.load_state_dict


def _load_weights(module: nn.Module, state: dict[str, Any]) -> None:
    with quantized.loading_scales(module):
        if not _has_standard_load(module):
            module.load_state_dict(state)  # An override may not accept `strict` or return the keys.
            return
        missing, unexpected = module.load_state_dict(state, strict=False)
    if unexpected:  # A layer may save keys that it cannot load.
        unexpected = sorted(set(unexpected) - module.state_dict().keys())
    problems = []
    for adjective, keys in (("Missing", missing), ("Unexpected", unexpected)):
        if keys:
            listed = format_names([f'"{key}"' for key in keys], _MAX_LISTED_KEYS)
            problems.append(f"{adjective} key(s) in state_dict: {listed}")
    if problems:
        raise RuntimeError("; ".join(problems))


def _refill(saved: Any, keys: tuple[Any, ...], containers: dict[str, Any]) -> Any:
    """Move a decoded value into the ``containers`` for its keys, and add those that are new."""
    if type(saved) is tuple:
        return tuple(_refill(element, (*keys, key), containers) for key, element in members(saved))
    if type(saved) is not np.ndarray and not issubclass(type(saved), MUTABLE_CONTAINERS):
        return saved
    for key, element in list(members(saved)):
        if (refilled := _refill(element, (*keys, key), containers)) is not element:
            saved[key] = refilled
    live = containers.get(repr(keys))
    form = "__class__", "shape", "dtype", "maxlen"
    if all(getattr(live, field, None) == getattr(saved, field, None) for field in form):
        return _update_in_place(live, saved)
    containers[repr(keys)] = saved
    return saved


def _update_in_place(live: Any, saved: Any) -> Any:
    """Copy a saved value into a live one and return that, or return ``saved`` if it cannot."""
    if live is saved:
        return live
    if isinstance(live, torch.Tensor):
        with torch.no_grad():
            if live.shape != saved.shape:
                live.resize_(saved.shape)
            copy = torch.Tensor.copy_ if is_dtensor(live) else upload
            copy(live, saved)
    elif isinstance(live, np.ndarray):
        if live.flags.writeable:
            live[...] = saved
        elif live.shape != saved.shape or live.tobytes() != saved.tobytes():
            raise ValueError(
                "a read-only array differs from its saved values; pass a writable array to State"
            )
    elif isinstance(live, MUTABLE_CONTAINERS):
        live.clear()
        add = live.update if isinstance(live, dict | set) else live.extend
        add(saved)
    else:
        return saved
    return live
