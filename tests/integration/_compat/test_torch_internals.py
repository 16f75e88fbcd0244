"""The private APIs of torch that reknit uses exist in the installed version, and do what reknit
expects.
"""

from __future__ import annotations

import ctypes
import datetime
import importlib.util
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp._common_utils import FSDP_PREFIX
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, get_worker_info

import reknit
from harness.sandbox import Sandbox
from harness.waiting import until
from reknit._compat import flight_recorder, torch_features, torch_internals
from reknit._utils.errors import UsageError


def doctor_findings(sandbox: Sandbox) -> list[dict[str, str]]:
    return [
        finding
        for finding in sandbox.json("doctor", code=None)
        if finding["what"] == "torch features"
    ]


@pytest.mark.slow
def test_doctor_finds_all_features_available(sandbox: Sandbox) -> None:
    findings = doctor_findings(sandbox)
    assert [finding["state"] for finding in findings] == ["ok"], findings


@pytest.mark.slow
def test_doctor_reports_only_the_feature_that_is_unavailable(sandbox: Sandbox) -> None:
    sandbox.env["TORCH_FR_BUFFER_SIZE"] = "0"
    (finding,) = doctor_findings(sandbox)
    assert finding["state"] == "warn"
    assert finding["found"].startswith(torch_features.HANG_DETECTION.name)
    assert "TORCH_FR_BUFFER_SIZE=0" in finding["found"]


def test_ring_mode_probe_draws_no_random_numbers_and_ignores_the_grad_mode() -> None:
    before = torch.get_rng_state()
    with torch.inference_mode():
        torch_features.RING_MODE.require()
    assert torch.equal(torch.get_rng_state(), before)


