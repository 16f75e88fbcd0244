"""Ring mode on GPUs. With the option `fail`, the first worker that reaches step 4 has a CUDA error."""

import contextlib
import os

import reknit
import torch
from gpu_common import dataset, fail_kernel, network, option, result

model = network().cuda()
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(dataset(80), micro_batch=4, slots=2, epochs=1):
        for inputs, targets in step:
            if option("fail") and step.index == 4:
                with contextlib.suppress(FileExistsError):
                    os.mkdir("failed")
                    fail_kernel()
                    torch.cuda.synchronize()
            step.backward(torch.nn.functional.cross_entropy(model(inputs.cuda()), targets.cuda()))
        optimizer.step()
    result(model)
