"""Trains for 100 steps in ring mode. Files in the working directory disturb it after step 60."""

import ctypes
import os
import time
from pathlib import Path

import torch
from rank_probes import limit_storage_outages

import reknit

if "OUTAGE_TIMEOUT" in os.environ:
    limit_storage_outages(float(os.environ["OUTAGE_TIMEOUT"]))


def read_data() -> None:
    if Path("outage").exists():
        raise OSError("the data source is unavailable")


torch.manual_seed(0)
if os.environ.get("READS_AT_START"):
    read_data()
data = torch.utils.data.TensorDataset(torch.randn(200, 4))
model = torch.nn.Linear(4, 1)
if padding := os.environ.get("PADDING_BYTES"):
    model.padding = torch.nn.Parameter(torch.randn(int(padding) // 4), requires_grad=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=1, slots=2, epochs=1, seed=0):
        if padding:  # A frozen base that never changes would be absent from the final checkpoint.
            model.padding.data[0] = step.index
        for (x,) in step:
            read_data()
            step.backward(model(x).square().mean())
        optimizer.step()
        time.sleep(0.04)
        if step.index == 60:
            Path(f"pid-{os.getpid()}").touch()
            print("AT THE GATE")
            if Path("hang").exists():
                # This holds the GIL, and runs no signal handler.
                ctypes.PyDLL(None).system(b"sleep 600")
            while not Path("gate").exists():
                time.sleep(0.02)
print("RESULT", model.weight.tolist())
