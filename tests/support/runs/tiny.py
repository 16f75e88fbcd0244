"""A minimal training script whose steps are slow until a gate file exists."""

TINY = """
import pathlib, sys, time
import torch
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
gate = pathlib.Path(sys.argv[1])
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=4, slots=4, epochs=int(sys.argv[2]), seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        if not gate.exists():
            time.sleep(0.05)
print("trained", flush=True)
"""
"""Takes the gate file and the number of epochs.

Steps take 50 ms until the file exists. Prints `trained` at the end.
"""
