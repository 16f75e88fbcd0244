"""Loads a checkpoint as ordinary state dicts."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from typing import Any

import torch

from reknit.checkpoint.lookup import find, latest_job
from reknit.checkpoint.restore import Restored, read_checkpoint
from reknit.checkpoint.tensor_layout import Entry, Layout
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import StateError, UsageError, parsing

from .non_tensor_codec import decode, parse_dtype
from .weight_names import COUNT, strip_wrappers

MODEL = "model"
ABOUT = "reknit"
"""The key under which a loaded state stores its metadata."""


def load(path: str | os.PathLike[str] = "latest") -> dict[str, Any]:
    """Load a checkpoint and return the state dict of each tracked object, by name.

    Parameter names have no `torch.compile` or DistributedDataParallel prefixes, and all tensors are on the CPU.
    `state["reknit"]` contains the job, run, checkpoint ID, step and epoch. Every file is verified against its hash.
    This function does not need a running job or a GPU.

    Args:
        path: A checkpoint directory, or a job directory, from which the latest valid checkpoint is loaded. The default,
            `"latest"`, selects the job that last ran on this machine.

    Raises:
        UsageError: If no checkpoint is found.
        CheckpointError: If the checkpoint is damaged. The message names the file.

    Example::

        state = reknit.load("latest")
        model.load_state_dict(state["model"])
    """
    restored, skipped = find(os.fspath(path), read_checkpoint, latest_job)
    for why in skipped:
        warnings.warn(f"a newer checkpoint was skipped: {why}", stacklevel=2)
    state, left_out = state_dicts(restored)
    for why in left_out:
        warnings.warn(f"skipped an object that cannot be loaded: {why}", stacklevel=2)
    return state


@parsing("the index of the checkpoint")
def state_dicts(restored: Restored, *, modules_only: bool = False) -> tuple[dict[str, Any], list[str]]:
    """Return a checkpoint's state dicts by name, and an error message for each object that cannot be decoded.

    The tensors are views of `restored.memory`.
    """
    skeleton = msgpack_codec.unpack(restored.layout.skeleton)
    views: dict[int, torch.Tensor] = {}

    def tensor(number: int) -> torch.Tensor:
        if number not in views:  # Preserves weight tying.
            views[number] = _assemble(restored, *_find_shards(skeleton, number))
        return views[number]

    modules: dict[str, dict[str, Any]] = {}
    parallel = skeleton.get("parallel", ())
    for name, kind, number, *_ in skeleton["places"]:
        root, _, rest = name.partition(".")
        own = modules.setdefault(root, {})
        if kind != "transient" and number is not None:
            own[strip_wrappers(rest, parallel=root in parallel)] = tensor(number)
    state: dict[str, Any] = {}
    left_out = []
    for name, encoded in skeleton["objects"].items():
        if modules_only and name not in modules:
            continue
        try:
            value = decode(encoded, tensor)
        except StateError as error:  # For example, an enum that the training script defines.
            left_out.append(f"{name}: {error}")
            continue
        if name in modules:
            paths = {path: f"{path}._extra_state".removeprefix(".") for path in value}
            extra = {strip_wrappers(paths[path], parallel=name in parallel): item for path, item in value.items()}
            value = modules[name] | extra
        state[name] = value
    manifest = restored.manifest
    metadata = {
        "job": manifest.job,
        "run": manifest.run,
        "checkpoint": manifest.checkpoint,
        "step": manifest.step,
        "epoch": manifest.epoch,
    }
    return {**state, ABOUT: {**metadata, "models": [name for name, own in modules.items() if own]}}, left_out


def find_model(state: Mapping[str, Any], what: str) -> str:
    """Return the key of the model named `what` in a loaded checkpoint.

    If the checkpoint contains only one model, `"model"` selects it regardless of its name.

    Raises:
        UsageError: If no model has that name, or if the choice is ambiguous.
    """
    models: list[str] = state[ABOUT]["models"]
    if what in models:
        return what
    own = [name for name in models if COUNT not in state[name]]  # Exclude averaged (EMA or SWA) copies.
    if what == MODEL and len(own) == 1:
        return own[0]
    hint = f"select one with --what {'|'.join(models)}" if models else "none of the saved objects has weights"
    raise UsageError(
        f"the checkpoint has {'several models' if what == MODEL and models else f'no model {what!r}'}", hint=hint
    )


@parsing("the index of the checkpoint")
def module_entries(layout: Layout) -> list[Entry]:
    """Return the entries of a checkpoint's index that describe module parameters, buffers and extra state."""
    skeleton = msgpack_codec.unpack(layout.skeleton)
    places = skeleton["places"]
    extra = tuple({f"{name.partition('.')[0]} extra state" for name, *_ in places})
    tensors = [number for _, _, number, *_ in places if number is not None]
    numbers = {entry for number in tensors for entry, _ in _find_shards(skeleton, number)[1]}
    return [item for n, item in enumerate(layout.entries) if n in numbers or item.path.startswith(extra)]


@parsing("the index of the checkpoint")
def configurations(layout: Layout) -> Mapping[str, Mapping[str, str]]:
    """Return the stored Hugging Face configuration files of each module, by module name."""
    found: Mapping[str, Mapping[str, str]] = msgpack_codec.unpack(layout.skeleton).get("configurations", {})
    return found


def _find_shards(skeleton: Mapping[str, Any], number: int) -> tuple[list[int], list[tuple[int, list[int]]]]:
    """Return the full shape of a sharded checkpoint tensor, and the index entry and offset of each shard.

    For an unsharded tensor, the shape is empty and there is one entry.
    """
    shape, pieces = skeleton["tensors"][number] if "tensors" in skeleton else ([], [(number, [])])
    return shape, pieces


def _assemble(restored: Restored, shape: list[int], pieces: list[tuple[int, list[int]]]) -> torch.Tensor:
    shards = [(_view(restored.memory, restored.layout.entries[entry]), offset) for entry, offset in pieces]
    if not shape:
        return shards[0][0]
    whole = shards[0][0].new_empty(shape)
    for shard, offset in shards:
        whole[tuple(slice(at, at + size) for at, size in zip(offset, shard.shape, strict=True))] = shard
    return whole


def _view(memory: memoryview, entry: Entry) -> torch.Tensor:
    """Return a tensor view whose storage covers only its own bytes, so that `torch.save` writes nothing else."""
    if not entry.size:
        return torch.empty(entry.shape, dtype=parse_dtype(entry.dtype))
    flat = torch.frombuffer(memory, dtype=torch.uint8, count=entry.size, offset=entry.offset)
    return flat.view(parse_dtype(entry.dtype)).view(entry.shape)
