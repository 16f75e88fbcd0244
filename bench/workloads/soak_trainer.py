"""A Trainer script with dropout, evaluations, saves, a best model and stateful callbacks.

It does not import reknit. Its argument is a JSON object with further training arguments.

The soak test selects the moments of its faults through the directory `holds`. If `PLACE-STEP`
exists there, the main process renames it to `reached-PID`, and waits until that file is removed.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import transformers

OUT = Path("out")
HOLDS = Path("holds")


def reach(place):
    if not trainer.is_world_process_zero():
        return
    reached = HOLDS / f"reached-{os.getpid()}"
    try:
        (HOLDS / f"{place}-{trainer.state.global_step}").rename(reached)
    except FileNotFoundError:
        return
    while reached.exists():
        time.sleep(0.005)


class Places(transformers.TrainerCallback):
    def on_step_begin(self, *_, **__):
        if HOLDS.exists():
            time.sleep(0.05)  # Replacements must have time to join.
        reach("step")

    def on_pre_optimizer_step(self, *_, **__):
        reach("optimizer")

    def on_step_end(self, *_, **__):
        reach("step_end")

    def on_prediction_step(self, *_, **__):
        reach("evaluation")

    def on_evaluate(self, *_, **__):
        reach("evaluated")

    def on_save(self, *_, **__):
        reach("saved")

    def on_train_end(self, *_, **__):
        reach("train_end")

    def on_log(self, _args, state, _control, logs, **_):
        reach("log")
        if state.is_world_process_zero:
            with (OUT / "log.jsonl").open("a") as file:
                file.write(json.dumps({"step": state.global_step, **logs}) + "\n")


class Averaging(transformers.TrainerCallback):
    """Keeps its state in plain attributes, and feeds it back into the weights."""

    def __init__(self):
        self.average = None
        self.updates = 0
        self.losses = []

    def on_step_end(self, *_, model, **__):
        weight = model.transformer.ln_f.weight.data
        self.updates += 1
        if self.average is None:
            self.average = weight.clone()
        self.average.lerp_(weight, 1 / self.updates)
        weight.lerp_(self.average, 0.01)

    def on_evaluate(self, *_, metrics, **__):
        self.losses.append(metrics["eval_loss"])


def collate(batch):
    labels = torch.nn.utils.rnn.pad_sequence(batch, batch_first=True, padding_value=-100)
    mask = (labels >= 0).long()
    return {"input_ids": labels.clamp(min=0), "attention_mask": mask, "labels": labels}


def save_pretrained(*args, **kwargs):
    reach("save")
    type(model).save_pretrained(model, *args, **kwargs)
    reach("weights_saved")


transformers.set_seed(0)
rows = [torch.randint(1 + index % 32, (4 + index % 12,)) for index in range(61)]
config = transformers.GPT2Config(
    vocab_size=32, n_positions=16, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
)
model = transformers.GPT2LMHeadModel(config)
model.save_pretrained = save_pretrained
options = json.loads(sys.argv[1])
early_stopping = transformers.EarlyStoppingCallback(*options.pop("early_stopping", [1000]))
arguments = transformers.TrainingArguments(
    str(OUT),
    per_device_train_batch_size=2,
    per_device_eval_batch_size=4,
    gradient_accumulation_steps=4,
    learning_rate=1e-2,
    logging_steps=2,
    load_best_model_at_end=True,
    remove_unused_columns=False,
    use_cpu=not options.pop("transport", None),
    disable_tqdm=True,
    report_to="none",
    **options,
)
averaging = Averaging()
callbacks = [Places(), averaging, early_stopping]
trainer = transformers.Trainer(model, arguments, collate, rows[:53], rows[53:], callbacks=callbacks)
OUT.mkdir(exist_ok=True)
Path(f"ready-{os.getpid()}").touch()
output = trainer.train()

reach("after")
if Path("fail").exists():
    raise OSError("the upload failed")
trainer.save_model()
trainer.save_state()
result = {
    "steps": output.global_step,
    "train_loss": output.training_loss,
    "average": averaging.average.tolist(),
    "updates": averaging.updates,
    "losses": list(averaging.losses),
    "eval_loss": trainer.evaluate()["eval_loss"],
}
(OUT / "result.json").write_text(json.dumps(result))
reach("last_line")
