"""Trains 12 steps with the settings in `settings.json`. The argument is the framework.

The step `fail` raises an error, and the step `kill` kills one process.
"""
import json, os, signal, sys
from pathlib import Path
import torch
import reknit

framework, settings = sys.argv[1], json.loads(Path("settings.json").read_text())
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(settings.get("dropout", 0.0)))
optimizer = torch.optim.AdamW(model.parameters(), settings["rate"], weight_decay=settings["decay"])
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, settings["period"])
loader = torch.utils.data.DataLoader(torch.ones(12, 4))
state = reknit.State()

def before_update(*_):
    step = scheduler.last_epoch
    if step == settings.get("fail"):
        raise RuntimeError("injected failure")
    if step == settings.get("kill"):
        try:
            Path("killed").touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)
        except FileExistsError:
            pass
    print("STEP", step, flush=True)

def loss_of(batch):
    return model(batch).square().sum(-1).mean()

optimizer.register_step_pre_hook(before_update)
if framework == "torch":
    state.model, state.optimizer, state.scheduler = model, optimizer, scheduler
    for batch in state.loop(loader):
        optimizer.zero_grad()
        loss_of(batch).backward()
        optimizer.step()
        scheduler.step()
elif framework == "ring":
    state.model, state.optimizer = model, optimizer  # reknit finds the scheduler.
    with reknit.join(state) as ring:
        for step in ring.steps(torch.ones(24, 4), micro_batch=1, slots=2, epochs=1, seed=0):
            for batch in step:
                step.backward(loss_of(batch))
            optimizer.step()
            scheduler.step()
elif framework == "deepspeed":
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # This optional extension takes minutes to compile.
    deepspeed.init_distributed(dist_backend="gloo")
    config = {"train_batch_size": 1, "gradient_clipping": 0, "zero_optimization": {"stage": 2, "reduce_bucket_size": 400, "allgather_bucket_size": 400}}
    state.engine = engine = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)[0]
    for batch in state.loop(loader):
        engine.backward(engine(batch).square().sum(-1).mean())
        engine.step()
elif framework == "transformers":
    from transformers import Trainer, TrainingArguments

    class LossTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(**inputs).square().sum(-1).mean()

    args = TrainingArguments(
        "out", use_cpu=True, learning_rate=settings["rate"], max_grad_norm=settings.get("clip", 0), max_steps=12, save_strategy="no", disable_tqdm=True
    )
    rows = [{"input": torch.ones(4)}] * 192
    LossTrainer(model, args, train_dataset=rows, optimizers=(optimizer, scheduler)).train()
else:
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, batch):
            return loss_of(batch)

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    module.model = model
    Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False).fit(module, loader)
Path("weights.json").write_text(json.dumps(model[0].weight.flatten().tolist()))
