"""A checkpoint that was written by the code of version 0.1.0 can still be read."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

import reknit
from reknit.checkpoint.manifest import Manifest, StoredFile, verify
from reknit.checkpoint.tensor_layout import Entry, Index, Layout
from reknit.cli.app import application
from reknit.events import Content, Terms

DATA = Path(__file__).parents[2] / "support/data/checkpoint-0.1.0"
[CHECKPOINT] = (DATA / "old").iterdir()
WEIGHTS = json.loads((DATA / "weights.json").read_text())["6"]

NAMES_ON_DISK = {
    Manifest: "checkpoint number job run step index chunks epoch seed terms generation chain parent workers bytes "
    "created finite measured format",
    StoredFile: "number file bytes hash worker",
    Terms: "slots micro_batch samples epochs seed parameters numerics verify transport content code order left_out "
    "batches most drawn accumulate",
    Content: "samples sums",
    Index: "format layout chunk_bytes script",
    Layout: "entries skeleton total signature",
}


@pytest.mark.parametrize("record", NAMES_ON_DISK, ids=lambda record: record.__name__)
def test_field_names_on_disk_never_change(record: type[msgspec.Struct]) -> None:
    """To rename an attribute, keep its stored name with `msgspec.field(name=...)`. New fields need a default."""
    frozen, fields = set(NAMES_ON_DISK[record].split()), msgspec.structs.fields(record)
    assert frozen <= {field.encode_name for field in fields}
    assert frozen >= {field.encode_name for field in fields if field.required}


def test_index_is_encoded_as_before() -> None:
    """The entries are stored as arrays, so the order of their fields is part of the format."""
    data = (CHECKPOINT / verify(CHECKPOINT).index.file).read_bytes()
    entry = Index.decode(data).layout.entries[0]
    assert isinstance(entry, Entry)
    assert msgspec.msgpack.encode(entry) in data


def test_manifest_verifies() -> None:
    manifest = verify(CHECKPOINT)
    assert (manifest.job, manifest.step) == ("old", 6)
    assert manifest.terms is not None
    assert (manifest.terms.slots, manifest.terms.micro_batch, manifest.terms.samples) == (2, 4, 64)


def test_load_returns_model_optimizer_and_scheduler() -> None:
    state = reknit.load(CHECKPOINT)
    assert {name: tensor.tolist() for name, tensor in state["model"].items()} == WEIGHTS
    assert [int(entry["step"]) for entry in state["optimizer"]["state"].values()] == [6] * 4
    assert state["optimizer"]["param_groups"][0]["lr"] == 0.025
    assert state["scheduler"]["last_epoch"] == 6
    optimizer = torch.optim.AdamW([torch.nn.Parameter(tensor.clone()) for tensor in state["model"].values()])
    optimizer.load_state_dict(state["optimizer"])


def test_export_writes_the_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    file = tmp_path / "model.safetensors"
    command = ["checkpoints", "export", str(CHECKPOINT), "--to", str(file)]
    result = CliRunner().invoke(application("checkpoints"), command)
    assert result.exit_code == 0, result.output
    assert {name: tensor.tolist() for name, tensor in load_file(file).items()} == WEIGHTS
