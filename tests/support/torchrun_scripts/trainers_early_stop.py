"""Callbacks stop three Trainers at step 6, or earlier at the step that STOP_AT names."""

import os

import lightning.pytorch as L
import torch
import transformers as hf

import reknit.lightning
import reknit.transformers

stopped = []


def must_stop(name, step):
    print(f"STEP {name}-{step}", flush=True)
    if os.environ.get("STOP_AT") == f"{name}-{step}":
        stopped.append(name)
    return bool(stopped) or step >= 6


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Module(L.LightningModule):
    def __init__(self, name):
        super().__init__()
        self.name, self.net = name, net

    def training_step(self, batch):
        return self.net(**batch)

    def on_train_batch_end(self, *_):
        self.trainer.should_stop = must_stop(self.name, self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


class Stop(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = must_stop("train", state.global_step)


torch.manual_seed(0)
net = Net(2, 1)
state = reknit.State(snapshot_every=1)
data = [{"x": x} for x in torch.randn(80, 2)]
for name in "fit", "train", "refit":
    if name == "train":
        arguments = hf.TrainingArguments("out", use_cpu=True, save_strategy="no", disable_tqdm=True)
        trainer = hf.Trainer(net, arguments, train_dataset=data, callbacks=[Stop()])
        reknit.transformers.attach(trainer, state)
        trainer.train()
    else:
        trainer = L.Trainer(max_epochs=1, accelerator="cpu", strategy="ddp", barebones=True)
        reknit.lightning.attach(trainer, state)
        trainer.fit(Module(name), torch.utils.data.DataLoader(data, 8))
    if stopped:
        break
print("RESULT", net.weight.tolist(), flush=True)
