"""What a checkpoint holds, as the state dicts that the script's own objects gave.

state = reknit.load("latest")
model.load_state_dict(state["model"])
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from typing import Any

import torch

from reknit.checkpoint.lookup import find, newest_job
from reknit.checkpoint.restore import Restored, read_checkpoint
from reknit.checkpoint.tensor_layout import Entry, Layout
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import StateError, UsageError, parsing

from .non_tensor_codec import decode, dtype_named
from .weight_names import COUNT, without_wrapper

MODEL = "model"
ABOUT = "reknit"
"""Under this name a state says what it is of."""


def load(path: str | os.PathLike[str] = "latest") -> dict[str, Any]:
    """Return the state in a checkpoint: the state dict of each object that the script has tracked, by its name.

    Names of weights are those of the model alone, also if it was compiled or given to DistributedDataParallel.
    Every file is compared with its hash. Tensors are on the CPU; `state["reknit"]` says of which job, run, step and
    epoch they are. No ring, no GPU and none of the run's processes is needed.

    Args:
        path: a checkpoint's folder, or a job's, whose newest sound checkpoint is taken; `latest`: of the job that was
            run last on this machine.

    Raises:
        UsageError: there is no checkpoint.
        CheckpointError: it is damaged; names the file.
    """
    restored, skipped = find(os.fspath(path), read_checkpoint, newest_job)
    for why in skipped:
        warnings.warn(f"a newer checkpoint was skipped: {why}", stacklevel=2)
    state, left_out = state_dicts(restored)
    for why in left_out:
        warnings.warn(f"left out: {why}", stacklevel=2)
    return state


@parsing("the index of the checkpoint")
def state_dicts(restored: Restored, *, modules_only: bool = False) -> tuple[dict[str, Any], list[str]]:
    """Return the state dicts by name, as views of the checkpoint's memory, and what cannot be made here, with why."""
    skeleton = msgpack_codec.unpack(restored.layout.skeleton)
    views: dict[int, torch.Tensor] = {}

    def tensor(number: int) -> torch.Tensor:
        if number not in views:  # tied ones are one tensor, as they were
            views[number] = _assemble(restored, *_pieces(skeleton, number))
        return views[number]

    modules: dict[str, dict[str, Any]] = {}
    parallel = skeleton.get("parallel", ())
    for name, kind, number, *_ in skeleton["places"]:
        root, _, rest = name.partition(".")
        own = modules.setdefault(root, {})
        if kind != "transient" and number is not None:
            own[without_wrapper(rest, parallel=root in parallel)] = tensor(number)
    state: dict[str, Any] = {}
    left_out = []
    for name, coded in skeleton["objects"].items():
        if modules_only and name not in modules:
            continue
        try:
            value = decode(coded, tensor)
        except StateError as error:  # an Enum of the script's, say
            left_out.append(f"{name}: {error}")
            continue
        if name in modules:
            paths = {path: f"{path}._extra_state".removeprefix(".") for path in value}
            extra = {without_wrapper(paths[path], parallel=name in parallel): one for path, one in value.items()}
            value = modules[name] | extra
        state[name] = value
    at = restored.manifest
    about = {"job": at.job, "run": at.run, "checkpoint": at.checkpoint, "step": at.step, "epoch": at.epoch}
    return {**state, ABOUT: {**about, "models": [name for name, own in modules.items() if own]}}, left_out


def model_in(state: Mapping[str, Any], what: str) -> str:
    """The name of the model that is meant: `model` is also the only one, whatever it is called.

    Raises:
        UsageError: there is none of that name, or several could be meant.
    """
    models: list[str] = state[ABOUT]["models"]
    if what in models:
        return what
    own = [name for name in models if COUNT not in state[name]]  # not an average of another one
    if what == MODEL and len(own) == 1:
        return own[0]
    there = f"say one of them: --what {'|'.join(models)}" if models else "nothing in it has weights"
    raise UsageError(
        f"the checkpoint has {'several models' if what == MODEL and models else f'no model {what!r}'}", hint=there
    )


@parsing("the index of the checkpoint")
def of_modules(layout: Layout) -> list[Entry]:
    """What a state holds of modules: parameters and buffers, without the moments of optimizers."""
    skeleton = msgpack_codec.unpack(layout.skeleton)
    places = skeleton["places"]
    extra = tuple({f"{name.partition('.')[0]} extra state" for name, *_ in places})
    tensors = [number for _, _, number, *_ in places if number is not None]
    numbers = {entry for number in tensors for entry, _ in _pieces(skeleton, number)[1]}
    return [one for n, one in enumerate(layout.entries) if n in numbers or one.path.startswith(extra)]


@parsing("the index of the checkpoint")
def configurations(layout: Layout) -> Mapping[str, Mapping[str, str]]:
    """What `model_config.config_files` gave for each module, by the module's name."""
    found: Mapping[str, Mapping[str, str]] = msgpack_codec.unpack(layout.skeleton).get("configurations", {})
    return found


def _pieces(skeleton: Mapping[str, Any], number: int) -> tuple[list[int], list[tuple[int, list[int]]]]:
    """Return the shape of a sharded tensor, and the entry and offset of each shard. Other tensors have one entry."""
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
    """The tensor, with a storage of its own size: saved by itself it takes no more than it has."""
    if not entry.size:
        return torch.empty(entry.shape, dtype=dtype_named(entry.dtype))
    flat = torch.frombuffer(memory, dtype=torch.uint8, count=entry.size, offset=entry.offset)
    return flat.view(dtype_named(entry.dtype)).view(entry.shape)
