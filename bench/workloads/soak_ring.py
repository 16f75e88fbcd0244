"""The soak test's script for ring mode.

The arguments are the directory for records and the seconds per step.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

from soak_model import build, digest
from soak_records import CHECKPOINT_INTERVAL, EPOCHS, GLOBAL_BATCH, NODES, SEED, SLOTS, Recorder
from torch.nn import functional

import reknit


def main(directory: Path, pace: float) -> None:
    recorder = Recorder(directory)
    data, model, optimizer = build()
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(
            data, micro_batch=GLOBAL_BATCH // SLOTS, slots=SLOTS, epochs=EPOCHS, seed=SEED
        ):
            if recorder.is_finished(step.index):  # This worker has restored the final state.
                break
            if step.index > 0 and step.index % CHECKPOINT_INTERVAL == 0:
                recorder.snapshot()  # No event announces the start of a checkpoint.
            for inputs, targets, indices in step:
                recorder.samples(step.index, indices.tolist())
                time.sleep(pace * NODES / SLOTS)
                step.backward(functional.mse_loss(model(inputs), targets))
            optimizer.step()
            recorder.weights(step.index, digest(model))
            if recorder.is_finished(step.index + 1):
                break


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]))
