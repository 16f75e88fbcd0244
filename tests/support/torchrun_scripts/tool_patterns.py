"""Patterns of published tools, which the arguments select. The best model is that of step 8 of 24.

FAULTS has entries such as `kill-14` or `stop-19`, each of which occurs once. Between two epochs, a fault follows
the Trainer's save and precedes the snapshot.
"""
import os, shutil, signal, sys, time
from pathlib import Path
import torch
from rank_probes import wait_for_stop_request  # reknit

OUT = Path(os.environ["OUT"])
IS_MAIN = os.environ["RANK"] == "0"
OUT.mkdir(exist_ok=True)
directory = OUT / (str(time.time()) if "timestamp" in sys.argv else "files")
if "reset" in sys.argv:
    shutil.rmtree(directory, ignore_errors=True)
torch.manual_seed(0)
data = torch.randn(16, 4)

def is_due(fault):
    if not IS_MAIN or fault not in os.environ.get("FAULTS", "").split() or (OUT / fault).exists():
        return False
    (OUT / fault).touch()
    return True

def reach(step):
    if is_due(f"kill-{step}"):
        os.kill(os.getpid(), signal.SIGKILL)
    if is_due(f"stop-{step}"):
        wait_for_stop_request()

def error(step):
    # With `inexact`, the repeated steps do not reach the score that they had before the failure.
    return 9.0 if "inexact" in sys.argv and any(OUT.glob("kill-*")) else abs(step - 8.0)

if "transformers" in sys.argv:
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            if self.training:
                reach(trainer.state.global_step)
            y = super().forward(x)
            return {"loss": y.square().mean(), "logits": y}

    class Faults(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            reach(state.global_step)

    args = transformers.TrainingArguments(
        str(directory), max_steps=24, use_cpu=True, per_device_train_batch_size=4, disable_tqdm=True, save_total_limit=1,
        eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True, metric_for_best_model="error", greater_is_better=False,
    )
    model, rows = Model(4, 1), [{"x": x, "labels": 0} for x in data]
    trainer = transformers.Trainer(
        model, args, train_dataset=rows, eval_dataset=rows, compute_metrics=lambda _: {"error": error(trainer.state.global_step)}
    )
    trainer.add_callback(Faults)
    trainer.train()
    best, counters = trainer.state.best_model_checkpoint, trainer.state.global_step
else:
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self, network):
            super().__init__()
            self.save_hyperparameters()
            self.network, self.loss, self.batches = network, torch.nn.MSELoss(), 0

        def training_step(self, x):
            reach(self.global_step)
            self.batches += 1
            return self.loss(self.network(x), x[:, :1])

        def on_train_epoch_start(self):
            reach(self.global_step)

        def on_train_epoch_end(self):
            self.log("error", error(self.global_step))

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

        def on_save_checkpoint(self, checkpoint):
            checkpoint["hyper_parameters"]["batches"] = self.batches
            if "object" in sys.argv:
                checkpoint["loss"] = self.loss

        def on_load_checkpoint(self, checkpoint):
            self.batches = checkpoint["hyper_parameters"]["batches"]
            if "object" in sys.argv:
                self.loss = checkpoint["loss"]

    if "unseeded" in sys.argv:
        torch.seed()
    model = Module(torch.nn.Linear(4, 1))
    callback = pl.callbacks.ModelCheckpoint(directory, monitor="error")
    trainer = pl.Trainer(
        accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), max_steps=24, logger=False, enable_progress_bar=False, callbacks=[callback]
    )
    fit = trainer.fit
    if "late" in sys.argv:
        import reknit.lightning
        reknit.lightning.attach(trainer)
    fit(model, torch.utils.data.DataLoader(data, 4))
    best, counters = callback.best_model_path, (trainer.global_step, model.batches)
if IS_MAIN:
    print("RESULT", [p.tolist() for p in model.parameters()], counters, best and (Path(best).name, Path(best).exists()))
