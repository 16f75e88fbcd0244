"""The soak test's reference for ring mode: gradient accumulation in one process.

The loop takes only the sample order and the seed of each micro-batch from reknit. The argument is
the directory for records.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from soak_model import build, digest
from soak_records import EPOCHS, GLOBAL_BATCH, SAMPLES, SEED, SLOTS, Recorder
from torch.nn import functional

from reknit.job.sampling.sample_order import IndexedSchedule, slot_seed


def main(directory: Path) -> None:
    recorder = Recorder(directory)
    data, model, optimizer = build()
    schedule = IndexedSchedule(SAMPLES, GLOBAL_BATCH // SLOTS, SLOTS, EPOCHS, SEED)
    step = 0
    while not recorder.is_finished(step):
        optimizer.zero_grad()
        for slot in range(SLOTS):
            inputs, targets, _ = data[schedule.slot_samples(step, slot).tolist()]
            torch.default_generator.manual_seed(slot_seed(SEED, step, slot))
            functional.mse_loss(model(inputs), targets).backward()
        for parameter in model.parameters():
            parameter.grad /= SLOTS
        optimizer.step()
        recorder.weights(step, digest(model))
        step += 1


if __name__ == "__main__":
    main(Path(sys.argv[1]))
