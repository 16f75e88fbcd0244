"""Trains a classifier of handwritten digits with the Trainer of transformers.

The script does not import reknit, and downloads nothing.

    reknit run --ring --attach --nproc-per-node 3 --slots 6 examples/digits_trainer.py
    OMP_NUM_THREADS=1 python examples/digits_trainer.py

With the same number of threads, both commands produce bitwise identical weights, even if workers
are killed.
"""

import argparse
import hashlib
import json

import torch
from sklearn.datasets import load_digits
from torch import nn
from transformers import Trainer, TrainingArguments


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(1, 32, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(32, 64, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(64 * 4 * 4, 10),
        )

    def forward(self, images, labels):
        logits = self.layers(images)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=30)
parser.add_argument("--output", default="digits", help="the Trainer's output directory")
args = parser.parse_args()

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
labels = torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 5 == 0
pairs = zip(images[~is_test], labels[~is_test], strict=True)
dataset = [{"images": image, "labels": label} for image, label in pairs]

torch.manual_seed(0)
model = Classifier()
training_args = TrainingArguments(
    args.output,
    num_train_epochs=args.epochs,
    per_device_train_batch_size=16,
    gradient_accumulation_steps=6,  # In ring mode, the workers share these micro-batches.
    learning_rate=2e-3,
    logging_steps=100,
    save_strategy="no",
    disable_tqdm=True,
    use_cpu=True,
)
Trainer(model, training_args, train_dataset=dataset).train()

with torch.no_grad():
    predictions = model.layers(images[is_test]).argmax(1)
    weights = nn.utils.parameters_to_vector(model.parameters()).numpy().tobytes()
accuracy = (predictions == labels[is_test]).float().mean().item()
result = {"accuracy": round(accuracy, 4), "weights": hashlib.sha256(weights).hexdigest()}
print(json.dumps(result), flush=True)
