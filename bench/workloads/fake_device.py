"""Prototype of a fake accelerator: real values, a device that is not "cpu", and counters for what crosses to the host.

Import it once per process, then use ``device="fake"``. It has no streams, so it finds stray copies, ``.numpy()`` calls,
mixed devices and synchronizations, but no races.
"""

import collections
import sys

import torch
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend(rename="fake")
DEVICE = torch.device("fake", 0)
counters = collections.Counter()  # to_host and to_device in bytes, syncs in calls.
aten = torch.ops.aten


class FakeDeviceTensor(torch.Tensor):
    """A tensor on the fake device. Its values are in ``host``, a CPU tensor."""

    @staticmethod
    def __new__(cls, host):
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
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        to_host = kwargs.get("device") is not None and kwargs["device"].type == "cpu"
        if op is aten.copy_.default:
            target_here, source_here = (isinstance(tensor, cls) for tensor in args[:2])
            if target_here != source_here:
                counters["to_device" if target_here else "to_host"] += args[1].nbytes
        elif op is aten._to_copy.default and to_host:
            counters["to_host"] += args[0].nbytes
        elif op is aten._local_scalar_dense.default:
            counters["syncs"] += 1
        elif op is aten._foreach_copy_.default:
            for target, source in zip(*args[:2]):
                target.copy_(source)
            return None
        elif any(type(x) is torch.Tensor and x.dim() for x in tree_leaves((args, kwargs))):
            raise RuntimeError(f"{op}: expected all tensors to be on the same device")
        host_args, host_kwargs = tree_map(_unwrap, (args, kwargs))
        result = op(*host_args, **host_kwargs)
        if to_host or (op is aten.copy_.default and not isinstance(args[0], cls)):
            return result
        result = tree_map(lambda x: cls(x) if isinstance(x, torch.Tensor) else x, result)
        return result if result is None else return_and_correct_aliasing(op, args, kwargs, result)


def _unwrap(value):
    if isinstance(value, FakeDeviceTensor):
        return value.host
    return torch.device("cpu") if isinstance(value, torch.device) and value.type == "fake" else value


@torch.library.impl("aten::empty.memory_format", "privateuseone")
def _empty(size, *, dtype=None, memory_format=None, **_):
    return FakeDeviceTensor(torch.empty(size, dtype=dtype, memory_format=memory_format))


@torch.library.impl("aten::empty_strided", "privateuseone")
def _empty_strided(size, stride, *, dtype=None, **_):
    return FakeDeviceTensor(torch.empty_strided(size, stride, dtype=dtype))


@torch.library.impl("aten::_copy_from", "privateuseone")
def _copy_from(source, target, non_blocking=False):
    counters["to_device" if isinstance(target, FakeDeviceTensor) else "to_host"] += source.nbytes
    _unwrap(target).copy_(_unwrap(source))
    return target


torch.autograd.set_multithreading_enabled(False)

if __name__ == "__main__":

    def train(device):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.GELU(), torch.nn.Linear(32, 1)).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
        for _ in range(5):
            x = torch.randn(4, 8).to(device)
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        return [parameter.detach().cpu() for parameter in model.parameters()]

    identical = all(map(torch.equal, train("cpu"), train("fake")))
    print(f"identical to the CPU: {identical}; {dict(counters)}")
    sys.exit(not identical)
