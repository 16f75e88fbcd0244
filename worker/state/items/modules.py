"""What a snapshot records about a module apart from its ``state_dict()``.

A resume needs the *extras* (gradients, flags and some buffers), and the order of DDP's gradient
buckets. An export needs the configuration.
"""

from __future__ import annotations

import contextlib
import json
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from reknit._compat import torch_internals
from reknit._compat.torch_features import BUCKET_ORDER
from reknit.checkpoint.codec import has_plain_data
from reknit.worker.state.tensors.dtensors import is_dtensor

MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_config_cache: weakref.WeakKeyDictionary[nn.Module, dict[str, str]] = weakref.WeakKeyDictionary()


SavedBuckets = tuple[str, str]
"""A model's bucket configuration, and its order, which is empty before the rebuild."""

# The order of a static graph that has run the first of the two backward passes that it needs. A
# new instance cannot return to that point.
_HALFWAY = "halfway"


def read_extras(module: nn.Module, *, gradients: bool) -> dict[str, Any]:
    """Return the extras of a module, whose tensors are not copies."""
    # Persistent buffers are included, because a forward pass may register, resize or replace a
    # buffer, which `load_state_dict()` cannot repeat. Their data is stored only once.
    buffers = {}
    transient = []
    evaluating = []
    skips_broadcast = []
    for prefix, layer in module.named_modules():
        if not layer.training:
            evaluating.append(prefix)
        if isinstance(layer, DistributedDataParallel) and not layer.require_forward_param_sync:
            skips_broadcast.append(prefix)
        for name, buffer in torch_internals.own_buffers(layer).items():
            # Only the state dict can represent a DTensor or another special tensor.
            if buffer is None or has_plain_data(buffer):
                path = f"{prefix}.{name}".removeprefix(".")
                buffers[path] = None if buffer is None else buffer.detach()
                if not torch_internals.is_persistent(layer, name):
                    transient.append(path)
    return (_read_gradients(module) if gradients else {}) | {
        "buffers": buffers,
        "transient": transient,
        "frozen": [name for name, weight in module.named_parameters() if not weight.requires_grad],
        "evaluating": evaluating,
        "skips_buffer_broadcast": skips_broadcast,
    }


def _read_gradients(module: nn.Module) -> dict[str, Any]:
    views = bucket_views(module)
    dense = {}
    sparse = {}
    in_buckets = []
    for name, parameter in module.named_parameters():
        gradient = parameter.grad
        if gradient is None:
            continue
        if gradient.is_sparse:
            coalesced = gradient.coalesce()
            sparse[name] = (coalesced.indices(), coalesced.values())
        else:
            dense[name] = gradient
        # DDP divides a gradient in a bucket by the world size, but multiplies any other by the
        # reciprocal. The rounding differs, so an exact resume must restore the view.
        if parameter in views:
            in_buckets.append(name)
    return {"grad": dense, "in_buckets": in_buckets, "sparse_grad": sparse}


def bucket_views(module: nn.Module) -> dict[torch.Tensor, torch.Tensor]:
    """Return the gradients that are views of DDP's buckets, by parameter."""
    views: dict[torch.Tensor, torch.Tensor] = {}
    for submodule in module.modules():
        if isinstance(submodule, DistributedDataParallel) and submodule.gradient_as_bucket_view:
            for parameter in submodule.parameters():
                if parameter.grad is not None and torch_internals.is_view(parameter.grad):
                    views[parameter] = parameter.grad
    return views


