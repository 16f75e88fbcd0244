"""The float64 model, the data and the records of the elastic scripts."""

import json
import os
import threading
import time
from pathlib import Path

import torch
from settings import GLOBAL_BATCH, HOLD_FILE, PACE_FILE, SAMPLES, STEP_SECONDS, WEIGHTS_FILE
from soak_records import Recorder
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

RANK = int(os.environ["RANK"])
WORLD_SIZE = int(os.environ["WORLD_SIZE"])


class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.features = torch.randn(
            SAMPLES, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0)
        )

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {"features": self.features[index], "indices": index}


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        # Neither two nor four ranks can shard these layers evenly.
        self.net = nn.Sequential(nn.Linear(8, 15), nn.Tanh(), nn.Linear(15, 3)).double()

    def forward(self, features, indices):
        progress.on_forward(indices.tolist())
        return {"loss": nn.functional.mse_loss(self.net(features), (3 * features[:, :3]).sin())}


class Progress:
    """Records the samples that reach the model.

    Adam numbers the steps, so no counter of a script is trusted.
    """

    def __init__(self):
        self._recorder = Recorder(Path.cwd())
        self._samples = []
        self.is_finished = False

    def on_forward(self, indices):
        is_inside_accumulation = bool(self._samples)
        if RANK == 0 and is_inside_accumulation and Path(HOLD_FILE).exists():
            Path(HOLD_FILE).unlink()
            threading.Event().wait()
        self._samples += indices
        if Path(PACE_FILE).exists():
            time.sleep(STEP_SECONDS * len(indices) * WORLD_SIZE / GLOBAL_BATCH)

    def on_optimizer_step(self, optimizer, *_):
        # A restore initializes the optimizer with a step, and a wrapper repeats the hook.
        if not self._samples:
            return
        steps = int(next(iter(optimizer.state.values()))["step"])
        self._recorder.samples(steps - 1, self._samples)
        self._recorder.weights(steps - 1, digest=None)
        self._samples = []
        self.is_finished = self._recorder.is_finished(steps)


def save_weights(parameters):
    weights = torch.cat([parameter.detach().flatten() for parameter in parameters])
    if RANK == 0:
        Path(WEIGHTS_FILE).write_text(json.dumps(weights.tolist()))


progress = Progress()
register_optimizer_step_post_hook(progress.on_optimizer_step)
