"""`reknit checkpoints`: list, save, inspect, export, pin and delete checkpoints."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Annotated, Any

import msgspec
from typer import Argument, Option

from reknit._utils import output
from reknit._utils.atomic_file import sync_directory
from reknit._utils.errors import CheckpointError, UnsupportedFormat, UsageError
from reknit._utils.formatting import format_bytes, format_count, format_names
from reknit.checkpoint.chunks import fetch
from reknit.checkpoint.chunks import verify as verify_files
from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.directory import delete, delete_unused_base, list_manifests
from reknit.checkpoint.lineage import Listed
from reknit.checkpoint.local_cache import describe_location, list_checkpoints
from reknit.checkpoint.lookup import LATEST, JobLocation, find, find_listed
from reknit.checkpoint.manifest import BASE, MANIFEST, PIN, Manifest, base_bytes, parse_directory
from reknit.checkpoint.policy import find_dependent_run, find_kept_for_spikes
from reknit.checkpoint.storage import is_address
from reknit.config.paths import parse_path
from reknit.config.settings import Settings
from reknit.deploy.job_reader import (
    local_job_directory,
    needs_broker_lookup,
    open_active_job,
    open_job,
)
from reknit.events import JobSubmitted
from reknit.job.status import requests

from .app import JOB, JsonFlag, command, command_group, format_time, print_rows

CheckpointArgument = Annotated[
    str,
    Argument(
        metavar="[CHECKPOINT]",
        help=(
            "The checkpoint's ID or step (see `reknit checkpoints ls`), its directory, or "
            "`latest` for the latest valid checkpoint."
        ),
        show_default=False,
    ),
]
# The keys of `ls --json` that need a readable manifest, and its attribute for each.
_MANIFEST_KEYS = {
    "step": "step",
    "id": "checkpoint",
    "number": "number",
    "run": "run",
    "epoch": "epoch",
    "generation": "generation",
    "time": "created",
    "size": "bytes",
}

group = command_group("checkpoints", "List, save, inspect, export, pin and remove checkpoints.")
STORAGE_FLAGS = {name: flag for name, flag in JOB.items() if name != "secret_file"}
storage_command = command(STORAGE_FLAGS, group)


def locate_job(settings: Settings, *, strict: bool = False) -> JobLocation:
    """Return the checkpoint directory and the job. `strict` refuses to choose among several."""
    name = settings.job.job
    directory = settings.checkpoint.checkpoint_dir
    # With both values given, the job does not need to be known on this machine.
    if not (name and directory):
        if needs_broker_lookup(settings):
            name, recorded = asyncio.run(_locate_via_broker(settings, strict=strict))
        else:
            job = local_job_directory(settings.home, name, strict=strict)
            name, recorded = job.name, job.checkpoint_dir()
        directory = directory or recorded
    if not is_address(directory):
        directory = str(Path(directory).absolute())
    return directory, name


async def _locate_via_broker(settings: Settings, *, strict: bool) -> tuple[str, str]:
    """Read the job's name and its latest run's checkpoint directory from the event log."""
    async with open_job(settings, strict=strict) as reader:
        for received in reversed(await reader.log(["job"])):
            if isinstance(received.event, JobSubmitted):
                return reader.job, received.event.checkpoint_dir
        return reader.job, reader.directory.checkpoint_dir()


@storage_command
def ls(
    settings: Settings,
    *,
    check: Annotated[bool, Option("--verify", help="Read every file and check its hash.")] = False,
    as_json: JsonFlag = False,
) -> int:
    """List a job's checkpoints, latest first.

    Exits with code 1 if a checkpoint is found to be damaged. Otherwise, `--verify` exits with code
    2 if a checkpoint has the format of another release.
    """
    directory, name = locate_job(settings)
    stored = list_checkpoints(directory, name)
    before_spikes = find_kept_for_spikes(stored)
    rows = []
    for listed in stored:
        if not listed.is_visible:
            continue
        manifest = listed.manifest
        row = {key: getattr(manifest, field, None) for key, field in _MANIFEST_KEYS.items()}
        state, problem = _inspect(listed, check=check)
        row.update(
            pinned=listed.pinned,
            final=manifest is not None and manifest.ends_training,
            for_export=listed.is_for_export,
            before_spike=row["id"] in before_spikes,
            path=str(listed.path),
            state=state,
            where=describe_location(listed),
            problem=problem,
        )
        rows.append(row)
    print_rows(
        rows, f"job {name} has no checkpoints in {directory}", _listing_cells, as_json=as_json
    )
    states = {row["state"] for row in rows}
    if "damaged" in states:
        return CheckpointError.exit_code
    return UnsupportedFormat.exit_code if check and "unsupported" in states else 0


def _inspect(listed: Listed, *, check: bool) -> tuple[str, str]:
    """Return a checkpoint's state and its problem, if any. With `check`, read every file."""
    if listed.is_abandoned:
        return "abandoned", listed.problem
    if listed.format_error:
        return "unsupported", listed.problem
    if listed.problem:
        return "damaged", listed.problem
    if check:
        try:
            verify_files(fetch(listed.path))
        except CheckpointError as error:
            return "damaged", str(error)

    is_non_finite = listed.manifest is not None and not listed.manifest.finite
    problem = "the weights contain NaN or Inf" if is_non_finite else ""
    return "verified" if check else "committed", problem


