"""The Trainer of transformers on GPUs, with FSDP2, bf16, accumulation, activation checkpointing and evaluation."""
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed
from gpu_common import WITH_REKNIT, fault, report, result

class Kill(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        fault(state.global_step)

arguments = TrainingArguments(
    "out", max_steps=8, per_device_train_batch_size=2, gradient_accumulation_steps=2, learning_rate=1e-3, bf16=True,
    logging_steps=4, save_strategy="no", eval_strategy="steps", eval_steps=4, disable_tqdm=True, report_to=[],
    fsdp=True, fsdp_config={"version": 2, "activation_checkpointing": True},
)
set_seed(0)
model = LlamaForCausalLM(LlamaConfig(
    vocab_size=64, hidden_size=16, intermediate_size=24, num_hidden_layers=1, num_attention_heads=2, attention_dropout=0.1,
    tie_word_embeddings=True, use_cache=False, attn_implementation="eager",  # The fused kernels are not deterministic.
))
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (32, 8))]
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data[:8], callbacks=[Kill()])
if WITH_REKNIT:
    import reknit.transformers
    reknit.transformers.attach(trainer, reknit.State(snapshot_every=2))
trainer.train()
result(trainer.model)
report("RESULT", dict(losses=[[row.get("loss"), row.get("eval_loss")] for row in trainer.state.log_history]))
torch.distributed.destroy_process_group()
