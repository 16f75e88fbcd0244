"""Cannot resume exactly, because a counter is not declared. It dies once, in step 5."""
import os, signal
import torch
from torch.utils.data import DataLoader
import reknit

torch.manual_seed(0)
loader = DataLoader(torch.randn(32, 4), 4, num_workers=1, in_order=False, multiprocessing_context="fork")
model, undeclared = torch.nn.Linear(4, 1), 0
optimizer = torch.optim.SGD(model.parameters(), 0.01)
state = reknit.State(model=model, optimizer=optimizer, snapshot_every=1)
for x in state.loop(loader):
    undeclared += 1
    optimizer.zero_grad()
    (model(x).square().mean() * undeclared).backward()
    optimizer.step()
    if undeclared == 5 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
