"""Ring mode versions of the transformers Trainers. Importing this module selects ring mode.

See docs/how-to/transformers.md.
"""

# ruff: noqa: E402 - Ring mode must be selected before the library reads torchrun's environment variables.

from __future__ import annotations

from reknit.worker.integrations import substitution

substitution.select_ring("imported reknit.transformers")

import transformers

from reknit.worker.integrations.transformers import _compat
from reknit.worker.integrations.transformers.trainer import RingTraining

__all__ = ["RingTraining", "Seq2SeqTrainer", "Trainer"]


_compat.check_version()


class Trainer(RingTraining):
    """A `transformers.Trainer` that trains in ring mode."""


class Seq2SeqTrainer(RingTraining, transformers.Seq2SeqTrainer):  # type: ignore[misc]
    """A `transformers.Seq2SeqTrainer` that trains in ring mode."""
