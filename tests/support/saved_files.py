"""Describes the files that a training script has saved, so that two runs can be compared bit for
bit.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

TORCH_SUFFIXES = {".bin", ".ckpt", ".pt", ".pth"}
RAW_SUFFIXES = {".distcp", ".npy"}


def saved_files(directory: Path) -> dict[str, dict[str, str]]:
    """Return the relative name of every file, with a digest of each tensor in it.

    Other content is ignored, because logs and training state contain times and absolute paths.
    """
    files = (
        file for file in directory.rglob("*") if file.is_file() and "__pycache__" not in file.parts
    )
    return {
        # Lightning's checkpoints use absolute paths as dictionary keys.
        str(file.relative_to(directory)): {
            key.replace(str(directory), ""): one for key, one in _digests(file).items()
        }
        for file in files
    }


def _digests(file: Path) -> dict[str, str]:
    if file.suffix in RAW_SUFFIXES:
        return {"bytes": hashlib.sha256(file.read_bytes()).hexdigest()}
    if file.suffix == ".safetensors":
        return dict(_tensor_digests(safetensors.torch.load_file(file)))
    if file.suffix in TORCH_SUFFIXES:
        return dict(_tensor_digests(torch.load(file, map_location="cpu", weights_only=False)))
    return {}


def _tensor_digests(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    if isinstance(value, torch.Tensor):
        raw = value.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        yield path, f"{value.dtype} {list(value.shape)} {hashlib.sha256(raw).hexdigest()}"
    elif isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _tensor_digests(item, f"{path}/{key}")
