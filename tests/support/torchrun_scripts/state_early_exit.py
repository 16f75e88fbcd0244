"""Breaks at its last step, 20. With LEAVE, it also ends in step LEAVE_AT, as before a time limit."""

import os
import sys

import torch

import reknit


def train():
    for _ in state.loop(range(10)):
        for _ in state.loop(range(6)):
            model(torch.randn(4, 2)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            state.step += 1
            print("STEP", state.step, flush=True)
            if state.step == int(os.environ.get("LEAVE_AT", 0)):
                if os.environ["LEAVE"] == "return":
                    return
                {"sys.exit": sys.exit, "os._exit": os._exit}[os.environ["LEAVE"]](0)
            if state.step >= 20:
                break
        if state.step >= 20:
            break


if os.environ.get("LEAVE") == "before":
    sys.exit(0)
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.AdamW(model.parameters())
state = reknit.State(model=model, optimizer=optimizer, step=0, snapshot_every=1)
train()
if os.environ.get("LATER_LOOP"):
    for _ in state.loop(range(2)):
        pass
torch.distributed.destroy_process_group()
print("RESULT", model.weight.tolist(), flush=True)
