"""What a steered script gets in place of some of torch's own calls.

Put in place before the script is run, so that `from torch.… import …` finds them.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from reknit.core.errors import UsageError
from reknit.worker.process import packages_to_preload

from .batches.batch_feed import Feed
from .distributed_model import Join, SteeredModel
from .intercepted_calls import Driver


def put_in_place(driver: Driver) -> None:
    """Give the script's calls to the driver."""
    driver.made.listen(Optimizer, LRScheduler, ReduceLROnPlateau, torch.amp.GradScaler)
    SteeredModel.measures = staticmethod(driver.scope.measures)
    _models()
    _loaders(driver)
    _gradients(driver)
    for name in ("cuda", "xpu", "mtia"):
        if hasattr(getattr(torch, name, None), "manual_seed_all"):
            _seeds(driver, getattr(torch, name))


@contextlib.contextmanager
def also_where_taken() -> Iterator[None]:
    """Put what replaces a name of torch's also where a package has taken it before: `from torch.… import …`.

    A replacement is forked from a process that has loaded the script's packages already; in the first workers they are
    imported later than this.
    """
    holders: list[ModuleType] = [dist, dist.distributed_c10d, torch.multiprocessing]
    holders += [torch.nn.parallel, torch.nn.parallel.distributed, torch.nn.utils, torch.nn.utils.clip_grad]
    before = [(vars(holder), dict(vars(holder))) for holder in holders]
    yield
    new = {id(was): now[name] for now, names in before for name, was in names.items() if now[name] is not was}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in {"torch", "reknit"} and packages_to_preload.installed(name, module):
            for taken in [one for one, value in vars(module).items() if id(value) in new]:
                vars(module)[taken] = new[id(vars(module)[taken])]


def _models() -> None:
    torch.nn.parallel.DistributedDataParallel = SteeredModel  # type: ignore[misc]
    torch.nn.parallel.distributed.DistributedDataParallel = SteeredModel  # type: ignore[misc]
    for home in ("torch.distributed.algorithms", "torch.distributed.algorithms.join"):
        module: Any = importlib.import_module(home)
        module.Join = Join

    def refuse(name: str) -> Callable[..., Any]:
        def refused(*_: Any, **__: Any) -> Any:
            raise UsageError(
                f"{name} can't be served: each worker of the ring holds the whole model",
                hint="start the script with `reknit run --restart`, or use DistributedDataParallel",
            )

        return refused

    torch.nn.SyncBatchNorm.convert_sync_batchnorm = refuse("SyncBatchNorm")  # type: ignore[method-assign]
    torch.nn.SyncBatchNorm.__init__ = refuse("SyncBatchNorm")  # type: ignore[method-assign]
    fsdp: Any = importlib.import_module("torch.distributed.fsdp")
    fsdp.FullyShardedDataParallel.__init__ = refuse("FullyShardedDataParallel")
    fsdp.fully_shard = refuse("fully_shard")


def _loaders(driver: Driver) -> None:
    iterate = DataLoader.__iter__

    @functools.wraps(iterate)
    def steered(loader: DataLoader[Any]) -> Any:
        return Feed(loader, driver.pull, iterate, driver.scope.reads)

    DataLoader.__iter__ = steered  # type: ignore[method-assign]


def _gradients(driver: Driver) -> None:
    plain = torch.Tensor.backward

    def backward(
        self: torch.Tensor,
        gradient: Any = None,
        retain_graph: Any = None,
        create_graph: bool = False,
        inputs: Any = None,
    ) -> None:
        given = {"gradient": gradient, "retain_graph": retain_graph, "create_graph": create_graph, "inputs": inputs}
        driver.backward(
            self, {name: value for name, value in given.items() if value is not None and value is not False}
        )

    torch.Tensor.backward = functools.update_wrapper(backward, plain)  # type: ignore[method-assign]
    summed = torch.autograd.backward

    def of_losses(tensors: Any, grad_tensors: Any = None, *args: Any, **options: Any) -> None:
        if not driver.steers:
            summed(tensors, grad_tensors, *args, **options)
            return
        losses = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        if len(losses) != 1 or grad_tensors is not None:
            raise UsageError("torch.autograd.backward() is given several losses", hint="call (a + b).backward()")
        backward(losses[0], None, *args, **options)

    torch.autograd.backward = functools.update_wrapper(of_losses, summed)

    def steps(optimizer: Optimizer, args: Any, options: dict[str, Any]) -> None:
        driver.steps(optimizer, closure=any(map(callable, (*args[1:], options.get("closure")))))

    register_optimizer_step_pre_hook(steps)
    for name in ("clip_grad_norm_", "clip_grad_value_", "clip_grads_with_norm_"):
        _first(torch.nn.utils, name, driver.uses_gradient)
        if hasattr(torch.nn.utils.clip_grad, name):
            setattr(torch.nn.utils.clip_grad, name, getattr(torch.nn.utils, name))
    for name in ("unscale_", "step"):
        _first(torch.amp.GradScaler, name, driver.uses_gradient)
    scale = torch.amp.GradScaler.scale

    def noted(self: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = scale(self, outputs)
        if isinstance(outputs, torch.Tensor) and self.is_enabled():
            scaled.reknit_unscaled = outputs, self
        return scaled

    torch.amp.GradScaler.scale = noted  # type: ignore[method-assign]


def _seeds(driver: Driver, devices: Any) -> None:
    """Seed no devices of which there are none when the training has begun.

    `torch.manual_seed` formats the call stack for each kind that is not in use. Some datasets call it for each sample,
    and here that stack is twice as deep as under torchrun.
    """
    plain, count = devices.manual_seed_all, functools.cache(devices.device_count)

    @functools.wraps(plain)
    def seed_all(seed: int) -> None:
        if driver.steering is None or count() or devices.is_initialized():
            plain(seed)

    devices.manual_seed_all = seed_all


def _first(holder: Any, name: str, call: Callable[[], None]) -> None:
    """Have something called before a function of torch's."""
    plain = getattr(holder, name)

    @functools.wraps(plain)
    def both(*args: Any, **options: Any) -> Any:
        call()
        return plain(*args, **options)

    setattr(holder, name, both)
