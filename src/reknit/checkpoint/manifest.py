"""What a checkpoint is on disk: a directory whose `manifest.json`, written last, names every file with size and hash.

    <checkpoint_dir>/<job>/step-00000120-<id>/
        chunk-00000-<worker>.safetensors …      the flat bytes, cut (written by the workers)
        index-<worker>.msgpack                  `tensor_layout.Index` (written by the owner of chunk 0)
        manifest.json                           {"hash": …, "manifest": …}: from now on the checkpoint exists
        pinned                                  optional, empty: retention keeps it

There is no pointer to "the latest": the newest is found by listing manifests (`latest`). Newest means the highest
`number`, which counts a job's checkpoints in the order they were committed; not the highest step (a run that fell back
goes on from a lower one), not the time (clocks differ). Which runs' checkpoints count, `lineage` says.
"""

from __future__ import annotations

import dataclasses
import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec
import xxhash

from reknit.events import Part, Terms
from reknit.runtime.atomic_file import DurableFile
from reknit.runtime.errors import MALFORMED, CheckpointError
from reknit.sampling.sample_order import known_course

from .storage import Folder, missed

FORMAT = 1
MANIFEST = "manifest.json"
PIN = "pinned"
INDEX_NUMBER = -1  # number of a checkpoint's index file; its chunks count from 0
_DIRECTORY = re.compile(r"step-(\d{8,})-([A-Za-z0-9][A-Za-z0-9_-]*)")
_FILE = re.compile(r"(?:chunk-\d{5,}|index)-[A-Za-z0-9][A-Za-z0-9_-]*\.(?:safetensors|msgpack)")


class StoredFile(Part, frozen=True):
    """One file of a checkpoint."""

    number: int  # of the chunk; `INDEX_NUMBER` for the index
    file: str  # name inside the checkpoint's directory
    bytes: int  # length of the file
    hash: str  # xxh3-128 of the whole file, hex
    worker: str = ""  # who wrote it


class Manifest(Part, frozen=True):
    """One committed checkpoint.

    To add a field, declare it with a default, so that older checkpoints still load, and set it in `draft_manifest`.
    The stored names must never change. To rename an attribute, keep its name with `msgspec.field(name=...)`.
    """

    checkpoint: str  # id, unique in the job
    number: int  # counts the job's checkpoints in this directory, from 1; the order of commitment
    job: str  # name of the job
    run: str  # id of the run that took it
    step: int  # steps committed in this state, so the next step to run
    index: StoredFile  # the index file
    chunks: tuple[StoredFile, ...]  # the chunk files, by number
    epoch: int = 0  # epoch of the next step
    seed: int = 0  # root of the sample order and of every slot's random numbers
    terms: Terms | None = None  # what the workers had agreed on, with the numeric contract; None if it was not known
    generation: int = 0  # of the world that took it
    chain: int = 0  # result chain after the last committed step
    parent: str = ""  # id of the checkpoint before it, empty for the first
    workers: int = 0  # how many held this state, 0: not told
    bytes: int = 0  # of all files together
    created: float = 0.0  # wall time, seconds since 1970; for people only
    finite: bool = True  # False: a weight in it is NaN or Inf
    measured: Mapping[str, float] = msgspec.field(default_factory=dict)
    """What `--keep-best` names, as it was measured of this very state."""
    format: int = FORMAT  # version of this record

    @property
    def directory(self) -> str:
        """Name of the checkpoint's directory."""
        return directory_name(self.step, self.checkpoint)

    @property
    def files(self) -> tuple[StoredFile, ...]:
        """The index and all chunks."""
        return (self.index, *self.chunks)


def draft_manifest(
    files: Iterable[StoredFile],
    *,
    checkpoint: str,
    job: str,
    run: str,
    step: int,
    generation: int,
    parent: str,
    workers: int,
    finite: bool,
    terms: Terms | None = None,
    chain: int = 0,
    measured: Mapping[str, float] | None = None,
) -> Manifest:
    """Return the manifest of a checkpoint that consists of ``files``. Every new manifest is created here.

    The result is a draft: `commit.commit` assigns `number` and `created`. The optional arguments exist only in ring
    mode. The checkpoint service calls this function from its reducer, so it must stay pure.
    """
    index, *chunks = sorted(files, key=lambda stored: stored.number)
    schedule = known_course(terms)
    return Manifest(
        checkpoint=checkpoint,
        number=0,
        job=job,
        run=run,
        step=step,
        index=index,
        chunks=tuple(chunks),
        epoch=schedule.epoch_of(step) if schedule else 0,
        seed=terms.seed if terms else 0,
        terms=terms,
        generation=generation,
        chain=chain,
        parent=parent,
        workers=workers,
        bytes=index.bytes + sum(chunk.bytes for chunk in chunks),
        finite=finite,
        measured=measured or {},
    )


