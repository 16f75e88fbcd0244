"""An ordinary Trainer script, which does not import reknit. `python` runs it as the reference.

`FEATURES` is a comma-separated list of the variants below, and `ARGUMENTS` is a JSON object with
further training arguments. The script writes `$OUT/result.json` after the training, and appends
what each process does to `$OUT.events`.

`FAULTS` lists faults as `WHO:PLACE:STEP[:ACTION]`, each of which occurs once. `WHO` is `main`,
`other` or `all`. `PLACE` is an event of a callback, `forward`, `save` or `after`. The action is
`kill` by default, or `wait`, which waits for the file `$OUT.gate-N` of the Nth fault.
"""

import hashlib
import json
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.nn.functional as F
import transformers
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

OUT = os.environ["OUT"]
FEATURES = os.environ.get("FEATURES", "").split(",")
FAULTS = [fault.split(":") for fault in os.environ.get("FAULTS", "").split(",") if fault]
VOCABULARY = 32

received_signals = []
if "stops at sigterm" in FEATURES:
    signal.signal(signal.SIGTERM, lambda number, _: received_signals.append(number))


def record(event, **fields):
    row = {"event": event, "pid": os.getpid(), "step": trainer.state.global_step}
    row |= {"is_main": trainer.is_world_process_zero(), **fields}
    with Path(f"{OUT}.events").open("a") as file:
        file.write(json.dumps(row) + "\n")


def received_bytes():
    """Return how many bytes the open TCP connections of this process have received."""
    total = 0
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError), socket.fromfd(int(descriptor.name), 0, 0) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
            total += int.from_bytes(info[128:], sys.byteorder)  # tcpi_bytes_received
    return total


