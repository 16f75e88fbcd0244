"""An ordinary Trainer whose best model is that of step 4. Its arguments are a mode and the steps.

Until the file `$CONTROL/hurry` exists, each step takes a second. In restart mode all samples are
equal, so that the weights do not depend on the number of ranks.
"""

import atexit
import os
import sys
import threading
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

mode, steps = sys.argv[1], int(sys.argv[2])
CONTROL = Path(os.environ["CONTROL"])
OUT = Path(os.environ.get("OUT", "out"))


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        prediction = super().forward(x)[:, 0]
        return {"loss": (prediction - labels).square().mean(), "logits": prediction}


def pause():
    """Take half a step. After a longer callback, a ring's successor would have to restart."""
    if not (CONTROL / "hurry").exists():
        time.sleep(0.5)


class Observer(TrainerCallback):
    def on_step_begin(self, *_, **__):
        pause()

    def on_step_end(self, args, state, control, **_):
        with (CONTROL / "steps").open("a") as file:
            print(os.environ["NODE"], state.global_step, file=file)
        pause()

    def on_evaluate(self, args, state, control, **_):
        if state.is_world_process_zero:
            with (OUT / "evaluations.txt").open("a") as file:
                print(state.global_step, file=file)


def write_late():
    threading.main_thread().join()
    (OUT / "late.txt").write_text("from a thread")


OUT.mkdir(exist_ok=True)
if os.environ.get("RANK", "0") == "0":
    with (OUT / "evaluations.txt").open("a") as file:
        print("setup", os.environ["NODE"], file=file)

torch.manual_seed(0)
rows = torch.randn(48, 4) if mode == "ring" else torch.randn(1, 4).repeat(48, 1)
data = [{"x": x, "labels": x.sum()} for x in rows]
arguments = TrainingArguments(
    str(OUT),
    max_steps=steps,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=3 if mode == "ring" else 1,
    learning_rate=0.01,
    logging_steps=4,
    eval_strategy="steps",
    eval_steps=4,
    save_steps=4,
    save_total_limit=2,
    load_best_model_at_end=True,
    metric_for_best_model="score",
    disable_tqdm=True,
    report_to="none",
    use_cpu=True,
)
trainer = Trainer(
    Model(4, 1),
    arguments,
    train_dataset=data,
    eval_dataset=data[:4],
    compute_metrics=lambda _: {"score": -abs(trainer.state.global_step - 4)},
    callbacks=[Observer()],
)
trainer.train()
print("weights", trainer.model.weight.tolist())
(CONTROL / "trained").touch()
while (CONTROL / "hold").exists():
    time.sleep(0.05)
trainer.save_model(os.environ.get("MODEL"))
if (merged := os.environ.get("MERGED")) and trainer.is_world_process_zero():
    from transformers import GPT2Config, GPT2Model

    GPT2Model(GPT2Config(n_layer=1, n_embd=4, n_head=1, vocab_size=8)).save_pretrained(merged)
    Path(merged, "tokenizer.json").write_text("{}")
if trainer.is_world_process_zero():
    threading.Thread(target=write_late).start()
    atexit.register((OUT / "exit.txt").write_text, "from an exit handler")
    unclosed = (OUT / "unclosed.txt").open("w")
    unclosed.write("in a buffer")
