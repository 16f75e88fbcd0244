"""A Trainer with several kinds of evaluations, which does not import reknit.

It writes `$OUT/result.json`, and records each evaluated batch in `$OUT.events`. With `KILLS`, the
main process dies in a batch of the second evaluation, and then another worker in the third.
"""

import io
import json
import os
import signal
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from transformers import Trainer, TrainingArguments, set_seed

OUT = os.environ["OUT"]
FEATURES = os.environ.get("FEATURES", "").split(",")
collected = []
mistakes = []
library = io.StringIO()  # reknit cannot see the contents of such an object.


def record(event, **fields):
    row = {"event": event, "pid": os.getpid(), "step": trainer.state.global_step, **fields}
    with Path(f"{OUT}.events").open("a") as file:
        file.write(json.dumps(row) + "\n")


class Rows(torch.utils.data.Dataset):
    def __init__(self, first, length):
        self.first = first
        self.x = torch.randn(length, 6, generator=torch.Generator().manual_seed(length))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        label = int(self.x[index, :3].argmax())
        noise = np.random.default_rng().random() if "unseeded" in FEATURES else 0
        return {"input_ids": self.x[index] + noise, "number": self.first + index, "labels": label}


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        rows = Rows(2000, 30)
        return (rows[index] for index in range(len(rows)))


class Model(torch.nn.Linear):
    def forward(self, input_ids, number, labels):
        logits = super().forward(input_ids)
        if not self.training:
            record("batch", first=int(number[0]))
            may_die()
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def may_die():
    step = trainer.state.global_step
    is_victim = (step, trainer.is_world_process_zero()) in ((8, True), (12, False))
    if "KILLS" in os.environ and is_victim and not Path(f"{OUT}.killed-{step}").exists():
        Path(f"{OUT}.killed-{step}").touch()
        record("fault")
        os.kill(os.getpid(), signal.SIGKILL)


class Collecting(Trainer):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.losses, self.examples, self.total = [], [], 0.0

    def prediction_step(self, model, inputs, *args, **kwargs):
        loss, logits, labels = super().prediction_step(model, inputs, *args, **kwargs)
        if "appends" in FEATURES:
            self.losses.append(loss.item())
        if "first examples" in FEATURES and len(self.examples) < 3:
            self.examples.append(int(inputs["number"][0]))
        if "late sum" in FEATURES and inputs["number"][0] % 1000 >= 20:
            self.total += loss.item()
        if "global list" in FEATURES:
            collected.append(loss.item())
        if "late global" in FEATURES and inputs["number"][0] % 1000 >= 20:
            mistakes.append(loss.item())
        if "library" in FEATURES:
            library.write(f"{loss.item()} ")
        if "main appends" in FEATURES and self.is_world_process_zero():
            self.losses.append(loss.item())
        if "error" in FEATURES and self.state.global_step == 12 and inputs["number"][0] == 1024:
            raise ArithmeticError
        return loss, logits, labels

    def evaluate(self, *args, **kwargs):
        if "main evaluates" in FEATURES and self.is_world_process_zero() and not (args or kwargs.get("eval_dataset")):
            other = self.get_eval_dataloader(Rows(3000, 49))
            self.total += self.evaluation_loop(other, "", metric_key_prefix="eval_rows").metrics["eval_rows_loss"]
        try:
            return super().evaluate(*args, **kwargs)
        except ArithmeticError:
            return {}


def metrics(result):
    order = np.arange(len(result.label_ids))
    total = sum(map(float, library.getvalue().split()))
    library.seek(library.truncate(0))
    return {
        "collected": total,
        "weighted": float(((result.predictions == result.label_ids) * order).sum()),
        "inputs": float(result.inputs[:, 0] @ order),
        "losses": float(result.losses @ order),
    }


class BatchMetrics:
    value = 0.0

    def __call__(self, result, compute_result):
        self.value = self.value / 2 + float(result.predictions.sum() + result.inputs["number"][0])
        if compute_result:
            value, self.value = self.value, 0.0
            return {"value": value}


def reducer():
    rows = 0

    def reduce(logits, _labels):
        nonlocal rows
        if "closure" in FEATURES:
            rows += len(logits)
        return logits.argmax(-1)

    return reduce, lambda: rows


reduce, count_rows = reducer()
set_seed(0)
options = {
    "max_steps": 16,
    "per_device_train_batch_size": 2,
    "per_device_eval_batch_size": 4,
    "gradient_accumulation_steps": 4,
    "learning_rate": 1e-2,
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_strategy": "no",
    "include_for_metrics": ["inputs", "loss"],
    "disable_tqdm": True,
    "use_cpu": True,
    "report_to": "none",
}
arguments = TrainingArguments(OUT, **options | json.loads(os.environ["ARGUMENTS"]))
evaluated = {"rows": Rows(1000, 50)} | ({"stream": Stream()} if "stream" in FEATURES else {})
trainer = Collecting(
    Model(6, 3),
    arguments,
    train_dataset=Rows(0, 60),
    eval_dataset=evaluated,
    compute_metrics=BatchMetrics() if arguments.batch_eval_metrics else metrics,
    preprocess_logits_for_metrics=reduce,
)
trainer.train()
final = trainer.evaluate()
speeds = ("runtime", "second", "train_loss")
result = {
    "weights": trainer.model.weight.tolist(),
    "collected": [trainer.losses, trainer.examples, trainer.total],
    "variables": [collected, mistakes, count_rows()],
    "logs": [
        {name: value for name, value in entry.items() if not name.endswith(speeds)}
        for entry in trainer.state.log_history
    ],
}
Path(OUT, "result.json").write_text(json.dumps(result))