class _Envelope(msgspec.Struct):
    hash: str
    manifest: msgspec.Raw


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """One checkpoint directory."""

    path: Folder  # the directory
    manifest: Manifest | None  # what it says, None if it cannot be read
    problem: str = ""  # why it is not usable, as far as the manifest alone tells; empty if it is
    foreign: bool = False  # True if it belongs to another job
    pinned: bool = False  # True if retention must keep it


def checkpoint_id(run: str, number: int) -> str:
    """Return the id of a run's checkpoint: it begins with the run."""
    return f"{run}-{number}"


def last_checkpoint_id(run: str, step: int, generation: int) -> str:
    """Return the id of the checkpoint that workers take without being asked, when all end with so many steps done.

    A run may come to the same step again after all were lost, in a later generation: that is another checkpoint.
    """
    return f"{run}-end{step}g{generation}"


def measured_checkpoint_id(run: str, step: int, generation: int) -> str:
    """Return the id of the checkpoint that workers take without being asked of a state that they have measured."""
    return f"{run}-measured{step}g{generation}"


def offline_checkpoint_id(run: str, step: int, generation: int) -> str:
    """Return the ID of a checkpoint that one worker writes and commits because the broker is unreachable."""
    return f"{run}-offline{step}g{generation}"


def is_offline_checkpoint(checkpoint: str) -> bool:
    """Return True for IDs from ``offline_checkpoint_id``."""
    return checkpoint.rpartition("-")[2].startswith("offline")


def run_of(checkpoint: str) -> str:
    """Return the run that took a checkpoint, from the checkpoint's id."""
    return checkpoint.rpartition("-")[0]


def directory_name(step: int, checkpoint: str) -> str:
    """Return the name of a checkpoint's directory."""
    return f"step-{step:08d}-{checkpoint}"


def parse_directory(name: str) -> tuple[int, str] | None:
    """Return (step, id) of a directory name, None if it is not a checkpoint's."""
    match = _DIRECTORY.fullmatch(name)
    return (int(match[1]), match[2]) if match else None


def chunk_file(chunk: int, worker: str) -> str:
    """Return the name of a chunk's file (of the index for `INDEX_NUMBER`); each writer has its own names."""
    return f"index-{worker}.msgpack" if chunk == INDEX_NUMBER else f"chunk-{chunk:05d}-{worker}.safetensors"


def is_checkpoint_file(name: str) -> bool:
    """True for names that `chunk_file` makes."""
    return _FILE.fullmatch(name) is not None


def file_numbers(chunks: int) -> range:
    """Return the numbers of all files of a checkpoint: `INDEX_NUMBER`, then 0 to `chunks` - 1."""
    return range(INDEX_NUMBER, chunks)


def assign(numbers: Iterable[int], workers: Sequence[str]) -> dict[str, tuple[int, ...]]:
    """Give each worker its part of a checkpoint's files: neighbouring chunks, parts as even as possible, in ring order.

    The index goes to the first worker and does not count. Pure: every worker and the service compute the same.
    """
    if not workers:
        raise CheckpointError("nobody is there to write the checkpoint")
    wanted = set(numbers)
    data = sorted(wanted - {INDEX_NUMBER})
    size, extra = divmod(len(data), len(workers))
    parts: dict[str, tuple[int, ...]] = {}
    first = 0
    for i, worker in enumerate(workers):
        end = first + size + (i < extra)
        parts[worker] = tuple(data[first:end])
        first = end
    if INDEX_NUMBER in wanted:
        parts[workers[0]] = (INDEX_NUMBER, *parts[workers[0]])
    return parts


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the bytes of `manifest.json`; they carry their own hash, so a flipped bit in a number is found."""
    body = msgspec.json.encode(manifest)
    envelope = _Envelope(hash=xxhash.xxh3_128_hexdigest(body), manifest=msgspec.Raw(body))
    return msgspec.json.encode(envelope) + b"\n"


def decode_manifest(data: bytes) -> Manifest:
    """Read the bytes of a `manifest.json`; a CheckpointError if it is damaged, or names files outside its directory."""
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        body = bytes(envelope.manifest)
        if xxhash.xxh3_128_hexdigest(body) != envelope.hash:
            raise CheckpointError(f"{MANIFEST} does not have its hash")
        manifest = msgspec.json.decode(body, type=Manifest)
    except MALFORMED as error:
        raise CheckpointError(f"{MANIFEST} is torn or damaged ({error})") from error
    if manifest.format != FORMAT:
        raise CheckpointError(f"{MANIFEST} has format {manifest.format}, known here is {FORMAT}")
    numbers = [chunk.number for chunk in manifest.chunks]
    if manifest.index.number != INDEX_NUMBER or not numbers or numbers != list(range(len(numbers))):
        raise CheckpointError(f"{MANIFEST} does not name an index and every chunk once")
    for stored in manifest.files:
        if not is_checkpoint_file(stored.file):
            raise CheckpointError(f"{MANIFEST} names {stored.file!r}, which is not a name of a checkpoint's file")
    return manifest


def write_manifest(path: Path, manifest: Manifest) -> None:
    """Write `manifest.json` into the checkpoint's directory, durably; from then on the checkpoint exists."""
    with DurableFile(path / MANIFEST) as file:
        file.write(encode_manifest(manifest))


