"""Loads the weights, buffers and gradients of a declared module."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import torch

from reknit._utils.formatting import format_names
from reknit.checkpoint.formats.non_tensor_codec import decode
from reknit.worker.state.tensors import module_extras

from .encoded_item import EncodedItem
from .live_tensors import LiveTensors
from .tensor_reader import TensorReader, tensor_indices

_MAX_LISTED_KEYS = 5
# In the extras, the path of a dense gradient is this prefix and the name of its parameter.
_GRADIENT_PREFIX = ".grad."


@dataclasses.dataclass(frozen=True, slots=True)
class _RemainingExtras:
    """The extras that are still needed after the weights and buffers are loaded.

    Attributes:
        gradient_templates: A tensor with the layout of each dense gradient, by parameter name, or
            None if gradients were not saved. Most are placeholders on the meta device.
        other: The flags and the sparse gradients, in the format of ``module_extras``.
    """

    gradient_templates: Mapping[str, torch.Tensor] | None
    other: dict[str, Any]


class ModuleRestorer:
    """Restores one module once.

    Call :meth:`load`, then :meth:`reload` if necessary, and finally :meth:`load_gradients`. The
    steps are separate, because the caller must load the optimizers while no gradients exist. An
    exception leaves the module partly loaded, and another attempt needs a new instance.

    A *target* is a live tensor of the module into which a saved tensor is read directly. The
    *extras* are what ``state_dict()`` omits: gradients, non-persistent buffers, and *flags* such
    as ``training`` and ``requires_grad``.

    If gradients were saved, :meth:`load` removes the live gradients to avoid holding both sets.
    :meth:`load_gradients` then puts each saved dense gradient into one of three tensors:

    * Its *bucket view*, if it was a view of a DDP bucket, whose memory remains allocated anyway.
    * The *reused* gradient. A resume can restore a module several times from the same saved state,
      so the removed gradient may already have the saved values. The reader verifies its checksum.
    * A *new* tensor in all other cases.

    Args:
        module: The live module.
        encoded: Its saved item.
        reader: Reads the saved tensors.
        in_place: Whether the weights are read into targets.
        bucket_views: The cleared gradients that are views of DDP's buckets and can be refilled, by
            parameter. All modules share and update it, because they may share parameters.

    Attributes:
        hook_changed_weights: Whether a load hook has overwritten a target during :meth:`load`.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        encoded: EncodedItem,
        reader: TensorReader,
        *,
        in_place: bool,
        bucket_views: dict[torch.Tensor, torch.Tensor],
    ) -> None:
        self._module = module
        self._encoded = encoded
        self._reader = reader
        self._in_place = in_place
        self._bucket_views = bucket_views
        self._remaining: _RemainingExtras | None = None  # `load` sets it.
        self.hook_changed_weights = False

    def load(self, live_tensors: LiveTensors, *, was_restored: bool, is_resized: bool) -> None:
        """Load everything except gradients, and release the live gradients if any were saved.

        Args:
            live_tensors: Selects the targets.
            was_restored: Whether this resume has restored the module before, so that its gradients
                may be reusable.
            is_resized: Whether the state was saved with a different world size.

        Raises:
            RuntimeError: If the saved keys or shapes do not match the module.
        """
        module = self._module
        encoded = self._encoded.state
        targets = live_tensors.module_targets(encoded, module) if self._in_place else {}
        read = self._reader.weight_reader(encoded, targets)
        extras, to_saved_device = self._decode_extras(read)
        if "grad" in extras:  # The key is absent if the state was saved without gradients.
            self._release_gradients(was_restored=was_restored)
        # Buffers are loaded first, because `load_state_dict()` rejects one whose shape differs. A
        # resize skips the non-persistent (transient) ones, which may depend on the world size.
        module_extras.load_buffers(
            module,
            extras,
            transient=not is_resized,
            to_saved_device=to_saved_device,
        )

        if targets:
            # A load hook may overwrite a weight, and rely on `load_state_dict()` to copy the saved
            # values afterward. But `state` contains the weight itself, so it must be read again.
            state = decode(encoded, read)
            self.hook_changed_weights = self._reader.run_and_repair(
                lambda: _load_weights(module, state), targets
            )
        else:
            self._load_from_copy()
        module_extras.load_flags(module, extras)
        # The decoded buffers are omitted, so that their memory is freed before the next item loads.
        other = {key: value for key, value in extras.items() if key not in ("buffers", "grad")}
        self._remaining = _RemainingExtras(extras.get("grad"), other)

    def reload(self) -> None:
        """Load the weights again from separate tensors. This has no effect unless ``in_place``.

        The caller does this if any module has ``hook_changed_weights``. For example, one load hook
        resets a weight, and a second hook caches its norm. :meth:`load` has repaired the weight,
        but only another ``load_state_dict()`` corrects the cached norm.
        """
        assert self._remaining is not None, "load() must be called first"
        if self._in_place:
            self._load_from_copy()
            module_extras.load_flags(self._module, self._remaining.other)

    def load_gradients(self) -> None:
        """Give the parameters their saved gradients, if any were saved."""
        assert self._remaining is not None, "load() must be called first"
        templates = self._remaining.gradient_templates
        if templates is None:
            return

        indices = tensor_indices(self._encoded.extras)
        reused: dict[str, torch.Tensor] = {}
        for name in templates:
            gradient = self._reader.take_reusable(indices[_GRADIENT_PREFIX + name])
            if gradient is not None:
                reused[name] = gradient

        def fill(name: str, target: torch.Tensor) -> None:
            if target is not reused.get(name):  # A reused gradient already has its values.
                self._reader.fill(indices[_GRADIENT_PREFIX + name], target)

        # `module_extras` prefers a bucket view. Otherwise, it keeps a candidate that suits the
        # parameter, and replaces any other one, such as a placeholder, with a new tensor.
        candidates = {**templates, **reused}
        extras = {**self._remaining.other, "grad": candidates}
        module_extras.load_gradients(self._module, extras, self._bucket_views, fill)

    def _decode_extras(
        self, read: Callable[[int], torch.Tensor]
    ) -> tuple[dict[str, Any], Callable[[torch.Tensor], torch.Tensor]]:
        """Return the extras, and a function that moves one of their tensors to its saved device.

        The gradients in the extras are placeholders without memory, which :meth:`load_gradients`
        replaces. A gradient that is also in a declared container already has its memory, and is
        read immediately.

        ``read`` puts buffers on the host, from where they are copied into the module's buffers. The
        returned function is for those that the module does not have yet.
        """
        gradients = _gradient_indices(self._encoded.extras)
        saved_devices: dict[int, torch.device] = {}

        def read_extra(index: int) -> torch.Tensor:
            if index in gradients and not self._reader.is_in_container(index):
                return self._reader.allocate(index, torch.device("meta"))
            tensor = read(index)
            saved_devices[id(tensor)] = self._reader.device(index)
            return tensor

        def to_saved_device(tensor: torch.Tensor) -> torch.Tensor:
            return tensor.to(saved_devices.get(id(tensor), tensor.device))

        return decode(self._encoded.extras, read_extra), to_saved_device

    def _release_gradients(self, *, was_restored: bool) -> None:
        """Remove the live gradients, but keep those whose memory can be used again."""
        if was_restored:
            reusable = self._reader.match(self._encoded.extras, _gradients(self._module))
            # The reader holds these until `load_gradients` retrieves them with `take_reusable`.
            self._reader.offers.offer_released(reusable)
        self._bucket_views.update(module_extras.clear_gradients(self._module))

    def _load_from_copy(self) -> None:
        """Read the weights into new tensors on the host, and let the module copy them."""
        encoded = self._encoded.state
        read = self._reader.weight_reader(encoded, targets={})
        _load_weights(self._module, decode(encoded, read))


