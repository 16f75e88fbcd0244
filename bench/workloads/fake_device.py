"""A fake accelerator with real values, which counts what crosses to and from the host.

Import this module once per process, and then use ``device="fake"``. The device finds stray copies,
``.numpy()`` calls, mixed devices and synchronizations. Its streams do nothing, so it says nothing
about races, aborts or speed.
"""

# torch has no public API for a backend that is written in Python.
# ruff: noqa: SLF001

from __future__ import annotations

import collections
from typing import Any

import torch
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend(rename="fake")
DEVICE = torch.device("fake", 0)
counters: collections.Counter[str] = collections.Counter()
"""The bytes copied `to_host` and `to_device`, and the number of `syncs`: calls in which the host
waits for results.
"""
aten = torch.ops.aten


class FakeDeviceTensor(torch.Tensor):
    """A tensor on the fake device. Its values are in ``host``, a CPU tensor."""

    host: torch.Tensor

    @staticmethod
    def __new__(cls, host: torch.Tensor) -> Any:
        tensor = torch.Tensor._make_wrapper_subclass(
            cls,
            host.shape,
            strides=host.stride(),
            storage_offset=host.storage_offset(),
            dtype=host.dtype,
            device=DEVICE,
        )
        tensor.host = host
        return tensor

    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        to_host = kwargs.get("device") is not None and kwargs["device"].type == "cpu"
        if op is aten.copy_.default:
            _count_copy(args[1], args[0], non_blocking=len(args) > 2 and args[2])
        elif op is aten._to_copy.default and to_host:
            _count_copy(args[0], None, non_blocking=kwargs.get("non_blocking", False))
            kwargs = {**kwargs, "pin_memory": False}
        elif op in (aten._local_scalar_dense.default, aten.equal.default):
            counters["syncs"] += 1
        elif op is aten._foreach_copy_.default:
            for target, source in zip(*args[:2], strict=True):
                target.copy_(source, *args[2:])
            return None
        elif any(type(x) is torch.Tensor and x.dim() for x in tree_leaves((args, kwargs))):
            raise RuntimeError(f"{op}: expected all tensors to be on the same device")
        host_args, host_kwargs = tree_map(_unwrap, (args, kwargs))
        result = op(*host_args, **host_kwargs)
        if to_host or (op is aten.copy_.default and not isinstance(args[0], cls)):
            return result
        result = tree_map(lambda x: cls(x) if isinstance(x, torch.Tensor) else x, result)
        return result if result is None else return_and_correct_aliasing(op, args, kwargs, result)


def _count_copy(source: torch.Tensor, target: torch.Tensor | None, *, non_blocking: bool) -> None:
    from_device, to_device = (
        isinstance(source, FakeDeviceTensor),
        isinstance(target, FakeDeviceTensor),
    )
    if from_device != to_device:
        counters["to_device" if to_device else "to_host"] += source.nbytes
        counters["syncs"] += from_device and not non_blocking


def _unwrap(value: Any) -> Any:
    if isinstance(value, FakeDeviceTensor):
        return value.host
    return (
        torch.device("cpu") if isinstance(value, torch.device) and value.type == "fake" else value
    )


@torch.library.impl("aten::empty.memory_format", "privateuseone")
def _empty(size: Any, *, dtype: Any = None, memory_format: Any = None, **_: Any) -> torch.Tensor:
    return FakeDeviceTensor(torch.empty(size, dtype=dtype, memory_format=memory_format))


@torch.library.impl("aten::empty_strided", "privateuseone")
def _empty_strided(size: Any, stride: Any, *, dtype: Any = None, **_: Any) -> torch.Tensor:
    return FakeDeviceTensor(torch.empty_strided(size, stride, dtype=dtype))


@torch.library.impl("aten::_copy_from", "privateuseone")
def _copy_from(
    source: torch.Tensor, target: torch.Tensor, non_blocking: bool = False
) -> torch.Tensor:
    _count_copy(source, target, non_blocking=non_blocking)
    _unwrap(target).copy_(_unwrap(source))
    return target


class _CountingStream(torch.Stream):
    def synchronize(self) -> None:
        counters["syncs"] += 1

    def query(self) -> bool:
        return False

    def record_event(self, _event: Any = None) -> Any:
        return _Event()


class _Event:
    """An event that is incomplete when it is first queried, as if the device were still busy."""

    def __init__(self) -> None:
        self._queries = 0

    def query(self) -> bool:
        self._queries += 1
        return self._queries > 1

    def synchronize(self) -> None:
        counters["syncs"] += 1


torch.accelerator.current_stream = lambda _device=None: _CountingStream(DEVICE)  # type: ignore[assignment]
torch.autograd.set_multithreading_enabled(False)
