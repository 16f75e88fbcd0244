"""Which transports are refused, and in what words."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from reknit.config.resolve import resolve
from reknit.runtime.errors import UsageError
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.collective.transport import TcpTransport, TransportChoice

HERE = [torch.zeros(1)]


def test_the_setting(tmp_path: Path) -> None:
    assert resolve({}, {}, tmp_path).job.transport == "tcp"
    assert resolve({}, {"REKNIT_TRANSPORT": "nccl"}, tmp_path).job.transport == "nccl"
    with pytest.raises(UsageError, match=r"transport must be tcp or nccl, not 'mpi'"):
        resolve({"transport": "mpi"}, {}, tmp_path)


@pytest.mark.parametrize("name", ["mpi", "gloo"])
def test_an_unknown_one_is_named_with_those_there_are(name: str) -> None:
    """As a script without a launcher asks for it."""
    with pytest.raises(UsageError, match=f"there is no transport '{name}'") as caught:
        TransportChoice(name, HERE)
    assert "use tcp, or nccl on GPUs" in caught.value.hint


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU here")
def test_nccl_without_cuda_says_why() -> None:
    with pytest.raises(UsageError, match=r"needs CUDA, and (this torch is built without|torch finds no)"):
        TransportChoice("nccl", HERE)


@pytest.mark.parametrize(
    ("tensors", "words"),
    [([], "none"), (HERE, "cpu"), ([torch.zeros(1), torch.zeros(1, device="meta")], "cpu, meta")],
)
def test_nccl_with_parameters_elsewhere(
    monkeypatch: pytest.MonkeyPatch, tensors: list[torch.Tensor], words: str
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    with pytest.raises(UsageError, match=f"all parameters on one GPU, here they are on {words}"):
        TransportChoice("nccl", tensors)


def test_nccl_where_torch_has_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)
    with pytest.raises(UsageError, match="has no NCCL"):
        TransportChoice("nccl", HERE)


def test_tcp_changes_nothing() -> None:
    choice, shape = TransportChoice("tcp", HERE), Shape((Section("f4", 0, 40),))
    assert choice.buffer_shape(shape) is shape
    assert isinstance(choice.create(lambda: False), TcpTransport)