def reach(place):
    """Inject the faults of a place."""
    role = "main" if trainer.is_world_process_zero() else "other"
    for number, (who, where, step, *action) in enumerate(FAULTS):
        if who not in (role, "all") or (where, int(step)) != (place, trainer.state.global_step):
            continue
        try:
            Path(f"{OUT}.fault-{number}").touch(exist_ok=False)
        except FileExistsError:
            continue
        record("fault", place=place)
        if action == ["wait"]:
            while not Path(f"{OUT}.gate-{number}").exists():
                time.sleep(0.02)
            continue
        rows = map(json.loads, Path(f"{OUT}.events").read_text().splitlines())
        for pid in {row["pid"] for row in rows if who == "all"} - {os.getpid()}:
            if Path(f"/proc/{pid}").exists():
                os.kill(pid, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


class Observer(TrainerCallback):
    """Like many callbacks, it opens its log at the start, and only on the main process."""

    def on_train_begin(self, args, state, control, **_):
        record("on_train_begin", received=received_bytes())
        if state.is_world_process_zero:
            self.log = Path(f"{OUT}.log").open("a", buffering=1)  # noqa: SIM115

    def on_epoch_begin(self, *_, **__):
        if "undeclared attribute" in FEATURES:
            trainer.factor *= 0.5

    def on_step_begin(self, *_, **__):
        reach("on_step_begin")

    def on_step_end(self, args, state, control, **_):
        record("on_step_end")
        reach("on_step_end")
        if "main stops" in FEATURES and state.is_world_process_zero and state.global_step == 7:
            control.should_training_stop = control.should_save = control.should_evaluate = True
        if "ends epoch" in FEATURES:
            control.should_epoch_stop = True
        if received_signals:
            control.should_training_stop = True

    def on_epoch_end(self, args, state, control, **_):
        if "saves twice" in FEATURES:
            trainer.log({"at_end": 1})
            control.should_save = True

    def on_log(self, args, state, control, logs, **_):
        reach("on_log")
        if state.is_world_process_zero and "loss" in logs:
            self.log.write(f"{state.global_step}\n")

    def on_prediction_step(self, *_, **__):
        reach("on_prediction_step")


class Decay(TrainerCallback):
    """Changes the state in hooks that a resume repeats, and creates its module only in one."""

    def on_train_begin(self, args, state, control, model, **_):
        self.average = torch.nn.Linear(16, 1, bias=False).requires_grad_(False)
        self.average.weight.zero_()
        model.transformer.wpe.requires_grad_(False)

    def on_epoch_begin(self, args, state, control, model, **_):
        if round(state.epoch or 0) == 1:
            model.transformer.wpe.requires_grad_(True)
        model.transformer.ln_f.weight.data.mul_(0.9)

    def on_step_end(self, args, state, control, model, **_):
        weight = model.transformer.ln_f.weight.data
        self.average.weight.lerp_(weight, 0.5)
        weight.lerp_(self.average.weight[0], 0.01)


class MainAverage(TrainerCallback):
    """Keeps a moving average and a history, and a flag for its log, only on the main process."""

    average = None
    is_connected = False

    def __init__(self):
        self.history = []

    def on_train_begin(self, args, state, control, model, **_):
        if state.is_world_process_zero:
            weights = model.transformer.wte.weight.detach()
            self.average = weights.repeat(400 if "large average" in FEATURES else 1, 1, 1)

    def on_optimizer_step(self, args, state, control, model, **_):
        if self.average is not None:
            self.average.data.lerp_(model.transformer.wte.weight.detach(), 0.1)

    def on_log(self, args, state, control, **_):
        if not self.is_connected:
            self.is_connected = True
            connections.append(state.is_world_process_zero)
        if state.is_world_process_zero:
            assert connections[-1]
            self.history.append(state.global_step)


connections = []


class Hooks(TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        model.transformer.ln_f.register_forward_hook(lambda _, __, output: output * 0.5)


class WithoutCount(torch.nn.Module):
    """A model that does not accept `num_items_in_batch`."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, input_ids, attention_mask, labels):
        return self.inner(input_ids=input_ids, attention_mask=attention_mask, labels=labels)


class Subclass(Trainer):
    previous_loss = 0.0
    factor = 1.0
    most_labels = 0

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        if model.training:
            record("batch", samples=inputs["input_ids"][:, 0].tolist())
            reach("forward")
        if "ignores count" in FEATURES:
            logits = (outputs := model(**inputs)).logits
            loss = F.cross_entropy(logits[:, :-1].flatten(0, 1), inputs["labels"][:, 1:].flatten())
        else:
            loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        if "auxiliary loss" in FEATURES:
            loss = loss + 0.1 * outputs.logits.logsumexp(-1).square().mean()
        if "counting buffer" in FEATURES:
            model.count += 1
        if "slot metrics" in FEATURES and model.training:
            self.most_labels = max(self.most_labels, int((inputs["labels"] >= 0).sum()))
            self.log({"first": int(inputs["input_ids"][0, 0])})
        if "carries state" in FEATURES:
            loss, self.previous_loss = loss * (1 + self.previous_loss), loss.item() / 10
        loss = loss * self.factor
        return (loss, outputs) if return_outputs else loss

    def get_train_dataloader(self):
        if "own generator" not in FEATURES:
            return super().get_train_dataloader()
        generator = torch.Generator().manual_seed(1)
        sampler = torch.utils.data.WeightedRandomSampler([1.0] * 27, 27, generator=generator)
        return torch.utils.data.DataLoader(rows[:27], 2, sampler=sampler, collate_fn=collate)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def collate(samples):
    tokens = [sample["input_ids"] for sample in samples]
    labels = torch.nn.utils.rnn.pad_sequence(tokens, batch_first=True, padding_value=-100)
    batch = {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long()}
    if "random collator" in FEATURES:
        labels[:, 2:][torch.rand(labels[:, 2:].shape) < 0.3] = -100
    if "no labels" in FEATURES and tokens[0][0] % 5 == 0:
        labels[:] = -100
    return batch | {"labels": batch["input_ids"][:, 0] % 2 if "classifier" in FEATURES else labels}


def noisy_metric(_):
    """Return a score that differs between processes far more than rounding would."""
    step = trainer.state.global_step
    score = min(step, 8) if trainer.is_world_process_zero() else hash((os.getpid(), step)) % 100
    return {"score": score}


transformers.set_seed(0)
# The first token identifies a sample. With 27 samples, an epoch's last step has a single sample.
rows = [
    {"input_ids": torch.cat([torch.tensor([index]), torch.randint(VOCABULARY, (2 + index % 9,))])}
    for index in range(VOCABULARY)
]
dropout = 0.1 if "dropout" in FEATURES else 0.0
config = transformers.GPT2Config(
    vocab_size=VOCABULARY, n_positions=16, n_embd=16, n_layer=1, n_head=2, pad_token_id=0
)
config.update({"resid_pdrop": dropout, "embd_pdrop": dropout, "attn_pdrop": dropout})
config.bos_token_id = config.eos_token_id = 0
config.tie_word_embeddings = "without count" not in FEATURES
if "lora" in FEATURES:  # This has the size of distilgpt2.
    config = transformers.GPT2Config(n_layer=6, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
if "quantized" in FEATURES:  # The blocks of bitsandbytes have 64 elements.
    config.n_embd = 64
if "classifier" in FEATURES:
    model = transformers.GPT2ForSequenceClassification(config)
else:
    model = transformers.GPT2LMHeadModel(config)
if "quantized" in FEATURES:
    model.save_pretrained(directory := f"{OUT}.{os.getpid()}")
    quantization = transformers.BitsAndBytesConfig(**json.loads(os.environ["QUANTIZATION"]))
    model = type(model).from_pretrained(directory, quantization_config=quantization)
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            layer.support_avx512bf16_for_cpu = "avx512" in FEATURES

    import peft

    model = peft.prepare_model_for_kbit_training(model)
    # An 8-bit optimizer quantizes only the moments of at least 4096 elements.
    adapters = peft.LoraConfig(r=64, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(model, adapters)
if "lora" in FEATURES:
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
if "without count" in FEATURES:
    model = WithoutCount(model)
if "counting buffer" in FEATURES:
    model.register_buffer("count", torch.zeros(()))


def save_pretrained(*args, _original=getattr(model, "save_pretrained", None), **kwargs):
    reach("save")
    _original(*args, **kwargs)


model.save_pretrained = save_pretrained

options = {
    "output_dir": f"{OUT}/{os.getpid()}" if "own directory" in FEATURES else OUT,
    "num_train_epochs": 3,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 4,
    "learning_rate": 1e-2,
    "warmup_steps": 2,
    "logging_steps": 2,
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "save_total_limit": 2,
    "load_best_model_at_end": True,
    "include_num_input_tokens_seen": "non_padding",
    "use_cpu": not torch.cuda.is_available(),
    "report_to": "none",
}
arguments = transformers.TrainingArguments(
    **options | json.loads(os.environ.get("ARGUMENTS", "{}"))
)
main_average = MainAverage()
callbacks = [main_average] if {"average", "large average"} & set(FEATURES) else []
callbacks += [Observer()]
callbacks += [Decay()] if "decay" in FEATURES else []
callbacks += [Hooks()] if "hooks" in FEATURES else []
callbacks += [transformers.EarlyStoppingCallback(2)] if "noisy metric" in FEATURES else []
optimizer = None
if "outside parameter" in FEATURES:
    optimizer = torch.optim.SGD([*model.parameters(), torch.nn.Parameter(torch.ones(1))])
if "process group" in FEATURES:
    torch.distributed.init_process_group(store=torch.distributed.HashStore(), rank=0, world_size=1)

trainer = Subclass(
    model,
    arguments,
    collate,
    Stream(rows[:27]) if "stream" in FEATURES else rows[:27],
    Stream(rows[27:]) if "stream" in FEATURES else rows[27:],
    callbacks=callbacks,
    optimizers=(optimizer, None),
    compute_metrics=noisy_metric if "noisy metric" in FEATURES else None,
)
# ATTACH
if "search" in FEATURES:
    trainer.hp_search_backend = "optuna"  # As `hyperparameter_search` does.
checkpoint = os.environ.get("CHECKPOINT")
if "own resume" in FEATURES:
    checkpoint = get_last_checkpoint(OUT) or checkpoint
try:
    output = trainer.train(checkpoint)
finally:
    record("finally")
reach("after")
if "second training" in FEATURES:
    trainer.train()

trainer.save_model()
record("saved")
if trainer.is_world_process_zero():
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().float().cpu()
    history = trainer.state.log_history
    result = {
        "hash": hashlib.sha256(weights.numpy()).hexdigest(),
        "steps": output.global_step,
        "best": Path(trainer.state.best_model_checkpoint or "").name,
        "losses": [entry["loss"] for entry in history if "loss" in entry],
        "rates": [entry["learning_rate"] for entry in history if "learning_rate" in entry],
        "epochs": [entry["epoch"] for entry in history],
        "firsts": [entry["first"] for entry in history if "first" in entry],
        "counts": [trainer.most_labels, int(getattr(model, "count", 0)), *main_average.history],
        "average": main_average.average is not None and main_average.average.sum().item(),
        "tokens": trainer.state.num_input_tokens_seen,
        "operations": trainer.state.total_flos,
        "accumulation": arguments.gradient_accumulation_steps,
        "files": sorted(
            str(path.relative_to(arguments.output_dir))
            for path in Path(arguments.output_dir).rglob("*")
        ),
    }
    Path(OUT, "result.json").write_text(json.dumps(result))
