"""Trains 12 steps and prints their rates. The arguments are the framework, the base rate and the weight decay.

The variable RECIPE has the code that applies the rate. With FAIL, the seventh step raises an error.
"""
import os, sys
import torch
import reknit

framework, learning_rate, weight_decay = sys.argv[1], float(sys.argv[2]), float(sys.argv[3])
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), learning_rate, weight_decay=weight_decay)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
loader = torch.utils.data.DataLoader(torch.ones(12, 4))
state = reknit.State(snapshot_every=1)

def print_rate(optimizer, *_):
    if os.environ.get("FAIL") and scheduler.last_epoch == 6:
        raise RuntimeError("injected failure")
    print("RATE", scheduler.last_epoch, optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"])

optimizer.register_step_pre_hook(print_rate)
if framework == "torch":
    def train_step(batch):
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()
        scheduler.step()

    state.model, state.optimizer, state.scheduler = model, optimizer, scheduler
    exec(os.environ["RECIPE"])
elif framework == "deepspeed":
    import deepspeed

    def train_step(batch):
        engine.backward(engine(batch).sum())
        engine.step()

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # This optional extension takes minutes to compile.
    deepspeed.init_distributed(dist_backend="gloo")
    config = {"train_batch_size": 1, "zero_optimization": {"stage": 2, "reduce_bucket_size": 400, "allgather_bucket_size": 400}}
    engine, optimizer, _, _ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)
    state.engine = engine
    exec(os.environ["RECIPE"])
elif framework == "transformers":
    from transformers import Trainer, TrainerCallback, TrainingArguments
    import reknit.transformers

    class SumTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(**inputs).sum()

    exec(os.environ["RECIPE"])
    args = TrainingArguments("out", use_cpu=True, learning_rate=learning_rate, max_steps=12, save_strategy="no", disable_tqdm=True)
    rows = [{"input": torch.ones(4)}] * 96
    trainer = SumTrainer(model, args, train_dataset=rows, optimizers=(optimizer, scheduler), callbacks=callbacks)
    reknit.transformers.attach(trainer, state)
    trainer.train()
else:
    from lightning import Callback, LightningModule, Trainer
    import reknit.lightning

    class Module(LightningModule):
        def training_step(self, batch):
            return self.model(batch).sum()

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    exec(os.environ["RECIPE"])
    module = Module()
    module.model = model
    trainer = Trainer(accelerator="cpu", max_epochs=1, callbacks=callbacks, logger=False, enable_checkpointing=False, enable_progress_bar=False)
    reknit.lightning.attach(trainer, state)
    trainer.fit(module, loader)
