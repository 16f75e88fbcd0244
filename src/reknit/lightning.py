"""Ring mode version of the Lightning Trainer. Importing this module selects ring mode. See docs/how-to/lightning.md."""

# ruff: noqa: E402 - Ring mode must be selected before the library reads torchrun's environment variables.

from __future__ import annotations

from reknit.worker.integrations import substitution

substitution.select_ring("imported reknit.lightning")

from reknit.worker.integrations.lightning import _compat, strategy
from reknit.worker.integrations.lightning.trainer import RingTrainer as Trainer

__all__ = ["Trainer"]

_compat.check_version()
strategy.reset_cached_ranks()
