"""Weights out of whatever file there is, as groups of tensors: none of them is run, none is trusted."""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from reknit.checkpoint.local_cache import fetch
from reknit.checkpoint.restore import read_checkpoint
from reknit.runtime._torch_compat import DCP_METADATA_GLOBALS
from reknit.runtime.errors import MALFORMED, UsageError

from .state_dicts import of_modules, state_dicts
from .weight_files import WeightFiles

Groups = Mapping[str, Mapping[str, torch.Tensor]]
"""Path of a group in the file (`model`; empty for the file itself) -> its tensors by name."""


def read_weights(found: WeightFiles) -> Groups:
    """Read all weights of a file or folder, on the CPU.

    Raises:
        UsageError: it cannot be read, or holds no weights.
        CheckpointError: a checkpoint of reknit's is damaged.
    """
    try:
        groups = dict(_groups(_read(found)))
    except (SafetensorError, OSError, EOFError, pickle.UnpicklingError, *MALFORMED) as error:
        first = str(error).partition("\n")[0]
        raise UsageError(
            f"no weights can be read from {found.path}: {first}",
            hint="save them as a state dict: torch.save(model.state_dict(), path)",
        ) from error
    if not groups:
        raise UsageError(f"{found.path} holds no weights by name", hint="save them as model.state_dict()")
    return groups


def _read(found: WeightFiles) -> Mapping[Any, Any]:
    if found.form == "reknit":
        return state_dicts(read_checkpoint(fetch(found.path), of_modules), modules_only=True)[0]
    if found.form == "dcp":
        return _read_dcp(found.files[0].parent)
    whole: dict[Any, Any] = {}
    for file in found.files:
        if found.form == "safetensors":
            part = load_file(file)
        else:
            part = torch.load(file, map_location="cpu", weights_only=True)
        if not isinstance(part, Mapping):
            raise ValueError(f"it holds a {type(part).__name__}, not tensors by name")  # noqa: TRY004 - told as the rest
        whole |= part
    return whole


class _MetadataUnpickler(pickle.Unpickler):
    """Makes the records that the index of a distributed checkpoint consists of, and nothing else."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] == "pathlib":  # where it was saved
            return lambda *_: None
        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if not is_dtype and name not in DCP_METADATA_GLOBALS.get(module, ()):
            raise pickle.UnpicklingError(f"its .metadata would run {module}.{name}")
        return super().find_class(module, name)


def _refuse_object(*_: object) -> None:
    raise pickle.UnpicklingError("an object stands in the place of a tensor")


def _read_dcp(folder: Path) -> Mapping[Any, Any]:
    from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner  # noqa: PLC0415
    from torch.distributed.checkpoint.filesystem import FileSystemReader  # noqa: PLC0415 - takes a second
    from torch.distributed.checkpoint.metadata import TensorStorageMetadata  # noqa: PLC0415
    from torch.distributed.checkpoint.state_dict_loader import load  # noqa: PLC0415

    with (folder / ".metadata").open("rb") as file:
        about = _MetadataUnpickler(file).load()
    if any(type(name) is not str for name in about.state_dict_metadata):
        raise pickle.UnpicklingError("its .metadata has names that are no text")
    planner: Any = DefaultLoadPlanner()
    planner.load_bytes = _refuse_object  # torch's own unpickles it
    reader: Any = FileSystemReader(folder)
    reader.read_metadata = lambda *_, **__: about  # torch's own runs whatever the file says
    paths = {name: (about.planner_data or {}).get(name, (name,)) for name in about.state_dict_metadata}
    flat = {
        name: torch.empty(one.size, dtype=one.properties.dtype)
        for name, one in about.state_dict_metadata.items()
        # a number in the path: state of an optimizer
        if isinstance(one, TensorStorageMetadata) and all(isinstance(key, str) for key in paths[name])
    }
    with warnings.catch_warnings(action="ignore"):  # it warns of what `no_dist` says
        load(flat, storage_reader=reader, planner=planner, no_dist=True)
    whole: dict[str, Any] = {}
    for name, tensor in flat.items():
        *outer, last = paths[name]
        at = whole
        for key in outer:
            at = at.setdefault(key, {})
        at[last] = tensor
    return whole


def _groups(value: Mapping[Any, Any], path: str = "") -> Iterator[tuple[str, dict[str, torch.Tensor]]]:
    tensors = {name: one for name, one in value.items() if isinstance(name, str) and isinstance(one, torch.Tensor)}
    if tensors:
        yield path, tensors
    for name, one in value.items():
        if isinstance(name, str) and isinstance(one, Mapping):
            yield from _groups(one, f"{path}.{name}" if path else name)
