"""Scripts as people start them with `accelerate launch`: `… accelerate_script.py KIND EPOCHS FOLDER [SECONDS]`.

Nothing in here knows reknit. The main process leaves the weights in `FOLDER/KIND.pt`.
"""

import os
import sys
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration, set_seed
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR
from torch.utils.data import DataLoader, Dataset

kind, epochs, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
pause = float(sys.argv[4]) if len(sys.argv) > 4 else 0.0


class Pictures(Dataset):
    """Each class has a stripe of its own."""

    def __init__(self, size, seed):
        generator = torch.Generator().manual_seed(seed)
        self.label = torch.randint(0, 4, (size,), generator=generator)
        self.image = torch.rand(size, 3, 8, 8, generator=generator)
        for image, label in zip(self.image, self.label, strict=True):
            image[:, 2 * label] += 1

    def __len__(self):
        return len(self.label)

    def __getitem__(self, i):
        time.sleep(pause / 100)
        return {"image": self.image[i], "label": self.label[i]}


def network():
    return torch.nn.Sequential(torch.nn.Conv2d(3, 8, 3), torch.nn.ReLU(), torch.nn.Flatten(), torch.nn.Linear(288, 4))


def save(accelerator, model, **more):
    accelerator.wait_for_everyone()
    accelerator.save({"model": accelerator.unwrap_model(model).state_dict(), **more}, f"{folder}/{kind}.pt")


def cv():
    """An evaluation in line, `gather`, and a schedule made after `prepare`."""
    accelerator = Accelerator(cpu=True)
    torch.manual_seed(42)
    train_dataloader = DataLoader(Pictures(96, 1), shuffle=True, batch_size=4)
    eval_dataloader = DataLoader(Pictures(22, 2), shuffle=False, batch_size=4)
    model = network()
    for parameter in model[0].parameters():
        parameter.requires_grad = False
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
    model, optimizer, train_dataloader, eval_dataloader = accelerator.prepare(
        model, optimizer, train_dataloader, eval_dataloader
    )
    lr_scheduler = OneCycleLR(optimizer=optimizer, max_lr=0.03, epochs=epochs, steps_per_epoch=len(train_dataloader))
    metrics = []
    for epoch in range(epochs):
        model.train()
        for batch in train_dataloader:
            images, labels = (batch[name].to(accelerator.device) for name in ("image", "label"))
            loss = torch.nn.functional.cross_entropy(model(images), labels)
            accelerator.backward(loss)
            optimizer.step()
            lr_scheduler.step()
            optimizer.zero_grad()
        model.eval()
        accurate = elements = 0
        for batch in eval_dataloader:
            with torch.no_grad():
                predictions = model(batch["image"]).argmax(dim=-1)
            predictions, references = accelerator.gather_for_metrics((predictions, batch["label"]))
            elements += len(references)
            accurate += (predictions == references).long().sum()
        assert elements == 22
        metrics.append(accurate.item() / elements)
        accelerator.print(f"epoch {epoch}: {100 * metrics[-1]:.2f}")
    save(accelerator, model, metrics=metrics)


def accumulate():
    """`accumulate`, clipping, a schedule that was prepared, an evaluation in a function, the loss for the log."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    set_seed(5)
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    train_dataloader = DataLoader(Pictures(96, 1), shuffle=True, batch_size=4)
    eval_dataloader = DataLoader(Pictures(22, 2), batch_size=4)
    total = epochs * len(train_dataloader)
    scheduler = LambdaLR(optimizer, lambda step: max(0.0, 1 - step / total))
    model, optimizer, train_dataloader, eval_dataloader, scheduler = accelerator.prepare(
        model, optimizer, train_dataloader, eval_dataloader, scheduler
    )
    best, completed_steps = 0.0, 0
    for _ in range(epochs):
        model.train()
        for _step, batch in enumerate(train_dataloader):
            with accelerator.accumulate(model):
                loss = torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"])
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                completed_steps += 1
        best = max(best, evaluate(accelerator, model, eval_dataloader))
    accelerator.print("learning rate", scheduler.get_last_lr(), "steps", completed_steps)
    save(accelerator, model, steps=completed_steps, rate=scheduler.get_last_lr()[0])


def evaluate(accelerator, model, loader):
    model.eval()
    losses = []
    for batch in loader:
        with torch.no_grad():
            loss = torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"])
        losses.append(accelerator.gather_for_metrics(loss.repeat(4)))
    return torch.cat(losses).mean().item()


class Noisy(Pictures):
    def __getitem__(self, i):
        with Path(folder, "read").open("a") as file:
            file.write(f"{os.getpid()}\n")
        if i == 22 and Path(folder, "die").exists():
            Path(folder, "die").unlink()
            Path(folder, "died").write_text(str(os.getpid()))
            os.kill(os.getpid(), 9)
        return {"image": self.image[i] + torch.rand(3, 8, 8), "label": self.label[i]}


class Collecting(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.seen = {"sizes": []}

    def forward(self, images):
        self.seen["sizes"].append(len(images))
        return images.flatten(1)[:, :4]


def shared():
    """The learning rate goes by an evaluation with random numbers; at the end one whose model keeps what it sees."""
    accelerator = Accelerator(cpu=True)
    set_seed(5)
    model, loader, tests = network(), DataLoader(Pictures(48, 1), batch_size=4), DataLoader(Noisy(41, 2), batch_size=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader, tests = accelerator.prepare(model, optimizer, loader, tests)
    others, collecting = accelerator.prepare(DataLoader(Pictures(22, 2), batch_size=2)), Collecting()
    for _ in range(epochs):
        model.train()
        for batch in loader:
            accelerator.backward(torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"]))
            optimizer.step()
            optimizer.zero_grad()
        optimizer.param_groups[0]["lr"] = evaluate(accelerator, model, tests) / 20
    evaluate(accelerator, collecting, others)
    assert collecting.seen["sizes"] == [2] * 11
    save(accelerator, model)


def logged():
    """No seed, the step's mean loss."""
    accelerator = Accelerator(cpu=True)
    model, loader = network(), DataLoader(Pictures(96, 1), shuffle=True, batch_size=4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for _ in range(epochs):
        for batch in loader:
            loss = torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"])
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            mean = accelerator.gather(loss.repeat(4)).mean().item()
    accelerator.print(f"loss {mean:.4f}")
    save(accelerator, model)


def refused_split():
    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(split_batches=True))
    accelerator.prepare(DataLoader(Pictures(96, 1), batch_size=4))


