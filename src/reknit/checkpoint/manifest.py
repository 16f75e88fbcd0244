"""The checkpoint format: a directory whose manifest lists every file with its size and hash.

    <checkpoint_dir>/<job>/step-00000120-<id>/
        chunk-00000-<worker>.safetensors …   the data, written by the workers; see `chunks`
        index-<worker>.msgpack               `Index`, or in restart mode the header of each part
        manifest.json                        written last, which commits the checkpoint
        pinned                               optional; exempts the checkpoint from retention
        step-record                          optional; see `step_record`

There is no pointer to the latest checkpoint. It is found by listing the manifests and taking the
highest `number`, which counts a job's checkpoints in commit order. The step cannot be used because
a run may roll back, and the time cannot be used because clocks differ. The `lineage` module
determines which runs' checkpoints are eligible.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import xxhash

from reknit._utils.atomic_file import DurableFile
from reknit._utils.errors import MALFORMED, CheckpointError, UnsupportedFormat
from reknit.events import Part, Terms
from reknit.job.run.history import RecordedChange
from reknit.job.run.terms import is_late
from reknit.job.sampling.sample_order import known_schedule

from .history_file import RUN_RECORDS, read_changes
from .storage import StoragePath, exists, find_unlisted, is_outage

FORMAT = 3  # Increase this whenever the code can no longer read existing checkpoints.
MANIFEST = "manifest.json"
PIN = "pinned"
INDEX_NUMBER = -1  # File number of a checkpoint's index. Chunks are numbered from 0.
_DIRECTORY_PATTERN = re.compile(r"step-(\d{8,})-([A-Za-z0-9][A-Za-z0-9_-]*)")
_FILE_PATTERN = re.compile(
    r"(?:chunk-\d{5,}|index)-[A-Za-z0-9][A-Za-z0-9_-]*\.(?:safetensors|msgpack)"
)


class StoredFile(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One file of a checkpoint.

    It is stored as an array, because a manifest may list thousands of files.
    """

    # Chunk number, or `INDEX_NUMBER` for the index.
    number: int
    # File size.
    bytes: int
    # Hexadecimal XXH3-128 hash of the index, or of the header and block hashes of a chunk.
    hash: str
    # The worker that wrote the file.
    worker: str

    @property
    def file(self) -> str:
        """The file name within the checkpoint's directory."""
        return chunk_file(self.number, self.worker)


class BestCheckpoint(msgspec.Struct, frozen=True):
    """The checkpoint of a lineage that has the best value of a metric."""

    goal: str  # The value of `--keep-best`.
    checkpoint: str
    value: float


