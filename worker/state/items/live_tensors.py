"""Finds the tensors of a script that a restore may overwrite or reuse."""

from __future__ import annotations

import collections
from collections.abc import Callable, Mapping
from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import Encoder, has_plain_data, leaves
from reknit.worker.process.failure import is_communication_error
from reknit.worker.state.tensors import dtensors

from . import optimizers, random_state
from .capture import identity
from .encoded_item import EncodedItem
from .items import Items, accessors
from .tensor_reader import (
    RestoreSource,
    TensorReader,
    extra_state_indices,
    shard_identity,
    tensor_indices,
)


class _DeclaredMemory:
    """The memory of the declared items, which the restore of a different object must not corrupt.

    Attributes:
        index_by_weight: The saved index of each live weight, by its ``shard_identity``.
        saved_weights: The set of those indices.
        storages: The storages of all parameters, buffers and tensors in plain values.
    """

    def __init__(
        self, index_by_weight: dict[Any, int], storages: set[torch.UntypedStorage]
    ) -> None:
        self.index_by_weight = index_by_weight
        self.saved_weights = set(index_by_weight.values())
        self.storages = storages


class LiveTensors:
    """Matches the current tensors of a ``State`` with the saved ones.

    A saved tensor is identified by its index in the description, and an *encoded* value has these
    indices in place of its tensors. A *target* is a live tensor into which a saved one is read.

    Reading into a target saves memory, but is unsafe if the target shares its memory. For example,
    a script starts with ``average.value = model.weight.detach()``, and later replaces that tensor.
    The two tensors differ in the checkpoint, but share memory again in the restarted script.
    Reading the saved average into ``average.value`` would overwrite the model's weight.

    The method that selects the targets depends on the item:

    * A module uses :meth:`module_targets`. Its ``load_state_dict()`` overwrites the same tensors
      anyway, so they need no reservation.
    * Any other object uses :meth:`claim_sharded_targets`, and gets new memory for its remaining
      tensors. Only if the device runs out of memory, it falls back to :meth:`claim_targets`.

    A *weight* is a declared parameter, or any tensor in the ``state_dict()`` of a declared module.
    ``identity`` is a key for the memory of a plain tensor, and ``shard_identity`` is that key for
    this rank's shard of any tensor.

    An instance serves one restore, and never writes to a tensor. The ``claim_`` methods reserve
    their results for the lifetime of the instance, even if the caller does not use them. Finding an
    item's tensors calls its ``state_dict()``, which may run collectives.

    Args:
        items: The live items.
        saved: The saved state, of which only the description is used.
        reader: Compares the layouts of live and saved tensors.
    """

    def __init__(self, items: Items, saved: RestoreSource, reader: TensorReader) -> None:
        self._items = items
        self._saved = saved
        self._reader = reader
        self._encoded_items = saved.description.items
        self._stored_tensors = saved.description.tensors
        self._accelerator = items.device()
        # The reservations of `claim_targets`: the saved index, by the `identity` of its target.
        self._index_by_target: dict[Any, int] = {}

    def by_path(self, read: Callable[[], Any]) -> dict[str, torch.Tensor]:
        """Return the tensors in the result of ``read`` by path, such as ``.state.0.exp_avg``.

        ``read`` is the script's ``state_dict()`` or an equivalent, which may raise any error before
        the object's first update. The result is then empty. That costs only memory, because the
        restore allocates new tensors instead. Errors that are :func:`is_transient` propagate.
        """
        tensors: list[torch.Tensor] = []

        def take(tensor: torch.Tensor, _path: str) -> int:
            tensors.append(tensor)
            return len(tensors) - 1

        try:
            with random_state.preserved(self._accelerator):
                encoded = Encoder(take).encode(read(), "")
        except Exception as error:
            if is_transient(error):
                raise
            return {}
        return {path: tensors[index] for path, index in tensor_indices(encoded).items()}

    def module_targets(self, encoded: Any, module: torch.nn.Module) -> dict[int, torch.Tensor]:
        """Return the parameters and buffers that ``load_state_dict()`` overwrites, by index.

        As in ``torch.distributed.checkpoint``, the module then receives its own tensors, so that
        its hooks still run.
        """
        current = self.by_path(module.state_dict)
        buffers = collections.Counter(
            shard_identity(buffer) for _, buffer in module.named_buffers(remove_duplicate=False)
        )
        # A new module may register one tensor as `mean` and as a non-persistent `initial_mean`,
        # although they differed when they were saved. Loading `initial_mean` would then overwrite
        # the saved values in the target of `mean`, so tied buffers are not targets.
        untied_buffers = {key for key, count in buffers.items() if count == 1}
        registered = untied_buffers.union(map(shard_identity, module.parameters()))
        candidates = {
            path: tensor for path, tensor in current.items() if shard_identity(tensor) in registered
        }

        # The caller repairs each target that a load hook changes, so omit the tensors that the
        # reader does not fill: extra state gets separate memory, because the module may keep it,
        # and a tensor that is also in a declared container is read into the container's tensor.
        kept_by_module = extra_state_indices(encoded)
        targets = {}
        for index, tensor in self._reader.match(encoded, candidates).items():
            destination = self._reader.container_tensors.get(index, tensor)
            is_read_elsewhere = shard_identity(destination) != shard_identity(tensor)
            if index not in kept_by_module and not is_read_elsewhere:
                targets[index] = tensor
        return targets

    def claim_sharded_targets(
        self, item: Any, encoded: Any, indices: Mapping[str, int]
    ) -> dict[int, torch.Tensor]:
        """Claim targets for the sharded model and optimizer that an object wraps.

        Args:
            item: The live object, such as a wrapper that calls torch's ``get_state_dict``.
            encoded: Its saved state.
            indices: The saved tensors that may have targets, by path. Only parameters and optimizer
                state are considered.

        Returns:
            The targets by saved index, or an empty dict if none of these tensors is sharded.
        """
        parameters = set(self._saved.description.parameters)
        prefixes = optimizers.state_prefixes(path for path, _ in leaves(encoded, ""))
        owned = {
            path: index
            for path, index in indices.items()
            if index in parameters or path.startswith(prefixes)
        }
        if not any(self._stored_tensors[index].sharded_like for index in owned.values()):
            return {}
        return self.claim_targets(item, owned)

    def claim_targets(self, item: Any, indices: Mapping[str, int]) -> dict[int, torch.Tensor]:
        """Return an object's tensors that the saved tensors with the same paths may overwrite.

        Each target is reserved, so that no later call returns it for a different saved tensor.

        Args:
            item: The live object.
            indices: The saved tensors that need targets, by their path in the object's state.

        Returns:
            The targets by saved index. The caller must allocate the tensors that are omitted.
        """
        current = self.by_path(accessors(item).read)
        if not current:
            return {}

        declared = _DeclaredMemory(self._index_by_weight(), self._declared_storages())
        targets = {}
        for path, index in indices.items():
            if path not in current or not self._reader.can_hold(current[path], index):
                continue
            if self._claim(dtensors.local(current[path]), index, declared):
                targets[index] = current[path]
        return targets

    def _claim(self, shard: torch.Tensor, index: int, declared: _DeclaredMemory) -> bool:
        """Reserve ``shard`` for a saved tensor, or return False if overwriting it is unsafe."""
        key = identity(shard)
        if key in declared.index_by_weight:  # A live weight receives only its own saved values.
            return declared.index_by_weight[key] == index
        if index in declared.saved_weights:  # A saved weight belongs only in the live weight.
            return False
        if shard.untyped_storage() in declared.storages:  # This would change another item.
            return False
        # Any other memory belongs to the first saved tensor that claims it.
        return self._index_by_target.setdefault(key, index) == index

    def unshared_indices(self, tensors: Mapping[int, torch.Tensor]) -> set[int]:
        """Return the indices of the tensors that share no memory with each other or any item."""
        if not tensors:
            return set()
        storages = {
            index: dtensors.local(tensor).untyped_storage() for index, tensor in tensors.items()
        }
        users = collections.Counter([*storages.values(), *self._declared_storages()])
        return {index for index, storage in storages.items() if users[storage] == 1}

    def moved_parameters(self, optimizer: torch.optim.Optimizer) -> set[torch.Tensor]:
        """Return an optimizer's parameters that were saved on the CPU but are no longer there.

        Their optimizer state must follow them to the accelerator. For any other parameter, state on
        the CPU was offloaded on purpose, and remains there.
        """
        parameters = optimizers.parameters_of(optimizer)
        candidates = {parameter for parameter in parameters if not parameter.is_cpu}
        # A state from ring mode does not list its parameters, so any tensor may be one.
        saved_indices = self._saved.description.parameters or range(len(self._stored_tensors))
        on_host = {index for index in saved_indices if self._stored_tensors[index].device == "cpu"}
        were_all_on_host = len(on_host) == len(saved_indices)
        if were_all_on_host:
            return candidates
        if not candidates or not on_host:
            return set()  # Nothing has moved, so the modules need not be read.
        indices = self._index_by_weight()
        return {
            parameter
            for parameter in candidates
            if indices.get(shard_identity(parameter)) in on_host
        }

    def _index_by_weight(self) -> dict[Any, int]:
        """Return the saved index of each declared weight, by its current identity."""
        readers: dict[str, Callable[[], Any]] = {
            name: item.state_dict for name, item in self._items.modules().items()
        }
        readers |= {
            name: item.detach
            for name, item in self._items.values.items()
            if isinstance(item, torch.nn.Parameter)
        }

        indices = {}
        for name in sorted(readers.keys() & self._encoded_items.keys()):
            saved = tensor_indices(EncodedItem.parse(self._encoded_items[name]).state)
            for path, tensor in self.by_path(readers[name]).items():
                key = shard_identity(tensor)
                if path in saved and key is not None:
                    indices[key] = saved[path]
        return indices

    def _declared_storages(self) -> set[torch.UntypedStorage]:
        shards = filter(has_plain_data, map(dtensors.local, self._items.tensors()))
        return {shard.untyped_storage() for shard in shards}


def is_transient(error: Exception) -> bool:
    """Return whether an error is due to a device or a peer, and not to a mismatched state."""
    is_device_error = isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError)
    return is_device_error or is_communication_error(error)
