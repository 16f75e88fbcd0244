"""Checks the documented behavior of CUDA and NCCL on which the GPU tests rely. Each check reports its outcome."""

import copy
import os
import traceback
import unittest

import torch
import torch.distributed as dist
from gpu_common import FAULTS, LOCAL_RANK, RANK, busy, network, report

raises = unittest.TestCase().assertRaisesRegex


def check(function):
    try:
        function()
    except Exception:
        report(function.__name__, traceback.format_exc())
    else:
        report(function.__name__, "passed")


def contexts():
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]


@check
def context_is_created_on_first_use():
    assert torch.cuda.is_available()
    assert contexts() == []
    torch.cuda.set_device(LOCAL_RANK)
    torch.ones(1, device="cuda")
    assert contexts() == [LOCAL_RANK]


@check
def training_matches_cpu():
    on_cpu = network().double().eval()
    on_gpu = copy.deepcopy(on_cpu).cuda()
    inputs = torch.randn(8, 16).double()
    for model, batch in ((on_cpu, inputs), (on_gpu, inputs.cuda())):
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        for _ in range(3):
            model(batch).square().mean().backward()
            optimizer.step()
    torch.testing.assert_close(on_gpu.state_dict(), on_cpu.state_dict(), check_device=False)


@check
def dropout_uses_cuda_generator():
    ones = torch.ones(64, device="cuda")
    cpu_state = torch.get_rng_state()
    gpu_state = torch.cuda.get_rng_state()
    first = torch.dropout(ones, 0.5, True)
    assert not torch.dropout(ones, 0.5, True).equal(first)
    torch.cuda.set_rng_state(gpu_state)
    assert torch.dropout(ones, 0.5, True).equal(first)
    assert torch.get_rng_state().equal(cpu_state)


@check
def host_runs_ahead():
    ones = torch.ones(64, device="cuda")
    target = torch.zeros(64).pin_memory()
    busy(2)
    assert target.copy_(ones, non_blocking=True).sum() == 0
    torch.cuda.synchronize()
    assert target.sum() == 64


@check
def devices_cannot_be_mixed():
    with raises(RuntimeError, "same device"):
        torch.ones(2, device="cuda") + torch.ones(2)


@check
def memory_is_limited():
    with raises(torch.OutOfMemoryError, "out of memory"):
        FAULTS["oom"]()


@check
def forked_child_cannot_use_cuda():
    ones = torch.ones(2, device="cuda")
    child = os.fork()
    if child == 0:
        try:
            ones.sum()
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0) == (child, 0)


def run_collectives(device):
    values = torch.arange(4.0, device=device) + 10 * RANK
    summed = values.clone()
    dist.all_reduce(summed)
    received = values.clone()
    dist.broadcast(received, 1)
    gathered = [torch.empty_like(values) for _ in range(2)]
    dist.all_gather(gathered, values)
    scattered = values.new_empty(2)
    dist.reduce_scatter_tensor(scattered, values)
    exchanged = torch.empty_like(values)
    dist.all_to_all_single(exchanged, values)
    return [tensor.tolist() for tensor in (summed, received, *gathered, scattered, exchanged)]


@check
def collectives_match_gloo():
    dist.init_process_group("cpu:gloo,cuda:nccl")
    assert run_collectives("cuda") == run_collectives("cpu")
    dist.destroy_process_group()


@check
def kernel_error_is_permanent():
    with raises(RuntimeError, "device-side assert"):
        FAULTS["cuda_error"]()
        torch.cuda.synchronize()
    with raises(RuntimeError, "device-side assert"):
        torch.ones(1, device="cuda").item()


os._exit(0)  # After a CUDA error, torch's destructors can abort.