class Manifest(Part, frozen=True):
    """The metadata of a committed checkpoint, as stored in its `manifest.json`.

    To add a field, declare it with a default, so that older checkpoints still load, and set it in
    `draft_manifest`. The stored names must never change. To rename an attribute, keep its name with
    `msgspec.field(name=...)`.
    """

    # Checkpoint ID, unique within the job.
    checkpoint: str
    # Position in the commit order of the job's checkpoints, starting at 1.
    number: int
    job: str
    # ID of the run that wrote the checkpoint.
    run: str
    # Number of committed steps in the saved state, which is also the next step to run.
    step: int
    index: StoredFile
    # The chunk files, ordered by number.
    chunks: tuple[StoredFile, ...]
    # Epoch of the next step.
    epoch: int = 0
    # Root seed of the sample order and of each micro-batch's random numbers.
    seed: int = 0
    # The run configuration, including numerics, or None if unknown.
    terms: Terms | None = None
    # The membership generation in which the checkpoint was taken.
    generation: int = 0
    # Rolling hash of the all-reduce results up to the last committed step.
    chain: int = 0
    # The number of steps, from step 0 on, whose sample ledger records were checked when the
    # checkpoint was saved.
    verified_steps: int = 0
    # ID of the previous checkpoint in the lineage, or empty for the first.
    parent: str = ""
    # Number of workers that held this state, or 0 if unknown.
    workers: int = 0
    # Total size of all files.
    bytes: int = 0
    # Unix time of the commit. It is not used to order checkpoints.
    created: float = 0.0
    # False if any weight is NaN or Inf.
    finite: bool = True
    # The value of the `--keep-best` metric, if this exact state was evaluated.
    measured: Mapping[str, float] = msgspec.field(default_factory=dict)
    # For each recorded loss spike, a step before it. Retention keeps the latest checkpoint up to
    # each of these steps, so that the run can be rolled back.
    steps_before_spikes: tuple[int, ...] = ()
    # The step to roll back to if a spike follows the last normal loss. Except with `--keep 1`,
    # retention also keeps the latest checkpoint up to this step.
    normal_loss_step: int | None = None
    # True in restart mode, whose data is the concatenation of the ranks' parts.
    has_parts: bool = False
    # True if a failing job wrote the checkpoint from its last snapshot. That state may have caused
    # the failure, so the checkpoint does not count toward `--keep`.
    after_failure: bool = False
    # The directories of the earlier trainings' final checkpoints, which a resume from this
    # checkpoint also reads.
    requires: tuple[str, ...] = ()
    # The runs that `run` was resumed from, even if their checkpoints are deleted.
    earlier_runs: tuple[str, ...] = ()
    # The ID of the latest earlier checkpoint that counts toward `--keep`.
    regular_ancestor: str | None = None
    # The best earlier checkpoint of the lineage.
    best_ancestor: BestCheckpoint | None = None
    # Restart mode: whether this is the final state of a training.
    ends_training: bool = False
    # The ownership period in which the checkpoint was committed, or None if the run had none.
    # See `reknit.job.run.terms`. It is unrelated to the field `terms`.
    term: int | None = None
    # Version of the checkpoint format.
    format: int = FORMAT

    @property
    def directory(self) -> str:
        """Name of the checkpoint's directory."""
        return directory_name(self.step, self.checkpoint)

    @property
    def progress(self) -> tuple[int, int]:
        """The generation and the step, which order the checkpoints of one run."""
        return self.generation, self.step

    @property
    def is_regular(self) -> bool:
        """Whether the checkpoint counts toward `--keep`."""
        return self.finite and not self.after_failure

    @property
    def files(self) -> tuple[StoredFile, ...]:
        """The index file, followed by the files with the tensor data."""
        return (self.index, *self.chunks)

    def verified_steps_for(self, terms: Terms | None) -> int:
        """Return `verified_steps` if `terms` gives each step the same samples, and otherwise 0.

        With different samples, the run would claim a proof for batches that were never trained.
        """
        if self.terms is None or terms is None:
            return 0
        if _batching(self.terms) != _batching(terms):
            return 0
        return self.verified_steps


def _batching(terms: Terms) -> tuple[object, ...]:
    """Return the fields of a run configuration that can change a step's samples on a resume."""
    return (
        terms.slots,
        terms.micro_batch,
        terms.order,
        terms.dropped_samples,
        terms.batches,
        terms.sampler_order_digest,
    )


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
    verified_steps: int = 0,
    measured: Mapping[str, float] | None = None,
    steps_before_spikes: Iterable[int] = (),
    normal_loss_step: int | None = None,
    has_parts: bool = False,
    after_failure: bool = False,
    requires: Iterable[str] = (),
    earlier_runs: Iterable[str] = (),
    regular_ancestor: str | None = None,
    best_ancestor: BestCheckpoint | None = None,
    ends_training: bool = False,
) -> Manifest:
    """Build the manifest of an uncommitted checkpoint that consists of ``files``.

    The fields `number` and `created` are assigned at commit time. Each optional argument applies to
    one mode.
    """
    index, *chunks = sorted(files, key=lambda stored: stored.number)
    schedule = known_schedule(terms)
    epoch = schedule.epoch_of(step) if schedule else 0
    seed = terms.seed if terms else 0
    return Manifest(
        checkpoint=checkpoint,
        number=0,
        job=job,
        run=run,
        step=step,
        index=index,
        chunks=tuple(chunks),
        epoch=epoch,
        seed=seed,
        terms=terms,
        generation=generation,
        chain=chain,
        verified_steps=verified_steps,
        parent=parent,
        workers=workers,
        bytes=index.bytes + sum(chunk.bytes for chunk in chunks),
        finite=finite,
        measured=measured or {},
        steps_before_spikes=tuple(steps_before_spikes),
        normal_loss_step=normal_loss_step,
        has_parts=has_parts,
        after_failure=after_failure,
        requires=tuple(requires),
        regular_ancestor=regular_ancestor,
        best_ancestor=best_ancestor,
        ends_training=ends_training,
        earlier_runs=tuple(sorted(earlier_runs)),
    )


