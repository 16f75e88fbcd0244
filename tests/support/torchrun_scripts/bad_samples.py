"""Trains for two epochs of 6 optimizer steps, each of 2 batches, on data with bad samples.

    loop, transformers, lightning   What trains. A plain loop counts each batch as a step.
    nan_sample=N, large_sample=N    In the first epoch, this sample causes NaN, or needs too much memory.
    diverge=N, too_large=N          The same holds for all samples from this optimizer step on.
    kill=N                          Kill rank 1 once in this optimizer step.
    plain omit=N,N                  Run without reknit, and omit these optimizer steps by hand.
    fp16, manual                    Use a gradient scaler, or manual optimization.

Optimizer step N of the first epoch has the samples from 8 * (N - 1) to 8 * N - 1.
"""
import atexit, contextlib, hashlib, os, signal, types
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from numerical_common import RANK, fires, option

OMITTED = [int(step) for step in option("omit", "0").split(",")]
torch.manual_seed(0)
data = [{"inputs": row, "index": index} for index, row in enumerate(torch.randn(48, 8))]

class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1))

    def forward(self, inputs, index):
        step = current_step()
        def is_bad(sample, onset):
            return (step <= 6 and int(option(sample, -1)) in index) or step >= int(option(onset, 99))
        if fires("kill", step):
            os.kill(os.getpid(), signal.SIGKILL)
        if is_bad("large_sample", "too_large"):
            raise torch.OutOfMemoryError("tried to allocate 80 GiB")
        loss = self.layers(inputs).square().mean()
        return {"loss": loss * torch.nan if is_bad("nan_sample", "diverge") else loss}

network = Network()
def optimize(parameters):
    optimizer = torch.optim.AdamW(parameters, 0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

if not option("plain"):
    import reknit

if option("loop"):
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(network)
    optimizer, scheduler = optimize(model.parameters())
    loader = DataLoader(data, 2, sampler=DistributedSampler(data, shuffle=False))
    state = types.SimpleNamespace(loop=iter)
    if not option("plain"):
        state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler, snapshot_every=4)
    current_step = lambda: 6 * epoch + int(batch["index"][0]) // 8 + 1
    for epoch in state.loop(range(2)):
        for batch in state.loop(loader):
            if current_step() in OMITTED:
                continue
            is_last = batch["index"][0] % 8 >= 4
            with contextlib.nullcontext() if is_last else model.no_sync():
                model(**batch)["loss"].backward()
            if is_last:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()

if option("transformers"):
    import safetensors.torch
    import transformers

    class Trainer(transformers.Trainer):
        def training_step(self, *args):
            return torch.zeros(()) if current_step() in OMITTED else super().training_step(*args)

    arguments = transformers.TrainingArguments(
        "out", num_train_epochs=2, per_device_train_batch_size=2, gradient_accumulation_steps=2,
        learning_rate=0.01, weight_decay=0.1, train_sampling_strategy="sequential", save_steps=1,
        disable_tqdm=True, report_to=[], use_cpu=True, ddp_backend="gloo",
    )
    trainer = Trainer(network, arguments, train_dataset=data)
    current_step = lambda: trainer.state.global_step + 1
    if option("fp16"):
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")  # Accelerate has none for CPUs.
    if not option("plain"):
        import reknit.transformers
        reknit.transformers.attach(trainer, reknit.State(snapshot_every=2))
    trainer.train()
    optimizer, scheduler = trainer.optimizer, trainer.lr_scheduler
    for step in range(1, 12):  # A skip must replace the checkpoint that contained its NaN.
        saved = safetensors.torch.load_file(f"out/checkpoint-{step}/model.safetensors")
        assert all(tensor.isfinite().all() for tensor in saved.values())

if option("lightning"):
    import lightning
    from lightning.pytorch.plugins import MixedPrecision

    class Module(lightning.LightningModule):
        """With `plain`, it steps by hand, because automatic optimization cannot omit a step under DDP."""

        def __init__(self):
            super().__init__()
            self.network = network
            self.automatic_optimization = not (option("plain") or option("manual"))

        def configure_optimizers(self):
            optimizer, scheduler = optimize(self.parameters())
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch, index):
            if self.automatic_optimization:
                return self.network(**batch)
            if current_step() not in OMITTED:
                with self.optimizers().toggle_model(sync_grad=index % 2 == 1):
                    self.manual_backward(self.network(**batch)["loss"] / 2)
                if index % 2:
                    self.optimizers().step()
                    self.optimizers().zero_grad()
            if index % 2:
                self.lr_schedulers().step()

    module = Module()
    scaling = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 16.0, growth_interval=3))
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, logger=False, enable_checkpointing=False,
        accumulate_grad_batches=2 if module.automatic_optimization else 1, enable_progress_bar=False,
        enable_model_summary=False, plugins=[scaling] if option("fp16") else None,
    )
    current_step = lambda: trainer.fit_loop.epoch_loop.total_batch_idx // 2 + 1
    if not option("plain"):
        import reknit.lightning
        reknit.lightning.attach(trainer, reknit.State(snapshot_every=2))
    trainer.fit(module, DataLoader(data, 2, sampler=DistributedSampler(data, 2, RANK, shuffle=False)))
    assert option("plain") or trainer.global_step == 12
    optimizer, scheduler = trainer.optimizers[0], trainer.lr_scheduler_configs[0].scheduler

weights = hashlib.sha256(repr([one.tolist() for one in network.parameters()]).encode()).hexdigest()[:16]
updates = int(next(iter(optimizer.state.values()))["step"])
os.write(1, f'rank {RANK}: RESULT ["{weights}", {updates}, {scheduler.last_epoch}]\n'.encode())
dist.barrier()
if option("plain"):
    atexit.register(os._exit, 0)  # Under torchrun, gloo can abort a finalizing process.
