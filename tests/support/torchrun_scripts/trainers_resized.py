"""Runs several Trainers whose settings are written for two ranks, and records the samples of each optimizer step."""
import json, os, signal
from pathlib import Path
import lightning.pytorch as L
import torch
import torch.distributed as dist
import transformers as hf
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
import reknit.lightning, reknit.transformers  # reknit

OUT, RANK, RANKS = Path(os.environ["OUT"]), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
OUT.mkdir(exist_ok=True)
dist.init_process_group("gloo")

def record(key, values):
    if key == os.environ.get("KILL_AT"):
        print("killed at", key, flush=True)
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    with open(OUT / f"records-{RANK}", "a") as file:
        print(json.dumps([key, values]), file=file)

def save(name, model):
    weights = [getattr(one, "full_tensor", one.detach)().flatten() for one in model.parameters()]
    if RANK == 0:
        (OUT / f"weights-{name}").write_text(json.dumps(torch.cat(weights).tolist()))

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(1, 4).double()

    def forward(self, index):
        return {"loss": (self.layer(index.double().sin()[:, None]) - index[:, None] % 3).square().mean()}

def transformers(name, samples, **options):
    class Trainer(hf.Trainer):
        def training_step(self, model, inputs, *args):
            record(f"{name}:{self.state.global_step}", inputs["index"].tolist())
            return super().training_step(model, inputs, *args)

    args = hf.TrainingArguments(str(OUT / name), use_cpu=True, ddp_backend="gloo" if RANKS > 1 else None, per_device_train_batch_size=2, num_train_epochs=2, learning_rate=0.1,
                                save_steps=3, report_to="none", disable_tqdm=True, **options)
    trainer = Trainer(Net(), args, train_dataset=[{"index": index} for index in range(samples)])
    reknit.transformers.attach(trainer, reknit.State(snapshot_every=1))  # reknit
    trainer.train()
    assert args.gradient_accumulation_steps == options["gradient_accumulation_steps"]
    save(name, trainer.model)

def lightning(name, samples, drop_last=False, strategy="ddp", **options):
    class Module(L.LightningModule):
        def configure_model(self):
            self.net = Net() if strategy == "ddp" else fully_shard(Net(), mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch):
            record(f"{name}:{self.global_step}", batch.tolist())
            return self.net(batch)["loss"]

        def validation_step(self, batch):
            record(f"{name}:validations", [self.global_step])

        def configure_optimizers(self):
            optimizer, steps = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9), self.trainer.estimated_stepping_batches
            return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps), "interval": "step"}]

    model = Module()
    trainer = L.Trainer(accelerator="cpu", strategy=strategy, devices=2, max_epochs=2, logger=False, num_sanity_val_steps=0,
                        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, **options)
    reknit.lightning.attach(trainer, reknit.State(snapshot_every=1))  # reknit
    trainer.fit(model, DataLoader(range(samples), 2, shuffle=True, drop_last=drop_last), DataLoader(range(4), 4))
    assert all(getattr(trainer, setting) == value for setting, value in options.items())
    save(name, model)

lightning("limited", 100, accumulate_grad_batches=4, limit_train_batches=18, val_check_interval=12)
transformers("dropped", 74, gradient_accumulation_steps=4, dataloader_drop_last=True)
lightning("sharded", 66, drop_last=True, accumulate_grad_batches=2, val_check_interval=0.25,
          strategy=L.strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1))
lightning("spanning", 64, accumulate_grad_batches=2, limit_train_batches=0.5, val_check_interval=6, check_val_every_n_epoch=None)
dist.barrier()
dist.destroy_process_group()