class _Version(msgspec.Struct):
    """The only field that the manifests of all formats have in common."""

    format: int


class _Envelope(msgspec.Struct):
    hash: str
    manifest: msgspec.Raw


class DirectoryName(NamedTuple):
    """The parts of the name of a checkpoint's directory."""

    step: int
    checkpoint: str


class CheckpointStatus(enum.Enum):
    """Whether a checkpoint is part of its job's history, or why it is not."""

    INCLUDED = enum.auto()
    FOREIGN = enum.auto()  # It belongs to a different job.
    LATE = enum.auto()  # It was committed after its term.
    ABANDONED = enum.auto()  # A rollback has returned to an earlier checkpoint.


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """An entry in the listing of a job's checkpoints."""

    # The checkpoint's directory.
    path: StoragePath
    # None if the manifest cannot be read.
    manifest: Manifest | None
    # Why the manifest makes the checkpoint unusable, or empty if it is valid.
    problem: str = ""
    status: CheckpointStatus = CheckpointStatus.INCLUDED
    # True if the checkpoint is exempt from retention.
    pinned: bool = False
    # The error to raise if a run needs this checkpoint.
    format_error: UnsupportedFormat | None = None

    @property
    def name(self) -> DirectoryName:
        """The step and the ID, which are known even if the manifest is unreadable."""
        name = parse_directory(self.path.name)
        if name is None:
            raise CheckpointError(f"{self.path} is not a checkpoint directory")
        return name

    @property
    def is_excluded(self) -> bool:
        """Whether a resume ignores the checkpoint, instead of using it or reporting its damage."""
        return self.status is not CheckpointStatus.INCLUDED

    @property
    def is_abandoned(self) -> bool:
        """Whether a rollback has returned to an earlier checkpoint."""
        return self.status is CheckpointStatus.ABANDONED

    @property
    def is_visible(self) -> bool:
        """Whether users can list and name the checkpoint, even if no run resumes from it."""
        return self.status in (CheckpointStatus.INCLUDED, CheckpointStatus.ABANDONED)


def readable_manifests(listed: Iterable[Listed]) -> list[Manifest]:
    """Return all manifests of a listing that could be read."""
    return [item.manifest for item in listed if item.manifest is not None]


def usable_manifests(listed: Iterable[Listed]) -> list[Manifest]:
    """Return the manifests of the checkpoints from which a run could resume."""
    return readable_manifests(item for item in listed if not item.problem and not item.is_excluded)


def highest_number(listed: Iterable[Listed]) -> int:
    """Return the number of the latest commit in a listing, or 0 if there is none."""
    return max((manifest.number for manifest in readable_manifests(listed)), default=0)


def checkpoint_id(run: str, generation: int, number: int, saver: int | None = None) -> str:
    """Return a checkpoint's ID, given its snapshot's generation and a number unique within it.

    `saver` distinguishes each attempt to save that snapshot without the script, because the workers
    may write it too.
    """
    suffix = "" if saver is None else f"s{saver}"
    return f"{run}-g{generation}n{number}{suffix}"


