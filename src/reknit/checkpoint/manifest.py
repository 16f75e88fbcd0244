"""The names of checkpoints, and the manifest, which lists every file with its size and hash.

The ID of checkpoint 7 in generation 3 of a run has one of these forms:

    <run>-g3n7              The workers have written it during training.
    <run>-g3n7s5            A saver has written it, in the attempt that 5 identifies.
    <run>-g3n7end           It is the final state of a ring.
    <run>-g3n7export        It is the state with which a script has left its loop early.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
import xxhash

from reknit._utils.errors import MALFORMED, CheckpointError, UnsupportedFormat
from reknit._utils.formats import check_format, format_of, refuse_newer
from reknit._utils.version import VERSION
from reknit.events import Record, RunConfiguration
from reknit.job.sampling.sample_order import known_schedule

FORMAT = 4  # It also covers the other files in a checkpoint's directory, and those in `BASE`.
MANIFEST = "manifest.json"
PIN = "pinned"
EXPORT_SUFFIX = "export"
BASE = "base"  # The directory of a job's frozen weights.
INDEX_NUMBER = -1  # File number of a checkpoint's index. Chunks are numbered from 0.

_SOURCE = "the checkpoint"
# The code that reads each earlier format. No release has written the formats 2 and 3.
_EXPORTERS = {
    1: "reknit 0.3.0",
    2: "commit 46a50850b of reknit (between 0.3.0 and 0.4.0)",
    3: "commit 07a0274f4 of reknit (between 0.3.0 and 0.4.0)",
}
_DIRECTORY_PATTERN = re.compile(r"step-(\d{8,})-([A-Za-z0-9][A-Za-z0-9_-]*)")
_FILE_PATTERN = re.compile(
    r"(?:chunk-\d{5,}|index)-[A-Za-z0-9][A-Za-z0-9_-]*\.(?:safetensors|msgpack)"
)
# The fields of a run configuration that can change a step's samples on a resume.
_batching = operator.attrgetter(
    "slots", "micro_batch", "order", "dropped_samples", "batches", "sampler_order_digest"
)


def checkpoint_id(run: str, generation: int, number: int, saver: int | None = None) -> str:
    """Return a checkpoint's ID, given its snapshot's generation and a number unique within it."""
    suffix = "" if saver is None else f"s{saver}"
    return f"{run}-g{generation}n{number}{suffix}"


def run_of(checkpoint: str) -> str:
    """Extract the run ID from a checkpoint ID."""
    return checkpoint.rpartition("-")[0]


def generation_of(checkpoint: str) -> int:
    """Extract the generation from a checkpoint ID. An ID without one precedes all generations."""
    match = re.search(r"\bg(\d+)n\d\w*$", checkpoint)
    return int(match[1]) if match else 0


def is_saver_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID identifies one attempt of a saver."""
    return re.search(r"\bg\d+n\d+s\d+$", checkpoint) is not None


def is_final_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID identifies the final state of a ring."""
    return re.search(r"\bg\d+n\d+end\w*$", checkpoint) is not None


def is_export_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID identifies a state that no run may resume."""
    return checkpoint.endswith(EXPORT_SUFFIX)


class DirectoryName(NamedTuple):
    """The parts of the name of a checkpoint's directory."""

    step: int
    checkpoint: str


def directory_name(step: int, checkpoint: str) -> str:
    """Return the name of a checkpoint's directory."""
    return f"step-{step:08d}-{checkpoint}"


def parse_directory(name: str) -> DirectoryName | None:
    """Parse the name of a checkpoint's directory, or return None for any other name."""
    match = _DIRECTORY_PATTERN.fullmatch(name)
    return DirectoryName(int(match[1]), match[2]) if match else None


def chunk_file(chunk: int, worker: str) -> str:
    """Return the name of the file in which `worker` stores a chunk, or the index."""
    if chunk == INDEX_NUMBER:
        return f"index-{worker}.msgpack"
    return f"chunk-{chunk:05d}-{worker}.safetensors"


def is_checkpoint_file(name: str) -> bool:
    """Return whether `name` is a valid name for a checkpoint's data file or index file."""
    return _FILE_PATTERN.fullmatch(name) is not None


def is_base_file(name: str) -> bool:
    """Return whether `name` is a valid name for a chunk in `BASE`."""
    return re.fullmatch(r"[0-9a-f]{32}\.safetensors", name) is not None


