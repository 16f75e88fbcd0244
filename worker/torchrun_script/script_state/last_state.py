"""The state as it was when the script left its training loop: the run ends with that one.

Afterwards a script loads its best weights, or converts the model, often in process 0 alone. It may also train on, so
the run cannot end there. A copy is kept in host memory, and is in place while the workers compare and save their state.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

import torch

from reknit.formats.non_tensor_codec import Encoder, decode
from reknit.worker.state import serialization
from reknit.worker.state.tracked import Tracked


@dataclasses.dataclass
class _Saved:
    """Is tracked in place of a scheduler, say."""

    state: Any

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state_dict: Any) -> None:
        self.state = state_dict


class LastState:
    """See the module. Not `serialization.load`: layers may have been replaced since, or have another dtype.

    Raises:
        StateError: the state is none that can be saved.
        MemoryError: the copy takes more than `free` bytes.
    """

    def __init__(self, tracked: Tracked, free: int) -> None:
        if serialization.capture(tracked).layout.total > free:
            raise MemoryError
        tensors = [tensor for _, tensor in (*tracked.parameters(), *tracked.buffers())]
        tables: list[Any] = []
        for held in map(vars, tracked.submodules().values()):
            tables += [held, *map(held.get, ("_modules", "_parameters", "_buffers", "_non_persistent_buffers_set"))]
        others = dict(tracked.others)
        for name, one in tracked.others.items():
            coded, inside = _encoded(one.state_dict(), name)
            if isinstance(one, torch.optim.Optimizer):
                tables += [vars(one), one.state, *one.state.values(), *one.param_groups]
                tensors += inside
            else:
                others[name] = _Saved(decode(coded, [_copy(tensor) for tensor in inside].__getitem__))
        self._tables: list[tuple[Any, Any]] = [(one, one.copy()) for one in tables if isinstance(one, dict | set)]
        self._tables.append((tracked.others, others))
        self._tensors = [(tensor, tensor.device, _copy(tensor)) for tensor in tensors]

    @contextlib.contextmanager
    def in_place(self) -> Iterator[None]:
        """Within, the tracked objects are as they were; afterwards the script has what it has made of them."""
        with contextlib.ExitStack() as undo:
            for table, before in self._tables:
                undo.callback(_fill, table, table.copy())
                _fill(table, before)
            for tensor, device, before in self._tensors:
                if tensor.device != device or not _same_bits(tensor, before):
                    undo.callback(setattr, tensor, "data", tensor.data)
                    tensor.data = before.to(device)
            yield


def _encoded(state: Any, name: str) -> tuple[Any, list[torch.Tensor]]:
    tensors: list[torch.Tensor] = []

    def take(tensor: torch.Tensor, _path: str) -> int:
        tensors.append(tensor)
        return len(tensors) - 1

    return Encoder(take).encode(state, name), tensors


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True)


def _fill(table: Any, content: Any) -> None:
    table.clear()
    table.update(content)


def _same_bits(one: torch.Tensor, other: torch.Tensor) -> bool:
    alike = (one.dtype, one.shape) == (other.dtype, other.shape)
    return alike and bool((serialization.raw(one) == serialization.raw(other)).all())
