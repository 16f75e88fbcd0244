"""Seeds a public script and saves its final parameters.

The copy that `bench/adopt.py` runs imports this module first.

Many public scripts set no seed, and some save nothing, so two runs could not be compared otherwise.
"""

import atexit
import os
import random

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

_parameters = {}


def _remember_parameters(optimizer: torch.optim.Optimizer, *_: object) -> None:
    _parameters[optimizer] = [group["params"] for group in optimizer.param_groups]


@atexit.register
def _save_parameters() -> None:
    if _parameters:
        torch.save(list(_parameters.values()), f"final-parameters-{os.environ['RANK']}.pt")


random.seed(0)
np.random.seed(0)
torch.manual_seed(0)
register_optimizer_step_post_hook(_remember_parameters)
