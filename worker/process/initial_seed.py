"""Seeds the global random generators before the script starts.

Importing this module does not import torch.
"""

from __future__ import annotations

import hashlib
import sys

from reknit.config.child_process_env import WorkerContext


def seed_generators(context: WorkerContext) -> None:
    """With ``--seed`` or ``--ring``, seed Python, NumPy and torch identically in all processes.

    Without a seed, a call such as ``random_split`` would give each ring worker different samples.

    ``--ring`` alone does not import torch just to seed it. The forkserver of ring mode has already
    imported torch, unless ``REKNIT_PRELOAD_MODULES`` omits it, as in tests that do not train.
    """
    # The seed is negative unless `--seed` was given.
    if context.seed >= 0:
        root = f"seed/{context.seed}"
    elif context.mode == "ring" and "torch" in sys.modules:
        # A resumed run needs the seed of the original run, so that it splits the data identically.
        run = context.first_run or context.run
        root = f"{context.job}/{run}"
    else:
        return

    from .global_generators import seed_all  # noqa: PLC0415 - It imports torch.

    digest = hashlib.sha256(root.encode()).digest()
    seed = int.from_bytes(digest[:8]) >> 1  # A nonnegative 64-bit integer.
    seed_all(seed)
