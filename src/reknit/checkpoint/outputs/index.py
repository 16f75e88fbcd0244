"""Lists the files in a copy of `output_dir`, and decides which of them stay."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reknit._utils.formats import FIRST_FORMAT

CHUNK_BYTES = 32 << 20
_CHECKPOINT = re.compile(r"checkpoint-([0-9]+)/")
_WRITER = r"(?P<writer>\d{8}-[^/]+-\d{8})"
CLAIM_NAME = re.compile(rf"{_WRITER}\.claim")
INDEX_NAME = re.compile(rf"{_WRITER}\.(?P<part>\d+)\.json")
CHUNK_NAME = re.compile(rf"(?P<key>{_WRITER}\.(?P<part>\d+)\.[0-9a-f]+)-\d+")


class Version(NamedTuple):
    """Identifies the contents of a file without reading it. A download keeps both values."""

    size: int
    mtime_ns: int


class StoredOutput(msgspec.Struct, frozen=True):
    """One version of a file."""

    key: str  # The name of its chunks, without their numbers.
    size: int
    mtime_ns: int
    digest: str

    @property
    def version(self) -> Version:
        """The version of the local file that was copied."""
        return Version(self.size, self.mtime_ns)

    @property
    def chunks(self) -> list[str]:
        """The names of the chunks, in order. An empty file has none."""
        return [f"{self.key}-{number}" for number in range(-(-self.size // CHUNK_BYTES))]


Files = dict[str, StoredOutput]
"""The files of one directory, by their relative paths."""


class OutputIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a run that have arrived."""

    run: str
    writer: str
    parts: int = 1
    # By the path of each `output_dir`, and of each model that was saved elsewhere.
    directories: dict[str, Files] = {}
    # For each disk and run, when its first script started there, in the nanoseconds of that node.
    started: dict[str, dict[str, int]] = {}
    is_complete: bool = False  # The script has succeeded, and no file is missing.
    format: int = FIRST_FORMAT

    def __post_init__(self) -> None:
        """Reject an index that would make a reader leave its directories."""
        for files in self.directories.values():
            for path, stored in files.items():
                if {"", ".", ".."} & set(path.split("/")) or "\0" in path:
                    raise ValueError(f"{path!r} is not a path inside output_dir")
                if not CHUNK_NAME.fullmatch(f"{stored.key}-0"):
                    raise ValueError(f"{stored.key!r} is not the name of a stored file")

    @property
    def layout(self) -> dict[str, str]:
        """The place of each directory that has files, relative to the target of a download."""
        # Below the root, no name keeps a `..`.
        roots = {
            name: posixpath.normpath("/" + name.lstrip("/"))
            for name, files in self.directories.items()
            if files
        }
        parent = posixpath.commonpath(list(roots.values()) or ["/"])
        return {name: posixpath.relpath(root, parent) for name, root in roots.items()}

    @property
    def keys(self) -> set[str]:
        """The keys of all files."""
        return {stored.key for files in self.directories.values() for stored in files.values()}


def writer_name(term: int, run: str, generation: int) -> str:
    """Return the name of a main process."""
    return f"{term:08d}-{run}-{generation:08d}"


def merge_parts(parts: Sequence[OutputIndex]) -> OutputIndex:
    """Combine the stored parts of one writer, which start with part 0.

    If several nodes have written a path, the file of the main process counts, unless it is only
    inherited.
    """
    main, *others = parts
    directories = {name: dict(files) for name, files in main.directories.items()}
    started = dict(main.started)
    for part in others:
        for disk, runs in part.started.items():
            started[disk] = runs | started.get(disk, {})
        for name, files in part.directories.items():
            merged = directories.setdefault(name, {})
            for path, stored in files.items():
                if path not in merged or not merged[path].key.startswith(main.writer):
                    merged[path] = stored
    is_complete = len(parts) == main.parts and all(part.is_complete for part in parts)
    return replace(main, directories=directories, started=started, is_complete=is_complete)


def checkpoint_step(path: str) -> int | None:
    """Return the step of the Trainer's checkpoint to which a file belongs, if any."""
    match = _CHECKPOINT.match(path)
    return int(match[1]) if match else None


class Retention(NamedTuple):
    """The state of a Trainer that determines which of its checkpoints exist."""

    step: int
    limit: int = 0  # `save_total_limit`, or 0 for none.
    best: int | None = None  # The step of the best checkpoint.
    has_ended: bool = False

    def surplus(self, paths: Iterable[str]) -> set[int]:
        """Return the checkpoints that the Trainer would delete if all were on its disk.

        Those that are ahead of a resumed training stay until it has ended.
        """
        if self.limit <= 0:
            return set()
        steps = {step for path in paths if (step := checkpoint_step(path)) is not None}
        reached = sorted((step for step in steps if step <= self.step), reverse=True)
        kept = set() if self.best is None else {self.best}
        if not (self.has_ended and kept and self.limit == 1):
            kept.update(reached[:1])
        for step in reached:
            if len(kept) < self.limit:
                kept.add(step)
        return (steps if self.has_ended else set(reached)) - kept
