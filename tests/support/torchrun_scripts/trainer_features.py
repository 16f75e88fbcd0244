"""A script for the transformers Trainer. FEATURES selects its settings, and ATTACH adds reknit's lines.

KILLS lists `event:step` pairs, at each of which one rank is killed once. At the step STOP, the ranks wait for the file
`signaled`. Rank 0 writes everything that the Trainer has reported or saved to `result.json`.
"""
import copy, hashlib, json, os, signal, time
from pathlib import Path
import datasets, tokenizers, torch
import torch.distributed as dist
import transformers as hf
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

FEATURES, OUT, RANK = os.environ["FEATURES"].split(), Path(os.environ["OUT"]), int(os.environ["RANK"])
KILLS = os.environ.get("KILLS", "").split()
OUT.mkdir(exist_ok=True)
dist.init_process_group("gloo")
hf.set_seed(0)
# Older versions of the Trainer load their own checkpoints to the device `cpu:0`, which torch.load does not know.
torch.serialization.register_package(0, lambda _: None, lambda storage, location: storage if location == "cpu:0" else None)

words = ["[PAD]", "[MASK]", "[EOS]", *(f"w{index}" for index in range(3, 64))]
backend = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "[PAD]"))
backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="[PAD]", mask_token="[MASK]", eos_token="[EOS]")
rows = (torch.randint(3, 30, (77, 1)) + torch.randint(3, (77, 16)).cumsum(1)).tolist()

def log(name, value):
    with (OUT / name).open("a") as file:
        print(value, file=file)

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 65

    def __getitem__(self, index):
        log(f"loaded-{RANK}-{os.environ['TORCHELASTIC_RESTART_COUNT']}", index)
        return {"input_ids": rows[index]}

data, evaluation = Rows(), datasets.Dataset.from_dict({"input_ids": rows[65:]})
if "stream" in FEATURES:
    data = datasets.Dataset.from_dict({"input_ids": rows[:65]}).to_iterable_dataset(num_shards=3)
    data = data if "stateful" in FEATURES and "shuffled" not in FEATURES else data.shuffle(seed=0, buffer_size=8)

size = dict(vocab_size=64, hidden_size=64 if "quantized" in FEATURES else 32, num_hidden_layers=2, num_attention_heads=2, bos_token_id=2, eos_token_id=2)
if "mlm" in FEATURES:
    model = hf.BertForMaskedLM(hf.BertConfig(intermediate_size=64, **size))
else:
    model = hf.GPT2LMHeadModel(hf.GPT2Config(n_positions=32, **size))  # The default dropout is 0.1.
if "quantized" in FEATURES:
    model.save_pretrained(OUT / "initial")
    dist.barrier()
    quantization = hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = hf.GPT2LMHeadModel.from_pretrained(OUT / "initial", quantization_config=quantization, device_map={"": "cpu"})
    assert any(parameter.dtype == torch.uint8 for parameter in model.parameters())
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            layer.support_avx512bf16_for_cpu = "avx512" in FEATURES
if "lora" in FEATURES:
    import peft
    model = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM"))

options = dict(
    output_dir=str(OUT / "output"), use_cpu=True, ddp_backend="gloo", per_device_train_batch_size=2,
    gradient_accumulation_steps=6 // dist.get_world_size(), num_train_epochs=3, learning_rate=3e-3, warmup_steps=2,
    logging_steps=4, save_strategy="no", report_to="none", disable_tqdm=True, dataloader_pin_memory=False,
    ddp_find_unused_parameters=False,
)
changes = {
    "fsdp": dict(fsdp="full_shard", fsdp_config={"version": 2, "fsdp_version": 2}),
    "paged": dict(optim="paged_adamw_8bit"),
    "workers": dict(dataloader_num_workers=2),
    "persistent": dict(dataloader_persistent_workers=True),
    "grouped": dict(train_sampling_strategy="group_by_length"),
    "unseedable": dict(accelerator_config={"use_seedable_sampler": False}),
    "stream": dict(max_steps=18),
    "stateful": dict(accelerator_config={"dispatch_batches": False}),
    "constant": dict(lr_scheduler_type="constant", max_steps=int(os.environ.get("STEPS", 18))),
    "save": dict(save_strategy="steps", save_steps=2),
    "eval": dict(
        eval_strategy="steps", eval_steps=3, eval_on_start=True, save_strategy="steps", save_steps=3, save_total_limit=2,
        load_best_model_at_end=True, lr_scheduler_type="reduce_lr_on_plateau", warmup_steps=0,
        lr_scheduler_kwargs={"patience": 1, "threshold": 0.5},
    ),
}
for feature in FEATURES:
    options.update(changes.get(feature, {}))