def _listing_cells(row: dict[str, Any]) -> dict[str, Any]:
    columns = ("step", "id", "number", "run", "time", "size", "state", "where", "problem")
    cells = {column: "?" if row[column] is None else row[column] for column in columns}
    if row["id"] is not None:
        cells.update(time=format_time(row["time"]), size=format_bytes(row["size"]))
    marks = ("final", "for_export", "before_spike", "pinned")
    if notes := [key.replace("_", " ") for key in marks if row[key]]:
        cells["state"] += f" ({', '.join(notes)})"
    return cells


@command(JOB, group)
async def save(settings: Settings) -> None:
    """Request a checkpoint of a running job.

    The workers save after one of their next steps. This command does not wait for them.
    """
    async with open_active_job(settings) as (reader, status, _):
        request = requests.checkpoint(status, "reknit checkpoints save")
        await reader.bus.publish(reader.job, request)
    output.note(f"requested a checkpoint of job {status.job} at step {request.at_step} or later")


@storage_command
def show(
    settings: Settings, checkpoint: CheckpointArgument = LATEST, *, as_json: JsonFlag = False
) -> None:
    """Show a checkpoint's run, step and contents.

    The tensor data is not read.
    """
    from reknit.checkpoint.reader import CheckpointReader

    reader = CheckpointReader(find_listed(checkpoint, lambda: locate_job(settings)).path)
    manifest = reader.manifest
    entries = [shard for shards in reader.shards for shard in shards]
    objects: dict[str, list[StoredTensor]] = {}
    for entry in entries:
        objects.setdefault(_object_name(entry.path), []).append(entry)
    rows = [_object_row(name, shards) for name, shards in objects.items()]
    if as_json:
        tensors = [
            {"name": entry.path, "type": entry.dtype, "shape": entry.shape} for entry in entries
        ]
        output.document({**_manifest_fields(manifest), "objects": rows, "tensors": tensors})
        return

    output.data(
        f"checkpoint {manifest.checkpoint} of job {manifest.job}, run {manifest.run}, saved "
        f"{format_time(manifest.created)}"
    )
    progress = format_count(manifest.step, "step")
    if manifest.terms:  # The manifests of restart mode do not record the epoch.
        progress += f" and {format_count(manifest.epoch, 'full epoch')}"
    output.data(f"{progress} completed{'' if manifest.finite else '; contains NaN or Inf'}")
    for row in rows:
        row.update(types=", ".join(row["types"]), size=format_bytes(row.pop("bytes")))
    print_rows(rows, "the checkpoint has no tensors", as_json=False)


def _object_name(path: str) -> str:
    """Return the row of `show` that counts a tensor.

    Saved gradients have their own row, such as `model.grad`.
    """
    name, *keys = path.partition(" ")[0].split(".")
    is_gradient = bool(keys) and keys[0] in ("grad", "sparse_grad")
    return f"{name}.{keys[0]}" if is_gradient else name


def _object_row(name: str, entries: list[StoredTensor]) -> dict[str, Any]:
    return {
        "object": name,
        "tensors": len({entry.path for entry in entries}),  # The shards of a tensor share its path.
        "elements": sum(math.prod(entry.shape) for entry in entries),
        "types": sorted({entry.dtype for entry in entries}),
        "bytes": sum(entry.size for entry in entries),
    }


def _manifest_fields(manifest: Manifest) -> dict[str, Any]:
    """Return a manifest as a JSON document."""
    files = []
    for stored in manifest.files:
        entry = msgspec.structs.asdict(stored)
        entry["file"] = f"../{BASE}/{stored.base_file}" if entry.pop("in_base") else stored.file
        files.append(entry)
    index, *chunks = files
    # The output uses the stored names of the fields, and includes their defaults.
    fields = {
        field.encode_name: getattr(manifest, field.name)
        for field in msgspec.structs.fields(manifest)
    }
    return {**fields, "index": index, "chunks": chunks}


@storage_command
def verify(
    settings: Settings, checkpoint: CheckpointArgument = LATEST, *, as_json: JsonFlag = False
) -> int:
    """Check the hash of every file in a checkpoint.

    Exits with code 1 if a file is damaged, or if `latest` had to skip a newer checkpoint.
    """
    manifest, skipped = find(checkpoint, verify_files, lambda: locate_job(settings))
    for reason in skipped:
        output.warn(f"skipped a newer checkpoint: {reason}")
    if as_json:
        output.document(_manifest_fields(manifest))
    else:
        size = format_bytes(manifest.bytes + base_bytes(manifest))
        output.data(f"{manifest.checkpoint}: {len(manifest.files)} files, {size}, all hashes match")
    return 1 if skipped else 0