def load_buffers(
    module: nn.Module,
    extras: dict[str, Any],
    read: Callable[[Any, bool], torch.Tensor],
    *,
    transient: bool,
    is_misplaced: Callable[[Any, torch.Tensor], bool] = lambda _entry, _live: False,
) -> dict[Any, Any]:
    """Restore the buffers with their saved ties, and return them by their entries in ``extras``.

    This precedes ``load_state_dict()``, which rejects a buffer whose shape has changed.
    ``read(entry, is_new)`` returns a saved buffer, on its saved device if the module lacks it,
    or if ``is_misplaced(entry, live)`` says that the module has it in another kind of memory.
    The non-persistent buffers are restored only with ``transient``.
    """
    layers = dict(module.named_modules())
    non_persistent = set(extras["transient"])
    restored: dict[Any, Any] = {None: None}
    # Two buffers that are tied in the new module may have been separate when they were saved.
    overwritten = set()
    for path, entry in extras["buffers"].items():
        prefix, _, name = path.rpartition(".")
        # `load_state_dict()` reports a missing layer.
        if prefix not in layers or (path in non_persistent and not transient):
            continue
        if entry not in restored:
            live: Any = torch_internals.own_buffers(layers[prefix]).get(name)
            is_new = live is None or live.is_meta or is_misplaced(entry, live)
            saved = read(entry, is_new)
            if is_new:
                restored[entry] = saved
            elif live in overwritten or not (is_writable(live) and has_same_form(live, saved)):
                restored[entry] = saved.to(live.device)
            else:
                overwritten.add(live)
                live.detach().copy_(saved)
                restored[entry] = live
        set_buffer(layers[prefix], name, restored[entry], persistent=path not in non_persistent)
    return restored


def set_buffer(
    layer: nn.Module, name: str, buffer: torch.Tensor | None, *, persistent: bool
) -> None:
    """Replace a buffer, or register it."""
    buffers = torch_internals.own_buffers(layer)
    if name in buffers:
        buffers[name] = buffer
    else:
        vars(layer).pop(name, None)  # The buffer may have replaced a plain attribute.
        layer.register_buffer(name, buffer, persistent)


def load_flags(module: nn.Module, extras: dict[str, Any]) -> None:
    """Restore the flags that :func:`read_extras` returned."""
    frozen = set(extras["frozen"])
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name not in frozen)
    evaluating = set(extras["evaluating"])
    for name, submodule in module.named_modules():
        submodule.training = name not in evaluating
        if isinstance(submodule, DistributedDataParallel):
            submodule.require_forward_param_sync = name not in extras["skips_buffer_broadcast"]


def is_writable(tensor: torch.Tensor) -> bool:
    """Return whether saved bytes can be copied into a tensor."""
    return has_plain_data(tensor) and not tensor.is_inference() and not is_expanded(tensor)


def is_expanded(tensor: torch.Tensor) -> bool:
    """Return whether elements share memory, so that neither script nor restore can write them."""
    return any(tensor.stride(dim) == 0 and size > 1 for dim, size in enumerate(tensor.shape))


def has_same_form(left: torch.Tensor, right: torch.Tensor) -> bool:
    """Return whether a copy between two tensors needs no cast or broadcast."""
    return left.shape == right.shape and left.dtype == right.dtype


def is_parallel(module: nn.Module) -> bool:
    """Return whether DDP or DataParallel wraps a module, which adds `module.` to its names."""
    return isinstance(torch_internals.uncompiled(module), DistributedDataParallel | DataParallel)


def config_files(module: nn.Module) -> dict[str, str]:
    """Return the contents of each configuration file that `save_pretrained` would write, if any.

    A model with adapters has none, because it would be loaded with newly initialized layers.
    """
    if module not in _config_cache:  # This takes milliseconds, and every snapshot needs it.
        _config_cache[module] = {}
        # A configuration that cannot be serialized must not prevent the checkpoint.
        with contextlib.suppress(Exception):
            _config_cache[module] = _config_files(module)
    return _config_cache[module]


def _config_files(module: nn.Module) -> dict[str, str]:
    model: Any = torch_internals.uncompiled(module)
    if is_parallel(model):
        model = model.module
    kinds = {kind.__name__ for kind in type(model).__mro__}  # Avoids importing transformers.
    if "PreTrainedModel" not in kinds or getattr(model, "peft_config", None):
        return {}

    config = json.loads(model.config.to_json_string(use_diff=False))
    config |= {
        "architectures": [type(model).__name__],
        "dtype": str(model.dtype).removeprefix("torch."),
    }
    files = {"config.json": json.dumps(config, indent=2, sort_keys=True) + "\n"}
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        files["generation_config.json"] = model.generation_config.to_json_string()
    return files


