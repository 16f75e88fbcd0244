"""Tests for selecting the transport, and for the errors about unusable transports."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from reknit._utils.errors import UsageError
from reknit.config.resolve import resolve
from reknit.worker.ring.transports.group import GroupTransport
from reknit.worker.ring.transports.selection import Abilities, obstacle_to_nccl

CPU_TENSORS = [torch.zeros(1)]


def test_transport_setting_is_validated(tmp_path: Path) -> None:
    assert resolve({}, {}, tmp_path).options.transport == "tcp"
    assert resolve({}, {"REKNIT_TRANSPORT": "nccl"}, tmp_path).options.transport == "nccl"
    with pytest.raises(UsageError, match=r"transport must be tcp.*nccl.*auto, not 'mpi'"):
        resolve({"transport": "mpi"}, {}, tmp_path)


@pytest.mark.skipif(torch.cuda.is_available(), reason="requires a machine without a GPU")
def test_nccl_is_rejected_without_cuda() -> None:
    with pytest.raises(UsageError, match="needs CUDA"):
        GroupTransport(CPU_TENSORS)


@pytest.mark.parametrize(
    ("tensors", "words"),
    [
        ([], "none"),
        (CPU_TENSORS, "cpu"),
        ([torch.zeros(1), torch.zeros(1, device="meta")], "cpu, meta"),
    ],
)
def test_nccl_requires_parameters_on_one_gpu(
    monkeypatch: pytest.MonkeyPatch, tensors: list[torch.Tensor], words: str
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr("reknit._compat.torch_features.NCCL_TRANSPORT.probe", lambda: None)
    with pytest.raises(
        UsageError, match=f"all parameters on one cuda device, but they are on {words}"
    ):
        GroupTransport(tensors)


def test_nccl_is_rejected_when_its_calls_would_block(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setenv("NCCL_COMM_BLOCKING", "1")
    with pytest.raises(UsageError, match="NCCL_COMM_BLOCKING=1"):
        GroupTransport(CPU_TENSORS)


def test_nccl_is_rejected_when_torch_lacks_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)
    with pytest.raises(UsageError, match="has no NCCL"):
        GroupTransport(CPU_TENSORS)


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([("a", "gpu-0", False), ("a", "gpu-1", False)], True),
        ([("a", "gpu-0", True), ("a", "gpu-0", True)], False),
        ([("a", "gpu-0", True), ("a", "", True)], False),
        ([("a", "gpu-0", True), ("b", "gpu-1", True)], True),
        ([("a", "gpu-0", True), ("b", "gpu-1", False)], False),
    ],
)
def test_auto_needs_separate_gpus_on_one_node_or_a_trusted_network(members, expected) -> None:
    offers = [Abilities(node, True, True, gpu, trusts) for node, gpu, trusts in members]
    assert (obstacle_to_nccl(offers) == "") is expected
