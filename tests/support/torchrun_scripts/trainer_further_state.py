"""Trains with a quantized optimizer, and counts tokens in `trainer.state` as Axolotl does.

Rank 0 kills itself once after each step in `KILL_AT`. With `PROJECTOR`, the optimizer's state
contains an object, as GaLore's does.
"""

import os
import signal
from pathlib import Path

import torch
import transformers
from quantized_momentum import QuantizedMomentum

OUT = Path(os.environ["OUT"])
RANK = os.environ["RANK"]


class Model(torch.nn.Linear):
    def forward(self, x):
        trainer.state.tokens["total"] += (x > 0).sum()
        return {"loss": super().forward(x).square().mean()}


class Callback(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        state.tokens = {"total": torch.tensor(0)}
        state.owner = self
        state.mask = torch.eye(2).to_sparse()

    def on_step_end(self, args, state, control, **_):
        assert state.owner is self
        if "PROJECTOR" in os.environ:
            optimizer.state[model.weight]["projector"] = object()
        if RANK == "0":
            state.total_bias = getattr(state, "total_bias", 0) + model.bias.detach()
            marker = OUT / f"killed-{state.global_step}"
            if str(state.global_step) in os.environ.get("KILL_AT", "").split() and not marker.exists():
                marker.touch()
                os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
model = Model(4, 2)
optimizer = QuantizedMomentum(model.parameters())
args = transformers.TrainingArguments(OUT, max_steps=14, per_device_train_batch_size=4, use_cpu=True, disable_tqdm=True)
data = [{"x": x} for x in torch.randn(40, 4)]
trainer = transformers.Trainer(model, args, train_dataset=data, optimizers=(optimizer, None), callbacks=[Callback()])
trainer.train()
result = model.weight.tolist(), trainer.state.tokens, getattr(trainer.state, "total_bias", None)
(OUT / f"result-{RANK}").write_text(repr(result))
