"""Generates scripts whose Trainers keep values of many kinds in many places.

A script does not import reknit. It prints its weights, and each value after each step.
"""

from __future__ import annotations

import random
import re
import shlex
import textwrap
from typing import NamedTuple

# The initial value and the update of each kind. `X` stands for the value, and `x` for a loss.
KINDS = {
    "counter": ("3", "X += 1"),
    "total": ("0.5", "X += x"),
    "tally": ("0", "X += int(x * 1000) % 3"),
    "list": ("[]", "X.append(x)"),
    "rebuilt list": ("[1.0]", "X = X + [x]"),
    "rare list": ("[]", "X.extend([x] if int(x * 1000) % 5 == 0 else [])"),
    "deque": ("collections.deque(maxlen=5)", "X.append(x)"),
    "set": ("set()", "X.add(int(x * 1000) % 17)"),
    "histogram": ("collections.Counter()", "X[int(x * 1000) % 4] += 1"),
    "tensor": ("torch.zeros(2)", "X += x"),
    "tensor's data": ("torch.zeros(2)", "X.data.add_(x)"),
    "array": ("np.zeros(3)", "X[int(x * 1000) % 3] += x"),
    "maximum": ("0.0", "X = max(X, x)"),
    "minimum": ("99.0", "X = min(X, x)"),
    "latest": ("0.0", "X = x"),
    "average": ("1.0", "X = 0.9 * X + 0.1 * x"),
}
# The expression of each place, and the statement that a function needs to assign it.
PLACES = {
    "trainer": ("trainer.{}", ""),
    "model": ("model.{}", ""),
    "layer": ("model.layer.{}", ""),
    "class": ("Net.{}", ""),
    "callback": ("watcher.{}", ""),
    "slots of the trainer": ("trainer.record.{}", ""),
    "global slots": ("record.{}", ""),
    "global dictionary": ("table['{}']", ""),
    "global module": ("criterion.{}", ""),
    "function": ("summary.{}", ""),
    "global": ("{}", "global {}"),
    "closure": ("{}", "nonlocal {}"),
}
IN_MICRO_BATCH = ("forward", "compute_loss", "training_step")
MOMENTS = (*IN_MICRO_BATCH, "on_step_end")
_MAX_VALUES = 4
STEPS = 10

_SCRIPT = """\
import collections
import json
import sys

import numpy as np
import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

WRITERS = collections.defaultdict(list)
READERS = []
READ_BY_LOSS = []


def summary(value):
    if isinstance(value, dict):
        return float(sum(key * count for key, count in value.items()))
    if isinstance(value, (set, list, collections.deque)):
        members = sorted(value) if isinstance(value, set) else value
        return float(sum(index * member for index, member in enumerate(members, 1)))
    return float(value.sum() if hasattr(value, "sum") else value)


def write(moment, loss):
    for writer, first_step in WRITERS[moment]:
        if trainer.state.global_step >= first_step:
            writer(loss)


class Record:
    __slots__ = ("v0", "v1", "v2", "v3")


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, x, labels):
        loss = nn.functional.cross_entropy(self.layer(x), labels)
        write("forward", x.abs().mean().item())
        return loss


class Custom(Trainer):
    def compute_loss(self, model, inputs, *_, **__):
        loss = model(**inputs)
        write("compute_loss", inputs["x"].square().mean().item())
        return loss * (1 + sum(np.sin(summary(read())) / 4 for read in READ_BY_LOSS))

    def training_step(self, model, inputs, *args, **kwargs):
        write("training_step", inputs["x"].abs().max().item())
        return super().training_step(model, inputs, *args, **kwargs)


class Watcher(TrainerCallback):
    def __init__(self):
        self.history = []

    def on_step_end(self, args, state, control, **_):
        write("on_step_end", 1 / state.global_step)
        self.history.append([summary(read()) for read in READERS])


torch.manual_seed(0)
data = [{{"x": row, "labels": int(row.sum() > 0)}} for row in torch.randn({samples}, 4)]
model, criterion, watcher, record, table = Net(), nn.MSELoss(), Watcher(), Record(), {{}}
arguments = TrainingArguments(
    "out", max_steps={steps}, per_device_train_batch_size=2, gradient_accumulation_steps=4,
    learning_rate=1e-2, save_strategy="no", disable_tqdm=True, use_cpu=True, report_to=[],
)
trainer = Custom(model, arguments, train_dataset=data, callbacks=[watcher])
trainer.record = Record()
{values}

def result():
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    return {{"weights": weights, "history": watcher.history}}


if __name__ == "__main__":
    trainer.train()
    sys.stdout.write(f"RESULT {{json.dumps(result())}}\\n")
"""
_VALUE = """
def create():
    {at_creation}
    {expression} = {initial}

    def update(x):
        {declaration}
        {update}

    WRITERS[{moment!r}].append((update, {first_step}))
    READERS.append(lambda: {expression})
    READ_BY_LOSS.extend(READERS[-1:] * {is_read})


create()
"""


class Value(NamedTuple):
    kind: str
    place: str
    moment: str
    first_step: int
    is_read_by_loss: bool

    @property
    def needs_rule(self) -> bool:
        return self.moment in IN_MICRO_BATCH

    @property
    def breaks_assertion(self) -> bool:
        """Whether its flag would assert something false."""
        return self.needs_rule and self.is_read_by_loss and self.kind != "counter"


def generate(seed: int) -> tuple[str, list[Value]]:
    """Return the source of a script, and its values, which are named v0, v1 and so on."""
    choices = random.Random(seed)
    values = [
        Value(
            choices.choice([*KINDS, "counter", "counter"]),
            choices.choice(list(PLACES)),
            choices.choice(MOMENTS),
            first_step=choices.choice([0, 0, 3, 6]),
            is_read_by_loss=choices.random() < 0.25,
        )
        for _ in range(choices.randint(1, _MAX_VALUES))
    ]
    samples = choices.choice([40, 44])  # The second has a short step at the end of each epoch.
    return script_with(values, samples), values


def script_with(values: list[Value], samples: int = 40) -> str:
    blocks = []
    for index, value in enumerate(values):
        expression, declaration = (text.format(f"v{index}") for text in PLACES[value.place])
        initial, update = KINDS[value.kind]
        block = _VALUE.format(
            at_creation=declaration if value.place == "global" else "pass",
            expression=expression,
            initial=initial,
            declaration=declaration or "pass",
            update=update.replace("X", expression),
            moment=value.moment,
            first_step=value.first_step,
            is_read=int(value.is_read_by_loss),
        )
        blocks.append(textwrap.dedent(block))
    return _SCRIPT.format(samples=samples, steps=STEPS, values="".join(blocks))


def printed_flags(text: str) -> list[str]:
    """Return the values of the `--merge` flags that an error tells the user to paste."""
    match = re.search(r"add `(--merge [^`]+)`", text)
    return shlex.split(match[1])[1::2] if match else []
