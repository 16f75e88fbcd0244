"""Reads model weights from untrusted files, without executing code from them."""

from __future__ import annotations

import enum
import pickle
import struct
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from reknit._compat.stdlib_internals import DataclassUnpickler
from reknit._compat.torch_internals import DCP_METADATA_GLOBALS
from reknit._utils.errors import MALFORMED, UsageError
from reknit.checkpoint.local_cache import fetch
from reknit.checkpoint.restore import read_checkpoint

from .state_dicts import module_entries, state_dicts
from .weight_files import WeightFiles
from .weight_names import join_path

Groups = Mapping[str, Mapping[str, torch.Tensor]]
"""Maps the path of each state dict in a file, such as `model` or "" for the top level, to its named
tensors.
"""


def read_weights(source: WeightFiles) -> Groups:
    """Load all weights from a file or directory onto the CPU.

    Raises:
        UsageError: If the path cannot be read or contains no weights.
        CheckpointError: If the path is a damaged reknit checkpoint.
    """
    try:
        groups = dict(find_groups(_read(source)))
    except (
        SafetensorError,
        OSError,
        EOFError,
        pickle.UnpicklingError,
        struct.error,
        *MALFORMED,
    ) as error:
        summary = str(error).partition("\n")[0]
        raise UsageError(
            f"failed to read weights from {source.path}: {summary}",
            hint="save the weights as a state dict: torch.save(model.state_dict(), path)",
        ) from error
    if not groups:
        raise UsageError(
            f"{source.path} contains no named tensors", hint="save the result of model.state_dict()"
        )
    return groups


def _read(source: WeightFiles) -> Mapping[Any, Any]:
    if source.form == "reknit":
        restored = read_checkpoint(fetch(source.path), module_entries)
        modules, _ = state_dicts(restored, modules_only=True)
        return modules
    if source.form == "dcp":
        return _read_dcp(source.files[0].parent)

    state: dict[Any, Any] = {}
    for file in source.files:
        if source.form == "safetensors":
            part = load_file(file)
        else:
            part = torch.load(file, map_location="cpu", weights_only=True)
        if not isinstance(part, Mapping):
            raise ValueError(f"the file contains a {type(part).__name__} instead of a state dict")  # noqa: TRY004
        state |= part
    return state


class _MetadataUnpickler(DataclassUnpickler):
    """An unpickler that creates only the metadata classes of a distributed checkpoint (DCP)."""

    def find_class(self, module: str, name: str) -> Any:
        # Replace paths with None, because the checkpoint's original location is not needed.
        if module.partition(".")[0] == "pathlib":
            return lambda *_: None
        # Some versions of Python, such as 3.11.2, pickle an enum member as `getattr(cls, name)`.
        if (module, name) == ("builtins", "getattr"):
            return _get_enum_member

        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if not is_dtype and name not in DCP_METADATA_GLOBALS.get(module, ()):
            raise pickle.UnpicklingError(
                f"loading .metadata would call {module}.{name}, which is not allowed"
            )
        return super().find_class(module, name)


def _get_enum_member(owner: object, name: str) -> Any:
    """Look up only enum members, because the real `getattr` could reach any function."""
    if not isinstance(owner, enum.EnumType) or name not in owner.__members__:
        raise pickle.UnpicklingError(
            f"loading .metadata would read the attribute {name!r}, which is not allowed"
        )
    return owner[name]


def _refuse_object(*_: object) -> None:
    raise pickle.UnpicklingError("found a pickled object where a tensor was expected")


def _read_dcp(directory: Path) -> Mapping[Any, Any]:
    """Load the tensors of a distributed checkpoint (DCP) without unpickling arbitrary objects."""
    # DCP is slow to import.
    from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner  # noqa: PLC0415
    from torch.distributed.checkpoint.filesystem import FileSystemReader  # noqa: PLC0415
    from torch.distributed.checkpoint.metadata import TensorStorageMetadata  # noqa: PLC0415
    from torch.distributed.checkpoint.state_dict_loader import load  # noqa: PLC0415

    with (directory / ".metadata").open("rb") as file:
        metadata = _MetadataUnpickler(file).load()
    if any(type(name) is not str for name in metadata.state_dict_metadata):
        raise pickle.UnpicklingError(".metadata contains keys that are not strings")

    planner: Any = DefaultLoadPlanner()
    planner.load_bytes = _refuse_object  # torch's implementation would unpickle the bytes.
    reader: Any = FileSystemReader(directory)
    # torch's implementation uses an unrestricted unpickler.
    reader.read_metadata = lambda *_, **__: metadata

    saved_paths = metadata.planner_data or {}
    paths = {name: saved_paths.get(name, (name,)) for name in metadata.state_dict_metadata}
    flat = {}
    for name, item in metadata.state_dict_metadata.items():
        if not isinstance(item, TensorStorageMetadata):
            continue
        # An integer in the path indicates optimizer state.
        if all(isinstance(key, str) for key in paths[name]):
            flat[name] = torch.empty(item.size, dtype=item.properties.dtype)

    # DCP warns about running without a process group.
    with warnings.catch_warnings(action="ignore"):
        load(flat, storage_reader=reader, planner=planner, no_dist=True)
    return _unflatten(flat, paths)


def _unflatten(
    flat: Mapping[str, torch.Tensor], paths: Mapping[str, tuple[str, ...]]
) -> dict[str, Any]:
    state: dict[str, Any] = {}
    for name, tensor in flat.items():
        *outer, last = paths[name]
        parent = state
        for key in outer:
            parent = parent.setdefault(key, {})
        parent[last] = tensor
    return state


def find_groups(
    value: Mapping[Any, Any], path: str = ""
) -> Iterator[tuple[str, dict[str, torch.Tensor]]]:
    """Yield the path and the named tensors of each state dict in a nested mapping."""
    tensors = {
        name: item
        for name, item in value.items()
        if isinstance(name, str) and isinstance(item, torch.Tensor)
    }
    if tensors:
        yield path, tensors
    for name, item in value.items():
        if isinstance(name, str) and isinstance(item, Mapping):
            yield from find_groups(item, join_path(path, name))
