"""Private APIs of torch. `torch_features` lists which feature needs each of them."""

# ruff: noqa: SLF001

from __future__ import annotations

import ctypes
import dataclasses
import datetime
import functools
import importlib
import inspect
import itertools
import operator
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

from reknit._utils.assignment import assigned

from . import flight_recorder

if TYPE_CHECKING:
    import torch

# DDP's default sample rate, which it does not expose.
_DDP_LOGGING_SAMPLE_RATE = 100
_DTENSOR_RANDOM_MODULE = "torch.distributed.tensor._random"

# The module that torch imports when a script creates its first optimizer.
DYNAMO_MODULE = "torch._dynamo"

# The prefixes that ``torch.compile``, FSDP and activation checkpointing insert into parameter
# names.
WRAPPER_PREFIXES = ("_orig_mod.", "_fsdp_wrapped_module.", "_checkpoint_wrapped_module.")


# --- Tensors ---


def tensor_version(tensor: torch.Tensor) -> int:
    """Return the counter that in-place operations increment, or 0 for an inference tensor."""
    try:
        return tensor._version
    except RuntimeError:
        return 0


def has_custom_storage(tensor: torch.Tensor) -> bool:
    """Return whether a tensor subclass implements operators or keeps state in attributes."""
    plain = sys.modules["torch"].Tensor
    if type(tensor).__torch_dispatch__ is not plain.__torch_dispatch__:
        return True
    return bool(vars(tensor).keys() - {"_is_param", "_is_buffer"})


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy each tensor in ``sources`` into the corresponding tensor in ``targets``."""
    sys.modules["torch"]._foreach_copy_(targets, sources)


def add_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Add each tensor in ``sources`` to the corresponding tensor in ``targets``."""
    sys.modules["torch"]._foreach_add_(targets, sources)


def norm_all(tensors: Sequence[torch.Tensor], dtype: torch.dtype) -> list[torch.Tensor]:
    """Return the Euclidean norm of each tensor, computed in ``dtype``."""
    return list(sys.modules["torch"]._foreach_norm(tensors, 2, dtype=dtype))


def loss_reduction(node: Any) -> int | None:
    """Return the reduction that the autograd node of a loss has saved, or None for other nodes."""
    return getattr(node, "_saved_reduction", None)


