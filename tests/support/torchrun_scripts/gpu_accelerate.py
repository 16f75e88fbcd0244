"""A loop with Accelerate on GPUs, with DDP, fp16, accumulation, activation checkpointing and `torch.compile`."""
import torch
import torch._functorch.config
from accelerate import Accelerator
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader
from accelerate.utils import GradScalerKwargs
from gpu_common import WITH_REKNIT, fault, report, result

class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Sequential(nn.Linear(8, 15), nn.Tanh(), nn.Dropout(0.2)), nn.Linear(15, 8)

    def forward(self, inputs):
        assert torch.compiler.is_compiling()
        return self.head(checkpoint(self.body, inputs, use_reentrant=False))

# Otherwise the recomputed dropout has a generator that cannot be saved. See docs/how-to/resume-with-state.md.
torch._functorch.config.graphsafe_rng_functionalization = False
scaling = GradScalerKwargs(init_scale=2.0**18, growth_interval=2)  # Some steps overflow.
accelerator = Accelerator(mixed_precision="fp16", gradient_accumulation_steps=2, dynamo_backend="aot_eager", kwargs_handlers=[scaling])
torch.manual_seed(0)
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
batches = DataLoader(torch.randn(20 * accelerator.num_processes, 8), 2, shuffle=True, pin_memory=True)
model, optimizer, scheduler, batches = accelerator.prepare(model, optimizer, scheduler, batches)
torch.cuda.manual_seed(accelerator.process_index)

epochs, progress = range(2), {"batches": 0}
if WITH_REKNIT:
    import reknit
    state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler, accelerator=accelerator, progress=progress, snapshot_every=3)
    epochs, batches = state.loop(epochs), state.loop(batches)
for epoch in epochs:
    for inputs in batches:
        with accelerator.accumulate(model):
            accelerator.backward((model(inputs) - inputs).square().mean())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        fault(progress["batches"])
        progress["batches"] += 1

assert 0 < optimizer.state_dict()["state"][0]["step"] < 10
result(model)
report("RESULT", dict(scaler=accelerator.scaler.state_dict(), lr=scheduler.get_last_lr()))
accelerator.end_training()
