"""Loads a checkpoint as state dicts, and writes them as safetensors, torch, Hugging Face or DCP."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import os
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import torch
from safetensors.torch import save_file

from reknit._compat import torch_internals
from reknit._utils.atomic_file import make_directory, sync_directory, sync_path
from reknit._utils.errors import CheckpointError, StateError, UsageError, parsing
from reknit._utils.formatting import format_names

from .codec import decode, parse_dtype, tensor_indices
from .description import Description
from .lookup import JobLocation, RankRequired, find, latest_job
from .manifest import Manifest
from .reader import CheckpointReader

Form = Literal["safetensors", "pt", "hf", "dcp"]
FORMS: tuple[Form, ...] = get_args(Form)
ALL = "all"
MODEL = "model"
METADATA_KEY = "reknit"

_SUFFIXES: dict[str, Form] = {
    ".safetensors": "safetensors",
    ".pt": "pt",
    ".pth": "pt",
    ".bin": "pt",
    ".ckpt": "pt",
}
# These must not be mistaken for the names of Hugging Face directories.
_UNSUPPORTED_SUFFIXES = (".onnx", ".gguf", ".h5", ".npz", ".pkl")
# Added by DistributedDataParallel, DataParallel and AveragedModel.
_MODULE_PREFIX = "module."
# The buffer that identifies a `torch.optim.swa_utils.AveragedModel`.
AVERAGED_MODEL_BUFFER = "n_averaged"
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


def load(path: str | os.PathLike[str] = "latest", *, rank: int | None = None) -> dict[str, Any]:
    """Load the items of a `State` from a checkpoint.

    Parameter names have no `torch.compile` or DistributedDataParallel prefixes, and all tensors are
    whole and on the CPU. `state["reknit"]` contains the job, run, checkpoint ID, step and epoch.
    The data is verified against its hashes. This function does not need a running job or a GPU.

    Args:
        path: A checkpoint directory, or a job directory, from which the latest checkpoint is
            loaded. The default, `"latest"`, selects the job that last ran on this machine.
        rank: The rank whose state is loaded. It is required if the ranks train different models,
            such as their own experts. By default, buffers and plain values are those of rank 0,
            and an optimizer or an untrained module that differs is skipped with a warning.

    Returns:
        The state dict or value of each item, by its name in the `State`.

    Raises:
        UsageError: If no checkpoint is found, or `rank` is required or does not exist.
        CheckpointError: If the checkpoint is damaged. The message names the file. If the latest
            checkpoint is unusable, the hint names an earlier one.

    Example::

        state = reknit.load("latest")
        model.load_state_dict(state["model"])  # The model is not wrapped in DDP.
    """
    loaded = read_selected(os.fspath(path), ALL, rank, latest_job)
    for reason in loaded.left_out:
        warnings.warn(f"skipped an object that cannot be loaded: {reason}", stacklevel=2)
    return loaded.state


class LoadedCheckpoint(NamedTuple):
    """A checkpoint in memory."""

    manifest: Manifest
    description: Description
    state: dict[str, Any]  # As `load` returns it.
    left_out: list[str]  # Each item that could not be loaded, with the reason.


def read_selected(
    reference: str, what: str, rank: int | None, job: Callable[[], JobLocation]
) -> LoadedCheckpoint:
    """Read the checkpoint that a user has selected, and never an earlier one in its place."""
    loaded, skipped = find(reference, lambda found: read(found, what, rank), job)
    if skipped:
        usable = loaded.manifest
        raise CheckpointError(
            f"failed to read the latest checkpoint: {format_names(skipped, 3)}",
            hint=f"to use step {usable.step} instead, select the job's checkpoint "
            f"{usable.directory}",
        )
    return loaded


@parsing("the index of the checkpoint")
def read(path: Path, what: str, rank: int | None = None) -> LoadedCheckpoint:
    """Read all items that the script has declared if `what` is `"all"`, or else the modules."""
    reader = CheckpointReader(path, rank or 0)
    differing = _differing_items(reader, what) if rank is None else set()
    description = reader.description
    items = {
        name: item
        for name, item in description.items.items()
        if "." not in name and (what == ALL or item[0] == "module")
    }
    tensors = _read_tensors(reader, [item[1] for item in items.values()])

    state: dict[str, Any] = {}
    models = []
    left_out = []
    for name, (kind, encoded, *_) in items.items():
        if name in differing:
            left_out.append(f"{name}: its state differs between ranks, so select a rank")
            continue
        try:
            state[name] = value = decode(encoded, tensors.__getitem__)
        except StateError as error:  # For example, an enum that the training script defines.
            left_out.append(f"{name}: {error}")
            continue
        if kind == "module" and value:
            prefix = _MODULE_PREFIX if name in description.ddp_modules else ""
            state[name] = {_strip_wrappers(key).removeprefix(prefix): value[key] for key in value}
            models.append(name)

    fields = ("job", "run", "checkpoint", "step", "epoch")
    metadata = {field: getattr(reader.manifest, field) for field in fields}
    state[METADATA_KEY] = {**metadata, "models": models}
    return LoadedCheckpoint(reader.manifest, description, state, left_out)


def _differing_items(reader: CheckpointReader, what: str) -> set[str]:
    """Return the items that differ between ranks, such as an average that only rank 0 updates.

    Raises `RankRequired` if they include a trained module, or the one that `what` names.
    """
    description = reader.description
    paths = reader.differing_parameters
    differing = {path.partition(".")[0] for path in paths}
    for name, (_, encoded, *_) in description.items.items():  # Items may share parameters.
        if any(description.tensors[index].path in paths for index in tensor_indices([encoded])):
            differing.add(name)

    groups = [group for optimizer in description.optimizers.values() for group in optimizer.groups]
    trained = {name.partition(".")[0] for group in groups for name in group}
    # Without a declared optimizer, any module may be the trained one.
    optional = description.items.keys() - trained - {what} if trained else set()
    if not differing <= optional:
        raise RankRequired(
            f"{reader.manifest.directory} has no single model, because parameters differ between "
            f"ranks: {format_names(sorted(paths), 3)}",
            hint="read each rank's part with `reknit checkpoints export --rank N` or "
            "reknit.load(…, rank=N)",
        )
    return differing | reader.differing_optimizers


def _read_tensors(reader: CheckpointReader, values: list[Any]) -> dict[int, torch.Tensor]:
    """Read each tensor of some encoded values once, which preserves weight tying."""
    tensors = {}
    for index, array in reader.read(sorted(set(tensor_indices(values)))).items():
        dtype = parse_dtype(reader.description.tensors[index].dtype)
        if array.size:
            tensors[index] = torch.from_numpy(array).view(dtype).squeeze(-1)
        else:
            tensors[index] = torch.empty(array.shape[:-1], dtype=dtype)
    return tensors


def _strip_wrappers(name: str) -> str:
    for wrapper in torch_internals.WRAPPER_PREFIXES:
        name = name.replace(wrapper, "")
    return name


@dataclasses.dataclass(frozen=True)
class Exported:
    """The result of an export."""

    checkpoint: str
    step: int
    path: Path
    form: Form
    what: str  # The name of the exported model, or `all`.
    finite: bool
    left_out: tuple[str, ...]  # The other items, with the reason if they cannot be stored.
    best_checkpoint: str = ""  # The directory of a Trainer's best model, if that is another step's.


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
    if os.path.lexists(destination) and not (is_empty_directory and can_replace):
        raise UsageError(f"{destination} already exists", hint="remove it, or choose another name")


def export(loaded: LoadedCheckpoint, destination: Path, form: Form, what: str = MODEL) -> Exported:
    """Atomically write the model `what`, or `"all"` items, to a new file or directory."""
    manifest, description, contents, left_out = loaded
    if what != ALL:
        what = _find_model(contents, what)
        contents = _unwrap_averaged(contents[what])
        left_out = [
            name
            for name in description.items
            if name != what and "." not in name and not name.startswith("reknit_")
        ]

    # The manifest ignores masks, but may refer to other items, such as an optimizer.
    if not manifest.finite and (what == ALL or _has_non_finite(contents.values())):
        raise CheckpointError(
            f"the weights of checkpoint {manifest.checkpoint} (step {manifest.step}) contain NaN "
            "or Inf",
            hint="export an earlier checkpoint from `reknit checkpoints ls`; to inspect this one, "
            "pass its directory to reknit.load",
        )

    with _atomic_output(destination) as temp:
        if form == "dcp":
            _write_dcp(temp, contents if what == ALL else {MODEL: contents})
        elif form == "pt":
            left_out = left_out + _write_pt(temp, contents)
        elif form == "hf":
            _write_hf_directory(temp, contents, description.configurations.get(what, {}))
        else:
            _write_safetensors(temp, contents)
    return Exported(
        manifest.checkpoint,
        manifest.step,
        destination,
        form,
        what,
        manifest.finite,
        tuple(left_out),
        _find_better_checkpoint(description),
    )


def _has_non_finite(values: Iterable[Any]) -> bool:
    tensors = (value for value in values if isinstance(value, torch.Tensor))
    # Some types, such as float8, have no `isfinite`.
    return any(not each.float().isfinite().all() for each in tensors if each.is_floating_point())


def _find_better_checkpoint(description: Description) -> str:
    """Return the best checkpoint of a transformers Trainer, unless it has the saved step."""
    saved = None
    if item := description.items.get("trainer"):
        with contextlib.suppress(StateError):
            saved = decode(item[1], lambda _: torch.empty(0))
    match saved:
        case {"state": {"best_model_checkpoint": str(path), "global_step": step}}:
            return "" if Path(path).name == f"checkpoint-{step}" else path
    return ""


def _find_model(state: Mapping[str, Any], what: str) -> str:
    """Return a model's name. `"model"` also selects the only one, apart from averaged copies."""
    models: list[str] = state[METADATA_KEY]["models"]
    if what in models:
        return what
    hint = "none of the saved objects has weights"
    if models:
        hint = f"select one with --what {'|'.join(models)}"
    if what != MODEL or not models:
        raise UsageError(f"the checkpoint has no model {what!r}", hint=hint)
    trained = [name for name in models if AVERAGED_MODEL_BUFFER not in state[name]] or models
    if len(trained) > 1:
        raise UsageError("the checkpoint has several models", hint=hint)
    return trained[0]


