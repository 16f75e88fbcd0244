"""Only a ``state_dict()`` that creates optimizer state is rejected."""

from __future__ import annotations

import types
from typing import Any

import pytest
import torch

from reknit._utils.errors import StateError
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items


def test_nested_steps_are_compared_by_optimizer() -> None:
    weight = torch.nn.Parameter(torch.ones(1))
    weight.grad = torch.zeros(1)
    inner = torch.optim.Adam([weight], lr=0.0)
    outer: Any = torch.optim.SGD([weight], lr=0.0)

    def state_dict() -> dict[str, Any]:
        outer.step(inner.step)
        return {}

    items = Items({"holder": types.SimpleNamespace(state_dict=state_dict, load_state_dict=dict)})
    with pytest.raises(StateError, match="has not been used yet"):
        capture(items, items.values)
    # The first call has initialized the inner optimizer.
    assert "holder" in capture(items, items.values).description.items