def final_checkpoint_id(run: str, generation: int, step: int, writers: Sequence[str]) -> str:
    """Return the ID under which `writers` save the final state of a ring.

    It changes if one of them is lost.
    """
    writers_digest = xxhash.xxh32_hexdigest(" ".join(writers).encode())
    return f"{checkpoint_id(run, generation, step)}end{writers_digest}"


def is_final_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID is a result of `final_checkpoint_id`."""
    return "end" in checkpoint.rpartition("-")[2]


def is_saver_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID identifies one attempt of a saver."""
    return re.fullmatch(r"g\d+n\d+s\d+", checkpoint.rpartition("-")[2]) is not None


def saver_claim_name(run: str, snapshot_generation: int, generation: int) -> str:
    """Return the name of the file with which the savers of a ring elect their writer."""
    return f".saving-{run}-g{snapshot_generation}-g{generation}"


def run_of_saver_claim(name: str) -> str | None:
    """Extract the run ID from a result of `saver_claim_name`, or return None for other names."""
    match = re.fullmatch(r"\.saving-(.+)-g\d+-g\d+", name)
    return match[1] if match else None


def generation_of(checkpoint: str) -> int:
    """Extract the generation from a checkpoint ID. An ID without one precedes all generations."""
    match = re.match(r"g(\d+)n", checkpoint.rpartition("-")[2])
    return int(match[1]) if match else 0


def run_of(checkpoint: str) -> str:
    """Extract the run ID from a checkpoint ID."""
    return checkpoint.rpartition("-")[0]


def directory_name(step: int, checkpoint: str) -> str:
    """Return the name of a checkpoint's directory."""
    return f"step-{step:08d}-{checkpoint}"


def parse_directory(name: str) -> DirectoryName | None:
    """Parse the name of a checkpoint's directory, or return None for any other name."""
    match = _DIRECTORY_PATTERN.fullmatch(name)
    if match is None:
        return None
    return DirectoryName(step=int(match[1]), checkpoint=match[2])


def chunk_file(chunk: int, worker: str) -> str:
    """Return the name of the file in which `worker` stores a chunk of tensor data.

    If `chunk` is `INDEX_NUMBER`, the name of the index file is returned.
    """
    if chunk == INDEX_NUMBER:
        return f"index-{worker}.msgpack"
    return f"chunk-{chunk:05d}-{worker}.safetensors"


def is_checkpoint_file(name: str) -> bool:
    """Return whether `name` is a valid name for a checkpoint's data file or index file."""
    return _FILE_PATTERN.fullmatch(name) is not None


def file_numbers(chunks: int) -> range:
    """Return the numbers of a checkpoint's files: `INDEX_NUMBER`, then 0 to `chunks - 1`."""
    return range(INDEX_NUMBER, chunks)


def assign(numbers: Iterable[int], workers: Sequence[str]) -> dict[str, tuple[int, ...]]:
    """Divide a checkpoint's files evenly, and return the file numbers that each worker writes.

    Each worker gets a contiguous range, and the first worker also writes the index file. The result
    is deterministic, so the workers can compute it independently.
    """
    if not workers:
        raise CheckpointError("no worker is available to write the checkpoint")

    wanted = set(numbers)
    data = sorted(wanted - {INDEX_NUMBER})
    size, extra = divmod(len(data), len(workers))
    parts: dict[str, tuple[int, ...]] = {}
    first = 0
    for index, worker in enumerate(workers):
        end = first + size
        if index < extra:
            end += 1
        parts[worker] = tuple(data[first:end])
        first = end
    if INDEX_NUMBER in wanted:
        parts[workers[0]] = (INDEX_NUMBER, *parts[workers[0]])
    return parts