def refused_plugin():
    os.environ["ACCELERATE_USE_FSDP"] = "true"
    Accelerator(cpu=True)


def refused_gather():
    accelerator = Accelerator(cpu=True)
    model, loader = network(), DataLoader(Pictures(96, 1), batch_size=4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for batch in loader:
        predictions = model(batch["image"])
        accelerator.backward(torch.nn.functional.cross_entropy(predictions, batch["label"]))
        accelerator.gather(predictions)
        optimizer.step()


def gathered_before_backward(then=lambda accelerator, model, tests: None):
    """As in the examples of diffusers."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    set_seed(5)
    model, loaders = network(), [DataLoader(Pictures(96, seed), batch_size=4) for seed in (1, 2)]
    model, optimizer, loader, tests = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), *loaders)
    shown = []
    for _ in range(epochs):
        train_loss = 0.0
        for batch in loader:
            with accelerator.accumulate(model):
                loss = torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"])
                train_loss += accelerator.gather(loss.repeat(4)).mean().item() / 2
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                shown.append(train_loss)
                train_loss = 0.0
    with torch.no_grad():
        then(accelerator, model, tests)
    save(accelerator, model, shown=torch.tensor(shown))


def one_comes_late():
    """When the second worker comes to the evaluation, the first has computed all shares."""

    def measure(accelerator, model, tests):
        done = Path(folder, "evaluated")
        while not accelerator.is_main_process and not done.exists():
            time.sleep(0.05)
        seen = 0
        for batch in tests:
            predictions = model(batch["image"]).argmax(-1)
            predictions = accelerator.gather_for_metrics(predictions)
            seen += len(predictions)
        assert seen == 96, seen
        done.touch()

    gathered_before_backward(measure)


def refused_divided():
    def measure(accelerator, model, tests):
        for batch in tests:
            print(accelerator.gather(model(batch["image"]).mean()).sum() / accelerator.num_processes)

    gathered_before_backward(measure)


def refused_behind_the_loop():
    gathered_before_backward(lambda accelerator, _, tests: accelerator.gather(sum(b["label"].sum() for b in tests)))


def cut_short():
    def measure(accelerator, model, tests):
        for batch in tests:
            accelerator.gather(model(batch["image"]))
            break

    gathered_before_backward(measure)


def leftover():
    """The optimizer steps after the first batch, the third, the fifth."""
    accelerator = Accelerator(cpu=True)
    set_seed(5)
    model, loader = network(), DataLoader(Pictures(96, 1), batch_size=4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for step, batch in enumerate(loader):
        accelerator.backward(torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"]))
        if step % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    save(accelerator, model)


def snapshot():
    """Goes on from its own state after each epoch."""
    accelerator = Accelerator(cpu=True)
    set_seed(5)
    model, loader = network(), DataLoader(Pictures(96, 1), shuffle=True, batch_size=4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    done = len(list(Path(folder).glob("epoch_*")))
    if done:
        accelerator.load_state(f"{folder}/epoch_{done - 1}")
    for epoch in range(done, epochs):
        for batch in loader:
            accelerator.backward(torch.nn.functional.cross_entropy(model(batch["image"]), batch["label"]))
            optimizer.step()
            optimizer.zero_grad()
        accelerator.save_state(f"{folder}/epoch_{epoch}")
    save(accelerator, model)


if __name__ == "__main__":
    globals()[kind]()
