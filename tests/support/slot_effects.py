"""Trainers whose micro-batches change attributes. This module does not import reknit.

Each case is a function that runs in the forward pass. It receives the model, the Trainer and the
loss, and may return another loss.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

Case = Callable[[Any, Any, torch.Tensor], Any]


@dataclasses.dataclass
class Meter:
    latest: float = 0.0
    total: float = 0.0
    count: int = 0
    mean: float = 0.0


class RotaryTable(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("table", torch.arange(1), persistent=False)


class Model(nn.Module):
    def __init__(self, norm: nn.Module | None = None) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), norm or nn.Identity(), nn.Linear(8, 1))
        self.register_buffer("loads", torch.zeros(3))
        self.positions = RotaryTable()
        self.register_buffer("bank", torch.zeros(1), persistent=False)
        self.register_buffer("center", None, persistent=False)
        self.key = nn.Parameter(torch.zeros(8), requires_grad=False)
        self.passes = 0

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return (self.layers(x)[:, 0] - labels).square().mean()


class Recording(Trainer):
    """Logs its `notes` after each step, so that the history shows what callbacks can see."""

    shared_calls = 0

    def __init__(self, case: Case, model: nn.Module, directory: str, slots: int) -> None:
        values = torch.randn(6 * slots * 3 - 4, 5, generator=torch.Generator().manual_seed(0))
        rows = [{"x": row[:4], "labels": row[4]} for row in values]
        arguments = TrainingArguments(
            directory,
            per_device_train_batch_size=3,
            gradient_accumulation_steps=slots,
            num_train_epochs=2,
            learning_rate=1e-2,
            logging_steps=3,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
            use_cpu=True,
            dataloader_pin_memory=False,
        )
        self.seen: list[Any] = []
        super().__init__(model, arguments, train_dataset=rows, callbacks=[_Reader(self)])
        self.case = case
        self.notes: dict[str, Any] = {}
        self.lists: dict[str, list[Any]] = collections.defaultdict(list)
        self.meter = Meter()
        self.window: collections.deque[float] = collections.deque(maxlen=5)
        self.generator = np.random.default_rng(0)

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        COMPUTED.append(self.state.global_step)
        loss = model(**inputs)
        changed = self.case(model, self, loss)
        return loss if changed is None else changed

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        if "loss" in logs:
            self.lists.clear()
        super().log(logs, *args, **kwargs)


class _Reader(TrainerCallback):
    def __init__(self, trainer: Recording) -> None:
        self.trainer = trainer

    def on_step_end(self, *_: Any, **__: Any) -> None:
        trainer = self.trainer
        values = SHARED, trainer.notes, trainer.lists, vars(trainer.meter), trainer.window
        OBSERVED.append(flatten((values, trainer.model.passes, trainer.model.state_dict())))

    def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        OBSERVED.append(
            flatten(
                {name: logs[name] for name in logs if "_per_" not in name and "runtime" not in name}
            )
        )


COMPUTED: list[int] = []
OBSERVED: list[list[Any]] = []


def flatten(value: Any) -> list[Any]:
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, dict):
        value = [(str(key), member) for key, member in value.items()]
    if isinstance(value, set):
        value = sorted(value)
    if isinstance(value, list | tuple | collections.deque):
        return [part for member in value for part in flatten(member)]
    return [value]


def append(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.lists["all"].append(loss.item())
    trainer.lists["tensors"].append(loss.detach())
    trainer.window.append(loss.item())
    if loss > 1:
        trainer.lists["high"].append({"loss": loss.item()})


def add(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    notes = trainer.notes
    notes["total"] = notes.get("total", 0) + loss.item()
    notes["high"] = notes.get("high", 0) + int(loss > 1)
    notes.setdefault("histogram", np.zeros(3, int))[min(int(loss.item()), 2)] += 1
    model.loads[min(int(loss.item()), 2)] += 1
    model.passes += 1


def overwrite(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.notes.update(loss=loss.detach(), is_high=bool(loss > 1), step=trainer.state.global_step)
    if loss > 1:
        trainer.notes["latest high"] = loss.item()


def extremes(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    notes = trainer.notes
    notes["max"] = max(notes.get("max", 0.0), loss.item())
    notes["min"] = min(notes.get("min", 99.0), loss.item())


def moving_average(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.meter.mean = 0.95 * trainer.meter.mean + 0.05 * loss.item()


def average_from_none(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    mean = trainer.notes.get("mean")
    trainer.notes["mean"] = loss.item() if mean is None else 0.9 * mean + 0.1 * loss.item()


def meter(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    own = trainer.meter
    own.latest = loss.item()
    own.total += own.latest
    own.count += 1
    own.mean = own.total / own.count


def log_each(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.log({"part": loss.item()})


def log_rarely(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    model.passes += 1
    if model.passes % 14 == 0:
        trainer.log({"part": loss.item()})


def late_weight(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
    model.passes += 1
    return loss * (2 if model.passes > 26 else 1)


def by_key(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.notes[f"{loss.item():.2f}"] = trainer.state.global_step
    trainer.notes.setdefault("classes", set()).add(int(10 * loss.item()))


def flush(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    pending = trainer.notes.setdefault("pending", [])
    pending.append(loss.item())
    if len(pending) == 6:
        trainer.log({"mean": sum(pending) / 6})
        pending.clear()


def growing_tensor(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    bank = trainer.notes.get("bank", torch.empty(0))
    trainer.notes["bank"] = torch.cat([bank, loss.detach()[None]])


def activation(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.notes["activation"] = loss * torch.ones(20_000)


@functools.lru_cache
def _positions(length: int) -> torch.Tensor:
    return torch.arange(length)


def late_caches(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
    """Fills the caches that published models have, for ever longer sequences."""
    length = 1 + trainer.state.global_step + int(3 * loss.item())
    layer = model.layers
    if length > getattr(layer, "max_seq_len_cached", 0):
        layer.max_seq_len_cached = length
        layer._sin_cached = _positions(length).sin()
        model.positions.register_buffer("table", _positions(length), persistent=False)
    if length > 6 and not getattr(layer, "_warned", False):
        layer._warned = True
    return loss * (1 + layer._sin_cached[length - 1] / model.positions.table[length - 1].add(2))


SHARED = ALIAS = {"calls": 0, "losses": []}


def aliases(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
    SHARED["calls"] += 1
    SHARED["losses"].append(loss.item())
    return loss * 0.99 ** ALIAS["calls"]


def momentum_encoder(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    model.key.data = 0.9 * model.key.data + 0.1 * model.layers[0].bias.data


def late_momentum_encoder(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    if trainer.state.global_step > 10:
        momentum_encoder(model, trainer, loss)


def transient_bank(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
    model.bank = torch.cat([model.bank, loss.detach()[None]])
    return loss * model.bank.mean()


def late_center(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    if model.center is None:
        model.center = loss.detach()


def fraction(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.meter.total += 0.25


def deleting_log(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    model.passes += 1
    trainer.lists["all"].append(loss.item())
    if model.passes in (6, 19):  # The list has members from earlier steps. See the limits.
        trainer.lists.clear()


def signal_flag(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    """A signal handler runs in one micro-batch, and sets a flag for a callback."""
    if len(COMPUTED) == 7:
        trainer.notes["is_preempted"] = True


def double_count(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
    model.passes += 2
    return loss * 0.99**model.passes


def timer(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    trainer.started = time.perf_counter()
    trainer.seconds = getattr(trainer, "seconds", 0.0) + time.perf_counter() - trainer.started


def lazy_hook(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    if not getattr(model, "has_hook", False):
        model.has_hook = True
        model.layers.register_forward_hook(lambda *_: None)
    assert len(model.layers._forward_hooks) == 1


def nothing(model: Any, trainer: Any, loss: torch.Tensor) -> None:
    pass


def annealing(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
    model.passes += 1
    return loss * 0.99**model.passes