def test_join_names_a_missing_api(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(torch, "_foreach_copy_")
    with pytest.raises(UsageError, match=r"ring mode is unavailable .*_foreach_copy_"):
        reknit.join()


def test_rng_tracker_of_dtensor_can_be_created() -> None:
    torch_features.RNG_TRACKER.require()


def test_dynamo_module_exists() -> None:
    assert importlib.util.find_spec(torch_internals.DYNAMO_MODULE) is not None


@pytest.mark.parametrize("reduce_dtype", [None, torch.float64])
@pytest.mark.usefixtures("single_rank_group")
def test_unreduced_gradients_are_found_until_fsdp_reduces_them(
    reduce_dtype: torch.dtype | None,
) -> None:
    model = nn.Sequential(nn.Linear(2, 2))
    policy = fsdp.MixedPrecisionPolicy(param_dtype=torch.float32, reduce_dtype=reduce_dtype)
    for module in (model[0], model):
        fsdp.fully_shard(
            module, mesh=dist.device_mesh.init_device_mesh("cpu", (1,)), mp_policy=policy
        )
    assert not torch_internals.has_unreduced_gradients(model)
    for sync in (False, True):
        model.set_requires_gradient_sync(sync)
        model(torch.ones(1, 2)).sum().backward()
        assert torch_internals.has_unreduced_gradients(model) == (not sync)


def test_tensor_functions() -> None:
    tensor = torch.ones(2)
    version = torch_internals.tensor_version(tensor)
    tensor.zero_()
    assert not torch_internals.has_custom_storage(torch.nn.Parameter(tensor))
    assert torch_internals.tensor_version(tensor) > version
    torch_internals.copy_all([tensor], [torch.full((2,), 3.0)])
    assert tensor.tolist() == [3, 3]
    torch_internals.add_all([tensor], [torch.ones(2)])
    assert tensor.tolist() == [4, 4]
    with torch.inference_mode():
        assert torch_internals.tensor_version(torch.ones(1)) == 0
    loss = nn.functional.mse_loss(tensor.requires_grad_(), torch.ones(2), reduction="sum")
    assert torch_internals.loss_reduction(loss.grad_fn) == 2
    assert torch_internals.tree_map(str, {"a": [1]}) == {"a": ["1"]}


def test_module_functions() -> None:
    layer = nn.Linear(1, 1, bias=False)
    layer.register_buffer("cache", None, persistent=False)
    assert list(torch_internals.own_parameters(layer)) == ["weight", "bias"]
    assert torch_internals.own_buffers(layer) == {"cache": None}
    assert torch_internals.own_modules(nn.Sequential(layer)) == {"0": layer}
    assert not torch_internals.is_persistent(layer, "cache")
    assert torch_internals.state_dict_metadata(layer.state_dict()) == {"": {"version": 1}}
    assert torch_internals.is_norm_layer(nn.BatchNorm1d(1))
    compiled = torch.compile(layer, backend="eager")
    assert isinstance(compiled, nn.Module)
    assert torch_internals.uncompiled(compiled) is layer


def test_spectral_norm_vectors_are_distinguished_from_other_buffers() -> None:
    model = nn.Sequential(
        nn.utils.spectral_norm(nn.Linear(2, 2)),
        nn.utils.parametrizations.spectral_norm(nn.Linear(2, 2)),
        nn.utils.parametrizations.orthogonal(nn.Linear(2, 2)),
    )
    model[0].register_buffer("queue_u", torch.zeros(1))
    vectors = [
        name
        for module in model.modules()
        for name in torch_internals.own_buffers(module)
        if torch_internals.is_spectral_norm_vector(module, name)
    ]
    assert vectors == ["weight_u", "weight_v", "_u", "_v"]


def test_data_loading_functions() -> None:
    with torch_internals.worker_info(info := object()):
        assert get_worker_info() is info
    assert get_worker_info() is None
    try:
        int("not a number")
    except ValueError:
        wrapped = torch_internals.exception_wrapper()(where="in a test")
    with pytest.raises(ValueError, match="in a test"):
        wrapped.reraise()
    loader = DataLoader(
        torch.utils.data.TensorDataset(torch.ones(2)), num_workers=1, persistent_workers=True
    )
    iterator = iter(loader)
    torch_internals.stop_loader_processes(loader, iterator)
    assert iterator._shutdown  # type: ignore[attr-defined]


@pytest.mark.usefixtures("single_rank_group")
def test_process_group_functions() -> None:
    assert torch_internals.default_group_timeout() is not None
    assert flight_recorder.pending_collectives() == []
    (group,) = torch_internals.process_group_settings()
    assert (group.is_default, group.ranks, group.unobservable_backends) == (True, (0,), ())
    assert set(group.timeouts) == {dist.default_pg_timeout.total_seconds()}


@pytest.mark.usefixtures("single_rank_group")
@pytest.mark.parametrize("reinitializes", [False, True])
def test_collective_that_has_raised_an_error_does_not_stay_pending(reinitializes: bool) -> None:
    with pytest.raises(RuntimeError, match="invalid root rank"):
        dist.group.WORLD.broadcast(torch.ones(1), 1)  # type: ignore[union-attr]
    if reinitializes:
        dist.destroy_process_group()
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(torch.ones(1))
    until(lambda: not flight_recorder.pending_collectives(), "no collective is pending")


def test_group_timeout_is_read_through_debug_wrapper(request: pytest.FixtureRequest) -> None:
    level = dist.get_debug_level()
    request.addfinalizer(lambda: dist.set_debug_level(level))
    dist.set_debug_level(dist.DebugLevel.DETAIL)
    timeout = datetime.timedelta(hours=2)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
    request.addfinalizer(dist.destroy_process_group)
    assert torch_internals.default_group_timeout() == timeout


@pytest.mark.parametrize("is_stock", [True, False])
def test_excepthook_is_recognized_inside_the_wrapper_of_torch(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, is_stock: bool
) -> None:
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__ if is_stock else print)
    request.getfixturevalue("single_rank_group")
    assert torch_internals.has_stock_excepthook() == is_stock


@pytest.mark.gpu(1)
def test_nccl_function_is_from_the_library_of_torch() -> None:
    version = ctypes.c_int()
    assert torch_internals.nccl_function("ncclGetVersion")(ctypes.byref(version)) == 0
    major, minor, *_ = torch.cuda.nccl.version()
    assert version.value // 100 == major * 100 + minor


def test_wrapper_prefixes_are_those_of_torch() -> None:
    wrapped = (torch.compile(nn.Linear(1, 1), backend="eager"), checkpoint_wrapper(nn.Linear(1, 1)))
    prefixes = {
        next(nn.Sequential(module).named_parameters())[0][2:].removesuffix("weight")
        for module in wrapped
    }
    assert prefixes | {FSDP_PREFIX} == set(torch_internals.WRAPPER_PREFIXES)


def test_each_kind_of_hook_is_found_under_the_next_id() -> None:
    module = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(module.parameters())
    for register in (
        module.register_forward_pre_hook,
        module.register_forward_hook,
        module.register_full_backward_hook,
        module.weight.register_hook,
        optimizer.register_step_pre_hook,
        optimizer.register_step_post_hook,
        nn.modules.module.register_module_forward_hook,
        register_optimizer_step_post_hook,
    ):
        expected = torch_internals.next_hook_id()
        with register(print):
            tables = torch_internals.module_hooks(module) + torch_internals.global_hooks()
            tables += torch_internals.optimizer_hooks(optimizer)
            assert sum(expected in table for table in tables) == 1
        assert torch_internals.next_hook_id() == expected + 1
