"""Trains with ZeRO stage 3 through the transformers Trainer, and writes its weights and losses to result-RANK."""
import hashlib, json, os
from pathlib import Path
import deepspeed
import torch
import torch.nn.functional as F
from accelerate import DistributedType, PartialState
from deepspeed.utils import safe_get_full_fp32_param
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments
from fault_injection import kill_once_at
import reknit.transformers  # reknit

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 31), nn.Tanh(), nn.Dropout(0.2), nn.Linear(31, 4))

    def forward(self, features, labels):
        return {"loss": F.cross_entropy(self.layers(features), labels)}

class Distiller(Trainer):
    """Holds a partitioned teacher without an optimizer, and updates it as TRL updates a reference model."""
    def compute_loss(self, model, inputs, **kwargs):
        with torch.no_grad():
            with deepspeed.zero.GatheredParameters(list(self.teacher.parameters()), modifier_rank=0):
                for parameter in self.teacher.parameters():
                    parameter.mul_(0.9)
            weight = self.teacher(**inputs)["loss"]
        return weight * super().compute_loss(model, inputs, **kwargs)

class Faults(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        kill_once_at(2 * state.global_step)

out = Path(os.environ["OUT"])
out.mkdir(exist_ok=True)
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # This optional extension takes minutes to compile.
deepspeed.init_distributed(dist_backend="gloo")
# With DeepSpeed on CPUs, Accelerate finds no backend, and would treat each rank as the only one.
PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
config = {
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 400, "stage3_param_persistence_threshold": 100},
}
args = TrainingArguments(
    str(out), deepspeed=config, per_device_train_batch_size=4, gradient_accumulation_steps=2, num_train_epochs=2, learning_rate=0.01,
    optim="adamw_torch", logging_steps=3, save_strategy="no", report_to="none", disable_tqdm=True, dataloader_pin_memory=False,
)
torch.manual_seed(0)
dataset = [{"features": row, "labels": row[:4].argmax()} for row in torch.randn(8 * 2 * 4 * 3, 16)]
trainer = Distiller(model=Model(), args=args, train_dataset=dataset, callbacks=[Faults()])
teacher_config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": 3, "stage3_param_persistence_threshold": 100}}
trainer.teacher = deepspeed.initialize(model=Model(), config=teacher_config)[0]
trainer.teacher.eval()
reknit.transformers.attach(trainer, reknit.State(snapshot_every=2))  # reknit
loss = trainer.train().training_loss
assert isinstance(trainer.model_wrapped, deepspeed.DeepSpeedEngine) and trainer.state.global_step == 16

weights = b"".join(safe_get_full_fp32_param(parameter).numpy().tobytes() for parameter in trainer.model.parameters())
(out / f"result-{args.process_index}").write_text(json.dumps([hashlib.sha256(weights).hexdigest(), loss, trainer.state.log_history[:-1]]))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