if "fsdp" in FEATURES:
    # On CPUs, Accelerate silently ignores FSDP and uses DDP. Make it take the path that it takes on GPUs.
    from accelerate.state import AcceleratorState, DistributedType

    def initialize(self, *args, fsdp_plugin=None, original=AcceleratorState.__init__, **kwargs):
        original(self, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            self.distributed_type, self.fsdp_plugin = DistributedType.FSDP, fsdp_plugin

    AcceleratorState.__init__ = initialize

class Trainer(hf.Trainer):
    def training_step(self, model, inputs, *args, **kwargs):
        for row in inputs["input_ids"].tolist():
            log(f"trained-{RANK}", f"{self.state.global_step + 1} {rows.index(row) if row in rows else 'masked'}")
        return super().training_step(model, inputs, *args, **kwargs)

class Loss(torch.nn.Module):
    """Holds the model, and non-persistent buffers, one of which its first call creates."""
    def __init__(self, model):
        super().__init__()
        self.model = model
        self.register_buffer("scale", torch.tensor(0.5), persistent=False)

    def forward(self, errors):
        if not hasattr(self, "first"):
            self.register_buffer("first", errors.detach().mean(), persistent=False)
        return self.scale * (errors - self.first).square().mean()

class Distiller(Trainer):
    """Holds a teacher that follows the model, an optimized parameter, and a head with its own optimizer."""
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.teachers = [copy.deepcopy(self.model).eval()]
        self.loss = Loss(self.model)
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.head = torch.nn.Linear(64, 1)
        self.head_optimizer = torch.optim.Adam(self.head.parameters())
        self.optimizer = torch.optim.AdamW([*self.model.parameters(), self.weight], 3e-3)

    def compute_loss(self, model, inputs, **kwargs):
        self.head_optimizer.step()
        self.head_optimizer.zero_grad()
        with torch.no_grad():
            for average, parameter in zip(self.teachers[0].parameters(), model.parameters()):
                average.data.lerp_(parameter, 0.1)
            targets = self.teachers[0](**inputs).logits
        outputs = model(**inputs)
        return self.weight * outputs.loss + self.loss(self.head(outputs.logits - targets))

def reach(event):
    name = f"{event}:{trainer.state.global_step}"
    if name in KILLS and RANK == (KILLS.index(name) % 3 if event == "step" else 0) and not (OUT / name).exists():
        (OUT / name).touch()
        if event == "save":  # This is the file that safetensors leaves when it is killed.
            Path(options["output_dir"], f"checkpoint-{trainer.state.global_step}", ".tmpAb12Cd").write_text("truncated")
        os.kill(os.getpid(), signal.SIGKILL)

class Faults(hf.TrainerCallback):
    def on_train_begin(self, args, state, control, optimizer, **kwargs):
        assert isinstance(trainer.model_wrapped, FSDPModule if "fsdp" in FEATURES else torch.nn.parallel.DistributedDataParallel)
        assert ("fsdp" in FEATURES) == all(isinstance(parameter, DTensor) for parameter in trainer.model.parameters())
        if RANK == 0:
            log("started", state.global_step)
        # A save calls this hook after it has written the weights, and before it writes the optimizer.
        optimizer.optimizer.register_state_dict_pre_hook(lambda _: reach("save") if trainer.control.should_save else None)

    def on_step_end(self, args, state, control, **kwargs):
        reach("step")
        if state.global_step == int(os.environ.get("STOP", 0)):
            (OUT / f"waiting-{RANK}").touch()
            while not Path("signaled").exists():
                time.sleep(0.02)

    def on_epoch_end(self, *args, **kwargs):
        reach("epoch")

    def on_train_end(self, *args, **kwargs):
        reach("end")

collator = hf.DataCollatorForLanguageModeling(tokenizer, mlm="mlm" in FEATURES, mlm_probability=0.3, seed=7 if "seeded" in FEATURES else None)
# No evaluation reaches this threshold, so the run stops early, at step 15.
callbacks = [Faults(), *([hf.EarlyStoppingCallback(4, 10.0)] if "eval" in FEATURES else [])]
if "sft" in FEATURES:
    import trl
    texts = datasets.Dataset.from_dict({"text": [" ".join(words[index] for index in row) for row in rows[:65]]})
    trainer = trl.SFTTrainer(model, trl.SFTConfig(bf16=False, **options), train_dataset=texts, processing_class=tokenizer, callbacks=callbacks)
else:
    trainer = (Distiller if "held" in FEATURES else Trainer)(model, hf.TrainingArguments(**options), collator, data, evaluation, callbacks=callbacks)
trainer.accelerator.dataloader_config.use_stateful_dataloader = "stateful" in FEATURES
if os.environ.get("ATTACH"):
    import reknit.transformers
    reknit.transformers.attach(trainer, reknit.State(snapshot_every=int(os.environ["ATTACH"])))
checkpoint = os.environ.get("CHECKPOINT")
if "latest" in FEATURES and any(OUT.glob("output/checkpoint-*")):
    checkpoint = hf.trainer_utils.get_last_checkpoint(OUT / "output") if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1" else True
output = trainer.train(resume_from_checkpoint=checkpoint)

def digest(data):
    return hashlib.sha256(data).hexdigest()[:16]

tensors = [tensor.full_tensor() if isinstance(tensor, DTensor) else tensor for tensor in trainer.model.state_dict().values()]
assert all(tensor.isfinite().all() for tensor in tensors)
dist.barrier()
if RANK == 0:
    root = Path(options["output_dir"])
    (OUT / "result.json").write_text(json.dumps({
        "weights": digest(b"".join(tensor.flatten().view(torch.uint8).numpy().tobytes() for tensor in tensors)),
        "steps": output.global_step,
        "train_loss": output.training_loss,
        "logs": [
            {name: value for name, value in entry.items() if not name.endswith(("runtime", "per_second", "_time"))}
            for entry in trainer.state.log_history
        ],
        "best": trainer.state.best_model_checkpoint and Path(trainer.state.best_model_checkpoint).name,
        "files": {
            str(path.relative_to(root)): path.suffix == ".safetensors" and digest(path.read_bytes())
            for path in root.glob("*/*") if path.is_file()
        },
    }))
dist.barrier()
dist.destroy_process_group()
