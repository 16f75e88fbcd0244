"""Tests that checkpoints from the removed fixed-point gloo transport, which contain extra state, still load."""

from __future__ import annotations

from pathlib import Path

import torch

from reknit.checkpoint.manifest import MANIFEST, read_manifest
from reknit.checkpoint.restore import read_checkpoint
from reknit.runtime import msgpack_codec
from reknit.worker.ring.training.serialization import load
from reknit.worker.ring.training.tracked import Tracked

OLD = next(Path(__file__).with_name("of_transport_gloo").iterdir())
WEIGHTS = "65f098bd9fceeebdbe4b813ecb85ab3e"
"""The bytes of the weight and bias at the end of the run that wrote the checkpoint."""


def test_checkpoint_with_obsolete_bounds_loads() -> None:
    restored = read_checkpoint(OLD)
    assert "reknit_bounds" in dict(msgpack_codec.unpack(restored.layout.skeleton)["objects"])
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    load(Tracked(model=model, optimizer=optimizer), restored.layout, restored.memory)
    assert b"".join(p.detach().numpy().tobytes() for p in model.parameters()).hex() == WEIGHTS
    assert optimizer.param_groups[0]["lr"] == 0.1
    assert all("momentum_buffer" in optimizer.state[p] for p in model.parameters())


def test_manifest_with_a_field_that_was_removed_loads() -> None:
    assert b'"canary":' in (OLD / MANIFEST).read_bytes()
    terms = read_manifest(OLD).terms
    assert terms is not None
    assert "torch" in terms.numerics
