"""Loads a checkpoint as ordinary state dicts.

A checkpoint is read as one flat buffer of tensor data, and a *skeleton* with everything else. The
skeleton contains each saved state dict, with an index in place of each tensor. For example,
`state_dicts` converts a checkpoint of `State(model=model, optimizer=optimizer)` to::

    {"model": {...}, "optimizer": {...}, "reknit": {"step": 100, "models": ["model"], ...}}
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from typing import Any

import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError, UsageError, WireError, parsing
from reknit.checkpoint.lookup import find, latest_job
from reknit.checkpoint.restore import Restored, read_checkpoint
from reknit.checkpoint.skeleton import FORMAT, SavedTensor, Skeleton
from reknit.checkpoint.tensor_layout import Entry, Layout

from .non_tensor_codec import decode, leaves, parse_dtype, tensor_index
from .weight_names import AVERAGED_MODEL_BUFFER, strip_wrappers

MODEL = "model"
METADATA_KEY = "reknit"
"""The key under which a loaded state stores its metadata."""


def load(path: str | os.PathLike[str] = "latest") -> dict[str, Any]:
    """Load a checkpoint, and return the state dict or value of each item of the `State` by name.

    Parameter names have no `torch.compile` or DistributedDataParallel prefixes, and all tensors are
    on the CPU. `state["reknit"]` contains the job, run, checkpoint ID, step and epoch. Every file
    is verified against its hash. This function does not need a running job or a GPU.

    Args:
        path: A checkpoint directory, or a job directory, from which the latest valid checkpoint is
            loaded. The default, `"latest"`, selects the job that last ran on this machine.

    Raises:
        UsageError: If no checkpoint is found.
        CheckpointError: If the checkpoint is damaged. The message names the file.

    Example::

        state = reknit.load("latest")
        model.load_state_dict(state["model"])
    """
    restored, skipped = find(os.fspath(path), read_checkpoint, latest_job)
    for reason in skipped:
        warnings.warn(f"a newer checkpoint was skipped: {reason}", stacklevel=2)
    state, left_out = state_dicts(restored)
    for reason in left_out:
        warnings.warn(f"skipped an object that cannot be loaded: {reason}", stacklevel=2)
    return state


@parsing("the index of the checkpoint")
def read_skeleton(layout: Layout) -> Skeleton:
    """Return the skeleton of a checkpoint. Raise `WireError` if it is invalid."""
    fields = msgpack_codec.unpack(layout.skeleton)
    if fields["format"] != FORMAT:
        raise WireError(
            f"the state has format {fields['format']}, which needs another version of reknit"
        )
    return msgpack_codec.typed(fields, Skeleton)


@parsing("the index of the checkpoint")
def state_dicts(
    restored: Restored, *, modules_only: bool = False
) -> tuple[dict[str, Any], list[str]]:
    """Return a checkpoint's state dicts by name, and an error for each undecodable object.

    Unsharded tensors are views of `restored.memory`, and sharded ones are assembled in new memory.
    """
    skeleton = read_skeleton(restored.layout)
    views: dict[int, torch.Tensor] = {}

    def tensor(number: int) -> torch.Tensor:
        if number not in views:  # Preserves weight tying.
            views[number] = _assemble(restored, skeleton.tensors[number])
        return views[number]

    state: dict[str, Any] = {}
    models = []
    left_out = []
    for name, (kind, encoded, *_) in skeleton.declared.items():
        if modules_only and kind != "module":
            continue
        try:
            state[name] = decode(encoded, tensor)
        except StateError as error:  # For example, an enum that the training script defines.
            left_out.append(f"{name}: {error}")
            continue
        if kind == "module":
            parallel = name in skeleton.parallel
            state[name] = {
                strip_wrappers(key, parallel=parallel): item for key, item in state[name].items()
            }
            if state[name]:
                models.append(name)

    manifest = restored.manifest
    metadata = {
        "job": manifest.job,
        "run": manifest.run,
        "checkpoint": manifest.checkpoint,
        "step": manifest.step,
        "epoch": manifest.epoch,
    }
    return {**state, METADATA_KEY: {**metadata, "models": models}}, left_out


def find_model(state: Mapping[str, Any], what: str) -> str:
    """Return the key of the model named `what` in a loaded checkpoint.

    If the checkpoint contains only one model, `"model"` selects it regardless of its name.

    Raises:
        UsageError: If no model has that name, or if the choice is ambiguous.
    """
    models: list[str] = state[METADATA_KEY]["models"]
    if what in models:
        return what
    # Exclude averaged (EMA or SWA) copies.
    trained = [name for name in models if AVERAGED_MODEL_BUFFER not in state[name]]
    candidates = trained or models
    if what == MODEL and len(candidates) == 1:
        return candidates[0]

    hint = "none of the saved objects has weights"
    if models:
        hint = f"select one with --what {'|'.join(models)}"
    if what == MODEL and models:
        raise UsageError("the checkpoint has several models", hint=hint)
    raise UsageError(f"the checkpoint has no model {what!r}", hint=hint)


@parsing("the index of the checkpoint")
def module_entries(layout: Layout) -> list[Entry]:
    """Return the entries of a checkpoint's index that hold the state dicts of modules."""
    skeleton = read_skeleton(layout)
    states = [encoded for kind, encoded, *_ in skeleton.declared.values() if kind == "module"]
    numbers: set[int] = set()
    for encoded in states:
        for _, leaf in leaves(encoded, ""):
            index = tensor_index(leaf)
            if index is not None:
                numbers.update(entry for entry, _ in skeleton.tensors[index].shards)
    return [layout.entries[number] for number in sorted(numbers)]


def _assemble(restored: Restored, saved: SavedTensor) -> torch.Tensor:
    """Return a view of an unsharded tensor, or copy the shards of a tensor into a new one."""
    shards = [
        (_view(restored.memory, restored.layout.entries[entry]), offset)
        for entry, offset in saved.shards
    ]
    first_shard, _ = shards[0]
    if not saved.shape:  # Only a sharded tensor records a global shape.
        return first_shard

    whole = first_shard.new_empty(saved.shape)
    for shard, offset in shards:
        extents = zip(offset, shard.shape, strict=True)
        region = tuple(slice(start, start + size) for start, size in extents)
        whole[region] = shard
    return whole


def _view(memory: memoryview, entry: Entry) -> torch.Tensor:
    """Return a view whose storage covers one entry, so that `torch.save` writes nothing else."""
    if not entry.size:
        return torch.empty(entry.shape, dtype=parse_dtype(entry.dtype))
    flat = torch.frombuffer(memory, dtype=torch.uint8, count=entry.size, offset=entry.offset)
    return flat.view(parse_dtype(entry.dtype)).view(entry.shape)
