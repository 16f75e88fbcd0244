"""Detects the format of saved weights and computes their digest, without importing torch."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Literal

import xxhash

from reknit._utils.errors import MALFORMED, UsageError
from reknit._utils.formatting import format_names
from reknit.checkpoint.lookup import find_listed, latest_job
from reknit.checkpoint.manifest import MANIFEST, hash_file
from reknit.checkpoint.storage import StoragePath, is_address

Form = Literal["reknit", "safetensors", "torch", "dcp"]
_MAX_NAME_BYTES = 255
# In the order that `from_pretrained` prefers.
_HUGGING_FACE_PATTERNS: dict[Form, str] = {
    "safetensors": "*.safetensors",
    "torch": "pytorch_model*.bin",
}
_HINT = (
    "supported sources are .safetensors and .pt files, Hugging Face and DCP directories, and "
    "reknit checkpoints"
)


@dataclasses.dataclass(frozen=True, slots=True)
class WeightFiles:
    """The format and files of the weights at a path."""

    # A file or directory. A reknit checkpoint may be in an object store.
    path: StoragePath
    form: Form
    # The weight files. Empty for a reknit checkpoint, whose manifest lists them.
    files: tuple[Path, ...] = ()

    def digest(self) -> str:
        """Return a hexadecimal hash of the contents of the weight files.

        The file names only determine the order in which the files are hashed.
        """
        if self.form == "reknit":
            return xxhash.xxh3_128_hexdigest((self.path / MANIFEST).read_bytes())
        parts = [hash_file(file)[1] for file in self.files]
        if len(parts) == 1:
            return parts[0]
        return xxhash.xxh3_128_hexdigest(" ".join(parts).encode())


def weight_files(source: str) -> WeightFiles:
    """Detect the weights at a path.

    The path is a .safetensors or .pt file, a Hugging Face or DCP directory, or a checkpoint.

    A job's directory or object store URL resolves to its latest valid checkpoint.

    Raises:
        UsageError: If the path does not exist or has no supported format.
    """
    if is_address(source):
        return WeightFiles(find_listed(source, latest_job, for_weights=True).path, "reknit")

    path = Path(source).expanduser().absolute()
    if path.is_file():
        form: Form = "safetensors" if path.suffix == ".safetensors" else "torch"
        return WeightFiles(path, form, (path,))
    if (path / ".metadata").is_file():
        return WeightFiles(path, "dcp", (path / ".metadata", *sorted(path.glob("*.distcp"))))
    if not (path / MANIFEST).exists():
        for form, pattern in _HUGGING_FACE_PATTERNS.items():
            if files := sorted(path.glob(pattern)):
                return WeightFiles(path, form, _parts(path, files))
    if path.exists():
        return WeightFiles(find_listed(str(path), latest_job, for_weights=True).path, "reknit")
    raise UsageError(f"no such file or directory: {path}", hint=_HINT)


def _parts(directory: Path, files: list[Path]) -> tuple[Path, ...]:
    """Return a directory's single weights file, or the shards that its index file lists."""
    indexes = sorted(directory.glob(f"*{files[0].suffix}.index.json"))
    if len(files) == 1 and not indexes:
        return (files[0],)
    if len(indexes) != 1:
        listing = format_names([file.name for file in files], 5)
        raise UsageError(
            f"{directory} contains several weights files: {listing}",
            hint="pass the path of one file",
        )

    try:
        names = sorted(set(json.loads(indexes[0].read_bytes())["weight_map"].values()))
        if not all(_is_safe_name(name) for name in names):
            raise ValueError("the index lists a file outside its directory")
    except MALFORMED as error:
        raise UsageError(f"{indexes[0]} is not a valid weights index ({error})") from error

    missing = [name for name in names if not (directory / name).is_file()]
    if missing:
        raise UsageError(
            f"{directory} is incomplete: missing {format_names(missing, 5)}",
            hint="copy or download it again",
        )
    return tuple(directory / name for name in names)


def _is_safe_name(name: str) -> bool:
    path = Path(name)
    if path.is_absolute() or ".." in path.parts:
        return False
    return len(name.encode()) <= _MAX_NAME_BYTES
