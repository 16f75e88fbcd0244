"""Files that hold weights, of whatever program: which they are, and whether they are still the same. Needs no torch."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Literal

import xxhash

from reknit.checkpoint.lookup import look, newest_job
from reknit.checkpoint.manifest import MANIFEST, hash_file
from reknit.checkpoint.storage import Folder, is_address
from reknit.runtime.errors import MALFORMED, UsageError
from reknit.runtime.formatting import some

Form = Literal["reknit", "safetensors", "torch", "dcp"]
_KNOWN = "weights are read from .safetensors and .pt files, folders of Hugging Face's and DCP's, and checkpoints"


@dataclasses.dataclass(frozen=True, slots=True)
class WeightFiles:
    """What one path stands for."""

    path: Folder  # a file, or a folder; of reknit's the checkpoint's own, which may lie in an object store
    form: Form
    files: tuple[Path, ...] = ()  # that hold weights; none for reknit's: its manifest has their hashes

    def digest(self) -> str:
        """Hash of what is in them, hex; a file's name does not count."""
        if self.form == "reknit":
            return xxhash.xxh3_128_hexdigest((self.path / MANIFEST).read_bytes())
        parts = [hash_file(file)[1] for file in self.files]
        return parts[0] if len(parts) == 1 else xxhash.xxh3_128_hexdigest(" ".join(parts).encode())


def weight_files(said: str) -> WeightFiles:
    """Find out what lies there: a .safetensors or .pt file, a folder of Hugging Face's or DCP's, or a checkpoint.

    Of a job's folder or address it is the newest sound checkpoint.

    Raises:
        UsageError: nothing that is known.
    """
    if is_address(said):
        return WeightFiles(look(said, newest_job).path, "reknit")
    path = Path(said).expanduser().absolute()
    if path.is_file():
        return WeightFiles(path, "safetensors" if path.suffix == ".safetensors" else "torch", (path,))
    if (path / ".metadata").is_file():
        return WeightFiles(path, "dcp", (path / ".metadata", *sorted(path.glob("*.distcp"))))
    # the one that `from_pretrained` prefers comes first
    kinds: tuple[tuple[Form, str], ...] = (("safetensors", "*.safetensors"), ("torch", "pytorch_model*.bin"))
    for form, pattern in kinds:
        found = [] if (path / MANIFEST).exists() else sorted(path.glob(pattern))
        if found:
            return WeightFiles(path, form, _parts(path, found))
    if path.exists():
        return WeightFiles(look(str(path), newest_job).path, "reknit")
    raise UsageError(f"there is no file or folder {path}", hint=_KNOWN)


def _parts(folder: Path, found: list[Path]) -> tuple[Path, ...]:
    """The one file with weights, or the parts that an index names."""
    indexes = sorted(folder.glob(f"*{found[0].suffix}.index.json"))
    if len(found) == 1 and not indexes:
        return (found[0],)
    if len(indexes) != 1:
        there = some([file.name for file in found], 5)
        raise UsageError(f"{folder} has several files with weights: {there}", hint="name the one that is meant")
    try:
        names = sorted(set(json.loads(indexes[0].read_bytes())["weight_map"].values()))
        if any(Path(name).is_absolute() or ".." in Path(name).parts or len(name.encode()) > 255 for name in names):
            raise ValueError("it names what is no file of its folder")
    except MALFORMED as error:
        raise UsageError(f"{indexes[0]} is no index of weights ({error})") from error
    gone = [name for name in names if not (folder / name).is_file()]
    if gone:
        raise UsageError(f"{folder} is not whole: {some(gone, 5)} is missing", hint="copy or download it again")
    return tuple(folder / name for name in names)
