"""Exports a checkpoint in the safetensors, torch, Hugging Face or DCP format."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import os
import shutil
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, get_args

import torch
from safetensors.torch import save_file

from reknit._utils.atomic_file import make_directory, temporary_path
from reknit._utils.errors import UsageError
from reknit.checkpoint.restore import Restored, read_checkpoint

from .state_dicts import MODEL, find_model, module_entries, read_skeleton, state_dicts
from .weight_names import unwrap_names

Form = Literal["safetensors", "pt", "hf", "dcp"]
FORMS: tuple[Form, ...] = get_args(Form)
ALL = "all"
_SUFFIXES: dict[str, Form] = {
    ".safetensors": "safetensors",
    ".pt": "pt",
    ".pth": "pt",
    ".bin": "pt",
    ".ckpt": "pt",
}
# These must not be mistaken for the names of Hugging Face directories.
_UNSUPPORTED_SUFFIXES = (".onnx", ".gguf", ".h5", ".npz", ".pkl")


@dataclasses.dataclass(frozen=True, slots=True)
class Exported:
    """The result of exporting a checkpoint, including the output path and format."""

    # ID of the exported checkpoint.
    checkpoint: str
    step: int
    # The output file or directory.
    path: Path
    form: Form
    # Name of the exported model, or `all`.
    what: str
    # False if any weight is NaN or Inf.
    finite: bool
    # Objects that were not exported, with the reason if the format cannot store them.
    left_out: tuple[str, ...]


def infer_format(destination: Path, form: str | None, what: str) -> Form:
    """Return the format in which to export a checkpoint to the path `destination`.

    Unless `form` specifies the format, it is inferred from the file extension. Any other path is
    treated as a Hugging Face directory.

    Raises:
        UsageError: If the format is unknown or cannot store the objects that `what` selects.
    """
    selected = form or _SUFFIXES.get(destination.suffix, "hf")
    has_unsupported_suffix = form is None and destination.suffix in _UNSUPPORTED_SUFFIXES
    if selected not in FORMS or has_unsupported_suffix:
        raise UsageError(
            f"unsupported export format: {form or destination.name}",
            hint=f"use --format {'|'.join(FORMS)}",
        )
    if what == ALL and selected in ("safetensors", "hf"):
        raise UsageError(
            "this format can store only the weights of one model",
            hint="to export everything, use a .pt file or --format dcp",
        )
    return selected


def check_destination(destination: Path, form: Form) -> None:
    """Raise `UsageError` if the path exists, unless a directory would replace an empty one."""
    is_empty_directory = destination.is_dir() and not any(destination.iterdir())
    # A rename cannot replace `.` or a symbolic link with a directory.
    can_replace = form in ("hf", "dcp") and destination != Path() and not destination.is_symlink()
    if destination.exists() and not (is_empty_directory and can_replace):
        raise UsageError(f"{destination} already exists", hint="remove it, or choose another name")


def read(path: Path, what: str) -> Restored:
    """Read the parts of a checkpoint that are needed for an export.

    `what` is the name of a model, or `"all"`. Raises `CheckpointError` if the checkpoint is
    damaged.
    """
    if what == ALL:
        return read_checkpoint(path)
    return read_checkpoint(path, module_entries)


def export(restored: Restored, destination: Path, form: Form, what: str = MODEL) -> Exported:
    """Atomically write a checkpoint's contents to a new file or directory.

    Args:
        restored: The checkpoint, as returned by `read`.
        destination: The output file or directory.
        form: The output format, as returned by `infer_format`.
        what: Name of the tracked model to export. `model` also selects the only model, whatever its
            name. `all` exports every tracked object, including optimizers.

    Raises:
        UsageError: If the model does not exist or the format cannot store it.
    """
    if form == "dcp" and not read_skeleton(restored.layout).has_all_parameters:
        # Every rank would load the parameters of rank 0 in place of its own.
        raise UsageError(
            "cannot export to DCP: some parameters differ between ranks and are not DTensors",
            hint="resume with the same number of ranks, and save the model in the script",
        )
    objects, left_out = state_dicts(restored, modules_only=what != ALL)
    model_name = None if what == ALL else find_model(objects, what)
    if model_name is None:
        contents = objects
    else:
        declared = read_skeleton(restored.layout).declared
        left_out = [
            name for name in declared if name != model_name and not name.startswith("reknit_")
        ]
        weights = objects[model_name]
        contents = {name: weights[original] for original, name in unwrap_names(weights).items()}

    with _atomic_output(destination) as temp:
        if form == "dcp":
            _write_dcp(temp, contents if model_name is None else {MODEL: contents})
        elif form == "pt":
            loadable, omissions = _loadable_entries(contents)
            torch.save(loadable, temp)
            left_out += omissions
        elif form == "hf":
            assert model_name is not None  # `infer_format` requires one model for this format.
            config = read_skeleton(restored.layout).configurations.get(model_name, {})
            _write_hf_directory(temp, contents, config)
        else:
            _write_safetensors(temp, contents)

    manifest = restored.manifest
    return Exported(
        checkpoint=manifest.checkpoint,
        step=manifest.step,
        path=destination,
        form=form,
        what=ALL if model_name is None else model_name,
        finite=manifest.finite,
        left_out=tuple(left_out),
    )


@contextlib.contextmanager
def _atomic_output(destination: Path) -> Iterator[Path]:
    """Yield a temporary path, then fsync it and rename it to `destination`.

    On failure, the temporary path is removed.
    """
    make_directory(destination.absolute().parent)
    temp = temporary_path(destination)
    try:
        yield temp
        for part in (*temp.rglob("*"), temp):
            _sync(part)
        temp.rename(destination)
        _sync(destination.absolute().parent)
    finally:
        if temp.is_dir():
            shutil.rmtree(temp)
        temp.unlink(missing_ok=True)


def _sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _write_safetensors(file: Path, state: Mapping[str, Any], *, deduplicate: bool = False) -> None:
    """Write named tensors to a safetensors file.

    Tied tensors are stored under each name unless `deduplicate` is set.
    """
    tensors: dict[str, torch.Tensor] = {}
    seen: set[int] = set()
    for name, item in state.items():
        if not isinstance(item, torch.Tensor):
            raise UsageError(
                f"{name} is not a tensor and cannot be stored in a safetensors file",
                hint="export to a .pt file instead",
            )
        if id(item) not in seen:
            tensors[name] = item
        elif not deduplicate:
            tensors[name] = item.clone()
        seen.add(id(item))

    try:
        save_file(tensors, file, {"format": "pt"})  # transformers requires this metadata.
        file.chmod(0o644)  # safetensors creates the file readable only by its owner.
    except (KeyError, ValueError) as error:
        raise UsageError(
            f"failed to store the weights as safetensors: {error}",
            hint="export to a .pt file instead",
        ) from error


def _write_hf_directory(
    directory: Path, state: Mapping[str, Any], config: Mapping[str, str]
) -> None:
    if not config:
        raise UsageError(
            "cannot export for `from_pretrained`: the model has no Hugging Face configuration, "
            "or it uses adapters",
            hint=(
                "export to model.safetensors, or call "
                "model.load_state_dict(reknit.load(…)['model']) and then "
                "model.save_pretrained(…) in a script"
            ),
        )
    if unexpected := config.keys() - {"config.json", "generation_config.json"}:
        raise UsageError(
            f"the checkpoint contains the unexpected configuration file {unexpected.pop()!r} and "
            "may have been tampered with",
            hint=(
                "check who has write access to the checkpoint; exporting to model.safetensors "
                "writes only the weights"
            ),
        )

    directory.mkdir()
    _write_safetensors(directory / "model.safetensors", state, deduplicate=True)
    for name, text in config.items():
        (directory / name).write_text(text, encoding="utf-8")


def _write_dcp(directory: Path, state: Mapping[str, Any]) -> None:
    from torch.distributed.checkpoint.state_dict_saver import save  # noqa: PLC0415 - slow import

    # DCP warns about running without a process group.
    with warnings.catch_warnings(action="ignore"):
        save(dict(state), checkpoint_id=directory, no_dist=True)


def _loadable_entries(state: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the entries that `torch.load(weights_only=True)` accepts, and why it rejects any."""
    loadable = {}
    left_out = []
    for name, value in state.items():
        if problem := _find_unloadable(value, name):
            left_out.append(
                f"{name}: {problem}, which torch.load(…, weights_only=True) cannot load"
            )
        else:
            loadable[name] = value
    return loadable, left_out


