"""A checkpoint in the files of others: safetensors, torch's, a folder of Hugging Face's, one of DCP's."""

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

from reknit.checkpoint.restore import Restored, read_checkpoint
from reknit.runtime import msgpack_codec
from reknit.runtime.atomic_file import TEMP_SUFFIX, make_directory
from reknit.runtime.errors import UsageError

from .state_dicts import MODEL, configurations, model_in, of_modules, state_dicts
from .weight_names import plain

Form = Literal["safetensors", "pt", "hf", "dcp"]
FORMS: tuple[Form, ...] = get_args(Form)
ALL = "all"
_SUFFIXES: dict[str, Form] = {".safetensors": "safetensors", ".pt": "pt", ".pth": "pt", ".bin": "pt", ".ckpt": "pt"}
_OTHERS = (".onnx", ".gguf", ".h5", ".npz", ".pkl")  # what nobody means as the name of a folder


@dataclasses.dataclass(frozen=True, slots=True)
class Exported:
    """What was written."""

    checkpoint: str  # its id
    step: int
    path: Path  # file or folder
    form: Form
    what: str  # name of the model, or `all`
    finite: bool  # False: a weight in it is NaN or Inf
    left_out: tuple[str, ...]  # what else the checkpoint holds; with the reason, if it could not go along


def form_of(to: Path, form: str | None, what: str) -> Form:
    """The form that is asked for; by default a file's name tells it, and a folder is one of Hugging Face's.

    Raises:
        UsageError: it is not known, or cannot hold what is asked for; or something of that name is there.
    """
    found = form or _SUFFIXES.get(to.suffix, "hf")
    if found not in FORMS or (form is None and to.suffix in _OTHERS):
        raise UsageError(f"{form or to.name}: this form is not written", hint=f"--format {'|'.join(FORMS)}")
    if what == ALL and found in ("safetensors", "hf"):
        raise UsageError("this form holds the weights of one model", hint="all goes into a .pt file, or --format dcp")
    if to.exists() and not (to.is_dir() and not any(to.iterdir())):
        raise UsageError(f"{to} is there already", hint="remove it, or choose another name")
    return found


def read(path: Path, what: str) -> Restored:
    """Read as much of a checkpoint as is wanted; a `CheckpointError` if it is damaged."""
    return read_checkpoint(path, None if what == ALL else of_modules)


def export(restored: Restored, to: Path, form: Form, what: str = MODEL) -> Exported:
    """Write what `read` has read to a file or folder that is not there yet, whole or not at all.

    Args:
        restored: the checkpoint.
        to: file or folder.
        form: what `form_of` gave.
        what: `model`: the one that is tracked under that name, or the only one; another one's name; `all`: also
            optimizers and everything else that was tracked.

    Raises:
        UsageError: there is no such model, or the form cannot hold it.
    """
    state, left_out = state_dicts(restored, modules_only=what != ALL)
    if what != ALL:
        what = model_in(state, what)
        left_out = [
            name
            for name in msgpack_codec.unpack(restored.layout.skeleton)["objects"]
            if name != what and not name.startswith("reknit_")
        ]
        state = {name: state[what][original] for original, name in plain(state[what]).items()}
    with _whole(to) as temp:
        if form == "dcp":
            _write_dcp(temp, state if what == ALL else {MODEL: state})
        elif form == "pt":
            torch.save(_readable(state, left_out), temp)
        elif form == "hf":
            _write_folder(temp, state, configurations(restored.layout).get(what, {}))
        else:
            _write_safetensors(temp, state)
    of = restored.manifest
    return Exported(of.checkpoint, of.step, to, form, what, of.finite, tuple(left_out))


@contextlib.contextmanager
def _whole(to: Path) -> Iterator[Path]:
    """A place beside `to`, which gets that name when everything in it is on disk; nothing is left of a failure."""
    make_directory(to.absolute().parent)
    temp = to.with_name(f".{to.name}.{os.getpid()}{TEMP_SUFFIX}")
    try:
        yield temp
        for part in (*temp.rglob("*"), temp):
            _sync(part)
        temp.rename(to)
        _sync(to.absolute().parent)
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


def _write_safetensors(file: Path, state: Mapping[str, Any], *, once: bool = False) -> None:
    """Write tensors by name; tied ones under each of their names, unless each is wanted only `once`."""
    tensors: dict[str, torch.Tensor] = {}
    seen: set[int] = set()
    for name, one in state.items():
        if not isinstance(one, torch.Tensor):
            raise UsageError(f"{name} is no tensor: safetensors cannot hold it", hint="write a .pt file")
        if id(one) not in seen:
            tensors[name] = one
        elif not once:
            tensors[name] = one.clone()
        seen.add(id(one))
    try:
        save_file(tensors, file, {"format": "pt"})  # transformers reads no file without this word
        file.chmod(0o644)  # it is written for the owner alone
    except (KeyError, ValueError) as error:
        raise UsageError(f"safetensors cannot hold these weights: {error}", hint="write a .pt file") from error


def _write_folder(folder: Path, state: Mapping[str, Any], config: Mapping[str, str]) -> None:
    if not config:
        raise UsageError(
            "the model has no configuration of Hugging Face's, or has adapters: `from_pretrained` could not read it",
            hint="write model.safetensors; or in a script: model.load_state_dict(reknit.load(…)['model']), "
            "model.save_pretrained(…)",
        )
    if others := config.keys() - {"config.json", "generation_config.json"}:
        raise UsageError(
            f"the checkpoint would have {others.pop()!r} written: reknit has not made it so",
            hint="find out who could write to its folder; model.safetensors takes nothing of it but the weights",
        )
    folder.mkdir()
    _write_safetensors(folder / "model.safetensors", state, once=True)
    for name, text in config.items():
        (folder / name).write_text(text, encoding="utf-8")


def _write_dcp(folder: Path, state: Mapping[str, Any]) -> None:
    from torch.distributed.checkpoint.state_dict_saver import save  # noqa: PLC0415 - takes a second

    with warnings.catch_warnings(action="ignore"):  # it warns of what `no_dist` says
        save(dict(state), checkpoint_id=folder, no_dist=True)


def _readable(state: Mapping[str, Any], left_out: list[str]) -> dict[str, Any]:
    """Without what `torch.load(…, weights_only=True)` refuses: one such value, and it reads nothing of the file."""
    fits = {}
    for name, value in state.items():
        if found := _foreign(value, name):
            left_out.append(f"{name}: {found}, which torch.load(…, weights_only=True) does not read")
        else:
            fits[name] = value
    return fits


_READ = (type(None), bool, int, float, complex, str, bytes, bytearray, torch.Size, torch.dtype, torch.device)


def _foreign(value: Any, path: str) -> str:
    """The first thing in a value that is not read, in words; empty if all is."""
    kind = type(value)
    if isinstance(value, torch.Tensor) or kind in _READ:
        return ""
    parts: list[tuple[Any, Any]] = []
    if kind in (dict, collections.OrderedDict, collections.Counter):
        parts = [(f"{path} (key)", key) for key in value] + [(f"{path}.{key}", one) for key, one in value.items()]
    elif kind in (list, tuple, set):
        parts = [(f"{path}.{number}", one) for number, one in enumerate(value)]
    else:
        return f"{path} is a {kind.__module__}.{kind.__qualname__}"
    return next((found for where, one in parts if (found := _foreign(one, where))), "")
