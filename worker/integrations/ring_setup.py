"""Adapts Accelerate and ``TrainingArguments`` in a ring worker, before its script uses them.

A worker imports this module before the script runs, so it must import neither torch nor a
framework.
"""

from __future__ import annotations

import functools
import importlib
from types import ModuleType

import wrapt


@functools.cache
def install() -> None:
    """Adapt the packages that a standby has imported, and those that the script will import."""
    wrapt.register_post_import_hook(_adapt_state, "accelerate.state")
    wrapt.register_post_import_hook(_adapt_accelerator, "accelerate.accelerator")
    wrapt.register_post_import_hook(_adapt_arguments, "transformers.training_args")
    for method in ("dpo", "kto"):
        wrapt.register_post_import_hook(_adapt_precomputation, f"trl.trainer.{method}_trainer")


def _adapt_state(module: ModuleType) -> None:
    _adapter("ring_role").adapt_state(module.PartialState)


def _adapt_accelerator(module: ModuleType) -> None:
    _adapter("ring_role").adapt_accelerator(module.Accelerator)


def _adapt_arguments(module: ModuleType) -> None:
    _adapter("ring_role").adapt_arguments(module.TrainingArguments)
    _adapter("transformers.ring.slots").apply_on_creation(module.TrainingArguments)


def _adapt_precomputation(module: ModuleType) -> None:
    _adapter("transformers._compat").wrap_precomputation(module, _adapter("ring_role").call_as_main)


def _adapter(name: str) -> ModuleType:
    return importlib.import_module(f"reknit.worker.integrations.{name}")
