"""Trains with the TRL method in the first argument, and with a reference model that follows the policy."""
import hashlib, json, os, random, sys
from pathlib import Path
import datasets, tokenizers, torch, trl
import transformers as hf
from fault_injection import kill_once_at
import reknit.transformers  # reknit

METHOD, OUT, RANK = sys.argv[1], Path(os.environ["OUT"]), os.environ.get("RANK", "0")
words = ["[PAD]", "[EOS]", *(f"w{index}" for index in range(30))]
backend = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "[PAD]"))
backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="[PAD]", eos_token="[EOS]")

class Faults(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        kill_once_at(state.global_step)

def texts(count):
    return [" " + " ".join(random.choices(words[2:], k=4)) for _ in range(count)]

def reward(completions, **kwargs):
    return [float(completion.count("w1")) for completion in completions]

hf.set_seed(0)
initial = str(OUT / f"initial-{RANK}")
size = dict(vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
hf.LlamaForCausalLM(hf.LlamaConfig(pad_token_id=0, eos_token_id=1, bos_token_id=1, **size)).save_pretrained(initial)
options = dict(
    use_cpu=True, ddp_backend="gloo", bf16=False, gradient_checkpointing=False, report_to="none", disable_tqdm=True, save_strategy="no",
    per_device_train_batch_size=4, learning_rate=3e-3, max_steps=20, logging_steps=5, beta=0.1, sync_ref_model=True, ref_model_sync_steps=4,
)
if METHOD == "DPO":
    columns, arguments = {name: texts(96) for name in ("prompt", "chosen", "rejected")}, {}
else:
    columns, arguments = {"prompt": texts(12)}, {"reward_funcs": reward}
    options |= dict(num_generations=4, max_completion_length=4, num_iterations=2, steps_per_generation=2)
trainer = getattr(trl, f"{METHOD}Trainer")(
    initial, args=getattr(trl, f"{METHOD}Config")(str(OUT), **options), train_dataset=datasets.Dataset.from_dict(columns),
    processing_class=tokenizer, callbacks=[Faults()], **arguments,
)
reknit.transformers.attach(trainer, reknit.State(snapshot_every=3))  # reknit
trainer.train()

weights = b"".join(parameter.detach().numpy().tobytes() for model in (trainer.model, trainer.ref_model) for parameter in model.parameters())
logs = [(entry.get("loss"), entry.get("reward")) for entry in trainer.state.log_history]
(OUT / f"result-{RANK}").write_text(json.dumps([hashlib.sha256(weights).hexdigest(), logs]))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
