"""Runs examples/fsdp2.py with fault injection, and reports its backend and its device type."""
import runpy
import shared_gpu
import torch.distributed as dist
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.optim.optimizer import register_optimizer_step_post_hook
from example_runner import EXAMPLES
from fault_injection import kill_if_requested

used = set()

def after_step(optimizer, *_):
    used.add(f"{dist.get_backend()} on {optimizer.param_groups[0]['params'][0].device.type}")
    kill_if_requested()

# The fused attention kernels of a GPU are not deterministic.
with sdpa_kernel(SDPBackend.MATH), register_optimizer_step_post_hook(after_step):
    runpy.run_path(str(EXAMPLES / "fsdp2.py"), run_name="__main__")
print(f"trained with {', '.join(used)}")
