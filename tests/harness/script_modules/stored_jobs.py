"""The jobs whose data is kept in `tests/stored_data`. The argument selects one.

Each archive has a copy of this script, so a change here affects only the archives of later
releases. Data and random numbers are integers, which are equal on all processors.
"""

import json
import os
import sys
import time
from pathlib import Path

import reknit

SAMPLES = 96
STEPS = 30  # An epoch has 24 steps, so a resumed run also starts a new one.
STOP_AFTER = 5


def record(**row):
    with Path("records.jsonl").open("a") as file:
        file.write(json.dumps(row) + "\n")


def await_stop(step):
    """If the job is to be stopped, ask for the signal, and leave time for it to take effect."""
    if os.environ.get("STOP_MIDWAY") and step >= STOP_AFTER:
        Path("midway").touch()
        time.sleep(0.2)


def lease():
    work = reknit.lease("squares", list(range(2 * STEPS)), size=2)
    for shard in work:
        await_stop(shard[0] // 2)
        # The last element shows which run has computed the result.
        shard.result = [*(item**2 for item in shard), bool(os.environ.get("STOP_MIDWAY"))]
    record(results=work.results())


if sys.argv[1] == "lease":  # It does not need torch, whose import takes longer than the job.
    lease()
    sys.exit()

import torch  # noqa: E402
import xxhash  # noqa: E402
from torch import nn  # noqa: E402
from torch.utils.data import DataLoader, DistributedSampler  # noqa: E402

DATA = [{"ids": index} for index in range(SAMPLES)]
optimizers = []  # A Trainer creates its optimizer itself.


def digest(tensors):
    content = xxhash.xxh3_64()
    for tensor in tensors:
        content.update(tensor.detach().numpy())
    return content.hexdigest()


class Model(nn.Module):
    """Records the state and the inputs of each micro-batch."""

    def __init__(self, *, has_base=False):
        super().__init__()
        # A frozen base needs 16 MiB. Its pattern compresses to almost nothing.
        rows, columns = (4200, 1024) if has_base else (SAMPLES, 8)
        pattern = torch.arange(rows * columns) * 37 % 251 / 256
        self.table = nn.Embedding.from_pretrained(pattern.view(rows, columns))
        self.head = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, ids):
        (optimizer,) = optimizers
        states = [optimizer.state.get(parameter, {}) for parameter in self.head.parameters()]
        step = int(states[0].get("step", 0))
        noise = torch.randint(100, ids.shape)
        record(
            step=step,
            weights=digest(tensor for _, tensor in sorted(self.state_dict().items())),
            optimizer=digest(state[key] for state in states for key in sorted(state)),
            inputs=[ids.tolist(), noise.tolist(), round(optimizer.param_groups[0]["lr"], 9)],
        )
        await_stop(step)
        predictions = self.head(self.table(ids)[:, :8]).squeeze(1)
        return {"loss": nn.functional.mse_loss(predictions, ids % 7 + noise / 128)}

    def new_optimizer(self):
        optimizers[:] = [torch.optim.AdamW(self.head.parameters(), lr=1e-2)]
        return optimizers[0]

    def record_result(self):
        record(final=nn.utils.parameters_to_vector(self.head.parameters()).tolist())


def state_loop():
    torch.distributed.init_process_group("gloo")
    sampler = DistributedSampler(DATA)
    loader = DataLoader(DATA, batch_size=2, sampler=sampler)
    model = nn.parallel.DistributedDataParallel(Model())
    optimizer = model.module.new_optimizer()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.9)
    state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler, seen=0)
    for epoch in state.loop(range(2)):
        sampler.set_epoch(epoch)
        for batch in state.loop(loader):
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            state.seen += 4
    assert state.seen == 2 * SAMPLES
    model.module.record_result()
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


def ring(*, has_base=False):
    model = Model(has_base=has_base)
    optimizer = model.new_optimizer()
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as joined:
        for step in joined.steps(DATA, micro_batch=2, slots=2, epochs=2, seed=0):
            for batch in step:
                step.backward(model(**batch)["loss"])
            optimizer.step()
        model.record_result()


def ring_with_base():
    ring(has_base=True)


def trainer(data=DATA, *, has_base=True, save_strategy="no"):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class FindOptimizer(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **kwargs):
            optimizers[:] = [optimizer]

    model = Model(has_base=has_base)
    arguments = TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=1e-2,
        logging_steps=4,
        save_strategy=save_strategy,
        save_steps=2,
        save_total_limit=1,
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(model, arguments, train_dataset=data, callbacks=[FindOptimizer()]).train()
    model.record_result()


def trainer_with_saves():
    if os.environ.get("STOP_MIDWAY"):  # Only the release that writes the archive runs this.
        from reknit.worker.integrations.transformers import output_copy

        output_copy.needs_copy = lambda *_: True  # An archive cannot contain an object store.
    trainer(save_strategy="steps")


def trainer_with_stream():
    from datasets import Dataset

    trainer(Dataset.from_list(DATA).to_iterable_dataset(num_shards=4), has_base=False)


def lightning():
    from lightning import LightningModule, Trainer

    class Module(Model, LightningModule):
        def training_step(self, batch, index):
            loss = self(**batch)["loss"]
            self.log("loss", loss, on_epoch=True, batch_size=4)
            return loss

        def configure_optimizers(self):
            optimizer = self.new_optimizer()
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    model = Module()
    Trainer(
        max_steps=STEPS,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(model, DataLoader(DATA, batch_size=4, shuffle=True))
    model.record_result()


torch.manual_seed(0)
globals()[sys.argv[1]]()