# pickle uses a different opcode for an integer of more than 255 bytes.
_INT_LIMIT = 2 ** (255 * 8 - 1)
_LOADABLE_TYPES = (
    type(None),
    bool,
    int,
    float,
    complex,
    str,
    bytes,
    bytearray,
    torch.Size,
    torch.dtype,
    torch.device,
)


def _find_unloadable(value: Any, path: str) -> str | None:
    """Describe the first nested value that `torch.load(weights_only=True)` rejects, if any."""
    kind = type(value)
    # pickle stores these values with a function and an opcode that torch does not allow.
    if kind is bytes and not value:
        return f"{path} is an empty bytes object"
    if kind is int and not -_INT_LIMIT <= value < _INT_LIMIT:
        return f"{path} is an integer of more than 255 bytes"
    if isinstance(value, torch.Tensor) or kind in _LOADABLE_TYPES:
        return None

    if kind in (dict, collections.OrderedDict, collections.Counter):
        parts = [(f"{path} (key)", key) for key in value]
        parts += [(f"{path}.{key}", item) for key, item in value.items()]
    elif kind in (list, tuple, set):
        parts = [(f"{path}.{number}", item) for number, item in enumerate(value)]
    else:
        return f"{path} is a {kind.__module__}.{kind.__qualname__}"

    for item_path, item in parts:
        if problem := _find_unloadable(item, item_path):
            return problem
    return None
