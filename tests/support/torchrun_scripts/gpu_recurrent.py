"""Trains recurrent layers with dropout. It has the options of `gpu_common.py`, `layer` names their class, and `reseed` seeds each epoch again."""

import types

import torch
from gpu_common import EMULATOR, WITH_REKNIT, fault, option, result
from torch import nn

torch.use_deterministic_algorithms(True)
torch.manual_seed(0)
layer = nn.RNN if EMULATOR else getattr(nn, option("layer"))  # The emulator lacks the other layers, and cuDNN.
model = layer(8, 32, num_layers=3, dropout=0.3).cuda()
optimizer = torch.optim.AdamW(model.parameters())

state = types.SimpleNamespace(loop=iter)
if WITH_REKNIT:
    import reknit

    state = reknit.State(model=model, optimizer=optimizer, snapshot_every=3)
for epoch in state.loop(range(3)):
    for step in state.loop(range(6 * epoch, 6 * epoch + 6)):
        fault(step)
        model(torch.randn(5, 4, 8, device="cuda"))[0].square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if option("reseed") and step % 6 == 2:  # A snapshot follows.
            torch.manual_seed(step)
    model.eval()(torch.ones(5, 4, 8, device="cuda"))
    model.train()
result(model)
