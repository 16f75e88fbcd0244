"""Compares the communication hook for reduction servers with stock DDP, and across bucket layouts."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit._utils.errors import UsageError
from reknit.worker.state.ddp.ordered_reduction import OrderedHooks

dist.init_process_group("gloo")
torch.manual_seed(0)
initial = nn.Sequential(nn.Embedding(20, 31, sparse=True), nn.Linear(31, 67), nn.Tanh(), nn.Linear(67, 5))
inputs = torch.randint(20, (3, 8), generator=torch.Generator().manual_seed(dist.get_rank()))


def gradients(*, ordered, **options):
    model = DistributedDataParallel(copy.deepcopy(initial), **options)
    OrderedHooks("servers" if ordered else "auto", compress=False).register({"model": model})
    for batch in inputs:  # DDP rebuilds its buckets after the first iteration.
        model.zero_grad()
        with model.no_sync():
            model(batch[:4]).square().sum().backward()
        model(batch[4:]).square().sum().backward()
    if ordered:
        with pytest.raises(UsageError, match="hook"):
            OrderedHooks("servers", compress=False).register({"model": model})
    return [parameter.grad.to_dense() for parameter in model.parameters()]


expected = gradients(ordered=True)
torch.testing.assert_close(expected, gradients(ordered=False))
for options in ({"bucket_cap_mb": 0.001}, {"gradient_as_bucket_view": True}, {"find_unused_parameters": True}):
    torch.testing.assert_close(gradients(ordered=True, **options), expected, rtol=0, atol=0)
print("RESULT passed")
dist.destroy_process_group()
