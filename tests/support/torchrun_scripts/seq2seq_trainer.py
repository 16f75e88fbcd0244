"""Seq2SeqTrainer generates during each evaluation, keeps the best model, and predicts with it."""
import os
import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import Seq2SeqTrainer, Seq2SeqTrainingArguments, T5Config, T5ForConditionalGeneration, set_seed
from weight_summary import result

def pairs(n):
    sources = [torch.randint(2, 16, (2 + i % 5,)).tolist() for i in range(n)]
    return [{"input_ids": source + [1], "labels": source[::-1] + [1]} for source in sources]

def collate(rows):
    ids = pad_sequence([torch.tensor(row["input_ids"]) for row in rows], batch_first=True)
    labels = pad_sequence([torch.tensor(row["labels"]) for row in rows], batch_first=True, padding_value=-100)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": labels}

def score(found):
    predicted, wanted = np.maximum(found.predictions, 0)[:, 1:], np.maximum(found.label_ids, 0)
    width = min(predicted.shape[1], wanted.shape[1])
    right = (predicted[:, :width] == wanted[:, :width]) & (wanted[:, :width] > 0)
    return {"tokens": float(right.sum() / (wanted > 0).sum()), "rows": len(predicted)}

OUT = os.environ.get("OUT", "out")
set_seed(0)
train, valid = pairs(96), pairs(18)
model = T5ForConditionalGeneration(T5Config(vocab_size=16, d_model=32, d_kv=8, d_ff=64, num_layers=1, num_heads=2, dropout_rate=0.0,
                                            pad_token_id=0, eos_token_id=1, decoder_start_token_id=0))
args = Seq2SeqTrainingArguments(
    OUT, use_cpu=True, per_device_train_batch_size=8, per_device_eval_batch_size=8, num_train_epochs=3, learning_rate=5e-3,
    eval_strategy="epoch", save_strategy="epoch", save_total_limit=1, load_best_model_at_end=True, metric_for_best_model="tokens",
    predict_with_generate=True, generation_max_length=9, report_to="none", disable_tqdm=True)
trainer = Seq2SeqTrainer(model=model, args=args, train_dataset=train, eval_dataset=valid, data_collator=collate,
                         compute_metrics=score)
trainer.train()
final = trainer.predict(valid)
if trainer.is_world_process_zero():
    best = os.path.basename(trainer.state.best_model_checkpoint)
    print(result(model), f"best={best} rows={final.metrics['test_rows']} tokens={final.metrics['test_tokens']:.6f}")