def ddp_models(modules: Mapping[str, nn.Module]) -> dict[str, DistributedDataParallel]:
    """Return the DDP models that the declared modules are or contain, by path."""
    return dict(_find_models("", sorted(modules.items())))


def _find_models(
    prefix: str, modules: Iterable[tuple[str, nn.Module]]
) -> Iterator[tuple[str, DistributedDataParallel]]:
    for name, module in modules:
        if isinstance(module, DistributedDataParallel):
            yield prefix + name, module
        else:
            yield from _find_models(f"{prefix}{name}.", module.named_children())


class BucketOrders:
    """The bucket orders of the declared DDP models. Rebuilding and restoring are collective.

    DDP rebuilds its buckets once, in the order in which the gradients became ready in its first
    synchronized backward pass. The order in which an all-reduce adds the ranks' values of an
    element depends on its position in the bucket. With three or more ranks, a new instance would
    therefore round its first step differently from the step that it repeats.

    With ``gradient_as_bucket_view``, each gradient keeps its whole bucket allocated. A rebuild
    therefore replaces these views, so that the gradients are not on the device twice.

    If torch lacks the private APIs, this warns once and then does nothing, since only rounding is
    affected.
    """

    def __init__(
        self, modules: Callable[[], Mapping[str, nn.Module]], report: Callable[[str], None]
    ) -> None:
        self.modules = modules  # Returns the modules of the current training.
        self._report = report
        # The orders of the models that have rebuilt their buckets, which never change again.
        self._final_orders: weakref.WeakKeyDictionary[nn.Module, str] = weakref.WeakKeyDictionary()
        # The models for which a snapshot has already been postponed.
        self._postponed_for: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._is_available = True

    def rebuild_buckets(self) -> None:
        """Rebuild the buckets that are due, since DDP reveals an order only when it uses it."""
        self._orders(rebuilds=True)

    def rebuild_and_should_postpone(self) -> bool:
        """Rebuild the buckets, and return whether a snapshot should wait for a static graph.

        Each model postpones only one snapshot, because it may never run its second pass.
        """
        halfway = {model for _, model, order in self._orders(rebuilds=True) if order == _HALFWAY}
        postpones = not halfway.issubset(self._postponed_for)
        self._postponed_for.update(halfway)
        return postpones

    def read(self) -> dict[str, SavedBuckets]:
        """Return the buckets of each model, by path."""
        return {
            path: (torch_internals.bucket_configuration(model), order)
            for path, model, order in self._orders()
        }

    def restore(self, saved: Mapping[str, SavedBuckets], *, early: bool = False) -> bool:
        """Give each model its saved buckets, unless the script now configures it differently.

        An ``early`` call precedes a regular one. It handles only the models whose saved gradients
        will be loaded directly into their buckets, and does not warn.

        Returns:
            False if it has warned that a model's buckets cannot be restored.
        """
        is_exact = True
        for path, model, order in self._orders():
            if path not in saved or (early and not model.gradient_as_bucket_view):
                continue
            configuration, wanted = saved[path]
            if wanted in ("", order) or configuration != torch_internals.bucket_configuration(
                model
            ):
                continue
            if wanted != _HALFWAY and set_order(model, wanted):
                self._final_orders[model] = wanted
            elif not early:
                is_exact = False
                self._report(
                    f"warning: the gradient buckets of {path} cannot be restored, so rounding may "
                    "differ"
                )
        return is_exact

    def _orders(self, *, rebuilds: bool = False) -> list[tuple[str, DistributedDataParallel, str]]:
        if not self._is_available:
            return []
        orders = []
        try:
            for path, model in ddp_models(self.modules()).items():
                order = self._final_orders.get(model) or torch_internals.bucket_order(model)
                if rebuilds and not order:
                    rebuild(model)
                    order = torch_internals.bucket_order(model)
                if order:
                    self._final_orders[model] = order
                elif torch_internals.has_traced_static_graph(model):
                    order = _HALFWAY
                orders.append((path, model, order))
        except (AttributeError, KeyError) as error:
            self._is_available = False
            self._report(
                f"warning: {BUCKET_ORDER.name} failed ({error!r}), so {BUCKET_ORDER.without_it}"
            )
            return []
        return orders


