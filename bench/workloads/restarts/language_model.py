"""Trains a randomly initialized language model of a well-known shape on one GPU, for bench/gpu.py.

The script waits for the file `gate` before it uses the GPU, so that it can import its packages
while another job is measured.
"""

# ruff: noqa: E402
import time

STARTED = time.time()  # A restart under torchrun repeats the imports.

import argparse
import sys
from pathlib import Path

import shared_gpu  # noqa: F401 - It lets NCCL accept two workers on one GPU.
import torch
from _compat import keep_pinned_memory
from marks import mark
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

# The hidden and intermediate sizes, the layers, the heads, the key-value heads and the vocabulary.
SHAPES = {
    "0.5b": (896, 4864, 24, 14, 2, 151936),
    "1.5b": (1536, 8960, 28, 12, 2, 151936),  # With AdamW, its state has 18.5 GB.
    "8b": (4096, 14336, 32, 32, 8, 128256),
}
SMALL_SHAPE = (64, 128, 2, 4, 2, 512)
CHECKPOINT = Path("checkpoint.pt")

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("model", choices=SHAPES, help="8b trains only adapters, and 1.5b uses a loop")
parser.add_argument("--slots", type=int, default=4, help="the micro-batches of a Trainer's step")
parser.add_argument("--saver", choices=["reknit", "dcp", "torch"], help="how the loop saves")
parser.add_argument("--save-at", type=int, help="the step after which dcp or torch saves")
parser.add_argument("--hold-at", type=int, help="the step after which the script awaits its kill")
parser.add_argument("--small", action="store_true", help="use a tiny model")
options = parser.parse_args()
uses_lora = options.model == "8b"
if uses_lora:
    from peft import LoraConfig, get_peft_model
if options.saver == "reknit":
    import reknit
if options.saver == "dcp":
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions


def end_step(step, *, is_main=True):
    """Record when the device has finished the step. A copy on another stream may continue."""
    torch.cuda.current_stream().synchronize()
    mark("step", step, device_bytes=torch.cuda.max_memory_allocated())
    if step == options.hold_at and is_main and not Path("held").exists():
        Path("held").touch()
        mark("hold", step)
        time.sleep(1000)


class Marks(TrainerCallback):
    def on_step_end(self, _args, state, _control, **_):
        end_step(state.global_step, is_main=state.is_world_process_zero)


def create_model():
    hidden, intermediate, layers, heads, key_value_heads, vocabulary = shape
    config = LlamaConfig(
        hidden_size=hidden,
        intermediate_size=intermediate,
        num_hidden_layers=layers,
        num_attention_heads=heads,
        num_key_value_heads=key_value_heads,
        vocab_size=vocabulary,
        tie_word_embeddings=not uses_lora,
        use_cache=False,
    )
    with torch.device("cuda"):
        torch.set_default_dtype(torch.bfloat16 if uses_lora else torch.float32)
        model = LlamaForCausalLM(config)
        torch.set_default_dtype(torch.float32)
        if uses_lora:
            adapters = LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
            model = get_peft_model(model, adapters)
    return model


def run_trainer():
    args = TrainingArguments(
        "output",
        max_steps=10_000,
        per_device_train_batch_size=2 if uses_lora else 4,
        gradient_accumulation_steps=options.slots,
        bf16=True,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    data = torch.utils.data.StackDataset(input_ids=tokens, labels=tokens)
    trainer = Trainer(create_model(), args, train_dataset=data, callbacks=[Marks()])
    mark("train", setup_s=time.time() - STARTED)
    trainer.train()


class AsyncSaver:
    """Saves as torch's recipe does: with reused pinned memory, and a wait before the optimizer."""

    def __init__(self):
        self._stager = DefaultStager(StagingOptions(use_shared_memory=False))
        keep_pinned_memory(self._stager)
        self._pending = None

    def allocate(self, state):
        """Pin the memory, which a real job does only in its first save."""
        self._stager.stage(state).result()

    def save(self, state):
        self._pending = dcp.async_save(
            state, checkpoint_id="dcp", async_stager=self._stager, no_dist=True
        )

    def before_update(self):
        if self._pending:
            self._pending.staging_completion.result()
            if self._pending.upload_completion.done():
                self._pending.upload_completion.result()  # This raises the error of a failed save.
                self._pending = None
                mark("saved")


def run_loop():
    model = create_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
    batches = tokens.cuda().unflatten(0, (-1, 2, 8))  # Each step has two micro-batches.
    saver = AsyncSaver() if options.saver == "dcp" else None
    mark("train", setup_s=time.time() - STARTED)

    def state_dict():
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    steps = range(1, 10_000)
    if options.saver == "reknit":
        steps = reknit.State(model=model, optimizer=optimizer).loop(steps)
    elif CHECKPOINT.exists():
        saved = torch.load(CHECKPOINT, mmap=True, map_location="cpu")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        steps = steps[options.save_at :]
        del saved
    for step in steps:
        for batch in batches[step % len(batches)]:
            with torch.autocast("cuda", torch.bfloat16):
                loss = model(input_ids=batch, labels=batch).loss
            loss.backward()
        if saver:
            saver.before_update()
        optimizer.step()
        optimizer.zero_grad()
        end_step(step)
        if saver and step == 1:
            saver.allocate(state_dict())
        elif saver and step == options.save_at:
            saver.save(state_dict())
        elif step == options.save_at:
            torch.save(state_dict(), CHECKPOINT)


mark("imported", imports_s=time.time() - STARTED, is_emulated="cuda_emulator" in sys.modules)
while not Path("gate").exists():
    time.sleep(0.02)
shape = SMALL_SHAPE if options.small else SHAPES[options.model]
torch.manual_seed(0)
tokens = torch.randint(shape[-1], (4096, 16 if options.small else 1024))
if options.model == "1.5b":
    run_loop()
else:
    run_trainer()
