"""`DistributedDataParallel` for a script that is steered: it holds the model, and the ring does the rest."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils import _pytree

from reknit.core.errors import UsageError

REAL = DistributedDataParallel


class Outputs:
    """What the script's models have given for a batch, for a round that is gone through once more.

    Attributes:
        trains: a model has computed something for a gradient since this was last set to False.
        collectives: tells how many the script has come to; a model that has some itself is asked again.
        computing: a model's forward is being run; `meets`: one has come to a collective there.
        no_sync: the script is under that; `synced`: the newest forward was not.
    """

    def __init__(self) -> None:
        self.trains = self.computing = self.meets = self.no_sync = self.synced = False
        self.collectives: Callable[[], int] = lambda: 0
        self._kept: list[tuple[Any, list[int]]] = []
        self._keeps = False
        self._again: Iterator[tuple[Any, list[int]]] = iter(())

    def begin(self, *, keep: bool) -> None:
        """From now on note them, or don't."""
        self._kept, self._again, self._keeps = [], iter(()), keep

    def repeat(self) -> None:
        """From now on give what was noted, in the same order."""
        self._again, self._keeps = iter(self._kept), False

    def of(self, compute: Callable[[], Any]) -> Any:
        """What `compute` returns, or has returned; not if the script has changed that since."""
        self.trains = self.trains or torch.is_grad_enabled()
        output, versions = next(self._again, (None, None))
        if versions is not None and versions == _versions(output):
            return output
        before, outer, self.computing = self.collectives(), self.computing, True
        try:
            output = compute()
        finally:
            self.computing = outer
        if self._keeps:
            self._kept.append((output, _versions(output) if self.collectives() == before else [-1]))
        return output


def _versions(output: Any) -> list[int]:
    tensors = [part for part in _pytree.tree_leaves(output) if isinstance(part, torch.Tensor)]
    return [0 if part.is_inference() else part._version for part in tensors]  # noqa: SLF001 - it has no public name


class SteeredModel(REAL):
    """What the script gets for `DistributedDataParallel(model, …)`.

    Attributes:
        seed: of the script's random numbers.
    """

    made: ClassVar[list[SteeredModel]] = []
    """All of them, in the order in which the script has made them."""
    outputs: ClassVar[Outputs] = Outputs()
    measures: ClassVar[Callable[[], None]] = staticmethod(lambda: None)
    """Told when a model is run without gradients."""

    def __init__(self, module: torch.nn.Module, *_: Any, **options: Any) -> None:
        torch.nn.Module.__init__(self)
        if any(p.device.type == "meta" for p in module.parameters()):
            raise UsageError("the model has no memory yet (meta device)", hint="materialize it before it is wrapped")
        group = options.get("process_group")
        if group is not None and group is not torch.distributed.group.WORLD:
            raise UsageError(
                "DistributedDataParallel was given a process group of its own: here all processes train one model",
                hint="leave process_group out, or start the script with `reknit run --restart`",
            )
        self.module = module
        self.device_ids, self.output_device, self.dim = options.get("device_ids"), options.get("output_device"), 0
        self.find_unused_parameters = bool(options.get("find_unused_parameters", False))
        self.broadcast_buffers = bool(options.get("broadcast_buffers", True))
        self.require_backward_grad_sync = self.require_forward_param_sync = True
        self.static_graph = bool(options.get("static_graph", False))
        self.gradient_as_bucket_view = bool(options.get("gradient_as_bucket_view", False))
        self.mixed_precision = None
        self.device = next((parameter.device for parameter in module.parameters()), torch.device("cpu"))
        self.seed = torch.initial_seed()  # the script's, until a step begins
        self.made.append(self)

    @property
    def process_group(self) -> Any:  # type: ignore[override]
        """That of all processes."""
        return torch.distributed.group.WORLD

    def forward(self, *inputs: Any, **options: Any) -> Any:
        """As the model's own; tensors come to its device, as they do under `DistributedDataParallel`."""
        return self.through(self.module, *inputs, **options)

    def through(self, call: Callable[..., Any], /, *inputs: Any, **options: Any) -> Any:
        """The same by `call`, where the script calls the model itself."""
        if not (torch.is_grad_enabled() or torch.compiler.is_compiling()):
            SteeredModel.measures()
        if self.device_ids:
            device = next((p.device for p in self.module.parameters()), None)
            inputs, options = _to(inputs, device), _to(options, device)
        if torch.compiler.is_compiling():
            return call(*inputs, **options)
        self.outputs.synced = self.require_backward_grad_sync and not self.outputs.no_sync
        return self.outputs.of(lambda: call(*inputs, **options))

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Gradients add up in a step anyway, and are reduced once."""
        before, self.outputs.no_sync = self.outputs.no_sync, True
        try:
            yield
        finally:
            self.outputs.no_sync = before

    @property
    def has_buffers_of_zero(self) -> bool:
        """True if each forward begins with rank 0's buffers, which it makes without the other processes."""
        return self.broadcast_buffers and not self.outputs.meets

    def join(self, *_: Any, **__: Any) -> Any:
        """Uneven inputs are no trouble: each sample is used once."""
        return contextlib.nullcontext()

    def train(self, mode: bool = True) -> SteeredModel:
        """As any module."""
        torch.nn.Module.train(self, mode)
        return self

    def register_comm_hook(self, *_: Any) -> None:
        """Refused.

        Raises:
            UsageError: always: the ring sums gradients exactly, and in another way it could not keep its promise.
        """
        raise UsageError(
            "DistributedDataParallel.register_comm_hook: reknit reduces gradients itself, exactly",
            hint="leave the hook out; or start the script with `reknit run --restart`",
        )

    def _set_static_graph(self) -> None:
        self.static_graph = True

    def _get_ddp_logging_data(self) -> dict[str, Any]:
        return {}

    def __getstate__(self) -> dict[str, Any]:
        return dict(self.__dict__)

    def __setstate__(self, state: dict[str, Any]) -> None:
        torch.nn.Module.__setstate__(self, state)


class Join:
    """In place of `torch.distributed.algorithms.Join`: see `SteeredModel.join`."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass


def _to(value: Any, device: torch.device | None) -> Any:
    """Bring tensors in arguments to a device."""
    if isinstance(value, torch.Tensor):
        return value if device is None or value.device == device else value.to(device, non_blocking=True)
    if type(value) in (tuple, list):
        return type(value)(_to(item, device) for item in value)
    if type(value) is dict:
        return {name: _to(item, device) for name, item in value.items()}
    return value