def read_manifest(path: Folder) -> Manifest:
    """Read the manifest of a checkpoint's directory; a CheckpointError if it is missing, damaged, or another's."""
    try:
        manifest = decode_manifest((path / MANIFEST).read_bytes())
    except OSError as error:
        raise CheckpointError(f"{path.name}: no readable {MANIFEST} ({error.strerror})") from error
    except CheckpointError as error:
        raise CheckpointError(f"{path.name}: {error}") from error
    if manifest.directory != path.name:
        raise CheckpointError(f"{path.name}: its manifest belongs to {manifest.directory}")
    return manifest


def list_manifests(checkpoint_dir: Folder, job: str) -> list[Listed]:
    """List the committed checkpoints of a job, newest first; those with an unreadable manifest come last.

    Directories without a manifest (being written, or given up) and foreign names are not listed.
    """
    folder = checkpoint_dir / job
    try:
        paths = {path.name: path for path in folder.iterdir() if parse_directory(path.name)}
    except FileNotFoundError:
        paths = {}
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be listed: {error.strerror}") from error
    listed = [_read(path, job) for path in paths.values() if (path / MANIFEST).exists()]
    if not isinstance(folder, Path):  # a store may list late what was just written
        newest = max((item.manifest.number for item in listed if item.manifest is not None), default=0)
        late = [folder / name for name in missed(folder, newest) if name not in paths]
        listed += [_read(path, job) for path in late if (path / MANIFEST).exists()]
    return sorted(listed, key=age)


def _read(path: Folder, job: str) -> Listed:
    pinned = (path / PIN).exists()
    try:
        manifest = read_manifest(path)
    except CheckpointError as error:
        return Listed(path, None, str(error), pinned=pinned)
    foreign = manifest.job != job
    problem = f"{path.name}: belongs to job {manifest.job}" if foreign else ""
    return Listed(path, manifest, problem, foreign=foreign, pinned=pinned)


def age(listed: Listed) -> tuple[int, int, int, int, str]:
    """Sort by this: the newest first, unreadable ones last."""
    m = listed.manifest
    return (0, -m.number, -m.generation, -m.step, m.checkpoint) if m else (1, 0, 0, 0, listed.path.name)


def hash_file(path: Path) -> tuple[int, str]:
    """Return length and xxh3-128 (hex) of a file."""
    with path.open("rb", buffering=0) as file:
        found = hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()
        return file.tell(), found


def check_file(directory: str, stored: StoredFile, length: int, found: str) -> None:
    """Raise a CheckpointError unless a file that was read has the length and hash that the manifest says."""
    name = f"{directory}/{stored.file}"
    if length != stored.bytes:
        raise CheckpointError(f"{name} has {length} bytes, not {stored.bytes}")
    if found != stored.hash:
        raise CheckpointError(f"{name} is damaged: its hash is {found}, not {stored.hash}")


def verify(path: Path) -> Manifest:
    """Check every file of a checkpoint's directory against its manifest, and return the manifest.

    A CheckpointError names the first file that is missing, too short, too long or changed.
    """
    manifest = read_manifest(path)
    for stored in manifest.files:
        try:
            length, found = hash_file(path / stored.file)
        except OSError as error:
            raise CheckpointError(f"{path.name}/{stored.file}: {error.strerror}") from error
        check_file(path.name, stored, length, found)
    return manifest
