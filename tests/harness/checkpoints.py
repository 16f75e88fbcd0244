"""Inspects, fabricates and damages the contents of a checkpoint directory, without a broker.

`root` is the value of `--checkpoint-dir`.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from reknit.checkpoint.chunks import verify
from reknit.checkpoint.directory import list_manifests, write_manifest
from reknit.checkpoint.history_files import HistoryFiles
from reknit.checkpoint.lineage import Listed
from reknit.checkpoint.manifest import Manifest, StoredFile, is_final_checkpoint
from reknit.checkpoint.storage import storage_path

COMMIT_FILE = "manifest"
"""A part of the name of the file whose creation commits a checkpoint."""


@dataclass(frozen=True)
class Checkpoint:
    id: str
    parent: str
    path: Path
    step: int
    verified_steps: int
    workers: int
    writers: set[str]
    finite: bool
    after_failure: bool
    is_final: bool
    earlier_trainings: list[Path]  # Their final checkpoints, which a resume also reads.


@dataclass(frozen=True)
class Run:
    id: str
    resumed_from: str
    first_run: str
    completed: bool


def saved_checkpoints(root: Path | str, job: str) -> list[Checkpoint]:
    """Return the committed checkpoints, the latest first. All must be readable."""
    return [_describe(listed) for listed in list_manifests(storage_path(str(root)), job)]


def readable_checkpoints(root: Path | str, job: str) -> list[Checkpoint]:
    """Like `saved_checkpoints`, but omit those whose metadata cannot be read."""
    listing = list_manifests(storage_path(str(root)), job)
    return [_describe(listed) for listed in listing if listed.manifest is not None]


def is_commit_request(request: str, *, step: int) -> bool:
    """Return whether a line of an object server's log commits the checkpoint of a step."""
    return bool(re.search(rf"PUT .*/step-0*{step}-.*/manifest.json", request))


def _describe(listed: Listed) -> Checkpoint:
    manifest = listed.manifest
    assert manifest is not None, listed
    return Checkpoint(
        id=manifest.checkpoint,
        parent=manifest.parent,
        path=listed.path,
        step=manifest.step,
        verified_steps=manifest.verified_steps,
        workers=manifest.workers,
        writers={chunk.worker for chunk in manifest.chunks},
        finite=manifest.finite,
        after_failure=manifest.after_failure,
        is_final=is_final_checkpoint(listed.path.name),
        earlier_trainings=[listed.path.parent / name for name in manifest.requires],
    )


def intact_step(checkpoint: Checkpoint) -> int:
    """Verify the checksums of all files of a checkpoint, and return its step."""
    return verify(checkpoint.path).step


def contains_checkpoint(directory: Path) -> bool:
    """Return whether any job has committed a checkpoint anywhere below a directory."""
    return any(directory.rglob("manifest.json"))


def can_verify_resume_from(root: Path, step: int) -> bool:
    """Return whether a job has stored what a resume from this step is compared with."""
    return any(root.glob(f"*/step-{step:08}-*/step-record"))


def add_empty_checkpoint(root: Path, job: str, *, run: str, step: int) -> None:
    """Commit a checkpoint that can be listed, but has no data."""
    number = len(readable_checkpoints(root, job)) + 1
    index = StoredFile(number=-1, bytes=0, hash="", worker="w")
    chunk = StoredFile(number=0, bytes=0, hash="", worker="w")
    manifest = Manifest(f"{run}-1", number, job, run, step, index, (chunk,))
    directory = root / job / manifest.directory
    directory.mkdir(parents=True)
    write_manifest(directory, manifest)


def flip_data_bit(checkpoint: Path) -> None:
    file = max(checkpoint.glob("*.safetensors"), key=lambda file: file.stat().st_size)
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)


def flip_tensor_bit(directory: Path, writer: str = "") -> None:
    """Flip a bit in the middle of the first data file, or of the first one of a writer."""
    file = min(directory.glob(f"*{writer}.safetensors"))
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


def overwrite_data_file(root: Path, job: str, step: int) -> None:
    next(root.glob(f"{job}/step-{step:08}-*/chunk-00000-*")).write_bytes(b"damaged")


def latest_run(root: Path, job: str) -> Run:
    record = json.loads(max(_run_records(root, job).glob("*.json")).read_text())
    return Run(record["run"], record["resume_run"], record["first_run"], record["completed"])


def add_damaged_run(root: Path, job: str) -> None:
    """Give a new job an earlier run whose record cannot be read."""
    _run_records(root, job).mkdir(parents=True)
    (_run_records(root, job) / "00000001.json").write_text("{")


def hand_over_to_another_broker(root: Path, job: str) -> None:
    """Record that another broker has taken over the checkpoints of a job's first run."""
    first = _run_records(root, job) / "00000001.json"
    record = json.loads(first.read_text()) | {"event_log": "another", "term": 2}
    first.with_stem("00000002").write_text(json.dumps(record))


def is_claimed_by_a_launcher(root: Path, job: str) -> bool:
    return any((_run_records(root, job) / "leases").iterdir())


def _run_records(root: Path, job: str) -> Path:
    return root / job / "run-records"


def delete_input_records(root: Path, job: str) -> None:
    """Make the runs of a job look like those of 0.7.0."""
    shutil.rmtree(_run_records(root, job) / "inputs")


def broker_addresses(root: Path | str, job: str) -> list[str]:
    """Return the `host:port` of each broker that the job's nodes have elected, in that order."""
    records = sorted(Path(root, job).glob("run-records/brokers/*.json"))
    return [json.loads(record.read_text())["address"] for record in records]


def stored_incidents(root: Path | str, job: str) -> str:
    """Return all that a reader without the secret can learn from a job's history, as a text."""
    found = HistoryFiles(str(root), job, secrets=()).latest()
    return repr(found.history) if found else ""


def carried_files(root: Path, job: str, kind: str) -> dict[int, bytes]:
    """Return the `incidents` or `results` that a job has stored for its next event log, by term."""
    found: dict[int, bytes] = {}
    for path in (_run_records(root, job) / kind).glob("*.msgpack"):
        term = int(path.name.partition("-")[0])
        with contextlib.suppress(FileNotFoundError):
            found[term] = found.get(term, b"") + path.read_bytes()
    return found
