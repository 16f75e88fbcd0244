"""Seeds the global random generators before the script starts.

Importing this module does not import torch.
"""

from __future__ import annotations

import hashlib
import importlib
import sys

from reknit.config.child_process_env import WorkerContext


def seed_generators(context: WorkerContext) -> None:
    """Seed Python, NumPy and torch identically in all processes, if ``--seed`` or ``--ring`` is given.

    Without a seed, a call such as ``random_split`` would give each ring worker different samples.
    """
    if context.seed >= 0:
        root = f"seed/{context.seed}"
    elif context.mode == "ring" and "torch" in sys.modules:
        root = f"{context.job}/{context.first_run or context.run}"
    else:
        return
    seed = hashlib.sha256(root.encode()).digest()[:8]
    importlib.import_module("reknit.worker.process.global_generators").seed_all(
        int.from_bytes(seed) >> 1
    )
