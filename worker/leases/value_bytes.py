"""Converts a user value (tensors, arrays, numbers, strings and containers) to bytes and back, without pickle."""

from __future__ import annotations

from typing import Any

import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import parsing
from reknit.checkpoint.formats.non_tensor_codec import (
    Encoder,
    check_tensor,
    decode,
    dtype_name,
    parse_dtype,
)


def to_bytes(value: Any, what: str) -> bytes:
    """Serialize ``value``.

    If a part is not serializable, raise a `StateError` that names it relative to ``what``.
    """
    tensors: list[Any] = []

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        flat = tensor.detach().cpu().reshape(-1).clone(memory_format=torch.contiguous_format)
        tensors.append(
            [dtype_name(tensor.dtype), list(tensor.shape), flat.view(torch.uint8).numpy().tobytes()]
        )
        return len(tensors) - 1

    return msgpack_codec.pack([Encoder(take).encode(value, what), tensors])


@parsing("a value")
def from_bytes(data: bytes) -> Any:
    """Deserialize a value, with its tensors on the CPU.

    Raise `WireError` if ``data`` is invalid.
    """
    coded, tensors = msgpack_codec.unpack(data)

    def fresh(number: int) -> torch.Tensor:
        dtype, shape, raw = tensors[number]
        # Allow one reference each, so that a crafted message cannot exhaust the memory.
        tensors[number] = None
        if not raw:
            return torch.empty(0, dtype=parse_dtype(dtype), device="cpu").reshape(shape)
        return (
            torch.frombuffer(bytearray(memoryview(raw)), dtype=torch.uint8)
            .view(parse_dtype(dtype))
            .reshape(shape)
        )

    return decode(coded, fresh)
