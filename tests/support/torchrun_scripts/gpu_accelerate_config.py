"""A loop that takes its precision and its parallelism from Accelerate's configuration file.

Under reknit, the third step waits until the file `continue` exists.
"""
import os, sys, time
was_standby = "accelerate" in sys.modules
import torch
from accelerate import Accelerator
from gpu_common import WITH_REKNIT, fault, network, report, result

accelerator = Accelerator()
model = network()
model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
steps = range(8)
if WITH_REKNIT:
    import reknit
    steps = reknit.State(model=model, optimizer=optimizer, accelerator=accelerator, snapshot_every=3).loop(steps)
for step in steps:
    accelerator.backward(model(torch.randn(4, 16, device=accelerator.device)).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    while WITH_REKNIT and step == 2 and not os.path.exists("continue"):
        time.sleep(0.05)
    fault(step)

result(model)
report("SETTINGS", [accelerator.mixed_precision, accelerator.is_fsdp2])
report("STANDBY", was_standby)
accelerator.end_training()
