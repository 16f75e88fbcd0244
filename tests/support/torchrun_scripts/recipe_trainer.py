"""The transformers recipe of docs/how-to/frameworks.md. With KILL_AT, rank 0 dies while it saves that step."""
import os, signal
from pathlib import Path
import torch
import torch.nn.functional as F
from accelerate.utils import wait_for_everyone
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

class MarkComplete(TrainerCallback):
    def on_save(self, args, state, control, **kwargs):
        wait_for_everyone()
        if args.should_save:
            Path(args.output_dir, f"checkpoint-{state.global_step}", "complete").touch()

def last_complete_checkpoint(directory):
    found = [str(marker.parent) for marker in Path(directory).glob("checkpoint-*/complete")]
    return max(found, key=lambda path: int(path.rpartition("-")[2]), default=None)

class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 32), nn.Dropout(0.2), nn.Tanh(), nn.Linear(32, 4))

    def forward(self, x, labels):
        return {"loss": F.mse_loss(self.net(x), labels)}

def kill_during_save(optimizer):
    """The Trainer has written the weights, but not the optimizer's state."""
    if trainer and trainer.state.global_step == int(os.environ.get("KILL_AT", -1)) and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        assert Path(args.output_dir, f"checkpoint-{trainer.state.global_step}", "model.safetensors").exists()
        os.kill(os.getpid(), signal.SIGKILL)

OUT, trainer = os.environ["OUT"], None
set_seed(0)
model, rows = Regressor(), [{"x": torch.randn(16), "labels": torch.randn(4)} for _ in range(128)]
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
optimizer.register_state_dict_pre_hook(kill_during_save)
args = TrainingArguments(f"{OUT}-checkpoints", use_cpu=True, per_device_train_batch_size=8, num_train_epochs=3, save_steps=5,
                         save_total_limit=2, report_to="none", disable_tqdm=True)

trainer = Trainer(model=model, args=args, train_dataset=rows, optimizers=(optimizer, None), callbacks=[MarkComplete()])
checkpoint = last_complete_checkpoint(args.output_dir)
print(f"RESUMED from {checkpoint}\n", end="", flush=True)
trainer.train(resume_from_checkpoint=checkpoint)
trainer.save_model(OUT)
