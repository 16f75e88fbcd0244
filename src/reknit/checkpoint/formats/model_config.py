"""What readers of a model need besides its weights: whether it was wrapped, and a configuration of Hugging Face's."""

from __future__ import annotations

import json
import weakref
from typing import Any

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel

from reknit.runtime import _torch_compat

_known: weakref.WeakKeyDictionary[torch.nn.Module, dict[str, str]] = weakref.WeakKeyDictionary()


def is_parallel(module: torch.nn.Module) -> bool:
    """True if all names in it begin with `module.`, which the model alone does not have."""
    return isinstance(_torch_compat.uncompiled(module), DistributedDataParallel | DataParallel)


def config_files(module: torch.nn.Module) -> dict[str, str]:
    """Name and text of the files, as `save_pretrained` writes them; none for other models, and for those with adapters.

    Adapters are files of their own kind, and a folder without them would be read as a model with fresh layers.
    """
    if module not in _known:  # made once: it takes milliseconds, and each checkpoint asks
        try:
            _known[module] = _config_files(module)
        except Exception:  # noqa: BLE001 - it is no JSON, say: the state travels without it
            _known[module] = {}
    return _known[module]


def _config_files(module: torch.nn.Module) -> dict[str, str]:
    model: Any = _torch_compat.uncompiled(module)
    model = model.module if is_parallel(model) else model
    kinds = {kind.__name__ for kind in type(model).__mro__}  # without importing transformers
    if "PreTrainedModel" not in kinds or getattr(model, "peft_config", None):
        return {}
    about = json.loads(model.config.to_json_string(use_diff=False))
    about |= {"architectures": [type(model).__name__], "dtype": str(model.dtype).removeprefix("torch.")}
    files = {"config.json": json.dumps(about, indent=2, sort_keys=True) + "\n"}
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        files["generation_config.json"] = model.generation_config.to_json_string()
    return files
