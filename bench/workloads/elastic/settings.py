"""The constants and files that bench/elastic.py shares with its training scripts.

This module does not import torch.
"""

GLOBAL_BATCH = 32
MICRO_BATCH = 4
STEPS_PER_EPOCH = 25
SAMPLES = GLOBAL_BATCH * STEPS_PER_EPOCH
EPOCHS = 1000
"""More epochs than any run reaches. The benchmark sets the last step after the last resize."""

PACE_FILE = "pace"
"""While this file exists, each optimizer step sleeps for `STEP_SECONDS`, which leaves the CPUs to
starting nodes.
"""
STEP_SECONDS = 0.4
HOLD_FILE = "hold"
"""Rank 0 deletes this file between two micro-batches of an optimizer step, and then waits to be
killed.
"""
WEIGHTS_FILE = "weights.json"