@storage_command
def export(
    settings: Settings,
    checkpoint: CheckpointArgument = LATEST,
    *,
    to: Annotated[
        Path,
        Option(
            "--to",
            metavar="PATH",
            help="Output path: model.safetensors, model.pt, or a directory for `from_pretrained`.",
        ),
    ],
    form: Annotated[
        str | None,
        Option(
            "--format",
            metavar="safetensors|pt|hf|dcp",
            help="Output format. Default: inferred from the path of --to.",
        ),
    ] = None,
    what: Annotated[
        str,
        Option(
            "--what",
            metavar="NAME|all",
            help=(
                "Name of the tracked model to export. `all` also exports optimizers and other "
                "state."
            ),
        ),
    ] = "model",
    rank: Annotated[
        int | None,
        Option(
            "--rank",
            metavar="N",
            help="Rank whose state is exported. Required if parameters differ between ranks.",
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Export a model as safetensors, .pt, Hugging Face or DCP."""
    from reknit.checkpoint import export as formats

    to = Path(parse_path(str(to)))
    output_format = formats.infer_format(to, form, what)
    formats.check_destination(to, output_format)
    state = formats.read_selected(checkpoint, what, rank, lambda: locate_job(settings, strict=True))
    written = formats.export(state, to, output_format, what)
    if as_json:
        output.document(written)
        return

    output.note(
        f"exported {written.what} at step {written.step} to {written.path} (checkpoint "
        f"{written.checkpoint})"
    )
    if written.best_checkpoint:
        output.warn(
            "these weights are not the Trainer's best model, which load_best_model_at_end selects; "
            f"that model is in {written.best_checkpoint}"
        )
    if written.left_out:
        output.note(f"not exported: {format_names(written.left_out, 10)}")
    if written.form == "hf":
        output.note(
            "checkpoints do not include the tokenizer; add it with "
            f"tokenizer.save_pretrained({str(written.path)!r})"
        )


@storage_command
def pin(settings: Settings, checkpoint: CheckpointArgument = LATEST) -> None:
    """Protect a checkpoint from automatic deletion."""
    _set_pinned(checkpoint, settings, pinned=True)


@storage_command
def unpin(settings: Settings, checkpoint: CheckpointArgument) -> None:
    """Allow a protected checkpoint to be deleted again."""
    _set_pinned(checkpoint, settings, pinned=False)


def _set_pinned(reference: str, settings: Settings, *, pinned: bool) -> None:
    listed = find_listed(reference, lambda: locate_job(settings, strict=True))
    # A checkpoint that was damaged after it was pinned must be unpinned before `rm` accepts it.
    removes_pin = listed.pinned and not pinned
    if listed.manifest is None and not removes_pin:
        action = f"protect {listed.path} from deletion" if pinned else f"unpin {listed.path}"
        raise UsageError(f"cannot {action}: {listed.problem}")
    pin_file = listed.path / PIN
    if pinned:
        pin_file.write_bytes(b"")
        # A running job may have deleted the checkpoint since it was listed.
        if not (listed.path / MANIFEST).exists():
            pin_file.unlink(missing_ok=True)
            raise UsageError(
                f"cannot pin {listed.name.checkpoint}: the checkpoint has just been deleted"
            )
    else:
        pin_file.unlink(missing_ok=True)
    if isinstance(listed.path, Path):
        sync_directory(listed.path)

    verb = "pinned" if pinned else "unpinned"
    output.note(f"{verb} {listed.name.checkpoint} (step {listed.name.step})")


@storage_command
def rm(
    settings: Settings,
    checkpoint: CheckpointArgument,
    *,
    last: Annotated[
        bool,
        Option("--last", help="Delete the checkpoint even if its run cannot resume without it."),
    ] = False,
) -> None:
    """Delete a checkpoint, even a damaged one.

    Files in the checkpoint's directory that reknit did not write are kept. If the checkpoint is a
    symbolic link, only the link is deleted.
    """
    listed = find_listed(checkpoint, lambda: locate_job(settings, strict=True))
    parsed = parse_directory(listed.path.name)
    if not listed.is_visible or parsed is None:
        raise UsageError(f"cannot delete {listed.path}: it is not a reknit checkpoint of a job")
    _, name = parsed
    if listed.pinned:
        raise UsageError(
            f"cannot delete {name}: the checkpoint is pinned (protected from deletion)",
            hint=f"run `reknit checkpoints unpin {name}` first",
        )

    job_directory = listed.path.parent
    run = find_dependent_run(list_manifests(job_directory.parent, job_directory.name), name)
    if run and not last:
        raise UsageError(
            f"run {run} could not resume without {name}",
            hint="add --last to delete it anyway",
        )
    delete(listed.path)
    delete_unused_base(job_directory)
    output.note(f"deleted {name}")
