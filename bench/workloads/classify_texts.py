"""Text classification after the transformers quick tour: `classify_texts.py EPOCHS`.

The quick tour has no runnable script. This version uses a small model of the same architecture and
synthetic texts.
"""

import random
import sys

from datasets import Dataset
from transformers import (
    AutoModelForSequenceClassification,
    BertTokenizer,
    DataCollatorWithPadding,
    DistilBertConfig,
    Trainer,
    TrainingArguments,
    set_seed,
)

set_seed(0)
words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *(f"w{number}" for number in range(995))]
texts = [" ".join(random.choices(words[5:], k=random.randint(10, 50))) for _ in range(1600)]
tokenizer = BertTokenizer(vocab={word: number for number, word in enumerate(words)})
dataset = Dataset.from_dict({"text": texts, "label": [len(text) % 2 for text in texts]})
dataset = dataset.map(lambda rows: tokenizer(rows["text"]), batched=True).train_test_split(
    0.1, seed=0
)
config = DistilBertConfig(vocab_size=len(words), dim=128, hidden_dim=512, n_layers=2, n_heads=2)

Trainer(
    model=AutoModelForSequenceClassification.from_config(config),
    args=TrainingArguments(
        "out", learning_rate=2e-5, num_train_epochs=int(sys.argv[1]), use_cpu=True
    ),
    train_dataset=dataset["train"],
    eval_dataset=dataset["test"],
    processing_class=tokenizer,
    data_collator=DataCollatorWithPadding(tokenizer),
).train()
