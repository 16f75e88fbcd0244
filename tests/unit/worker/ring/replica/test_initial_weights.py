"""Tests for initializing a run from weights in various file formats."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch import nn
from torch.optim.swa_utils import AveragedModel

from reknit._utils.errors import CheckpointError, ReknitError, UsageError
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.state import initial_state
from reknit.worker.state.declared.items import Items
from support.checkpoints import save


def net(seed: int, width: int = 4) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, width), nn.BatchNorm1d(width), nn.Linear(width, 2))


def initialize(path: Path, **objects: Any) -> str:
    return initial_state.initialize(Items(objects), str(path), weight_files(str(path)).digest())


def same(a: nn.Module, b: nn.Module) -> bool:
    return all(
        torch.equal(x, y)
        for x, y in zip(a.state_dict().values(), b.state_dict().values(), strict=True)
    )


def files(directory: Path) -> dict[str, Path]:
    """Save the same weights in every supported format, and return the paths."""
    source = net(1).eval()
    weights = source.state_dict()
    optimizer = torch.optim.Adam(source.parameters())
    source(torch.ones(2, 3)).sum().backward()
    torch.save(
        {"epoch": 3, "state_dict": weights, "optimizer": optimizer.state_dict()},
        directory / "a.ckpt",
    )
    torch.save({f"module.{name}": value for name, value in weights.items()}, directory / "b.pt")
    save_file(
        {f"_orig_mod.{name}": value for name, value in weights.items()}, directory / "c.safetensors"
    )
    dcp.save(
        {"app": {"model": weights, "optim": {"state": {0: {"m": torch.ones(1)}}}}},
        checkpoint_id=directory / "d",
        no_dist=True,
    )
    (directory / "e").mkdir()
    save_file(
        {"0.weight": weights["0.weight"]}, directory / "e" / "model-00001-of-00002.safetensors"
    )
    rest = {name: value for name, value in weights.items() if name != "0.weight"}
    save_file(rest, directory / "e" / "model-00002-of-00002.safetensors")
    parts = {name: f"model-0000{2 if name in rest else 1}-of-00002.safetensors" for name in weights}
    (directory / "e" / "model.safetensors.index.json").write_text(json.dumps({"weight_map": parts}))
    save(directory / "f", 3, tracked=Tracked(net=source, optimizer=optimizer))
    return {name: next(directory.glob(f"{name}*")) for name in "abcdef"}


def test_every_format_loads_same_weights(tmp_path: Path) -> None:
    for name, path in files(tmp_path).items():
        model = net(2)
        optimizer = torch.optim.Adam(model.parameters())
        first = next(model.parameters())
        assert initialize(path, model=model, optimizer=optimizer).startswith(
            "initialized model from"
        ), name
        assert same(model, net(1)), name
        assert next(model.parameters()) is first, "parameters must be loaded in place"


def test_weights_load_from_checkpoint_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    save(tmp_path / "f", 3, tracked=Tracked(net=net(1)))
    model = net(2)
    address = f"file://{tmp_path}/f/job"
    initial_state.initialize(Items({"model": model}), address, weight_files(address).digest())
    assert same(model, net(1))


def test_mismatched_names_and_shapes_are_listed(tmp_path: Path) -> None:
    path = tmp_path / "x.pt"
    weights = net(1).state_dict()
    moved = {("3.weight" if name == "2.weight" else name): value for name, value in weights.items()}
    torch.save(moved, path)
    model = net(2)
    with pytest.raises(UsageError, match=r"missing: 2\.weight; unexpected: 3\.weight"):
        initialize(path, model=model)
    torch.save(net(1, width=5).state_dict(), path)
    with pytest.raises(UsageError, match=r"0\.weight has shape \(4, 3\) .* \(5, 3\)"):
        initialize(path, model=model)
    assert same(model, net(2)), "the model must be unchanged"
    torch.save({"model": moved, "ema": weights}, path)
    # The matching "ema" entry must not be used instead.
    with pytest.raises(UsageError, match="missing"):
        initialize(path, model=model)


@pytest.mark.parametrize("content", [b"", b"no weights", None])
def test_invalid_weights_file_is_rejected(tmp_path: Path, content: bytes | None) -> None:
    for name in ("x.pt", "x.safetensors"):
        if content is not None:
            (tmp_path / name).write_bytes(content)
        with pytest.raises(UsageError):
            initialize(tmp_path / name, model=net(2))
    torch.save(net(1), tmp_path / "x.pt")  # A pickled module contains code, not just weights.
    with pytest.raises(UsageError, match="failed to read weights") as error:
        initialize(tmp_path / "x.pt", model=net(2))
    assert "state_dict" in error.value.hint


def test_file_with_different_digest_is_rejected(tmp_path: Path) -> None:
    torch.save(net(1).state_dict(), tmp_path / "x.pt")
    with pytest.raises(CheckpointError, match="different weights"):
        initial_state.initialize(Items({"model": net(2)}), str(tmp_path / "x.pt"), "0" * 32)


def test_copies_of_model_are_initialized_and_other_modules_are_not(tmp_path: Path) -> None:
    torch.save(net(1).state_dict(), tmp_path / "x.pt")
    model, teacher = net(2), net(3).requires_grad_(False)
    average, shadow = AveragedModel(model), copy.deepcopy(model).requires_grad_(False)
    message = initialize(
        tmp_path / "x.pt", model=model, average=average, shadow=shadow, teacher=teacher
    )
    assert "copies average, shadow" in message
    assert same(average.module, net(1))
    assert same(shadow, net(1))
    assert same(teacher, net(3))


def test_averaged_model_in_checkpoint_is_not_chosen(tmp_path: Path) -> None:
    source = net(1)
    average = AveragedModel(net(5))
    path = save(tmp_path, 3, tracked=Tracked(net=source, average=average))
    model = net(2)
    initialize(path, model=model)
    assert same(model, source)


def test_two_trained_models_require_named_weights(tmp_path: Path) -> None:
    path = tmp_path / "x.pt"
    torch.save(net(1).state_dict(), path)
    left, right = net(2), net(3)
    with pytest.raises(UsageError, match="several are trained: left, right"):
        initialize(path, left=left, right=right)
    torch.save({"left": net(1).state_dict(), "right": net(4).state_dict()}, path)
    initialize(path, left=left, right=right)
    assert same(left, net(1))
    assert same(right, net(4))


def test_ambiguous_weights_of_second_model_are_listed(tmp_path: Path) -> None:
    path = tmp_path / "x.pt"
    weights = net(1).state_dict()
    torch.save({"model": weights, "best": {"critic": weights}, "last": {"critic": weights}}, path)
    with pytest.raises(UsageError, match=r"several sets .* critic: best\.critic, last\.critic"):
        initialize(path, model=net(2), critic=net(3))


def test_tied_weights_must_be_equal_in_file(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].weight = model[0].weight
    weights = {name: value.clone() for name, value in model.state_dict().items()}
    torch.save(
        {name: value for name, value in weights.items() if name != "1.weight"}, tmp_path / "x.pt"
    )
    initialize(tmp_path / "x.pt", model=model)
    torch.save(weights | {"1.weight": torch.zeros(2, 2)}, tmp_path / "x.pt")
    with pytest.raises(ReknitError, match="tied to a different parameter"):
        initialize(tmp_path / "x.pt", model=model)


def test_copy_of_the_weights_outside_a_module_is_rejected(tmp_path: Path) -> None:
    torch.save(net(1).state_dict(), tmp_path / "x.pt")
    model = net(2)
    average = [parameter.detach().clone() for parameter in model.parameters()]
    with pytest.raises(UsageError, match=r"average\..*model\.0\.weight"):
        initialize(tmp_path / "x.pt", model=model, average=average)


def test_optimizer_state_follows_the_parameters_and_needs_the_same_class(tmp_path: Path) -> None:
    source = net(1)
    saved = torch.optim.Adam(source.parameters(), lr=0.1)
    source(torch.randn(4, 3)).square().sum().backward()
    saved.step()
    path = save(tmp_path, 3, tracked=Tracked(net=source, adam=saved, best=1.0))
    model = net(2)
    optimizer = torch.optim.Adam(
        [{"params": model[2].parameters()}, {"params": [model[0].weight]}], lr=0.5
    )
    other = torch.optim.SGD(model[1].parameters(), momentum=0.9)
    message = initialize(path, model=model, optimizer=optimizer, other=other)
    assert (
        "loaded the state of optimizer for 3 of 3 parameters; other starts without state" in message
    )
    for name in ("2.weight", "2.bias", "0.weight"):
        expected = saved.state[source.get_parameter(name)]
        torch.testing.assert_close(
            optimizer.state[model.get_parameter(name)], expected, rtol=0, atol=0
        )
    assert [group["lr"] for group in optimizer.param_groups] == [0.5, 0.5]
    assert not other.state


def test_damaged_checkpoint_is_rejected(tmp_path: Path) -> None:
    path = save(tmp_path, 3, tracked=Tracked(model=net(1)))
    chunk = min(path.glob("chunk-*"))
    data = chunk.read_bytes()
    chunk.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    with pytest.raises(CheckpointError, match=chunk.name):
        initialize(path, model=net(2))
