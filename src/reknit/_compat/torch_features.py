"""The features of reknit that need private APIs of torch, and a probe for each of them.

reknit accepts every new release of torch. Instead of comparing version numbers, it calls the
functions of ``torch_internals`` on small inputs and checks the results, so that a change in torch
affects only the feature that needs the API. ``reknit doctor`` runs this module as a program.

To use a new private API, wrap it in ``torch_internals``, write a probe that calls the wrapper, and
create a `Feature`. Code with a fallback checks `Feature.problem`, and other code `Feature.require`.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import datetime
import inspect
import json
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import Any

from reknit._utils.errors import UsageError

from . import flight_recorder
from . import torch_internals as internals

HINT = (
    "correct the setting if one is named; otherwise upgrade reknit, or install an earlier "
    "version of torch"
)
_TIMEOUT = datetime.timedelta(seconds=45)

FEATURES: list[Feature] = []


class Feature:
    """A feature of reknit that needs private APIs of torch. It adds itself to `FEATURES`."""

    def __init__(self, name: str, without_it: str, probe: Callable[[], None]) -> None:
        self.name = name
        self.without_it = without_it  # What happens if the probe fails.
        self.probe = probe  # Raises an exception if an API is missing or behaves differently.
        FEATURES.append(self)

    def problem(self) -> str:
        """Return why the feature is unavailable, or an empty string if it is available."""
        try:
            self.probe()
        except Exception as error:  # noqa: BLE001 - A changed API can raise anything.
            return f"{type(error).__name__}: {error}"
        return ""

    def require(self) -> None:
        """Raise ``UsageError`` if the feature is unavailable."""
        if problem := self.problem():
            version = sys.modules["torch"].__version__
            raise UsageError(
                f"{self.name} is unavailable with torch {version} ({problem})", hint=HINT
            )


def _expect(api: str, actual: object, expected: object = True) -> None:
    if actual != expected:
        raise RuntimeError(f"{api} gave {actual!r} instead of {expected!r}")


# These probes also run in the process of a script, so they must not draw random numbers or
# initialize a device. If an API needs a GPU, `resolve_name` checks only that it exists.


def _probe_ring_mode() -> None:
    import torch

    with torch.inference_mode(False), torch.enable_grad(), torch.device("cpu"):
        tensor = torch.zeros(1, dtype=torch.float32)
        version = internals.tensor_version(tensor)
        internals.copy_all([tensor], [tensor + 1])
        _expect("_foreach_copy_", tensor.item(), 1)
        internals.add_all([tensor], [tensor + 1])
        _expect("_foreach_add_", tensor.item(), 3)
        _expect("_foreach_norm", internals.norm_all([-tensor], torch.float64)[0].item(), 3)
        _expect("the version counter", internals.tensor_version(tensor.zero_()) > version)
        loss = torch.nn.functional.mse_loss(torch.nn.Parameter(tensor), tensor, reduction="sum")
        # ATen encodes the reduction "sum" as 2.
        _expect("the saved reduction of a loss", internals.loss_reduction(loss.grad_fn), 2)
        layer = torch.nn.BatchNorm1d(1)

    layer.register_buffer("cache", None, persistent=False)
    _expect("Module._parameters", internals.own_parameters(layer)["weight"] is layer.weight)
    _expect("Module._buffers", internals.own_buffers(layer)["cache"], None)
    _expect("Module._modules", internals.own_modules(torch.nn.Sequential(layer)), {"0": layer})
    _expect("the persistence of a buffer", internals.is_persistent(layer, "cache"), False)
    _expect("the base class of normalization layers", internals.is_norm_layer(layer))
    _expect("state_dict's metadata", list(internals.state_dict_metadata(layer.state_dict())), [""])
    hook_id = internals.next_hook_id()
    layer.register_forward_hook(print)
    _expect("the ID of a hook", [key >= hook_id for key in internals.hook_ids(layer)], [True])
    _expect("tree_map", internals.tree_map(str, {"a": [1]}), {"a": ["1"]})

    _expect("ExceptionWrapper", hasattr(internals.exception_wrapper(), "reraise"))
    resolve_name("torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._shutdown_workers")
    _expect("DataLoader._iterator", internals.persistent_iterator(_loader()), None)
    info = object.__new__(resolve_name("torch.utils.data._utils.worker:WorkerInfo"))
    internals.update_worker_info(info, id=1, seed=0, dataset=None)
    with internals.worker_info(info):
        _expect("get_worker_info", getattr(torch.utils.data.get_worker_info(), "id", None), 1)


def _loader(**options: Any) -> Any:
    return resolve_name("torch.utils.data:DataLoader")([], **options)


def _probe_loader_iterator() -> None:
    loader = _loader(num_workers=1, persistent_workers=True)
    _expect("DataLoader._iterator", internals.persistent_iterator(loader), None)
    batches: list[int] = []
    internals.set_persistent_iterator(loader, iter(batches), lambda: batches.append(7), None)
    _expect("the iterator of persistent workers", next(iter(loader), None), 7)


def _probe_iterator_sampler() -> None:
    import torch

    loader = _loader(generator=torch.Generator())  # It draws its seed from this generator.
    with torch.device("cpu"):
        iterator = iter(loader)
    _expect("a loader's sampler", internals.unstarted_index_sampler(iterator), loader.batch_sampler)
    _expect("whether a loader's iterator has workers", internals.has_workers(iterator), False)


def _probe_rng_tracker() -> None:
    resolve_name("torch.distributed.tensor._random:_rng_tracker")
    tracker = resolve_name("torch.distributed.tensor._random:OffsetBasedRNGTracker")
    _expect("the RNG tracker of DTensor", "run_state_sync" in inspect.signature(tracker).parameters)


def _probe_shape_inference() -> None:
    if "fork_rng" not in inspect.getsource(resolve_name("torch.distributed.pipelining.schedules")):
        resolve_name("torch.distributed.pipelining:PipelineStage._shape_inference")


def _probe_nccl_library() -> None:
    import torch.distributed as dist

    if dist.is_nccl_available():  # A build that links NCCL statically may hide its functions.
        internals.nccl_function("ncclCommInitRankConfig")


# These probes create process groups, draw random numbers or import large modules, so they need a
# process of their own. A rank checks the script's process group instead.


def _hash_store() -> Any:
    # torch's annotations do not export this class.
    return resolve_name("torch.distributed:HashStore")()


@contextmanager
def _single_rank_group() -> Iterator[None]:
    import torch.distributed as dist

    dist.init_process_group("gloo", store=_hash_store(), rank=0, world_size=1, timeout=_TIMEOUT)
    try:
        yield
    finally:
        dist.destroy_process_group()


def _probe_group_timeout() -> None:
    with _single_rank_group():
        _expect("the timeout of a process group", internals.default_group_timeout(), _TIMEOUT)


def _probe_excepthook() -> None:
    previous, sys.excepthook = sys.excepthook, sys.__excepthook__
    try:
        with _single_rank_group():
            _expect("recognizing torch's excepthook", internals.has_stock_excepthook())
    finally:
        sys.excepthook = previous


def _probe_collective_errors() -> None:
    import torch.distributed as dist

    with _single_rank_group():
        dist.new_group()
        backends = dict(internals.accelerator_backends())
        errors = list(map(internals.backend_error, backends.values()))
        _expect("the errors of two process groups", errors, [None, None])
    if dist.is_nccl_available():
        for name in ("get_error", "_comm_ptr"):
            resolve_name(f"torch.distributed:ProcessGroupNCCL.{name}")


def _probe_rejecting_collectives() -> None:
    import torch
    import torch.distributed as dist

    group: Any = dist.ProcessGroup(_hash_store(), 0, 1)
    message = None
    try:
        with internals.rejecting_collectives("rejected"):
            group.allreduce([torch.ones(1)])
    except RuntimeError as error:
        message = str(error)
    _expect("a collective in a dispatch mode", message, "rejected")


def _probe_hang_detection() -> None:
    """Check the flight recorder with two processes, because it may record only process groups."""
    import torch
    import torch.distributed as dist

    def run_late_rank(url: str) -> None:
        dist.init_process_group("gloo", url, _TIMEOUT, world_size=2, rank=1)
        dist.recv(torch.ones(1), src=0)
        dist.all_reduce(torch.ones(1))
        time.sleep(_TIMEOUT.total_seconds())  # An exit could interrupt the all-reduce of rank 0.

    flight_recorder.enable_flight_recorder()
    with tempfile.TemporaryDirectory() as directory:
        url = f"file://{directory}/store"
        peer = multiprocessing.get_context("fork").Process(target=run_late_rank, args=(url,))
        peer.start()
        try:
            dist.init_process_group("gloo", url, _TIMEOUT, world_size=2, rank=0)
            _check_recorded_all_reduce()
        finally:
            peer.kill()
            peer.join()
            if dist.is_initialized():
                dist.destroy_process_group()


def _check_recorded_all_reduce() -> None:
    """Check what the flight recorder shows while only rank 0 is in an all-reduce, and after it."""
    import torch
    import torch.distributed as dist

    flight_recorder.check_flight_recorder("gloo")
    before = flight_recorder.collective_counters()

    work: Any = dist.all_reduce(torch.ones(1), async_op=True)
    counters = flight_recorder.collective_counters()
    _expect("a change of the flight recorder's counters", counters != before)
    _expect("the counters during a collective", any(group.is_busy for group in counters))
    _expect("the running collectives", bool(flight_recorder.running_collectives(counters)))
    (pending,) = flight_recorder.pending_collectives()
    _expect("the pending collective", pending.description.split()[0], "all_reduce")
    _expect("the pending collective", pending.shapes, "with shapes [[1]]")

    dist.send(torch.ones(1), dst=1)
    work.wait()
    deadline = time.monotonic() + _TIMEOUT.total_seconds()
    while flight_recorder.pending_collectives() and time.monotonic() < deadline:
        time.sleep(0.01)  # gloo updates the entry after it has completed the work.
    _expect("the flight recorder after a collective", flight_recorder.pending_collectives(), [])
    internals.process_group_settings()
    _expect("the count of collectives", internals.collective_count() > 0)


def _probe_unreduced_gradients() -> None:
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    with _single_rank_group():
        layer = torch.nn.Linear(1, 1)
        sharded = fully_shard(layer, mesh=dist.device_mesh.init_device_mesh("cpu", (1,)))
        for sync in (False, True):
            sharded.set_requires_gradient_sync(sync)
            layer(torch.ones(1, 1)).sum().backward()
            _expect(
                "FSDP2's unreduced gradients", internals.has_unreduced_gradients(layer), not sync
            )


def _probe_bucket_order() -> None:
    """Check that DDP's bucket order can be read after a rebuild, and can be set in advance.

    The first model rebuilds its buckets itself, into one bucket with the bias before the weight
    ("1 0"). The second model is given two buckets ("0, 1"), and must not rebuild them again.
    """
    import torch

    _expect("recognizing a view", internals.is_view(torch.ones(1).view(1, 1)))
    with _single_rank_group():
        for static_graph, order in ((False, ""), (True, "0, 1")):
            model = torch.nn.parallel.DistributedDataParallel(
                torch.nn.Linear(1, 1), static_graph=static_graph
            )
            internals.bucket_configuration(model)
            _expect("the initial bucket order", internals.bucket_order(model), "")
            if order:
                _expect("setting the bucket order", internals.set_bucket_order(model, order))
            model(torch.ones(1, 1)).sum().backward()
            _expect(
                "tracing a static graph", internals.has_traced_static_graph(model), static_graph
            )
            _expect("rebuilding the buckets", internals.rebuild_buckets(model), not order)
            _expect("the rebuilt bucket order", internals.bucket_order(model), order or "1 0")


def _probe_join() -> None:
    import torch

    with _single_rank_group():
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        model.join()
        _expect("the configuration of join()", internals.joins_uneven_inputs(model))


def _probe_wrapper_names() -> None:
    import torch

    layer = torch.nn.Linear(1, 1)
    compiled: Any = torch.compile(layer, backend="eager")
    _expect("the module inside torch.compile", internals.uncompiled(compiled), layer)
    prefixes = (
        next(compiled.named_parameters())[0].removesuffix("weight"),
        resolve_name("torch.distributed.fsdp._common_utils:FSDP_PREFIX"),
        resolve_name(
            "torch.distributed.algorithms._checkpoint.checkpoint_wrapper:_CHECKPOINT_PREFIX"
        ),
    )
    _expect("the list of prefixes", prefixes, internals.WRAPPER_PREFIXES)


def _probe_spectral_norm() -> None:
    from torch import nn

    hooked = nn.utils.spectral_norm(nn.Linear(1, 1))
    parametrized = nn.utils.parametrizations.spectral_norm(nn.Linear(1, 1))
    recognized = [
        internals.is_spectral_norm_vector(module, name)
        for module in (hooked, *parametrized.modules())
        for name in internals.own_buffers(module)
    ]
    _expect("recognizing the vectors of spectral normalization", recognized, [True] * 4)


def _probe_recomputed_weights() -> None:
    from torch import nn
    from torch.nn.utils import prune

    layers = nn.utils.spectral_norm(nn.Linear(1, 1)), prune.identity(nn.Linear(1, 1), "weight")
    recognized = [internals.is_recomputed_weight(layer, "weight") for layer in layers]
    _expect("recognizing a weight that a hook computes", recognized, [True, True])


def _probe_numa_binding() -> None:
    query = internals.numa_query("node", 0)  # Only a GPU could show what it returns.
    inspect.signature(query.func).bind(**query.keywords)


# This is first, because torch configures its flight recorder with the first process group.
HANG_DETECTION = Feature(
    "hang detection in restart mode",
    "only torch's own timeout ends a hang, stragglers are not detected, "
    "and --stuck-after and --hang-alert-after are errors",
    _probe_hang_detection,
)
GROUP_TIMEOUT = Feature(
    "reading the timeout of the script's process group",
    "the collectives of reknit.State time out after 30 minutes",
    _probe_group_timeout,
)
COLLECTIVE_ERRORS = Feature(
    "detecting failed NCCL collectives",
    "a snapshot after an NCCL timeout can be corrupt unless you set "
    "TORCH_NCCL_ASYNC_ERROR_HANDLING=3",
    _probe_collective_errors,
)
BUCKET_ORDER = Feature(
    "saving the order of DDP's gradient buckets",
    "with three or more ranks, a resumed run can differ by rounding",
    _probe_bucket_order,
)
Feature(
    "detecting DDP's join()",
    "with uneven inputs, state.loop() fails or hangs only at the end of the first epoch",
    _probe_join,
)
LOADER_ITERATOR = Feature(
    "saving the state of persistent loader workers",
    "a resume loads the consumed batches again, and is exact only in the first epoch",
    _probe_loader_iterator,
)
ITERATOR_SAMPLER = Feature(
    "finding the sampler of enumerate(loader)",
    "such a loop cannot change its world size within an epoch",
    _probe_iterator_sampler,
)
RNG_TRACKER = Feature(
    "restoring the RNG tracker of DTensor",
    "after a resume, the first random operator on a DTensor gives all ranks the generator of "
    "rank 0",
    _probe_rng_tracker,
)
Feature(
    "saving the dropout state of cuDNN's recurrent layers",
    "after a resume, nn.LSTM, nn.GRU and nn.RNN draw other dropout masks",
    lambda: resolve_name("torch._C:_functions.CudnnRnnBackward0._saved_dropout_state"),
)
Feature(
    "keeping the generators during the shape inference of a pipeline stage",
    "after a resume, a stage without input_args draws other dropout masks",
    _probe_shape_inference,
)
RING_MODE = Feature("ring mode", "reknit.join() raises an error", _probe_ring_mode)
NCCL_TRANSPORT = Feature(
    "the NCCL transport of ring mode",
    "--transport nccl is an error",
    _probe_nccl_library,
)
Feature(
    "removing wrapper prefixes from weight names",
    "exported names may keep a prefix",
    _probe_wrapper_names,
)
Feature(
    "detecting an unfinished accumulation of FSDP2",
    "each step of reknit.State must be a complete accumulation",
    _probe_unreduced_gradients,
)
Feature(
    "copying the state without collectives",
    "a training that follows a `break` may be unable to resume",
    _probe_rejecting_collectives,
)
Feature(
    "merging the buffers of spectral normalization in ring mode",
    "the script must declare them with ring.merge",
    _probe_spectral_norm,
)
Feature(
    "pruning and the older weight normalization in a Trainer's ring",
    "such a weight needs --merge with the rule cache",
    _probe_recomputed_weights,
)
Feature("printing a repeated traceback once", "each rank prints it in full", _probe_excepthook)
Feature("binding ranks to NUMA nodes", "--numa-binding is an error", _probe_numa_binding)

if __name__ == "__main__":
    resolve_name("torch")  # If this fails, no single feature is at fault.
    print(json.dumps({feature.name: feature.problem() for feature in FEATURES}))  # noqa: T201
