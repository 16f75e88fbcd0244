"""Compares stock DDP with runs that are interrupted. A new DDP instance stands for a restarted process."""

import contextlib
import dataclasses
import types
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import reknit
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.restore import Restorer
from reknit.worker.state.items.modules import BucketOrders
from reknit.worker.state.items.items import Items

STEPS = 6
dist.init_process_group("gloo")


class Net(nn.Module):
    """Its layers are declared in a different order than they are used."""

    def __init__(self, sparse=False):
        super().__init__()
        self.head = nn.Linear(31, 7)
        self.blocks = nn.ModuleList(nn.Linear(31, 31) for _ in range(3))
        self.embed = nn.Embedding(20, 31, sparse=sparse)
        self.reentrant, self.shuffled = False, False

    def forward(self, tokens, step):
        x = self.embed(tokens)
        shift = step % 3 if self.shuffled else 0
        for block in (*self.blocks[shift:], *self.blocks[:shift]):
            x = x + block(x).tanh()
        for _ in range(2 * self.reentrant):
            x = checkpoint(self.blocks[0], x, use_reentrant=True)
        return self.head(x)


@dataclasses.dataclass
class Case:
    options: dict = dataclasses.field(default_factory=dict)
    before: Callable = lambda net: None  # Changes the module before DDP wraps it.
    after: Callable = lambda model, calls: model  # Changes or wraps the DDP model. Hooks append to `calls`.
    restarts: tuple = (3,)  # The numbers of completed steps.
    accumulate: int = 1
    set_to_none: bool = True
    warmup: int = 0
    models: int = 1
    sparse: bool = False
    needs_order: bool = True  # Whether the result differs if the buckets are not restored.


def with_hooks(model, calls):
    def stateful(_, bucket):
        calls.append("communication")
        bucket.buffer().mul_(1 + calls.count("communication") / 100)
        return allreduce_hook(None, bucket)

    model.register_comm_hook(None, stateful)
    model.module.register_forward_hook(lambda _module, _inputs, output: calls.append(output.shape[1]))
    for parameter in model.parameters():
        parameter.register_hook(lambda _: calls.append("gradient"))
        parameter.register_post_accumulate_grad_hook(lambda _: calls.append("accumulated"))
    return model


def with_optimizer_in_backward(model, _):
    def update(parameter):
        parameter.data.mul_(0.99)

    model.module.embed.weight.register_post_accumulate_grad_hook(update)
    return model


def with_autocast(model, _):
    model.module.forward = torch.autocast("cpu", torch.bfloat16)(model.module.forward)  # As Accelerate does.
    return model


def with_device_ids(model, _):
    model.device_ids = [0]  # The constructor accepts this argument only for an accelerator.
    return model


def with_unused_layer(net):
    net.unused = nn.Linear(3, 3)


STATIC, VIEW = {"static_graph": True}, {"gradient_as_bucket_view": True}
CASES = {
    "default": Case(),
    "one bucket": Case({"bucket_cap_mb": 25}),
    "bucket view": Case(VIEW),
    "find unused": Case({"find_unused_parameters": True}, with_unused_layer, needs_order=False),
    "before the first step": Case(restarts=(0,), needs_order=False),
    "before the rebuild": Case(restarts=(1,)),
    "repeated resumes": Case(restarts=(1, 2, 2, 5)),
    "accumulation": Case(accumulate=2, restarts=(1, 2, 3)),
    "accumulation in bucket views": Case(VIEW, accumulate=2, restarts=(1, 2, 3)),
    "zeroed bucket views": Case(VIEW, accumulate=2, restarts=(1, 2, 3), set_to_none=False),
    "static": Case(STATIC, restarts=(2, 3)),
    "static after one pass": Case(STATIC, restarts=(1,)),
    "static with unused layer": Case(STATIC | VIEW, with_unused_layer),
    "static with reentrant passes": Case(STATIC, lambda net: setattr(net, "reentrant", True)),
    "static after a warmup": Case(STATIC, warmup=1),
    "order varies by step": Case(before=lambda net: setattr(net, "shuffled", True), restarts=(1, 2)),
    "one warmup step": Case(warmup=1, restarts=(0, 3), needs_order=False),
    "three warmup steps": Case(warmup=3, needs_order=False),
    "frozen": Case(before=lambda net: net.blocks[1].requires_grad_(False)),
    "sparse": Case(sparse=True, restarts=(1, 3)),
    "hooks": Case(after=with_hooks, restarts=(1, 3)),
    "optimizer in backward": Case(after=with_optimizer_in_backward),
    "autocast": Case(after=with_autocast),
    "device_ids": Case(after=with_device_ids),
    "compiled": Case({"bucket_cap_mb": 25}, after=lambda model, _: torch.compile(model, backend="eager")),
    "two models": Case(models=2),
}


