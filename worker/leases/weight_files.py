"""Finds the files of weights that a script has read before a lease, and on which results depend.

The agent imports this module, so it must not import torch.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import xxhash

_SUFFIXES = (".bin", ".ckpt", ".joblib", ".npy", ".npz", ".pkl", ".pt", ".pth", ".safetensors")
# Native code opens the weights of a Hugging Face model, but Python opens the file next to them.
_CONFIGURATIONS = ("config.json", "adapter_config.json")
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
_MAX_FILES = 64  # A script that opens more of them is reading its data.
_BLOCKS = 16
_BLOCK_BYTES = 64 * 1024

_read: set[str] = set()
_written: set[str] = set()
_is_watching = False


def watch() -> None:
    """Note the files that this process opens until the first call of `digests`."""
    global _is_watching  # noqa: PLW0603 - A process runs one script.
    _is_watching = True
    sys.addaudithook(_on_audit)


def _on_audit(event: str, args: tuple[Any, ...]) -> None:
    if event != "open" or not _is_watching or isinstance(args[0], int):
        return
    name = os.fsdecode(args[0])
    if name.endswith(_SUFFIXES + _CONFIGURATIONS) and len(_read) <= _MAX_FILES:
        with suppress(OSError):  # The working directory may have been deleted.
            (_written if args[2] & _WRITE_FLAGS else _read).add(str(Path(name).absolute()))


def digests() -> dict[str, str]:
    """Return a digest of each file, by its relative path. Only the first call finds any."""
    global _is_watching  # noqa: PLW0603
    if not _is_watching:
        return {}
    _is_watching = False
    files = {Path(name) for name in (_read | _mapped_files()) - _written}
    for directory in [file.parent for file in files if file.name in _CONFIGURATIONS]:
        files.update(directory.glob("*.safetensors"))
    found = {}
    for file in sorted(files) if len(_read) <= _MAX_FILES else ():
        if file.suffix in _SUFFIXES:
            with suppress(OSError, ValueError):
                name = os.path.relpath(file).encode(errors="backslashreplace").decode()
                found[name] = _digest(file)
    return found


def _mapped_files() -> set[str]:
    """Return the files whose tensors safetensors has loaded without a copy."""
    with Path("/proc/self/maps").open(errors="surrogateescape") as lines:
        mapped = (line.split(maxsplit=5)[-1].rstrip("\n") for line in lines)
        return {name for name in mapped if name.endswith(".safetensors")}


def _digest(file: Path) -> str:
    """Hash the size and some evenly spaced blocks, which cover all of a small file."""
    size = file.stat().st_size
    hasher = xxhash.xxh3_64(str(size).encode())
    with file.open("rb") as stream:
        for offset in range(0, size, max(_BLOCK_BYTES, size // _BLOCKS)):
            hasher.update(os.pread(stream.fileno(), _BLOCK_BYTES, offset))
    return hasher.hexdigest()
