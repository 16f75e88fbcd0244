"""The checkpoint format: a directory whose manifest lists every file with its size and hash.

    <checkpoint_dir>/<job>/step-00000120-<id>/
        chunk-00000-<worker>.safetensors …   the data, written by the workers; see `chunks`
        index-<worker>.msgpack               `Index`, or in restart mode the header of each part
        manifest.json                        written last, which commits the checkpoint
        pinned                               optional; exempts the checkpoint from retention
        step-record                          optional; see `step_record`

`naming` defines the IDs and directory names, and `listing` finds the checkpoints of a job.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
import xxhash

from reknit._utils.atomic_file import DurableFile
from reknit._utils.errors import MALFORMED, CheckpointError, UnsupportedFormat
from reknit.events import Record, RunConfiguration
from reknit.job.sampling.sample_order import known_schedule

from .naming import directory_name
from .storage import StoragePath

FORMAT = 3  # Increase this whenever the code can no longer read existing checkpoints.
MANIFEST = "manifest.json"
PIN = "pinned"
MIN_CHUNK_BYTES = 16 * 1024 * 1024  # The smallest size into which a writer divides its data.
INDEX_NUMBER = -1  # File number of a checkpoint's index. Chunks are numbered from 0.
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


class Manifest(Record, frozen=True):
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
    terms: RunConfiguration | None = None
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
    # A script can run several trainings in sequence, such as pretraining and fine-tuning. A resume
    # also reads the final checkpoints of the earlier trainings, whose directories are listed here.
    requires: tuple[str, ...] = ()
    # The runs that `run` was resumed from, even if their checkpoints are deleted.
    earlier_runs: tuple[str, ...] = ()
    # The ID of the latest earlier checkpoint that counts toward `--keep`.
    regular_ancestor: str | None = None
    # Restart mode: whether this is the final state of a training.
    ends_training: bool = False
    # The number of the period in which one run and one broker owned the job's checkpoints, or None
    # if the run had none. See `reknit.job.run.terms`. It is unrelated to the field `terms`.
    ownership_term: int | None = msgspec.field(default=None, name="term")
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

    def verified_steps_for(self, terms: RunConfiguration | None) -> int:
        """Return `verified_steps` if `terms` gives each step the same samples, and otherwise 0.

        With different samples, a resumed run would report batches as verified that it never used.
        """
        if self.terms is None or terms is None:
            return 0
        if _batching(self.terms) != _batching(terms):
            return 0
        return self.verified_steps


def _batching(terms: RunConfiguration) -> tuple[object, ...]:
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
    terms: RunConfiguration | None = None,
    chain: int = 0,
    verified_steps: int = 0,
    steps_before_spikes: Iterable[int] = (),
    normal_loss_step: int | None = None,
    has_parts: bool = False,
    after_failure: bool = False,
    requires: Iterable[str] = (),
    earlier_runs: Iterable[str] = (),
    regular_ancestor: str | None = None,
    ends_training: bool = False,
) -> Manifest:
    """Build the manifest of an uncommitted checkpoint that consists of ``files``.

    The fields `number` and `created` are assigned at commit time. `Manifest` describes the
    arguments. `terms`, `chain` and `verified_steps` apply to ring mode, and `has_parts`,
    `requires` and `ends_training` to restart mode.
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
        steps_before_spikes=tuple(steps_before_spikes),
        normal_loss_step=normal_loss_step,
        has_parts=has_parts,
        after_failure=after_failure,
        requires=tuple(requires),
        regular_ancestor=regular_ancestor,
        ends_training=ends_training,
        earlier_runs=tuple(sorted(earlier_runs)),
    )


class _Version(msgspec.Struct):
    """The only field that the manifests of all formats have in common."""

    format: int


class _Envelope(msgspec.Struct):
    hash: str
    manifest: msgspec.Raw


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
                "checkpoints export` with the version of reknit that wrote them, and load the "
                "result in the script; use --format dcp for a sharded model"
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
