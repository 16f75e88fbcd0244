"""The model metadata that an export needs: wrappers and the Hugging Face configuration."""

from __future__ import annotations

import json
import weakref
from typing import Any

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel

from reknit._compat import torch_internals

_cache: weakref.WeakKeyDictionary[torch.nn.Module, dict[str, str]] = weakref.WeakKeyDictionary()


def is_parallel(module: torch.nn.Module) -> bool:
    """Return whether DDP or DataParallel wraps a module, which adds `module.` to its names."""
    return isinstance(torch_internals.uncompiled(module), DistributedDataParallel | DataParallel)


def config_files(module: torch.nn.Module) -> dict[str, str]:
    """Return the contents of each configuration file that `save_pretrained` would write.

    The result is empty for models that are not from Hugging Face. It is also empty for models with
    adapters, which need additional files and would otherwise be loaded with newly initialized
    layers.
    """
    # Cached, because this takes milliseconds and every checkpoint needs it.
    if module not in _cache:
        try:
            _cache[module] = _config_files(module)
        except Exception:  # noqa: BLE001
            # A configuration that cannot be serialized must not prevent the checkpoint.
            _cache[module] = {}
    return _cache[module]


def _config_files(module: torch.nn.Module) -> dict[str, str]:
    model: Any = torch_internals.uncompiled(module)
    if is_parallel(model):
        model = model.module
    kinds = {kind.__name__ for kind in type(model).__mro__}  # Avoids importing transformers.
    if "PreTrainedModel" not in kinds or getattr(model, "peft_config", None):
        return {}

    config = json.loads(model.config.to_json_string(use_diff=False))
    config |= {
        "architectures": [type(model).__name__],
        "dtype": str(model.dtype).removeprefix("torch."),
    }
    files = {"config.json": json.dumps(config, indent=2, sort_keys=True) + "\n"}
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        files["generation_config.json"] = model.generation_config.to_json_string()
    return files