def _unwrap_averaged(weights: dict[str, Any]) -> dict[str, Any]:
    """Return the state dict of the model inside an `AveragedModel`, and any other unchanged."""
    inner = [name for name in weights if name.startswith(_MODULE_PREFIX)]
    if weights.keys() - inner != {AVERAGED_MODEL_BUFFER}:
        return weights
    return {name.removeprefix(_MODULE_PREFIX): weights[name] for name in inner}


@contextlib.contextmanager
def _atomic_output(destination: Path) -> Iterator[Path]:
    """Yield a temporary path, then fsync it and rename it, or remove it after a failure."""
    make_directory(destination.parent)
    # The destination may be in /tmp, where another user could occupy a predictable name.
    with tempfile.TemporaryDirectory(prefix=".reknit-export-", dir=destination.parent) as private:
        temp = Path(private, destination.name)
        yield temp
        for path in (*temp.rglob("*"), temp):
            sync_path(path)
        if destination.is_dir():  # The user may have restricted access to this empty directory.
            shutil.copymode(destination, temp)
        temp.rename(destination)
        sync_directory(destination.parent)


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

    file.touch()
    mode = file.stat().st_mode  # Reading the umask itself would change it for all threads.
    try:
        save_file(tensors, file, {"format": "pt"})  # transformers requires this metadata.
        file.chmod(mode)  # safetensors creates the file readable only by its owner.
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


