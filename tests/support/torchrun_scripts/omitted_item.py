"""Trains for three epochs of 15 steps, and does not declare the item that OMIT names.

The first argument scales the loss. With KILL=1, rank 0 kills itself once in step 25. With HANG=1, step 35 never ends.
"""
import os, signal, sys, threading
import torch
import torch.distributed as dist
import reknit

dist.init_process_group("gloo")
torch.manual_seed(0)
model, teacher = torch.nn.Linear(4, 1), torch.nn.Linear(4, 1).requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.99**step)
generator = torch.Generator().manual_seed(dist.get_rank())
curriculum = torch.ones(())
items = dict(model=model, teacher=teacher, optimizer=optimizer, scheduler=scheduler, generator=generator, curriculum=curriculum)
items.pop(os.environ.get("OMIT"), None)
scale = float(sys.argv[1]) if sys.argv[1:] else 1.0
kills = os.environ.get("KILL") and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
state = reknit.State(**items, snapshot_every=10)
for epoch in state.loop(range(3)):
    for step in state.loop(range(15 * epoch + 1, 15 * epoch + 16)):
        if step == 25 and kills and dist.get_rank() == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if step == 35 and os.environ.get("HANG"):
            print("WAITING", flush=True)
            threading.Event().wait()
        dist.barrier()
        inputs = torch.randn(8, 4, generator=generator) * curriculum
        optimizer.zero_grad()
        (scale * (model(inputs) - teacher(inputs)).square().mean()).backward()
        optimizer.step()
        scheduler.step()
        teacher.weight.lerp_(model.weight.detach(), 0.05)
    curriculum *= 1.5
dist.destroy_process_group()
