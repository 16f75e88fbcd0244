"""What a Trainer's worker does before and after it joins a running ring."""

from __future__ import annotations

import pytest

from harness.sandbox import Sandbox
from support.ring_trainer import Training

SOURCE = """
import json, os, pathlib, random, signal, time

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

OUT, FEATURES = os.environ["OUT"], os.environ["FEATURES"]
KILLED, JOINED = pathlib.Path(f"{OUT}.killed"), pathlib.Path(f"{OUT}.joined")
IS_REPLACEMENT = KILLED.exists()
generator = random.Random(0)  # No state contains it.
has_started = False


def record(event, **fields):
    with open(f"{OUT}.events", "a") as file:
        print(json.dumps({"event": event, "pid": os.getpid(), **fields}), file=file)


class Shuffled(torch.utils.data.Sampler):
    def __len__(self):
        return 16

    def __iter__(self):
        if IS_REPLACEMENT and not has_started:
            record("early draw")
        return iter(generator.sample(range(16), 16))


class Model(torch.nn.Linear):
    def forward(self, x):
        record("slot", step=trainer.state.global_step)
        return {"loss": (super().forward(x).sum() - x.prod()).square()}

    def load_state_dict(self, *args, **kwargs):
        record("load")
        return super().load_state_dict(*args, **kwargs)


class ShuffledTrainer(Trainer):
    def _get_train_sampler(self, *_):
        return Shuffled()


class Faults(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        global has_started
        has_started = True
        if FEATURES == "reseeds":
            generator.seed(1)
        if IS_REPLACEMENT:
            record("start")

    def on_step_end(self, args, state, control, **_):
        if IS_REPLACEMENT:
            record("step", step=state.global_step)
            JOINED.touch()
        elif "KILLS" in os.environ and state.global_step >= 13 and not JOINED.exists():
            time.sleep(0.5)  # This leaves steps for the replacement, and publishes the progress.
            if state.global_step == 18 and not state.is_world_process_zero:
                KILLED.touch()
                os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
rows = [{"x": row} for row in torch.rand(16, 3)]
arguments = TrainingArguments(
    OUT, max_steps=296, per_device_train_batch_size=2, gradient_accumulation_steps=2,
    learning_rate=0.01, save_strategy="no", use_cpu=True, disable_tqdm=True, report_to="none",
)
trainer = ShuffledTrainer(Model(3, 1), arguments, train_dataset=rows, callbacks=[Faults()])
trainer.train()
pathlib.Path(OUT, "result.json").write_text(json.dumps(trainer.model.weight.tolist()))
"""


@pytest.mark.parametrize("features", ["", "reseeds"])
def test_replacement_draws_the_earlier_epochs_before_it_joins(
    sandbox: Sandbox, features: str
) -> None:
    """If a callback invalidates those draws, the worker restarts, and repeats them afterward."""
    expected = Training(sandbox, "python", features, source=SOURCE).run_with_python()
    training = Training(sandbox, "ring", features, source=SOURCE, KILLS="1")
    training.run(2, "--slots", "2")
    assert training.result == expected.result

    replacements = [row["pid"] for row in training.events("start")]
    assert len(replacements) == (2 if features else 1)
    draws = [row["pid"] for row in training.events("early draw")]
    assert set(draws) == {replacements[0]}
    assert len(draws) >= 3

    # It loads one transfer, and loads that again after the callbacks that it has repeated.
    assert [row["pid"] for row in training.events("load")].count(replacements[-1]) == 2

    joined = training.events("step")[0]["step"] - 1
    steps = [row["step"] for row in training.events("slot") if row["pid"] == replacements[-1]]
    audited = {step for step in steps if steps.count(step) > 1}
    # A plan from before the join may leave it idle for a few steps, after which the count restarts.
    *first, later = sorted(audited - {150, 295})
    assert first[0] == joined
    assert len(first) <= 2
    assert later == first[-1] + 16
    assert {150, 295} <= audited
