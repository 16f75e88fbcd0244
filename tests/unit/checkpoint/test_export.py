"""Tests that exported checkpoints can be loaded by the standard reader of each format."""

from __future__ import annotations

import collections
import copy
import datetime
import enum
import os
import pathlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from msgspec.structs import replace
from safetensors.torch import load_file
from torch import nn
from torch.optim.swa_utils import AveragedModel

import reknit
from reknit._utils.atomic_file import temporary_path
from reknit._utils.errors import CheckpointError, UsageError
from reknit.checkpoint.export import Exported, check_destination, export, infer_format, read
from reknit.worker.ring.tracked import Tracked
from support.checkpoints import save


class Net(nn.Module):
    """A model with tied weights, batch normalization and a non-persistent buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(7, 4)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 7, bias=False)
        self.head.weight = self.embed.weight
        self.register_buffer("mask", torch.ones(3), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.head(self.norm(self.embed(x)))
        return y


def train(net: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    for step in range(steps):
        optimizer.zero_grad()
        net((torch.arange(14) + step) % 7).pow(2).mean().backward()
        optimizer.step()


def trained(steps: int = 3) -> tuple[Net, torch.optim.Optimizer]:
    torch.manual_seed(0)
    net = Net()
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.1)
    train(net, optimizer, steps)
    return net, optimizer


def write(path: Path, to: Path, form: str | None = None, what: str = "model") -> Exported:
    selected = infer_format(to, form, what)
    check_destination(to, selected)
    return export(read(path, what), to, selected, what)


def same(a: Any, b: Any) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


def test_loaded_state_resumes_in_plain_pytorch(tmp_path: Path) -> None:
    net, optimizer = trained()
    path = save(tmp_path, 3, tracked=Tracked(model=net, optimizer=optimizer))
    state = reknit.load(path)
    assert state["reknit"] == {
        "job": "job",
        "run": "run-a",
        "checkpoint": "run-a-3",
        "step": 3,
        "epoch": 0,
        "models": ["model"],
    }
    assert same(state["model"], net.state_dict())
    file = tmp_path / "model.pt"
    torch.save(state["model"], file)
    assert file.stat().st_size < 6000, (
        "the tensors must not be views of the whole checkpoint buffer"
    )
    written = write(path, tmp_path / "all.pt", what="all")
    assert written.left_out == ()
    for source in (state, torch.load(tmp_path / "all.pt", weights_only=True)):
        again = Net()
        other = torch.optim.AdamW(again.parameters(), lr=0.5)
        again.load_state_dict(source["model"])
        other.load_state_dict(source["optimizer"])
        train(again, other, 2)
        whole, opt = copy.deepcopy((net, optimizer))
        train(whole, opt, 2)
        assert same(again.state_dict(), whole.state_dict())


def test_exported_weights_load_with_torch_and_safetensors(tmp_path: Path) -> None:
    net, optimizer = trained()
    path = save(tmp_path, 3, tracked=Tracked(net=net, optimizer=optimizer))
    for name in ("model.pt", "model.safetensors"):
        written = write(path, tmp_path / "new" / name)
        assert (written.what, written.left_out) == ("net", ("optimizer",))
        file = tmp_path / "new" / name
        weights = (
            load_file(file) if name.endswith("safetensors") else torch.load(file, weights_only=True)
        )
        assert same(weights, net.state_dict())
        Net().load_state_dict(weights)
        with pytest.raises(UsageError, match="already exists"):
            write(path, file)
    assert sorted(one.name for one in (tmp_path / "new").iterdir()) == [
        "model.pt",
        "model.safetensors",
    ]


def test_dcp_export_loads_with_dcp(tmp_path: Path) -> None:
    net, optimizer = trained()
    path = save(tmp_path, 3, tracked=Tracked(model=net, optimizer=optimizer))
    write(path, tmp_path / "weights", "dcp")
    write(path, tmp_path / "all", "dcp", "all")
    for name in ("weights", "all"):
        other = Net()
        state = {"model": other.state_dict()}
        dcp.load(state, checkpoint_id=tmp_path / name, no_dist=True)
        other.load_state_dict(state["model"])
        assert same(other.state_dict(), net.state_dict())


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.slow
def test_hf_export_loads_with_from_pretrained(tmp_path: Path, compiled: bool) -> None:
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=11, n_embd=8, n_layer=1, n_head=2, n_positions=8)
    model = transformers.GPT2LMHeadModel(config).eval()
    tracked = Tracked(model=torch.compile(model) if compiled else model)
    written = write(save(tmp_path, 3, tracked=tracked), tmp_path / "mine")
    assert written.form == "hf"
    again, loading_info = transformers.AutoModelForCausalLM.from_pretrained(
        tmp_path / "mine", output_loading_info=True
    )
    assert not any(loading_info.values()), loading_info
    assert same(again.state_dict(), model.state_dict())
    tokens = torch.tensor([[1, 2, 3]])
    assert torch.equal(again(tokens).logits, model(tokens).logits)


@pytest.mark.slow
def test_hf_export_supports_other_model_families(tmp_path: Path) -> None:
    import transformers

    sizes = {"vocab_size": 99, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    for config in (
        # Uses different parameter names on disk than in memory.
        transformers.MixtralConfig(**sizes, **heads, num_local_experts=2),
        transformers.Qwen2Config(**sizes, **heads, tie_word_embeddings=True),
        transformers.LlamaConfig(**sizes, **heads, dtype="bfloat16"),
    ):
        model = transformers.AutoModelForCausalLM.from_config(config)
        directory = tmp_path / config.model_type
        write(save(tmp_path, 3, f"a-{config.model_type}", tracked=Tracked(model=model)), directory)
        again, loading_info = transformers.AutoModelForCausalLM.from_pretrained(
            directory, output_loading_info=True
        )
        assert not any(loading_info.values()), loading_info
        assert same(again.state_dict(), model.state_dict())
        assert again.dtype == model.dtype


@pytest.mark.slow
def test_hf_export_rejects_peft_model(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    peft = pytest.importorskip("peft")
    config = transformers.GPT2Config(vocab_size=11, n_embd=8, n_layer=1, n_head=2, n_positions=8)
    model = peft.get_peft_model(
        transformers.GPT2LMHeadModel(config), peft.LoraConfig(target_modules=["c_attn"])
    )
    path = save(tmp_path, 3, tracked=Tracked(model=model))
    with pytest.raises(UsageError, match="adapters"):
        write(path, tmp_path / "mine")
    assert not (tmp_path / "mine").exists()
    write(path, tmp_path / "mine.safetensors")


def test_averaged_model_is_exported_with_original_names(tmp_path: Path) -> None:
    net, _ = trained()
    average = AveragedModel(net)
    path = save(tmp_path, 3, tracked=Tracked(net=net, average=average))
    write(path, tmp_path / "a.pt", what="average")
    Net().load_state_dict(torch.load(tmp_path / "a.pt", weights_only=True))
    assert write(path, tmp_path / "b.pt").what == "net", (
        "the averaged model must not be exported by default"
    )


@pytest.mark.slow
def test_wrapper_prefixes_are_removed(tmp_path: Path) -> None:
    net, _ = trained()
    wrapped: Any = nn.parallel.DistributedDataParallel.__new__(nn.parallel.DistributedDataParallel)
    nn.Module.__init__(wrapped)  # DistributedDataParallel.__init__ would require a process group.
    wrapped.module, wrapped.require_forward_param_sync = net, True
    for model in (wrapped, torch.compile(net), nn.DataParallel(net)):
        path = save(tmp_path, 3, f"a-{id(model)}", tracked=Tracked(model=model))
        assert same(reknit.load(path)["model"], net.state_dict())


def test_invalid_export_requests_are_rejected(tmp_path: Path) -> None:
    path = save(tmp_path, 3, tracked=Tracked(left=nn.Linear(2, 2), right=nn.Linear(2, 2)))
    with pytest.raises(UsageError, match="several models") as error:
        write(path, tmp_path / "x.pt")
    assert "left|right" in error.value.hint
    with pytest.raises(UsageError, match="no model 'up'"):
        write(path, tmp_path / "x.pt", what="up")
    with pytest.raises(UsageError, match="unsupported export format"):
        write(path, tmp_path / "x.onnx")
    with pytest.raises(UsageError, match="weights of one model"):
        write(path, tmp_path / "x.safetensors", what="all")
    with pytest.raises(UsageError, match="no Hugging Face configuration"):
        write(path, tmp_path / "x", what="left")
    assert [one.name for one in tmp_path.iterdir()] == ["job"]


class Color(enum.Enum):
    RED = 1


VALUES = {
    "plain": {"a": [1, 2.5, "x", None, True, 3 + 4j, b"x", (1, {2})], 7: torch.ones(2)},
    "ordered": collections.OrderedDict(a=torch.Size([2]), b=torch.float16, c=torch.device("cpu")),
    "counter": collections.Counter("aab"),
    "array": np.ones(2),
    "scalar": np.float64(2),
    "default": collections.defaultdict(list, a=[1]),
    "path": pathlib.Path("x"),
    "date": datetime.date(2020, 1, 1),
    "enum": Color.RED,
    "queue": collections.deque([1]),
}


class Stateful:
    def __init__(self, value: Any) -> None:
        self.value = value

    def state_dict(self) -> Any:
        return self.value

    def load_state_dict(self, state: Any) -> None:
        self.value = state


def test_values_unsupported_by_weights_only_are_omitted_and_listed(tmp_path: Path) -> None:
    tracked = Tracked(
        model=nn.Linear(2, 2), **{name: Stateful({"v": value}) for name, value in VALUES.items()}
    )
    written = write(save(tmp_path, 3, tracked=tracked), tmp_path / "all.pt", what="all")
    state = torch.load(tmp_path / "all.pt", weights_only=True)
    assert set(state) == {"model", "plain", "ordered", "counter", "reknit"}
    assert {one.partition(":")[0] for one in written.left_out} == set(VALUES) - set(state)


def test_corrupt_checkpoint_is_not_replaced_by_an_earlier_one(tmp_path: Path) -> None:
    net, optimizer = trained()
    tracked = Tracked(model=net, optimizer=optimizer)
    save(tmp_path, 1, tracked=tracked)
    path = save(tmp_path, 2, tracked=tracked)
    chunk = next(path.glob("chunk-00000-*"))
    data = bytearray(chunk.read_bytes())
    data[-1] ^= 1
    chunk.write_bytes(data)
    with pytest.raises(CheckpointError, match=r"chunk-00000.* is damaged"):
        reknit.load(path)
    for directory in (tmp_path, tmp_path / "job"):
        with pytest.raises(CheckpointError, match=r"latest checkpoint: .*damaged") as error:
            reknit.load(directory)
        assert reknit.load(path.parent / error.value.hint.split()[-1])["reknit"]["step"] == 1


def test_weights_with_nan_are_not_exported(tmp_path: Path) -> None:
    net, optimizer = trained()
    path = save(tmp_path, 1, tracked=Tracked(model=net, optimizer=optimizer))
    loaded = read(path, "model")
    loaded = loaded._replace(manifest=replace(loaded.manifest, finite=False))
    export(loaded, tmp_path / "finite.pt", "pt")  # Only another item is not finite.
    loaded.state["model"]["norm.bias"][0] = torch.nan
    with pytest.raises(CheckpointError, match="contain NaN or Inf"):
        export(loaded, tmp_path / "nan.pt", "pt")
    assert not (tmp_path / "nan.pt").exists()


def test_renamed_job_directory_can_be_loaded(tmp_path: Path) -> None:
    net, optimizer = trained()
    path = save(tmp_path, 1, tracked=Tracked(model=net, optimizer=optimizer))
    backup = path.parent.rename(tmp_path / "backup")
    assert reknit.load(backup)["reknit"]["step"] == 1
    assert reknit.load(backup / path.name)["reknit"]["step"] == 1


def test_pt_export_omits_builtin_values_that_torch_cannot_load(tmp_path: Path) -> None:
    valid = {"bytes": b"x", "large": 2**2039 - 1}
    values = {**valid, "empty": b"", "huge": 2**2039}
    tracked = Tracked(**{name: Stateful({"v": value}) for name, value in values.items()})
    write(save(tmp_path, 1, tracked=tracked), tmp_path / "all.pt", what="all")
    state = torch.load(tmp_path / "all.pt", weights_only=True)
    assert {name: state[name]["v"] for name in values if name in state} == valid


def test_submodule_named_like_a_wrapper_keeps_its_name(tmp_path: Path) -> None:
    model = nn.ModuleDict({"module": nn.Linear(2, 2)})
    write(save(tmp_path, 1, tracked=Tracked(model=model)), tmp_path / "model.safetensors")
    assert same(load_file(tmp_path / "model.safetensors"), model.state_dict())


@pytest.mark.parametrize(("umask", "mode"), [(0o077, 0o600), (0o002, 0o664)])
def test_checkpoints_and_exports_follow_the_umask(tmp_path: Path, umask: int, mode: int) -> None:
    previous = os.umask(umask)
    try:
        path = save(tmp_path, 1)
        write(path, tmp_path / "model.safetensors")
        write(path, tmp_path / "model.pt")
    finally:
        os.umask(previous)
    assert {file.stat().st_mode & 0o777 for file in tmp_path.rglob("*") if file.is_file()} == {mode}


def test_export_keeps_the_mode_of_an_empty_directory(tmp_path: Path) -> None:
    private = tmp_path / "private"
    private.mkdir(0o700)
    write(save(tmp_path, 1), private, "dcp")
    assert private.stat().st_mode & 0o777 == 0o700


def test_export_neither_follows_nor_replaces_a_link(tmp_path: Path) -> None:
    path, target = save(tmp_path, 1), tmp_path / "target"
    temporary_path(tmp_path / "model.pt").symlink_to(target)
    write(path, tmp_path / "model.pt")
    assert not target.exists()
    (tmp_path / "link.pt").symlink_to(target)
    with pytest.raises(UsageError, match="already exists"):
        write(path, tmp_path / "link.pt")
