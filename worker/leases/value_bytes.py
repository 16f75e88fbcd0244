"""Serializes tensors, arrays, numbers, strings and containers without pickle."""

from __future__ import annotations

from typing import Any

import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import parsing
from reknit.checkpoint.codec import Encoder, check_tensor, decode, dtype_name, parse_dtype


def to_bytes(value: Any, description: str) -> bytes:
    """Serialize ``value``.

    Raises:
        StateError: If a part is not serializable. The message names it relative to ``description``.
    """
    tensors: list[Any] = []

    def store_tensor(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        flat = tensor.detach().cpu().reshape(-1).clone(memory_format=torch.contiguous_format)
        raw = flat.view(torch.uint8).numpy().tobytes()
        tensors.append([dtype_name(tensor.dtype), list(tensor.shape), raw])
        return len(tensors) - 1

    encoded = Encoder(store_tensor).encode(value, description)
    return msgpack_codec.pack([encoded, tensors])


@parsing("a value")
def from_bytes(data: bytes) -> Any:
    """Deserialize a value, with its tensors on the CPU.

    Raise `WireError` if ``data`` is invalid.
    """
    encoded, tensors = msgpack_codec.unpack(data)

    def load_tensor(number: int) -> torch.Tensor:
        dtype, shape, raw = tensors[number]
        # Allow one reference each, so that a crafted message cannot exhaust the memory.
        tensors[number] = None
        if not raw:
            return torch.empty(0, dtype=parse_dtype(dtype), device="cpu").reshape(shape)
        flat = torch.frombuffer(bytearray(memoryview(raw)), dtype=torch.uint8)
        return flat.view(parse_dtype(dtype)).reshape(shape)

    return decode(encoded, load_tensor)
