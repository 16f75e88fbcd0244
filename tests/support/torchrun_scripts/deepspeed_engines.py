"""Trains one DeepSpeed engine for each configuration in the same loop, and writes a digest of each to result-RANK.

The arguments select configurations. The default is all of them.
"""
import hashlib, json, os, sys
from pathlib import Path
import deepspeed
import torch
import torch.distributed as dist
import torch.nn.functional as F
from deepspeed.utils import safe_get_full_fp32_param
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from fault_injection import kill_once_at
import reknit  # reknit
from rank_probes import sees_pending_gradients  # reknit

BF16 = {"bf16": {"enabled": True}}
# The scale overflows at the start, and again whenever it has grown.
FP16 = {"fp16": {"enabled": True, "initial_scale_power": 19, "loss_scale_window": 3, "hysteresis": 2}}
ON_GPU = os.environ["DS_ACCELERATOR"] == "cuda"
HOST = {"device": "cpu", "pin_memory": ON_GPU}
OFFLOAD = {"offload_optimizer": HOST}
CONFIGURATIONS = {
    **{f"stage{stage}_{name}": ({"stage": stage}, more) for stage in (1, 2, 3) for name, more in (("fp32", {}), ("bf16", BF16), ("fp16", FP16))},
    "stage1_fp32_gradients": ({"stage": 1}, BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}),
    "stage2_offload": ({"stage": 2} | OFFLOAD, BF16),
    "stage3_offload": ({"stage": 3, "offload_param": HOST} | OFFLOAD, BF16),
}

class Center(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.register_buffer("mean", torch.zeros(size))

    def forward(self, features):
        self.mean.lerp_(features.detach().mean(0).to(self.mean.dtype), 0.1)
        return features - self.mean.to(features.dtype)

def build(zero, more):
    model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 31), Center(31), nn.Tanh(), nn.Dropout(0.2), nn.Linear(31, 4))
    nn.init.normal_(model[0].requires_grad_(False).weight, std=0.3)
    groups = [{"params": [p for p in model.parameters() if p.requires_grad and p.dim() == dim], "weight_decay": dim - 1.0} for dim in (1, 2)]
    sizes = {"reduce_bucket_size": 400, "allgather_bucket_size": 400, "sub_group_size": 100, "stage3_param_persistence_threshold": 100}
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 1.0,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": zero | sizes,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.01, "warmup_num_steps": 20}},
    }
    return deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups), config=config | more)[0]

def summary(engine):
    trained = [p for p in engine.parameters() if p.requires_grad]
    tensors = [*map(safe_get_full_fp32_param, trained), *engine.buffers()]
    with torch.no_grad():
        tensors.append(engine.module.eval()(inputs.to(engine.device, trained[0].dtype)))
    assert all(tensor.isfinite().all() for tensor in tensors)
    return {
        "tensors": hashlib.sha256(b"".join(tensor.detach().float().cpu().numpy().tobytes() for tensor in tensors)).hexdigest(),
        "counters": [engine.global_steps, engine.global_samples, engine.micro_steps],
        "skipped_steps": engine.skipped_steps,
        "loss_scale": getattr(engine.optimizer, "loss_scale", None),
        "lr": engine.get_lr(),
    }

out = Path(os.environ["OUT"])
out.mkdir(exist_ok=True)
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # This optional extension takes minutes to compile.
deepspeed.get_accelerator().is_fp16_supported = lambda: True  # torch emulates fp16 on CPUs that lack it.
deepspeed.init_distributed(dist_backend="nccl" if ON_GPU else "gloo")
torch.manual_seed(0)
inputs = torch.randn(64 if ON_GPU else 192, 16)
dataset = TensorDataset(inputs, inputs[:, :4].argmax(1))
sampler = DistributedSampler(dataset, shuffle=True)
engines = {name: build(*CONFIGURATIONS[name]) for name in sys.argv[1:] or CONFIGURATIONS}
torch.manual_seed(dist.get_rank())

epochs, batches = range(2), DataLoader(dataset, batch_size=4, sampler=sampler)
last = engines["stage3_offload"]  # The parts of an engine may be declared in addition to it.  # reknit
parts = dict(model=last.module, optimizer=last.optimizer, adam=last.basic_optimizer, scheduler=last.lr_scheduler)  # reknit
state = reknit.State(**engines, **parts, snapshot_every=3)  # reknit
epochs, batches = state.loop(epochs), state.loop(batches)  # reknit
for epoch in epochs:
    sampler.set_epoch(epoch)
    for features, labels in batches:
        for name, engine in engines.items():
            engine.backward(F.cross_entropy(engine(features.to(engine.device, engine.module[0].weight.dtype)).float(), labels.to(engine.device)))
            engine.step()
            assert sees_pending_gradients(engine) == bool(engine.micro_steps % 2), name  # reknit
        kill_once_at(engine.micro_steps)

(out / f"result-{dist.get_rank()}").write_text(json.dumps({name: summary(engine) for name, engine in engines.items()}))
dist.barrier()
dist.destroy_process_group()
