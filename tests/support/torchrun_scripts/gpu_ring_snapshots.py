"""Ring mode with batch normalization and a large moving average. It needs the emulator.

    average=WHEN  Update the average `before` the micro-batches, `after` the optimizer, or after it on another `stream`.
    kill=N        Kill all workers as soon as the Nth snapshot has started.
"""

import os
import signal
import time
from pathlib import Path

import reknit
import torch
from gpu_common import busy, cost, dataset, network, option, report, result
from torch import nn

STEPS = 40
model = nn.Sequential(network(), nn.BatchNorm1d(4)).cuda()
average = nn.ParameterList([torch.zeros(2**18, device="cuda")]).requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters())
stream = torch.cuda.Stream()
is_doomed = option("kill") and not Path("killed").exists()
snapshots = 0
if is_doomed:
    Path(f"pid-{os.getpid()}").touch()


def update_average():
    average[0].data.lerp_(model[1].weight.detach().sum(), 0.01)


def on_snapshot(index):
    global snapshots
    snapshots += 1
    report("SNAPSHOT", index)
    if snapshots == int(option("kill")):
        Path("killed").touch()
        workers = [int(path.name.removeprefix("pid-")) for path in Path().glob("pid-*")]
        for pid in sorted(workers, key=lambda pid: pid == os.getpid()):
            os.kill(pid, signal.SIGKILL)


with reknit.join(reknit.State(model=model, average=average, optimizer=optimizer)) as ring:
    downloaded = None
    for step in ring.steps(dataset(80), micro_batch=4, slots=2, steps=STEPS):
        torch.cuda.current_stream().wait_stream(stream)
        if option("average") == "before":
            update_average()
        if downloaded is None:
            report("START", step.index)
        elif is_doomed and cost()["to_host"] - downloaded >= average[0].nbytes:
            on_snapshot(step.index)
        for inputs, targets in step:
            step.backward(nn.functional.cross_entropy(model(inputs.cuda()), targets.cuda()))
        optimizer.step()
        if option("average") == "after":
            update_average()
        time.sleep(step.index / 4 if is_doomed else 0)  # The snapshots are due long before the last step.
        if option("average") == "stream":
            stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(stream):
                busy(0.1 if is_doomed or step.index == STEPS - 1 else 0)
                update_average()
        downloaded = cost()["to_host"]
    torch.cuda.synchronize()
    result(nn.ModuleList([model, average]))
