"""A Trainer of 16 steps in four epochs, whose callback changes the optimizer as `CASE` says.

`FRAMEWORK=lightning` selects Lightning. The script does not import reknit. The main process dies
once after each step in `KILL_AT`, and waits after step `WAIT_AT` for the file `$OUT.gate`. Each
process appends its steps to `$OUT.steps`, and the main process writes `$OUT.json` at the end.
"""

import json
import os
import signal
import time
from pathlib import Path

import torch
from torch.optim.lr_scheduler import LambdaLR

OUT = os.environ["OUT"]
CASE = os.environ.get("CASE", "")

if CASE == "fails again" and Path(f"{OUT}.steps").exists():
    raise ValueError("the output directory is not empty")

torch.manual_seed(0)
rows = [{"x": torch.randn(3), "labels": torch.randn(3)} for _ in range(16)]
layers = torch.nn.Sequential(*(torch.nn.Linear(3, 3) for _ in range(5)))
layers[1:].requires_grad_(False)


def create_optimizer():
    groups = [{"params": [layers[0].weight]}, {"params": [layers[0].bias]}]
    optimizer = torch.optim.AdamW(groups, lr=0.05)
    return optimizer, LambdaLR(optimizer, [lambda step: 0.9**step, lambda step: 0.8**step])


def add(number, optimizer, scheduler, function=None):
    layers[number].requires_grad_(True)
    optimizer.add_param_group({"params": layers[number].parameters(), "lr": 0.02})
    scheduler.base_lrs.append(0.01 * number)
    scheduler.lr_lambdas.append(function or scheduler.lr_lambdas[number % 2])


def start_training(optimizer, scheduler):
    if CASE == "each epoch":
        scheduler.lr_lambdas[0] = lambda step: 0.95**step
        add(4, optimizer, scheduler)
    if CASE == "function at the start":
        add(4, optimizer, scheduler, lambda step: 0.7**step)


def start_epoch(epoch, step, optimizer, scheduler):
    if CASE == "each epoch" and epoch:
        add(epoch, optimizer, scheduler)
    if CASE == "after a step" and step >= 5 and not layers[1].weight.requires_grad:
        add(1, optimizer, scheduler)  # A resume at step 6 would do this too early.
    if CASE == "longer group" and epoch == 1:
        optimizer.param_groups[0]["params"] += layers[1].requires_grad_(True).parameters()
    if CASE == "new function" and epoch == 1:
        add(1, optimizer, scheduler, lambda _: 1.0)
    if CASE == "foreign tensor" and epoch == 1:
        optimizer.param_groups[0]["params"].append(torch.nn.Parameter(torch.ones(1)))
    if CASE == "new scheduler" and epoch == 1:
        trainer.lr_scheduler = LambdaLR(optimizer, lambda _: 1.0)


def end_step(step, optimizer, *, is_main):
    with Path(f"{OUT}.steps").open("a") as file:
        file.write(f"{os.getpid()} {step}\n")
    if CASE == "projector":
        optimizer.state[layers[0].weight]["projector"] = object()  # As GaLore does.
    marker = Path(f"{OUT}.killed-{step}")
    if is_main and str(step) in os.environ.get("KILL_AT", "").split(",") and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    while is_main and str(step) == os.environ.get("WAIT_AT") and not Path(f"{OUT}.gate").exists():
        time.sleep(0.02)


def train_with_transformers():
    global trainer  # noqa: PLW0603
    import transformers

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def forward(self, x, labels):
            return {"loss": (self.layers(x) - labels).square().mean()}

    class Callback(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, optimizer, lr_scheduler, **_):
            start_training(optimizer, lr_scheduler)

        def on_epoch_begin(self, args, state, control, optimizer, lr_scheduler, **_):
            start_epoch(int(state.epoch), state.global_step, optimizer, lr_scheduler)

        def on_step_end(self, args, state, control, optimizer, **_):
            end_step(state.global_step, optimizer, is_main=state.is_world_process_zero)

    arguments = transformers.TrainingArguments(
        Path(OUT).name,
        num_train_epochs=4,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end="BEST" in os.environ,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    optimizer, scheduler = create_optimizer()
    trainer = transformers.Trainer(
        Model(),
        arguments,
        None,
        rows,
        rows,
        callbacks=[Callback()],
        optimizers=(optimizer, scheduler),
    )
    trainer.train()
    return optimizer


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def configure_optimizers(self):
            optimizer, scheduler = create_optimizer()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def on_train_start(self):
            start_training(self.optimizers(), self.lr_schedulers())

        def on_train_epoch_start(self):
            start_epoch(
                self.current_epoch, self.global_step, self.optimizers(), self.lr_schedulers()
            )

        def training_step(self, batch, _):
            return (self.layers(batch["x"]) - batch["labels"]).square().mean()

        def on_train_batch_end(self, *_):
            end_step(self.global_step, self.optimizers(), is_main=True)

    class Finetuning(lightning.pytorch.callbacks.BaseFinetuning):
        def freeze_before_training(self, _):
            pass

        def finetune_function(self, module, epoch, optimizer):
            if epoch and not layers[epoch].weight.requires_grad:
                self.unfreeze_and_add_param_group(layers[epoch], optimizer)
                scheduler = module.lr_schedulers()
                scheduler.base_lrs.append(0.01)
                scheduler.lr_lambdas.append(scheduler.lr_lambdas[1])

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=4,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[Finetuning()] if CASE == "finetuning" else [],
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, 4))
    return trainer.optimizers[0]


is_lightning = os.environ.get("FRAMEWORK") == "lightning"
trained = train_with_lightning() if is_lightning else train_with_transformers()
result = {
    "weights": torch.nn.utils.parameters_to_vector(layers.parameters()).tolist(),
    "groups": [(len(group["params"]), group["lr"]) for group in trained.param_groups],
}
Path(f"{OUT}.json").write_text(json.dumps(result))