def backward(model, step):
    tokens = torch.randint(20, (8,), generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
    model(tokens, step).float().square().mean().backward()


def build(case, calls):
    torch.manual_seed(0)
    models = {}
    for number in range(case.models):
        net = Net(case.sparse)
        case.before(net)
        model = case.after(DistributedDataParallel(net, **{"bucket_cap_mb": 0.005} | case.options), calls)
        for _ in range(case.warmup):
            backward(model, 0)
            model.zero_grad()
        models[f"model{number}"] = model
    return models, BucketOrders(Items(models).modules, warnings.append)


def restart(case, calls, models, orders, *, restore):
    if restore:
        orders.rebuild_buckets()
    buckets = orders.read() if restore else {}
    captured = capture(Items(models), models)
    tensors = dict(zip(captured.description.tensors, captured.tensors, strict=True))
    saved = types.SimpleNamespace(
        description=captured.description, resized=False, read_into=lambda stored, to: to.detach().copy_(tensors[stored])
    )
    saved.read_all = lambda targets: [saved.read_into(*pair) for pair in targets]
    models, orders = build(case, calls)
    orders.restore(buckets)
    Restorer(Items(models), saved).restore(models, is_true_on_all=bool)
    return models, orders


def train(case, restarts, *, restore=True):
    """Return the gradients of all updates, and the calls of the hooks."""
    calls, gradients, due = [], [], list(restarts)
    models, orders = build(case, calls)
    for step in range(STEPS):
        while due and due[0] <= step and not (restore and orders.rebuild_and_should_postpone()):
            due.pop(0)
            models, orders = restart(case, calls, models, orders, restore=restore)
        for model in models.values():
            updates = (step + 1) % case.accumulate == 0
            with contextlib.nullcontext() if updates else model.no_sync():
                backward(model, step)
            if updates:
                for parameter in model.parameters():
                    if parameter.grad is not None:
                        gradients.append(parameter.grad.to_dense().numpy().tobytes())
                        parameter.data.sub_(parameter.grad, alpha=0.01)
                model.zero_grad(set_to_none=case.set_to_none)
    assert not due
    return gradients, calls


warnings = []
for name, case in CASES.items():
    stock = train(case, ())
    assert train(case, case.restarts) == stock, name
    assert (train(case, case.restarts, restore=False) != stock) == case.needs_order, f"{name}, without the order"
    assert not warnings, (name, warnings)

# A script that has changed its bucket size keeps the new one.
models, orders = build(Case(warmup=1), [])
_, changed = build(Case({"bucket_cap_mb": 25}), [])
orders.rebuild_buckets()
changed.restore(orders.read())
changed.rebuild_buckets()
assert changed.read()["model0"][1] == ""

# A static graph that stays halfway delays only one snapshot, and a resume from it warns.
models, orders = build(Case(STATIC, warmup=1), [])
assert [orders.rebuild_and_should_postpone(), orders.rebuild_and_should_postpone()] == [True, False]
build(Case(STATIC), [])[1].restore(orders.read())
assert "cannot be restored" in warnings.pop()

# State registers no communication hook, and DDP accepts only one.
model = DistributedDataParallel(Net())
reknit.State(model=model)
model.register_comm_hook(None, allreduce_hook)

print("RESULT passed")
dist.destroy_process_group()
