"""Tests for which modules that modify weights or buffers in forward are supported and which are
rejected.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, spectral_norm
from torch.utils.data import TensorDataset

import reknit
from reknit._utils.errors import UsageError

DATA = TensorDataset(torch.arange(48).reshape(12, 4) % 7)


class WithEmbedding(nn.Module):
    """An embedding followed by the layer under test."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.words = nn.Embedding(7, 6)
        self.layer = layer

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        out = self.layer(self.words(ids))
        return (out[0] if isinstance(out, tuple) else out).float().pow(2).mean()


class Attention(nn.MultiheadAttention):
    def forward(self, x: torch.Tensor) -> torch.Tensor:  # type: ignore[override]
        return super().forward(x, x, x)[0]


SUPPORTED: dict[str, Callable[[], nn.Module]] = {
    "LSTM": lambda: nn.LSTM(6, 5, num_layers=2, dropout=0.1),
    "GRU": lambda: nn.GRU(6, 5),
    "attention": lambda: Attention(6, 2),
    "encoder": lambda: nn.TransformerEncoderLayer(6, 2, 8),
    "weight_norm": lambda: parametrizations.weight_norm(nn.Linear(6, 5)),
    "spectral_norm": lambda: parametrizations.spectral_norm(nn.Linear(6, 5)),
    "legacy spectral_norm": lambda: spectral_norm(nn.Linear(6, 5)),
    "orthogonal": lambda: parametrizations.orthogonal(nn.Linear(6, 6)),
    "in-place": lambda: nn.Sequential(nn.Linear(6, 5), nn.ReLU(inplace=True)),
    "norms": lambda: nn.Sequential(nn.LayerNorm(6), nn.BatchNorm1d(4), nn.GroupNorm(2, 4)),
    "lazy": lambda: nn.Sequential(nn.Linear(6, 5), nn.LazyLinear(3)),
}


def train(model: nn.Module) -> float:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(DATA, micro_batch=2, slots=3):
            for (ids,) in step:
                step.backward(model(ids))
            optimizer.step()
    assert step.loss is not None
    return step.loss


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
@pytest.mark.parametrize("name", SUPPORTED)
def test_standard_module_is_supported(name: str) -> None:
    torch.manual_seed(0)
    model = WithEmbedding(SUPPORTED[name]())
    model(DATA[:2][0])  # Initialize lazy modules.
    assert train(model) < 10


def test_embedding_with_max_norm_is_rejected() -> None:
    """`max_norm` modifies the rows that a micro-batch uses, so each worker would modify different
    rows.
    """
    model = WithEmbedding(nn.Identity())
    model.words = nn.Embedding(7, 6, max_norm=0.5)
    with pytest.raises(
        UsageError, match=r"inside the loop over the micro-batches: model\.words\.weight"
    ):
        train(model)