def encode_manifest(manifest: Manifest) -> bytes:
    """Serialize a checkpoint manifest as JSON, together with a checksum that detects corruption."""
    body = msgspec.json.encode(manifest)
    envelope = _Envelope(hash=xxhash.xxh3_128_hexdigest(body), manifest=msgspec.Raw(body))
    return msgspec.json.encode(envelope) + b"\n"


def decode_manifest(data: bytes) -> Manifest:
    """Parse the contents of a `manifest.json`.

    Raises:
        CheckpointError: If the manifest is damaged or lists files outside its directory.
        UnsupportedFormat: If the manifest has another format.
    """
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        body = bytes(envelope.manifest)
        if xxhash.xxh3_128_hexdigest(body) != envelope.hash:
            raise CheckpointError(f"{MANIFEST} is damaged: its hash does not match its contents")
        _check_format(msgspec.json.decode(body, type=_Version).format)
        manifest = msgspec.json.decode(body, type=Manifest)
    except MALFORMED as error:
        raise CheckpointError(f"{MANIFEST} is truncated or damaged ({error})") from error

    numbers = [chunk.number for chunk in manifest.chunks]
    has_all_chunks = bool(numbers) and numbers == list(range(len(numbers)))
    if manifest.index.number != INDEX_NUMBER or not has_all_chunks:
        raise CheckpointError(f"{MANIFEST} does not list the index and each chunk exactly once")
    for stored in manifest.files:
        if not is_checkpoint_file(stored.file):
            raise CheckpointError(
                f"{MANIFEST} lists {stored.file!r}, which is not a valid checkpoint file name"
            )
    return manifest


def _check_format(version: int) -> None:
    message = (
        f"the checkpoint has format {version}, but this version of reknit reads only "
        f"format {FORMAT}"
    )
    if version > FORMAT:
        raise UnsupportedFormat(message, hint="upgrade reknit")
    if version < FORMAT:
        raise UnsupportedFormat(
            message,
            hint=(
                "add --resume never to start at step 0. To keep the weights, run `reknit "
                "checkpoints export` with the version of reknit that wrote them, and pass the "
                "result to --init-from"
            ),
        )


def write_manifest(path: Path, manifest: Manifest) -> None:
    """Durably write `manifest.json` to a checkpoint's directory, which commits the checkpoint."""
    with DurableFile(path / MANIFEST) as file:
        file.write(encode_manifest(manifest))


def read_manifest(path: StoragePath) -> Manifest:
    """Read a checkpoint's manifest.

    Raise `CheckpointError` if it is missing, damaged or in the wrong directory.
    """
    try:
        manifest = decode_manifest((path / MANIFEST).read_bytes())
    except OSError as error:
        raise CheckpointError(
            f"{path.name}: failed to read {MANIFEST} ({error.strerror})"
        ) from error
    except CheckpointError as error:
        raise CheckpointError(f"invalid checkpoint {path.name}: {error}") from error
    except UnsupportedFormat as error:
        raise UnsupportedFormat(f"failed to read {path}: {error}", hint=error.hint) from error
    if manifest.directory != path.name:
        raise CheckpointError(f"{path.name}: its manifest belongs to {manifest.directory}")
    return manifest


def list_manifests(
    checkpoint_dir: StoragePath, job: str, *, optional: Container[str] = ()
) -> list[Listed]:
    """List a job's committed checkpoints, latest first.

    Those with an unreadable manifest come last.

    Directories without a manifest (incomplete or aborted checkpoints) and unrelated directories are
    omitted. So are the directories named in `optional` if they cannot be read.

    Raises:
        CheckpointError: If the directory cannot be read. An outage never makes a checkpoint appear
            missing or damaged.
    """
    directory = checkpoint_dir / job
    try:
        return _list_job_directory(directory, job, optional)
    except OSError as error:
        raise CheckpointError(f"failed to list {directory}: {error.strerror}") from error


