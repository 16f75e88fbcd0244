"""Keeps state on the GPU, in pinned memory and in ordinary memory. It has the options of `gpu_common.py`.

The first step creates or moves each tensor, so a restarted script has nothing that shows where they belong.
"""

import types

import torch
from gpu_common import WITH_REKNIT, fault, report
from torch import nn


def everywhere():
    return {"gpu": torch.ones(3, device="cuda"), "pinned": torch.ones(3).pin_memory(), "cpu": torch.ones(3)}


class Holder:
    tensors = None

    def state_dict(self):
        return {"tensors": self.tensors}

    def load_state_dict(self, saved):
        self.tensors = saved["tensors"]


class Model(nn.Conv2d):
    extra = None

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, extra):
        self.extra = extra


model = Model(2, 2, 2).to("cuda", memory_format=torch.channels_last)
for name in ("gpu", "pinned"):
    model.register_buffer(f"moved_{name}", torch.ones(3))
model.register_buffer("moved_cpu", torch.ones(3, device="cuda"), persistent=False)
optimizer = torch.optim.SGD(model.parameters())
holder = Holder()
state = types.SimpleNamespace(loop=iter)
if WITH_REKNIT:
    import reknit

    state = reknit.State(model=model, optimizer=optimizer, holder=holder, snapshot_every=2)
state.value = None

for epoch in state.loop(range(2)):
    for step in state.loop(range(4 * epoch, 4 * epoch + 4)):
        fault(step)
        if step == 0:
            state.value, holder.tensors, model.extra = everywhere(), everywhere(), everywhere()
            optimizer.state[model.weight] = everywhere() | {"like_weight": model.weight.detach().cpu().pin_memory()}
            optimizer.state[model.bias] = {"nested": list(everywhere().values())}
            for name, tensor in everywhere().items():
                model.register_buffer(f"new_{name}", tensor)
            for name, tensor in everywhere().items():
                setattr(model, f"moved_{name}", tensor)
        groups = {
            "value": state.value,
            "object": holder.tensors,
            "extra": model.extra,
            "optimizer": optimizer.state[model.weight],
            "nested": dict(enumerate(optimizer.state[model.bias]["nested"])),
            "buffer": dict(model.named_buffers()),
        }
        tensors = {f"{group}.{key}": tensor.add_(1) for group in groups for key, tensor in groups[group].items()}

report("RESULT", {name: [str(one.device), one.is_pinned(), one.stride()] for name, one in tensors.items()})