def tree_map(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply a function to the leaves of nested containers."""
    return importlib.import_module("torch.utils._pytree").tree_map(function, tree)


# --- Modules ---
# These return a module's own dictionaries. Unlike the public iterators, they include entries that
# are None.

own_parameters: Callable[[torch.nn.Module], dict[str, torch.nn.Parameter | None]] = (
    operator.attrgetter("_parameters")
)
own_buffers: Callable[[torch.nn.Module], dict[str, torch.Tensor | None]] = operator.attrgetter(
    "_buffers"
)
CHILDREN = "_modules"  # The name of the attribute that `own_modules` returns.
own_modules: Callable[[torch.nn.Module], dict[str, torch.nn.Module | None]] = operator.attrgetter(
    CHILDREN
)


def hook_ids(module: Any) -> list[int]:
    """Return the IDs of the handles of the hooks on a module and on its own parameters."""
    return [key for table in module_hooks(module) for key in table]


def module_hooks(module: Any) -> list[dict[int, Any]]:
    """Return the live tables of the hooks on a module and on its own parameters, by ID."""
    tables = [module._forward_pre_hooks, module._forward_hooks]
    tables += module._backward_pre_hooks, module._backward_hooks
    for parameter in module.parameters(recurse=False):
        tables += parameter._backward_hooks, parameter._post_accumulate_grad_hooks
    return [table for table in tables if table]


def optimizer_hooks(optimizer: Any) -> list[dict[int, Any]]:
    """Return the same for an optimizer's steps. A wrapper may have no tables."""
    names = "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"
    return [getattr(optimizer, name, {}) for name in names]


def global_hooks() -> list[dict[int, Any]]:
    """Return the same for the hooks that apply to all modules or to all optimizers."""
    module = importlib.import_module("torch.nn.modules.module")
    optimizer = importlib.import_module("torch.optim.optimizer")
    tables = [module._global_forward_pre_hooks, module._global_forward_hooks]
    tables += module._global_backward_pre_hooks, module._global_backward_hooks
    tables += optimizer._global_optimizer_pre_hooks, optimizer._global_optimizer_post_hooks
    return tables


def next_hook_id() -> int:
    """Return the ID that the next hook of any kind will have. The IDs only increase."""
    next_id: int = sys.modules["torch.utils.hooks"].RemovableHandle.next_id
    return next_id


def has_unreduced_gradients(module: torch.nn.Module) -> bool:
    """Return whether FSDP2 holds gradients that it has not yet added to ``Parameter.grad``.

    They remain after a backward pass with ``set_requires_gradient_sync(False)`` or
    ``set_requires_all_reduce(False)``.
    """
    sharded_class: Any = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    groups = []
    for child in module.modules():
        if isinstance(child, sharded_class):
            state = child._get_fsdp_state()
            if hasattr(state, "_fsdp_param_groups"):
                groups += state._fsdp_param_groups
            else:  # Earlier versions of torch have at most one group for each module.
                groups.append(state._fsdp_param_group)

    gradients = []
    for group in filter(None, groups):
        gradients.append(group._partial_reduce_output)
        for parameter in group.fsdp_params:
            gradients.append(parameter.unsharded_accumulated_grad)
            if hasattr(parameter, "_unsharded_param"):
                gradients.append(parameter._unsharded_param.grad)
    return any(gradient is not None for gradient in gradients)


def is_persistent(module: torch.nn.Module, buffer: str) -> bool:
    """Return whether ``state_dict`` includes the named buffer."""
    return buffer not in module._non_persistent_buffers_set


def is_norm_layer(module: torch.nn.Module) -> bool:
    """Return whether a module is a batch or instance normalization layer."""
    return isinstance(module, sys.modules["torch"].nn.modules.batchnorm._NormBase)


def is_spectral_norm_vector(module: torch.nn.Module, buffer: str) -> bool:
    """Return whether the named buffer is a singular vector of spectral normalization."""
    # Spectral normalization is either a parametrization, or a hook that renames the weight.
    weight, _, vector = buffer.rpartition("_")
    is_parametrization = type(module).__module__ == "torch.nn.utils.parametrizations"
    return vector in ("u", "v") and (is_parametrization or hasattr(module, f"{weight}_orig"))


def is_recomputed_weight(module: torch.nn.Module, name: str) -> bool:
    """Return whether pruning, or an older normalization, assigns an attribute in each pass."""
    hooks = module._forward_pre_hooks.values()
    own = (hook for hook in hooks if type(hook).__module__.startswith("torch.nn.utils."))
    return any(name in (vars(hook).get("name"), vars(hook).get("_tensor_name")) for hook in own)


def uncompiled(module: torch.nn.Module) -> Any:
    """Return the module that ``torch.compile`` has wrapped, or the module itself."""
    return getattr(module, "_orig_mod", module)


def state_dict_metadata(state: Any) -> Any:
    """Return the module versions that ``Module.state_dict`` attaches to its result, or None."""
    return getattr(state, "_metadata", None)


def set_state_dict_metadata(state: Any, metadata: Any) -> None:
    """Attach module versions where ``Module.load_state_dict`` looks for them."""
    state._metadata = metadata


# --- DistributedDataParallel ---
# A bucket order lists the indices of the parameters in each bucket, in the format of DDP's logging
# data: "3 2, 1 0".
#
# DDP rebuilds its buckets once, in the order in which the first backward pass produced the
# gradients. The buckets affect the rounding of the all-reduce. A resumed script would run its first
# step with the initial buckets, so it needs the saved order for bitwise identical results.


def bucket_configuration(model: Any) -> str:
    """Return a description of the arguments and parameters from which DDP derives its buckets."""
    data = model._get_ddp_logging_data()
    sizes = [data[key] for key in ("num_parameter_tensors", "bucket_sizes", "bucket_cap_bytes")]
    return repr([*sizes, model.find_unused_parameters, model.static_graph])


def has_traced_static_graph(model: Any) -> bool:
    """Return whether a model has a static graph and has run its first backward pass."""
    return bool(model.static_graph and model._static_graph_delay_allreduce_enqueued)


def rebuild_buckets(model: Any) -> bool:
    """Collectively rebuild the buckets if the next forward pass would, and return if it did."""
    rebuilt: bool = model.reducer._rebuild_buckets()
    model._has_rebuilt_buckets |= rebuilt
    return rebuilt


def bucket_order(model: Any) -> str:
    """Return the order of DDP's rebuilt buckets, or an empty string before the rebuild."""
    if not model._has_rebuilt_buckets:
        return ""
    key = "rebuilt_per_bucket_param_indices"
    # DDP updates this data only in some forward passes.
    if key not in model._get_ddp_logging_data():
        model._set_ddp_runtime_logging_sample_rate(1)
        model.logger.set_runtime_stats_and_log()
        model._set_ddp_runtime_logging_sample_rate(_DDP_LOGGING_SAMPLE_RATE)
    return str(model._get_ddp_logging_data()[key])


def is_view(tensor: Any) -> bool:
    """Return whether a tensor is a view, as a gradient in one of DDP's buckets is."""
    return getattr(tensor, "_base", None) is not None


def set_bucket_order(model: Any, order: str) -> bool:
    """Rebuild the buckets in the given order, without communication.

    Return False if DDP has already rebuilt them.

    When DDP rebuilds its buckets, it adopts those that rank 0 broadcasts: first the indices and the
    number of buckets, and then the length of each bucket. For this one call, the reducer gets a
    process group that supplies these values.
    """
    torch = sys.modules["torch"]
    buckets = [[int(index) for index in bucket.split()] for bucket in order.split(",")]
    messages = [[*itertools.chain(*buckets), len(buckets)], [len(bucket) for bucket in buckets]]

    class SavedBroadcasts(torch.distributed.ProcessGroup):  # type: ignore[name-defined,misc]
        def broadcast(self, tensors: list[torch.Tensor], *_: object) -> Any:  # type: ignore[name-defined]
            tensors[0].copy_(torch.tensor(messages.pop(0), device="cpu").view_as(tensors[0]))
            done = torch.futures.Future()
            done.set_result(tensors)
            return torch._C._distributed_c10d._create_work_from_future(done)

    group = SavedBroadcasts(0, 1)
    # DDP rebuilds its buckets only if it has recorded some order.
    model.reducer._push_all_rebuilt_params()
    model.reducer._update_process_group(group)
    try:
        return rebuild_buckets(model)
    finally:
        model.reducer._update_process_group(model.process_group)


def joins_uneven_inputs(model: Any) -> bool:
    """Return whether DDP's latest ``join()`` lets some ranks continue after others have finished.

    The result does not change when that context ends. It is false if torch lacks the attributes.
    """
    config = getattr(model, "_join_config", None)
    stops_together = getattr(config, "throw_on_early_termination", True)
    return getattr(config, "enable", False) and not stops_together


# --- Data loading ---


def exception_wrapper() -> Any:
    """Return the class that ``DataLoader`` workers use to send an exception to the main process."""
    return importlib.import_module("torch._utils").ExceptionWrapper


def stop_loader_processes(loader: Any, iterator: Any) -> None:
    """Stop the processes of a ``DataLoader`` without waiting for garbage collection."""
    if iterator is not None and loader.num_workers:
        iterator._shutdown_workers()
    loader._iterator = None  # The loader keeps an iterator with persistent workers here.


class _PersistentIterator:
    """A substitute for ``DataLoader._iterator``. See `set_persistent_iterator` for the arguments.

    With ``persistent_workers=True``, ``iter(loader)`` calls ``_reset`` on the stored iterator and
    returns it. Through this class, a script's plain ``for batch in loader`` reuses the worker
    processes that reknit has started for that loader.
    """

    def __init__(self, iterator: Any, next_epoch: Callable[[], None], owner: Any) -> None:
        self.iterator = iterator
        self._next_epoch = next_epoch
        self._owner = owner

    def __iter__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return next(self.iterator)

    def __len__(self) -> int:
        return len(self.iterator)

    def _reset(self, *_: object, **__: object) -> None:
        self._next_epoch()

    def _shutdown_workers(self) -> None:
        self._owner._shutdown_workers()


def unstarted_index_sampler(iterator: Any) -> Any:
    """Return the batch sampler of a ``DataLoader``'s iterator, or None after its first batch."""
    return iterator._index_sampler if getattr(iterator, "_num_yielded", None) == 0 else None


def has_workers(iterator: Any) -> bool:
    """Return whether a ``DataLoader``'s iterator uses worker processes."""
    return bool(iterator._num_workers)


def persistent_iterator(loader: Any) -> Any:
    """Return the iterator with a ``DataLoader``'s persistent workers, or None before they start."""
    kept = loader._iterator
    return kept.iterator if isinstance(kept, _PersistentIterator) else kept


def set_persistent_iterator(
    loader: Any, iterator: Any, next_epoch: Callable[[], None], owner: Any
) -> None:
    """Make ``iter(loader)`` call ``next_epoch`` and use ``iterator`` instead of new workers.

    ``owner`` is the iterator of torch that owns the worker processes.
    """
    loader._iterator = _PersistentIterator(iterator, next_epoch, owner)


def worker_info(info: Any) -> AbstractContextManager[None]:
    """Make ``get_worker_info`` return `info` inside the context."""
    return assigned(importlib.import_module("torch.utils.data._utils.worker"), "_worker_info", info)


def update_worker_info(info: Any, **fields: Any) -> None:
    """Assign fields of a result of ``get_worker_info``, which is frozen."""
    for name, value in fields.items():
        object.__setattr__(info, name, value)


@dataclasses.dataclass
class LaneInfo:
    """A substitute for torch's ``WorkerInfo`` that presents a lane of a stream as a loader process.

    It records whether the dataset reads the number of processes.
    """

    id: int
    lanes: int
    seed: int
    dataset: Any = None
    has_read_num_workers = False
    worker_method = "multiprocessing"
    rng = None

    @property
    def num_workers(self) -> int:
        """The number of lanes."""
        self.has_read_num_workers = True
        return self.lanes


# --- Accelerator memory ---


def accelerator_use() -> tuple[object, ...]:
    """Return the index and the reserved bytes of each device on which this process has a context.

    Comparing two results shows whether the code in between has allocated accelerator memory.
    Loading the driver allocates no memory, but creating a context does. If torch cannot report the
    contexts of an initialized accelerator, all of its devices are listed.
    """
    torch = sys.modules["torch"]
    accelerator = torch.accelerator.current_accelerator()
    module: Any = None if accelerator is None else torch.get_device_module(accelerator)
    if not hasattr(module, "is_initialized") or not module.is_initialized():
        return ()
    has_context = getattr(torch._C, f"_{accelerator.type}_hasPrimaryContext", lambda _: True)
    in_use = filter(has_context, range(module.device_count()))
    return tuple((index, reserved_memory(module, index)) for index in in_use)


def reserved_memory(device_module: Any, index: int) -> int | None:
    """Return the bytes that a device's allocator holds, or None, as for a pluggable allocator."""
    try:
        return int(device_module.memory_reserved(index))
    except (AttributeError, RuntimeError):
        return None


# --- Random numbers ---


def cudnn_dropout_state(device: torch.device) -> torch.Tensor | None:
    """Return the memory of cuDNN's generator for recurrent layers, or None if torch hides it.

    This seeds that generator if its seeding is pending, but does not advance it, because cuDNN
    applies dropout only between two layers.
    """
    torch = sys.modules["torch"]
    with (
        torch.inference_mode(False),
        torch.enable_grad(),
        torch.autocast(device.type, enabled=False),
    ):
        # An initialization of the weights would draw random numbers.
        layer = torch.nn.RNN(1, 1, device="meta", dtype=torch.float32).to_empty(device=device)
        layer.dropout = 0.5
        output, _ = layer(torch.zeros(1, 1, 1, device=device, dtype=torch.float32))
    return getattr(output.grad_fn, "_saved_dropout_state", None)


def enclose_shape_inference(enclosure: Callable[[], AbstractContextManager[None]]) -> None:
    """Run the forward pass from which a pipeline stage infers its shapes in a context.

    This has no effect in the later versions of torch, which preserve the generators themselves.
    """
    stage = getattr(sys.modules.get("torch.distributed.pipelining"), "PipelineStage", None)
    if stage is None or not hasattr(stage, "_shape_inference"):
        return
    infer = stage._shape_inference

    def enclosed(*args: Any, **kwargs: Any) -> Any:
        with enclosure():
            return infer(*args, **kwargs)

    stage._shape_inference = enclosed


# --- Process groups ---

# The backends whose waits the flight recorder shows. `FakeProcessGroup` never waits.
_OBSERVABLE_BACKENDS = ("ProcessGroupGloo", "ProcessGroupNCCL", "FakeProcessGroup")
_COLLECTIVE_MODULES = (
    "torch.distributed.distributed_c10d",
    "torch.distributed._functional_collectives",
    "torch.distributed.utils",
)
_COLLECTIVE_PREFIXES = ("all_", "barrier", "broadcast", "gather", "reduce", "scatter")
_DDP_COLLECTIVES = ("_verify_param_shape_across_processes", "_sync_params_and_buffers")
# These calls may wait for any length of time in a healthy job.
_OPEN_ENDED_CALLS = (
    "send",
    "recv",
    "isend",
    "irecv",
    "batch_isend_irecv",
    "monitored_barrier",
    "new_group",
    "split_group",
)


class DistributedCall(NamedTuple):
    """A function of ``torch.distributed`` that waits for other ranks."""

    name: str
    is_collective: bool


def distributed_call(frames: Sequence[FrameType]) -> DistributedCall | None:
    """Return the call that waits for other ranks, given a thread's frames, innermost first."""
    for frame in frames:
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith("torch."):
            break
        if module not in _COLLECTIVE_MODULES:
            continue
        name = frame.f_code.co_name
        if name in _DDP_COLLECTIVES:
            return DistributedCall("the constructor of DistributedDataParallel", is_collective=True)
        if name in _OPEN_ENDED_CALLS or name.startswith(_COLLECTIVE_PREFIXES):
            return DistributedCall(name, is_collective=name not in _OPEN_ENDED_CALLS)
    return None


class GroupSettings(NamedTuple):
    """The settings of a process group to which this rank belongs."""

    name: str
    is_default: bool
    ranks: tuple[int, ...]
    timeouts: tuple[float, ...]  # Seconds, for each backend that exposes its timeout.
    unobservable_backends: tuple[str, ...]  # The backends that do not write to the flight recorder.


def process_group_ids() -> list[int]:
    """Return a value that changes when the script creates or destroys a process group."""
    return [id(group) for group in _ranks_by_group()]


def process_group_settings() -> list[GroupSettings]:
    """Return the settings of the process groups to which this rank belongs."""
    dist = sys.modules["torch.distributed"]
    settings = []
    for group, ranks in _ranks_by_group().items():
        if not isinstance(group, dist.ProcessGroup) or not group._device_types:
            continue
        timeouts = []
        unobservable = []
        for device in group._device_types:
            backend = _backend(group, device)
            kind = type(backend).__name__
            is_recorded_nccl2 = kind == "ProcessGroupNCCL2" and flight_recorder.records_nccl2()
            if kind not in _OBSERVABLE_BACKENDS and not is_recorded_nccl2:
                unobservable.append(kind)
            elif timeout := _timeout(backend):
                timeouts.append(timeout.total_seconds())
        is_default = group is dist.group.WORLD
        settings.append(
            GroupSettings(
                group.group_name, is_default, tuple(ranks), tuple(timeouts), tuple(unobservable)
            )
        )
    return settings


def collective_count() -> int:
    """Return how many collectives this rank has started in its current process groups."""
    backends = {
        _backend(group, device)
        for group in _ranks_by_group()
        for device in getattr(group, "_device_types", ())
    }
    return sum(
        backend._get_sequence_number_for_group()
        for backend in backends
        if type(backend).__name__ in ("ProcessGroupGloo", "ProcessGroupNCCL")
    )


def default_group_timeout() -> datetime.timedelta | None:
    """Return the timeout of ``init_process_group``, or None if torch does not expose it."""
    world = sys.modules["torch.distributed"].group.WORLD
    try:
        backends = [_backend(world, device) for device in world._device_types]
    except (AttributeError, TypeError):
        return None
    return max(filter(None, map(_timeout, backends)), default=None)


def _ranks_by_group() -> dict[Any, dict[int, int]]:
    # The script's threads may change the original.
    return dict(sys.modules["torch.distributed"].distributed_c10d._world.pg_group_ranks)


def _backend(group: Any, device: torch.device) -> Any:
    """Return a group's backend without the wrapper that ``TORCH_DISTRIBUTED_DEBUG`` adds."""
    backend = group._get_backend(device)
    return getattr(backend, "wrapped_pg", backend)


def _timeout(backend: Any) -> datetime.timedelta | None:
    return getattr(getattr(backend, "options", None), "_timeout", None)


# --- DTensor ---


def has_rng_tracker() -> bool:
    """Return whether a random operator on an accelerator has created DTensor's RNG tracker."""
    return getattr(sys.modules.get(_DTENSOR_RANDOM_MODULE), "_rng_tracker", None) is not None


def create_rng_tracker(mesh: Any) -> None:
    """Create DTensor's RNG tracker if it is missing, without broadcasting rank 0's generator."""
    module: Any = importlib.import_module(_DTENSOR_RANDOM_MODULE)
    if module._rng_tracker is None:
        module._rng_tracker = module.OffsetBasedRNGTracker(mesh, run_state_sync=False)


# --- NUMA binding ---


def numa_query(mode: str, gpu: int) -> functools.partial[set[int]]:
    """Return a function that finds the CPUs to which ``--numa-binding`` binds the rank of a GPU.

    Only that function initializes CUDA, so a probe can check its arguments without a GPU.
    """
    binding = importlib.import_module("torch.numa.binding")
    options = binding.NumaOptions(affinity_mode=binding.AffinityMode(mode))
    query = binding._get_logical_cpus_to_bind_to
    # torch 2.14 has renamed the parameter.
    name = "gpu_index" if "gpu_index" in inspect.signature(query).parameters else "device_index"
    return functools.partial(query, numa_options=options, **{name: gpu})


# --- Backends ---


@functools.cache
def nccl_function(name: str, result_type: Any = ctypes.c_int) -> Any:
    """Return a function of the NCCL library that torch has loaded, or raise `AttributeError`."""
    # This is the order in which the dynamic linker resolves torch's own calls.
    library = ctypes.CDLL(None)
    if not hasattr(library, name):
        library = ctypes.CDLL(sys.modules["torch"]._C.__file__)  # This includes its dependencies.
    function = library[name]
    function.restype = result_type
    return function


def accelerator_backends() -> Iterator[tuple[str, Any]]:
    """Yield the name and accelerator backend of each process group, including those of meshes."""
    world = sys.modules["torch.distributed"].distributed_c10d._world
    for group, name in list(world.pg_names.items()):
        for device in group._device_types:
            if device.type != "cpu":
                yield name, _backend(group, device)


def backend_error(backend: Any) -> str | None:
    """Return the name of a backend's first error, such as ``TIMEOUT``, or None."""
    try:
        name: str = backend.get_error().name
    except (AttributeError, RuntimeError):
        # In earlier versions of torch, only NCCL records errors.
        return None
    return None if name == "SUCCESS" else name


def is_nccl_aborted(backend: Any, device: torch.device | None) -> bool:
    """Return whether NCCL has aborted its communicator, after waiting for an abort in progress."""
    torch = sys.modules["torch"]
    index = None if device is None else device.index
    try:
        with torch.accelerator.device_index(index):
            backend._comm_ptr()
    except torch.distributed.DistBackendError:
        return True
    return False


@contextmanager
def rejecting_collectives(message: str) -> Iterator[None]:
    """Raise ``RuntimeError(message)`` in place of each collective that this thread would start."""
    base: Any = importlib.import_module("torch.utils._python_dispatch").TorchDispatchMode
    dtensor = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)

    class Rejecting(base):  # type: ignore[misc]
        def __torch_dispatch__(
            self, function: Any, types: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            if dtensor in types:
                # DTensor then dispatches its local operators and collectives to this mode.
                return NotImplemented
            if "c10d" in function.namespace and not function.name().endswith("wait_tensor"):
                raise RuntimeError(message)
            return function(*args, **(kwargs or {}))

    with Rejecting():
        yield


def has_stock_excepthook() -> bool:
    """Return whether only ``init_process_group``, if anything, has wrapped Python's excepthook.

    If torch changes its wrapper, the result is False, and repeated tracebacks are printed in full.
    """
    hook: Any = sys.excepthook
    while inspect.isfunction(hook) and hook.__code__.co_name == "_distributed_excepthook":
        hook = inspect.getclosurevars(hook).nonlocals.get("old_hook")
    return hook is sys.__excepthook__