def has_standard_load(module: torch.nn.Module) -> bool:
    """Return whether a module inherits ``load_state_dict()`` unchanged."""
    return type(module).load_state_dict is torch.nn.Module.load_state_dict


def _gradients(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the gradients of a module by their paths in its extras."""
    return {
        _GRADIENT_PREFIX + name: parameter.grad
        for name, parameter in module.named_parameters()
        if parameter.grad is not None
    }


def _gradient_indices(encoded_extras: Any) -> set[int]:
    """Return the indices of the tensors in a module's extras that are used only as gradients."""
    indices = tensor_indices(encoded_extras)
    other_uses = {index for path, index in indices.items() if not path.startswith(_GRADIENT_PREFIX)}
    return set(indices.values()) - other_uses


def _load_weights(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """Load a module strictly, except for keys that it saves but cannot load.

    A quantized layer has such keys.
    """
    if not has_standard_load(module):
        module.load_state_dict(state)  # An override may not accept `strict` or return the keys.
        return

    missing, unexpected = module.load_state_dict(state, strict=False)
    if unexpected:
        unexpected = sorted(set(unexpected) - module.state_dict().keys())
    problems = []
    if missing:
        problems.append(f"Missing key(s) in state_dict: {_quoted(missing)}")
    if unexpected:
        problems.append(f"Unexpected key(s) in state_dict: {_quoted(unexpected)}")
    if problems:
        raise RuntimeError("; ".join(problems))


def _quoted(keys: list[str]) -> str:
    return format_names([f'"{key}"' for key in keys], _MAX_LISTED_KEYS)