def _list_job_directory(directory: StoragePath, job: str, optional: Container[str]) -> list[Listed]:
    try:
        paths = {path.name: path for path in directory.iterdir() if parse_directory(path.name)}
    except FileNotFoundError:
        paths = {}

    listed = []
    for name, path in paths.items():
        try:
            if exists(path / MANIFEST):
                listed.append(_read_listing_entry(path, job))
        except (CheckpointError, OSError):
            if name not in optional:
                raise

    if not isinstance(directory, Path):  # An object store's listing may omit recent writes.
        highest = highest_number(listed)
        unlisted = [
            directory / name for name in find_unlisted(directory, highest) if name not in paths
        ]
        listed += [
            _read_listing_entry(path, job) for path in unlisted if (path / MANIFEST).exists()
        ]

    changes = read_changes(directory) if listed else []
    return sorted((_mark_if_abandoned(item, changes) for item in listed), key=recency_key)


def _mark_if_abandoned(item: Listed, changes: Sequence[RecordedChange]) -> Listed:
    manifest = item.manifest
    if manifest is None or item.is_excluded:
        return item
    for change in changes:
        if change.abandons(
            run=manifest.run,
            generation=manifest.generation,
            step=manifest.step,
            number=manifest.number,
        ):
            problem = f"the run was rolled back to step {change.event.request.rollback_to}"
            return dataclasses.replace(item, problem=problem, status=CheckpointStatus.ABANDONED)
    return item


def _read_listing_entry(path: StoragePath, job: str) -> Listed:
    """Read and classify one checkpoint. Damage is recorded in the entry, but an outage raises."""
    pinned = exists(path / PIN)
    try:
        manifest = read_manifest(path)
    except CheckpointError as error:
        if is_outage(error):
            raise
        return Listed(path, None, str(error), pinned=pinned)
    except UnsupportedFormat as error:
        return Listed(path, None, str(error), pinned=pinned, format_error=error)
    if was_committed_late(path, manifest):
        problem = f"{path.name}: was committed after a later run or broker had taken over the job"
        return Listed(path, manifest, problem, CheckpointStatus.LATE, pinned=pinned)
    if manifest.job != job:
        problem = f"{path.name}: belongs to job {manifest.job}"
        return Listed(path, manifest, problem, CheckpointStatus.FOREIGN, pinned=pinned)
    return Listed(path, manifest, pinned=pinned)


def term_end_path(job_directory: StoragePath, term: int) -> StoragePath:
    """Return the file in which the next term lists the checkpoints that `term` left uncommitted."""
    return job_directory / RUN_RECORDS / f"{term:08d}.end"


def was_committed_late(path: StoragePath, manifest: Manifest) -> bool:
    """Return whether the manifest in the directory `path` was written after its term had ended."""
    if manifest.term is None:
        return False
    try:
        unfinished = term_end_path(path.parent, manifest.term).read_bytes()
    except FileNotFoundError:
        return False
    return is_late(path.name, unfinished.decode(errors="replace").split())


def recency_key(listed: Listed) -> tuple[int, int, int, int, str]:
    """Return a sort key that orders checkpoints latest first, with unreadable ones last."""
    manifest = listed.manifest
    if manifest is None:
        return 1, 0, 0, 0, listed.path.name
    return 0, -manifest.number, -manifest.generation, -manifest.step, manifest.checkpoint


def hash_file(path: Path) -> tuple[int, str]:
    """Return a file's size and hexadecimal XXH3-128 hash."""
    with path.open("rb", buffering=0) as file:
        digest = hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()
        return file.tell(), digest


def check_file(directory: str, stored: StoredFile, length: int, digest: str) -> None:
    """Raise `CheckpointError` if a file's size or hash differs from its manifest entry."""
    name = f"{directory}/{stored.file}"
    if length != stored.bytes:
        raise CheckpointError(f"{name} has {length} bytes, expected {stored.bytes}")
    if digest != stored.hash:
        raise CheckpointError(f"{name} is damaged: its hash is {digest}, expected {stored.hash}")