def _write_pt(file: Path, state: Mapping[str, Any]) -> list[str]:
    """Write the entries that `torch.load(weights_only=True)` accepts, and describe the others."""
    loadable = {}
    left_out = []
    for name, value in state.items():
        if problem := next(_find_unloadable(value, name), None):
            left_out.append(
                f"{name}: {problem}, which torch.load(…, weights_only=True) cannot load"
            )
        else:
            loadable[name] = value
    torch.save(loadable, file)
    return left_out


def _find_unloadable(value: Any, path: str) -> Iterator[str]:
    kind = type(value)
    # pickle stores the first two with a function and an opcode that torch does not allow.
    if kind is bytes and not value:
        yield f"{path} is an empty bytes object"
    elif kind is int and not -_INT_LIMIT <= value < _INT_LIMIT:
        yield f"{path} is an integer of more than 255 bytes"
    elif kind in (dict, collections.OrderedDict, collections.Counter):
        for key, item in value.items():
            yield from _find_unloadable(key, f"{path} (key)")
            yield from _find_unloadable(item, f"{path}.{key}")
    elif kind in (list, tuple, set):
        for number, item in enumerate(value):
            yield from _find_unloadable(item, f"{path}.{number}")
    elif kind is not torch.Tensor and kind not in _LOADABLE_TYPES:
        yield f"{path} is a {kind.__module__}.{kind.__qualname__}"
