"""Trains into a directory, with one checkpoint per 4 steps, of which only the best is kept.

The arguments are the framework, the directory, the number of steps and the step of the best model. FAULTS has entries
such as `kill-14` or `fail-19`, each of which occurs once.
"""
import os, signal, sys, time
from pathlib import Path
import torch

framework, directory, steps, best_step = sys.argv[1], sys.argv[2].replace("TIME", str(time.time())), *map(int, sys.argv[3:])
torch.manual_seed(0)
data = torch.randn(16, 4)

def reach(step, is_main):
    for kind in "kill", "fail":
        fault = Path(f"{kind}-{step}")
        if fault.name in os.environ.get("FAULTS", "").split():
            if kind == "fail":
                raise RuntimeError("injected failure")
            if is_main and not fault.exists():
                fault.touch()
                os.kill(os.getpid(), signal.SIGKILL)

if framework == "transformers":
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            y = super().forward(x)
            return {"loss": y.square().mean(), "logits": y}

    class Notes(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            self.path = os.path.join(args.output_dir, "notes")

        def on_step_begin(self, args, state, control, **_):
            reach(state.global_step, state.is_world_process_zero)

        def on_save(self, args, state, control, **_):
            if state.is_world_process_zero:
                Path(self.path).write_text(str(state.global_step))

    args = transformers.TrainingArguments(
        directory, max_steps=steps, use_cpu=True, per_device_train_batch_size=2, gradient_accumulation_steps=2, disable_tqdm=True,
        learning_rate=0.01, lr_scheduler_type="constant", save_total_limit=1, eval_strategy="epoch", save_strategy="epoch",
        load_best_model_at_end=True, metric_for_best_model="error", greater_is_better=False,
    )
    model, rows = Model(4, 1), [{"x": x, "labels": 0} for x in data]
    error = lambda _: {"error": abs(trainer.state.global_step - best_step)}
    trainer = transformers.Trainer(model, args, train_dataset=rows, eval_dataset=rows, compute_metrics=error, callbacks=[Notes()])
    trainer.train()
    trainer.save_model()
    best = trainer.state.best_model_checkpoint
else:
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, x):
            reach(self.global_step, True)
            return self.layer(x).square().mean()

        def on_train_epoch_end(self):
            self.log("error", float(abs(self.global_step - best_step)))

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    model = Module()
    callback = pl.callbacks.ModelCheckpoint(directory if framework == "dirpath" else None, monitor="error", save_last=True)
    trainer = pl.Trainer(
        accelerator="cpu", max_steps=steps, logger=False, enable_progress_bar=False, callbacks=[callback], default_root_dir=directory
    )
    trainer.fit(model, torch.utils.data.DataLoader(data, 4))
    best = callback.best_model_path
print("BEST", os.path.relpath(best), Path(best).exists())
print("RESULT", [p.tolist() for p in model.parameters()])