class StoredFile(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """One file of a checkpoint. It is stored as an array, because there may be thousands."""

    number: int  # The chunk number, or `INDEX_NUMBER`.
    bytes: int
    hash: str  # XXH3-128 of the index, or of the header and block hashes of a chunk.
    worker: str  # The writer.
    in_base: bool = False  # Whether the chunk is in `BASE`, where checkpoints share it.

    @property
    def file(self) -> str:
        """The file name within the checkpoint's directory."""
        return chunk_file(self.number, self.worker)

    @property
    def base_file(self) -> str:
        """The file name within `BASE`."""
        return f"{self.hash}.safetensors"


class Manifest(Record, frozen=True):
    """The contents of `manifest.json`. A new field needs a default, and stored names are fixed."""

    checkpoint: str  # The ID, which is unique within the job.
    # The position in the job's commit order, from 1. The highest is the latest checkpoint. The step
    # cannot be used because a run may roll back, nor the time because clocks differ.
    number: int
    job: str
    run: str
    step: int  # The number of completed steps.
    index: StoredFile
    chunks: tuple[StoredFile, ...]  # Ordered by number.
    generation: int = 0
    workers: int = 0  # The number of workers that held this state, or 0 if unknown.
    bytes: int = 0  # The total size of all files outside `BASE`.
    created: float = 0.0  # The Unix time of the commit.
    finite: bool = True
    # A failing job wrote the checkpoint from its last snapshot, which may have caused the failure.
    after_failure: bool = False
    # The term of the commit, if the run had one. It is unrelated to the field `terms`.
    ownership_term: int | None = msgspec.field(default=None, name="term")
    format: int = FORMAT

    parent: str = ""  # The ID of the previous checkpoint in the lineage, if any.
    regular_ancestor: str | None = None  # The ID of the latest earlier regular checkpoint.
    earlier_runs: tuple[str, ...] = ()  # The ancestors, even if their checkpoints are deleted.
    steps_before_spikes: tuple[int, ...] = ()  # The step to roll back to for each loss spike.
    normal_loss_step: int | None = None  # The step to roll back to for a spike not yet detected.

    # Restart mode
    ends_training: bool = False  # This is the final state of a training.
    # A script can run several trainings in sequence, such as pretraining and fine-tuning. A resume
    # also reads the final checkpoints of the earlier trainings, whose directories are listed here.
    requires: tuple[str, ...] = ()
    setup_seed: str = ""  # The ranks of a resume start their global generators from it.

    # Ring mode
    terms: RunConfiguration | None = None
    epoch: int = 0  # The epoch of the next step.
    seed: int = 0  # The root seed of the sample order and of each micro-batch's random numbers.
    chain: int = 0  # The rolling hash of the all-reduce results.
    verified_steps: int = 0  # The number of steps whose sample ledger records were checked.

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

    @property
    def base_files(self) -> dict[str, int]:
        """The size of each file that the checkpoint needs in `BASE`, keyed by name."""
        return {chunk.base_file: chunk.bytes for chunk in self.chunks if chunk.in_base}

    def verified_steps_for(self, terms: RunConfiguration | None) -> int:
        """Return `verified_steps` if `terms` gives each step the same samples, and otherwise 0."""
        # With other samples, a resumed run would report batches as verified that it never used.
        if self.terms and terms and _batching(self.terms) == _batching(terms):
            return self.verified_steps
        return 0


def base_bytes(*manifests: Manifest) -> int:
    """Return the size of the frozen weights that some checkpoints need, without duplicates."""
    files = {file for manifest in manifests for file in manifest.base_files.items()}
    return sum(size for _, size in files)


def draft_manifest(
    files: Iterable[StoredFile],
    *,
    step: int,
    terms: RunConfiguration | None = None,
    **fields: Any,
) -> Manifest:
    """Build the manifest of an uncommitted checkpoint. The commit sets `number` and `created`."""
    index, *chunks = sorted(files, key=lambda stored: stored.number)
    schedule = known_schedule(terms)
    return Manifest(
        number=0,
        step=step,
        index=index,
        chunks=tuple(chunks),
        bytes=index.bytes + sum(chunk.bytes for chunk in chunks if not chunk.in_base),
        terms=terms,
        epoch=schedule.epoch_of(step) if schedule else 0,
        seed=terms.seed if terms else 0,
        **fields,
    )


class _Envelope(msgspec.Struct, kw_only=True):
    hash: object = None  # Its type must not hide the number of a later format.
    manifest: msgspec.Raw


def encode_manifest(manifest: Manifest) -> bytes:
    """Serialize a checkpoint manifest as JSON, together with a checksum that detects corruption."""
    body = msgspec.json.encode(manifest)
    envelope = _Envelope(hash=xxhash.xxh3_128_hexdigest(body), manifest=msgspec.Raw(body))
    return msgspec.json.encode(envelope) + b"\n"


def decode_manifest(data: bytes) -> Manifest:
    """Parse and validate a manifest, or raise `CheckpointError` or `UnsupportedFormat`."""
    try:
        envelope = msgspec.json.decode(check_format(data, _SOURCE, FORMAT), type=_Envelope)
        body = bytes(envelope.manifest)
        version = format_of(body)
        # A later format may have another kind of hash, so a mismatch does not prove damage. The
        # number itself is damaged if the hash matches with the current number in its place.
        repaired = body.replace(b'"format":%d' % version, b'"format":%d' % FORMAT)
        if xxhash.xxh3_128_hexdigest(repaired) != envelope.hash:
            refuse_newer(_SOURCE, version, FORMAT)
        if xxhash.xxh3_128_hexdigest(body) != envelope.hash:
            raise CheckpointError(f"{MANIFEST} is damaged: its hash does not match its contents")
        if version != FORMAT:
            raise UnsupportedFormat(
                f"{_SOURCE} has format {version}, but reknit {VERSION} supports only format "
                f"{FORMAT}",
                hint="add --resume never to start at step 0. To keep the weights, run `reknit "
                f"checkpoints export` with {_EXPORTERS[version]}, and load the result in the "
                "script; use --format dcp for a sharded model",
            )
        manifest = msgspec.json.decode(body, type=Manifest)
    except MALFORMED as error:
        raise CheckpointError(f"{MANIFEST} is truncated or damaged ({error})") from error

    for number, stored in enumerate(manifest.files, INDEX_NUMBER):
        if stored.number != number or not manifest.chunks:
            raise CheckpointError(f"{MANIFEST} does not list the index and each chunk exactly once")
        if stored.in_base and not is_base_file(stored.base_file):
            raise CheckpointError(f"{MANIFEST} lists the invalid hash {stored.hash!r}")
        if not is_checkpoint_file(stored.file):
            raise CheckpointError(
                f"{MANIFEST} lists {stored.file!r}, which is not a valid checkpoint file name"
            )
    return manifest
