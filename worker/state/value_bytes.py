"""One value of the script's own as bytes, and back, without pickle: tensors, arrays, numbers, text and containers."""

from __future__ import annotations

from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor, decode, dtype_name, dtype_named
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import parsing


def to_bytes(value: Any, what: str) -> bytes:
    """Return a value as bytes; a `StateError` names what in it cannot travel, `what` being its own name."""
    tensors: list[Any] = []

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        flat = tensor.detach().cpu().reshape(-1).clone(memory_format=torch.contiguous_format)
        tensors.append([dtype_name(tensor.dtype), list(tensor.shape), flat.view(torch.uint8).numpy().tobytes()])
        return len(tensors) - 1

    return msgpack_codec.pack([Encoder(take).encode(value, what), tensors])


@parsing("a value")
def from_bytes(data: bytes) -> Any:
    """Return the value with fresh tensors, in the memory of the processor; a `WireError` if these are no such bytes."""
    coded, tensors = msgpack_codec.unpack(data)

    def fresh(number: int) -> torch.Tensor:
        dtype, shape, raw = tensors[number]
        tensors[number] = None  # each has one place: named a million times it would fill the memory
        if not raw:
            return torch.empty(0, dtype=dtype_named(dtype), device="cpu").reshape(shape)
        return torch.frombuffer(bytearray(memoryview(raw)), dtype=torch.uint8).view(dtype_named(dtype)).reshape(shape)

    return decode(coded, fresh)
