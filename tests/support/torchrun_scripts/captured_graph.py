"""Captures a part of each step in a CUDA graph. It has the options of `gpu_common.py` and these:

    part=P    Capture the whole `step` (the default), only the `backward` pass, or only the `update`.
    when=W    Capture `before` the loops (the default), in the fourth step of each process (`late`), or in each `epoch`.

A CPU and the emulator have no graphs. A closure then imitates one: it keeps using the memory that it saw at the
capture, and neither calls `optimizer.step()` nor increments a version counter.
"""

import hashlib
import types

import torch
from gpu_common import EMULATOR, WITH_REKNIT, fault, option, report
from torch import nn
from torch.optim.adam import adam

device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
HAS_GRAPHS = device.type == "cuda" and not EMULATOR
PART, WHEN = option("part", "step"), option("when", "before")
torch.use_deterministic_algorithms(True)


class Average:
    def __init__(self):
        self.weights = [weight.detach().clone() for weight in model.parameters()]
        self.drifting = frozen.detach()  # Each step replaces it, so a restore must not write here.

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, saved):
        self.weights = [weight.clone() for weight in saved["weights"]]
        self.drifting = saved["drifting"]


def backward():
    loss = (model(inputs) - frozen).square().mean()
    loss.backward()
    state.total.add_(loss.detach())


@torch.no_grad()
def update():
    optimizer.step()
    for mean, weight in zip(average.weights, model.parameters(), strict=True):
        mean.lerp_(weight, 0.1)


def imitate(parts):
    rate, total = optimizer.param_groups[0]["lr"].data, state.total.data
    weights = [weight.data for weight in model.parameters()]
    gradients = [weight.grad.data for weight in model.parameters()]
    means = [mean.data for mean in average.weights]
    first, second, counts = (
        [optimizer.state[weight][key].data for weight in model.parameters()] for key in ("exp_avg", "exp_avg_sq", "step")
    )
    options = dict(beta1=0.9, beta2=0.999, eps=1e-8, weight_decay=0, amsgrad=False, maximize=False, foreach=False)

    def replay():
        if backward in parts:
            loss = (model(inputs) - frozen).square().mean()
            for gradient, values in zip(gradients, torch.autograd.grad(loss, list(model.parameters())), strict=True):
                gradient.copy_(values)
            total.add_(loss.detach())
        if update in parts:
            adam(weights, gradients, first, second, [], counts, lr=rate, capturable=rate.is_cuda, **options)
            for mean, weight in zip(means, weights, strict=True):
                mean.lerp_(weight, 0.1)

    return replay


def warm_up():
    """CUDA requires a side stream for the steps before a capture."""
    if HAS_GRAPHS:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        optimizer.zero_grad()
        backward()
        update()
    if HAS_GRAPHS:
        torch.cuda.current_stream().wait_stream(side)


def capture():
    """Return a function that runs one step."""
    parts = {"step": [backward, update], "backward": [backward], "update": [update]}[PART]
    if HAS_GRAPHS:
        if backward in parts:
            optimizer.zero_grad()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            for part in parts:
                part()
        replay = graph.replay
    else:
        replay = imitate(parts)

    def run_step():
        if PART == "update":
            optimizer.zero_grad(set_to_none=False)
            backward()
        replay()
        if PART == "backward":
            update()

    return run_step


torch.manual_seed(0)
data = torch.randn(24, 16, 8)
frozen = torch.randn(4).to(device)
inputs = data[0].to(device, copy=True)
model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 4)).to(device)
optimizer = torch.optim.Adam(
    model.parameters(), torch.tensor(0.01, device=device), capturable=device.type == "cuda", foreach=HAS_GRAPHS
)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.95**step)
average = Average()
side = torch.cuda.Stream() if HAS_GRAPHS else None
state = types.SimpleNamespace(loop=iter)
if WITH_REKNIT:
    import reknit

    state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler, average=average, snapshot_every=5)
state.total = torch.zeros((), device=device)

run_step, eager_steps = None, 0
if WHEN == "before":
    for _ in range(3):
        warm_up()
    run_step = capture()
for epoch in state.loop(range(2)):
    if WHEN == "epoch":
        state.total = torch.zeros((), device=device)
        warm_up()
        run_step = capture()
    for step in state.loop(range(12 * epoch, 12 * epoch + 12)):
        fault(step)
        report("STEP", step)
        inputs.copy_(data[step])
        if run_step is None and eager_steps < 3:
            warm_up()
            eager_steps += 1
        else:
            run_step = run_step or capture()
            run_step()
        scheduler.step()
        average.drifting = 0.9 * average.drifting + 0.1

digest = hashlib.sha256()
for tensor in (*model.state_dict().values(), *average.weights, average.drifting, frozen, state.total):
    digest.update(tensor.cpu().numpy().tobytes())
report("RESULT", digest.hexdigest()[:16])