def set_order(model: DistributedDataParallel, order: str) -> bool:
    """Rebuild the buckets in a saved order, and return whether that has succeeded."""
    parameters = _parameters_with_views(model)
    with _requesting_views(parameter for parameter in parameters if parameter.grad is None):
        return torch_internals.set_bucket_order(model, order)


def rebuild(model: DistributedDataParallel) -> None:
    """Rebuild the buckets if that is due. This function is collective.

    DDP does so in a forward pass, usually after ``zero_grad()``. At the end of a step, the
    gradients would keep the old buckets allocated in addition to the new ones, so they are moved to
    the host meanwhile. Their values are preserved, but ``parameter.grad`` becomes a new object.
    """
    offloaded = {
        parameter: _OffloadedView(parameter.grad)
        for parameter in _parameters_with_views(model)
        if parameter.grad is not None and _is_part_of_buffer(parameter.grad)
    }
    try:
        with _requesting_views(offloaded):
            torch_internals.rebuild_buckets(model)
    finally:  # Training continues without the rebuild if torch lacks the private API.
        for parameter, view in offloaded.items():
            view.restore(parameter)


class _OffloadedView:
    """The values and the location of a gradient, without a strong reference to its bucket."""

    def __init__(self, grad: torch.Tensor) -> None:
        self._values = grad.detach().to("cpu", copy=True)
        self._storage = weakref.ref(grad.untyped_storage())
        self._location = grad.shape, grad.stride(), grad.storage_offset()

    def restore(self, parameter: torch.Tensor) -> None:
        """Give the parameter its gradient back, after :func:`_requesting_views` has exited."""
        if parameter.grad is not None:  # DDP has assigned a view of a new bucket.
            parameter.grad.copy_(self._values)
        elif (storage := self._storage()) is not None:  # DDP has kept its buckets.
            bucket = parameter.new_empty(0, dtype=self._values.dtype).set_(storage)
            parameter.grad = bucket.as_strided(*self._location)
        else:  # The old bucket was freed, and DDP has assigned no new view.
            parameter.grad = self._values.to(parameter.device)


def _parameters_with_views(model: DistributedDataParallel) -> list[torch.Tensor]:
    """Return the parameters whose gradients a rebuild would move to new buckets."""
    # DDP never rebuilds with `find_unused_parameters`, unless the graph is static.
    rebuilds = model.static_graph or not model.find_unused_parameters
    if not (rebuilds and model.gradient_as_bucket_view):
        return []
    return [
        parameter
        for parameter in model.parameters()
        if parameter.requires_grad and not is_dtensor(parameter)
    ]


def _is_part_of_buffer(grad: torch.Tensor) -> bool:
    """Return whether a gradient keeps a larger allocation alive, such as a bucket."""
    # A tensor subclass may have no accessible storage, so the exact type is required.
    is_view = type(grad) is torch.Tensor and torch_internals.is_view(grad)
    return is_view and grad.untyped_storage().nbytes() > grad.nbytes


@contextmanager
def _requesting_views(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Discard the parameters' gradients, so that the enclosed rebuild replaces them with views.

    On exit, each gradient is a view of a new bucket, or None if DDP has not replaced it.
    """
    # DDP replaces only existing gradients. An expanded scalar serves as one, and needs almost no
    # memory.
    placeholders = {
        parameter: parameter.new_zeros(()).expand(parameter.shape) for parameter in parameters
    }
    for parameter, placeholder in placeholders.items():
        parameter.grad = placeholder
    try:
        yield
    finally:
        for parameter, placeholder in placeholders.items():
            if parameter.grad is placeholder:
                parameter.grad = None
