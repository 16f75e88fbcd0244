"""`reknit checkpoints`: list, save, inspect, export, compare, pin and delete checkpoints."""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
import typer

from reknit._utils import output
from reknit._utils.atomic_file import sync_directory
from reknit._utils.errors import CheckpointError, UsageError
from reknit._utils.formatting import format_bytes, format_count, format_names
from reknit.checkpoint.chunks import verify as verify_files
from reknit.checkpoint.delete import delete
from reknit.checkpoint.listing import Listed, list_manifests
from reknit.checkpoint.local_cache import describe_location, fetch, list_checkpoints
from reknit.checkpoint.lookup import LATEST, JobLocation, find, find_listed
from reknit.checkpoint.manifest import MANIFEST, PIN, Manifest
from reknit.checkpoint.naming import parse_directory
from reknit.checkpoint.policy import find_dependent_run, find_kept_for_spikes
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Entry
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.deploy.job_reader import (
    local_job_directory,
    needs_broker_lookup,
    open_active_job,
    open_job,
)
from reknit.events import JobSubmitted
from reknit.job.status import requests

if TYPE_CHECKING:
    from reknit.checkpoint.formats.compare import StateDifference

T = TypeVar("T")
JobLocator = Callable[[], JobLocation]
"""A function that returns the checkpoint directory and the name of the selected job."""
CheckpointArgument = Annotated[
    str,
    typer.Argument(
        metavar="[CHECKPOINT]",
        help=(
            "The checkpoint's ID or step (see `reknit checkpoints ls`), its directory, or "
            "`latest` for the latest valid checkpoint."
        ),
        show_default=False,
    ),
]
CheckpointDirFlag = Annotated[
    str | None,
    typer.Option(
        "--checkpoint-dir",
        metavar="DIR",
        help="Checkpoint directory. Default: the directory that the job used.",
    ),
]

group = typer.Typer(
    no_args_is_help=True,
    help="List, save, inspect, export, pin and remove checkpoints.",
    rich_markup_mode=None,
)
app.add_typer(group, name="checkpoints")


def read_selected(reference: str, read: Callable[[Path], T], locate_job: JobLocator) -> T:
    """Find the checkpoint that the user named and load it with `read`.

    Warn if newer checkpoints were skipped.
    """
    result, skipped = find(reference, read, locate_job)
    for reason in skipped:
        output.warn(f"skipped a newer checkpoint: {reason}")
    return result


def locate_checkpoints(settings: Settings) -> JobLocation:
    """Return the checkpoint directory or object store URL of the selected job, and its name."""
    name = settings.job.job
    directory = settings.checkpoint.checkpoint_dir
    # With both values given, the job does not need to be known on this machine.
    if not (name and directory):
        if needs_broker_lookup(settings):
            name, recorded_directory = asyncio.run(_locate_via_broker(settings))
        else:
            name, recorded_directory = _locate_locally(settings)
        directory = directory or recorded_directory

    if not is_address(directory):
        directory = str(Path(directory).expanduser().absolute())
    return directory, name


def with_job_flags(function: Callable[..., int | None]) -> Callable[..., int | None]:
    """Add the flags `--job`, `--nats` and `--checkpoint-dir` to a `reknit checkpoints` command.

    The command's first argument becomes a function that returns the selected job's checkpoint
    directory and name.
    """
    flags = {"job": options.JobFlag, "nats": options.NatsFlag, "checkpoint_dir": CheckpointDirFlag}

    @functools.wraps(function)
    def wrapper(**arguments: Any) -> int | None:
        selection = {name: arguments.pop(name) for name in flags}
        return function(
            lambda: locate_checkpoints(options.resolve_and_export_settings(**selection)),
            **arguments,
        )

    options.expose_flags(wrapper, function, flags)
    return wrapper


def _locate_locally(settings: Settings) -> tuple[str, str]:
    directory = local_job_directory(Home.at(settings.control.home), settings.job.job)
    return directory.name, directory.checkpoint_dir()


async def _locate_via_broker(settings: Settings) -> tuple[str, str]:
    """Read the job's name and its latest run's checkpoint directory from the event log."""
    async with open_job(settings) as reader:
        for received in reversed(await reader.log(["job"])):
            if isinstance(received.event, JobSubmitted):
                return reader.job, received.event.checkpoint_dir
        return reader.job, reader.directory.checkpoint_dir()


@group.command()
@command_handler
@with_job_flags
def ls(
    locate_job: JobLocator,
    *,
    check: Annotated[
        bool, typer.Option("--verify", help="Read every file and check its hash.")
    ] = False,
    as_json: options.JsonFlag = False,
) -> int:
    """List a job's checkpoints, latest first.

    Exits with code 1 if a checkpoint is found to be damaged.
    """
    directory, name = locate_job()
    stored = list_checkpoints(directory, name)
    before_spikes = find_kept_for_spikes(stored)
    rows = [_row(listed, before_spikes, check=check) for listed in stored if listed.is_visible]
    if as_json:
        output.document(rows)
    elif rows:
        columns = ("step", "id", "number", "run", "time", "size", "state", "where", "problem")
        cells = [[_cell(row, column) for column in columns] for row in rows]
        output.table(columns, cells)
    else:
        output.note(f"job {name} has no checkpoints in {directory}")

    has_damage = any(row["state"] == "damaged" for row in rows)
    return CheckpointError.exit_code if has_damage else 0


@group.command()
@command_handler
def save(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> None:
    """Request a checkpoint of a running job.

    The workers save after one of their next steps. This command does not wait for them.
    """
    asyncio.run(_request(options.resolve_and_export_settings(job=job, nats=nats)))


async def _request(settings: Settings) -> None:
    async with open_active_job(settings) as (reader, status, _liveness):
        request = requests.checkpoint(status, "reknit checkpoints save")
        await reader.bus.publish(reader.job, request)
        output.note(
            f"requested a checkpoint of job {reader.job} at step {request.at_step} or later"
        )


def _row(listed: Listed, before_spikes: set[str], *, check: bool) -> dict[str, Any]:
    """Return a checkpoint's entry for `ls --json`, from which `_cell` also formats the table.

    `before_spikes` has the IDs of the checkpoints that are kept because a loss spike followed them.
    With `check`, every file is read and its hash is verified.
    """
    manifest = listed.manifest
    problem = listed.problem
    state = "damaged" if problem else "committed"
    if listed.is_abandoned:
        state = "abandoned"
    if check and not problem:
        try:
            verify_files(fetch(listed.path))
            state = "verified"
        except CheckpointError as error:
            state = "damaged"
            problem = str(error)
    if manifest is not None and not manifest.finite and not problem:
        problem = "the weights contain NaN or Inf"

    measured = dict(manifest.measured) if manifest else {}
    return {
        **_manifest_columns(manifest),
        "pinned": listed.pinned,
        "final": manifest is not None and manifest.ends_training,
        "before_spike": manifest is not None and manifest.checkpoint in before_spikes,
        "measured": measured,
        "path": str(listed.path),
        "state": state,
        "where": describe_location(listed),
        "problem": problem,
    }


def _manifest_columns(manifest: Manifest | None) -> dict[str, Any]:
    if manifest is None:
        return dict.fromkeys(("step", "id", "number", "run", "epoch", "generation", "time", "size"))
    return {
        "step": manifest.step,
        "id": manifest.checkpoint,
        "number": manifest.number,
        "run": manifest.run,
        "epoch": manifest.epoch,
        "generation": manifest.generation,
        "time": manifest.created,
        "size": manifest.bytes,
    }


def _cell(row: dict[str, Any], column: str) -> str:
    value = row[column]
    if value is None:
        return "?"
    if column == "time":
        return time.strftime("%F %T", time.localtime(value))
    if column == "size":
        return format_bytes(value)
    if column != "state":
        return str(value)

    notes = [f"{name} {score:.4g}" for name, score in row["measured"].items()]
    notes += [mark.replace("_", " ") for mark in ("final", "before_spike", "pinned") if row[mark]]
    if notes:
        return f"{value} ({', '.join(notes)})"
    return str(value)


@group.command()
@command_handler
@with_job_flags
def show(
    locate_job: JobLocator,
    checkpoint: CheckpointArgument = LATEST,
    *,
    as_json: options.JsonFlag = False,
) -> None:
    """Show a checkpoint's run, step and contents.

    The tensor data is not read.
    """
    from reknit.checkpoint.restore import CheckpointReader

    reader = CheckpointReader(find_listed(checkpoint, locate_job).path)
    manifest = reader.manifest
    entries = reader.index.layout.entries
    rows = _summarize_objects(entries)
    if as_json:
        tensors = [
            {"name": entry.path, "type": entry.dtype, "shape": entry.shape} for entry in entries
        ]
        output.document({**_manifest_fields(manifest), "objects": rows, "tensors": tensors})
    else:
        _print_checkpoint(manifest, rows)


def _summarize_objects(entries: Iterable[Entry]) -> list[dict[str, Any]]:
    """Return one row for each saved object, such as the model or the optimizer."""
    objects: dict[str, list[Entry]] = {}
    for entry in entries:
        objects.setdefault(_object_name(entry.path), []).append(entry)
    return [_object_row(name, tensors) for name, tensors in objects.items()]


def _object_row(name: str, entries: list[Entry]) -> dict[str, Any]:
    return {
        "object": name,
        "tensors": len({entry.path for entry in entries}),  # The shards of a tensor share its path.
        "elements": sum(math.prod(entry.shape) for entry in entries),
        "types": sorted({entry.dtype for entry in entries}),
        "bytes": sum(entry.size for entry in entries),
    }


def _print_checkpoint(manifest: Manifest, rows: list[dict[str, Any]]) -> None:
    saved_at = time.strftime("%F %T", time.localtime(manifest.created))
    output.data(
        f"checkpoint {manifest.checkpoint} of job {manifest.job}, run {manifest.run}, saved "
        f"{saved_at}"
    )
    progress = format_count(manifest.step, "step")
    if not manifest.has_parts:  # The manifests of restart mode do not record the epoch.
        progress += f" and {format_count(manifest.epoch, 'full epoch')}"
    progress += " completed"
    if not manifest.finite:
        progress += "; contains NaN or Inf"
    output.data(progress)

    columns = ("object", "tensors", "elements", "types", "size")
    cells = []
    for row in rows:
        types = ", ".join(row["types"])
        size = format_bytes(row["bytes"])
        cells.append((row["object"], row["tensors"], row["elements"], types, size))
    output.table(columns, cells)


def _object_name(path: str) -> str:
    """Return the row of `show` that counts a tensor.

    Saved gradients have their own row, such as `model.grad`.
    """
    name, *keys = path.partition(" ")[0].split(".")
    is_gradient = bool(keys) and keys[0] in ("grad", "sparse_grad")
    return f"{name}.{keys[0]}" if is_gradient else name


@group.command()
@command_handler
@with_job_flags
def verify(
    locate_job: JobLocator,
    checkpoint: CheckpointArgument = LATEST,
    *,
    as_json: options.JsonFlag = False,
) -> int:
    """Check the hash of every file in a checkpoint.

    Exits with code 1 if a file is damaged, or if `latest` had to skip a newer checkpoint.
    """
    manifest, skipped = find(checkpoint, verify_files, locate_job)
    for reason in skipped:
        output.warn(f"skipped a newer checkpoint: {reason}")
    if as_json:
        output.document(_manifest_fields(manifest))
    else:
        output.data(
            f"{manifest.checkpoint}: {len(manifest.files)} files, {format_bytes(manifest.bytes)}, "
            "all hashes match"
        )
    return 1 if skipped else 0


def _manifest_fields(manifest: Manifest) -> dict[str, Any]:
    files = [{**msgspec.structs.asdict(stored), "file": stored.file} for stored in manifest.files]
    index, *chunks = files
    # The output uses the stored names of the fields, and includes their defaults.
    fields = {
        field.encode_name: getattr(manifest, field.name)
        for field in msgspec.structs.fields(manifest)
    }
    return {**fields, "index": index, "chunks": chunks}


@group.command()
@command_handler
@with_job_flags
def export(
    locate_job: JobLocator,
    checkpoint: CheckpointArgument = LATEST,
    *,
    to: Annotated[
        Path,
        typer.Option(
            "--to",
            metavar="PATH",
            help="Output path: model.safetensors, model.pt, or a directory for `from_pretrained`.",
        ),
    ],
    form: Annotated[
        str | None,
        typer.Option(
            "--format",
            metavar="safetensors|pt|hf|dcp",
            help="Output format. Default: inferred from the path of --to.",
        ),
    ] = None,
    what: Annotated[
        str,
        typer.Option(
            "--what",
            metavar="NAME|all",
            help=(
                "Name of the tracked model to export. `all` also exports optimizers and other "
                "state."
            ),
        ),
    ] = "model",
    as_json: options.JsonFlag = False,
) -> None:
    """Export a model as safetensors, .pt, Hugging Face or DCP."""
    from reknit.checkpoint.formats import export as formats

    output_format = formats.infer_format(to, form, what)
    formats.check_destination(to)
    state = read_selected(checkpoint, lambda path: formats.read(path, what), locate_job)
    written = formats.export(state, to, output_format, what)
    if as_json:
        output.document(written)
        return

    output.note(
        f"exported {written.what} at step {written.step} to {written.path} (checkpoint "
        f"{written.checkpoint})"
    )
    if not written.finite:
        output.warn("the exported weights contain NaN or Inf; try an earlier checkpoint")
    if written.left_out:
        output.note(f"not exported: {format_names(written.left_out, 10)}")
    if written.form == "hf":
        output.note(
            "checkpoints do not include the tokenizer; add it with "
            f"tokenizer.save_pretrained({str(written.path)!r})"
        )


_DIFF_ARGUMENT = "A checkpoint's ID, step or directory, or a weights file."


@group.command()
@command_handler
@with_job_flags
def diff(
    locate_job: JobLocator,
    a: Annotated[str, typer.Argument(help=_DIFF_ARGUMENT)],
    b: Annotated[str, typer.Argument(help=_DIFF_ARGUMENT)],
    *,
    as_json: options.JsonFlag = False,
) -> int:
    """Compare two checkpoints or weights files bitwise.

    Exits with code 1 if they differ. Both are loaded into memory. For a weights file, only the
    model's weights are compared.
    """
    from reknit.checkpoint.formats.compare import compare, select_comparable

    # Each lookup prints the job's name, so look it up only once.
    locate_job = functools.cache(locate_job)
    states = [_load_state(reference, locate_job) for reference in (a, b)]
    differences, total = compare(*select_comparable(*states))
    if as_json:
        output.document({"equal": not differences, "compared": total, "differences": differences})
    elif differences:
        columns = ("name", "a", "b", "changed", "largest", "relative")
        output.table(columns, map(_difference_row, differences))
        output.note(f"{len(differences)} of {format_count(total, 'tensor')} and values differ")
    else:
        output.note("equal")
    return 1 if differences else 0


def _difference_row(difference: StateDifference) -> tuple[str, ...]:
    if not difference.changed:
        # The entry is not a tensor, or the tensors cannot be compared elementwise.
        return difference.name, difference.a or "-", difference.b or "-", "", "", ""
    return (
        difference.name,
        difference.a,
        "=",
        f"{difference.changed} of {difference.elements}",
        f"{difference.largest:.3g}",
        f"{difference.relative:.3g}",
    )


def _load_state(reference: str, locate_job: JobLocator) -> Any:
    from reknit.checkpoint.formats.read_weights import read_weights
    from reknit.checkpoint.formats.state_dicts import state_dicts
    from reknit.checkpoint.formats.weight_files import weight_files
    from reknit.checkpoint.restore import read_checkpoint

    if Path(reference).exists() and not reference.isdecimal():
        weights = weight_files(reference)
        if weights.form != "reknit":
            return read_weights(weights)

    state, left_out = state_dicts(read_selected(reference, read_checkpoint, locate_job))
    for reason in left_out:
        output.warn(f"not compared: {reason}")
    return state


@group.command()
@command_handler
@with_job_flags
def pin(locate_job: JobLocator, checkpoint: CheckpointArgument = LATEST) -> None:
    """Protect a checkpoint from automatic deletion."""
    _set_pinned(checkpoint, locate_job, pinned=True)


@group.command()
@command_handler
@with_job_flags
def unpin(locate_job: JobLocator, checkpoint: CheckpointArgument) -> None:
    """Allow a protected checkpoint to be deleted again."""
    _set_pinned(checkpoint, locate_job, pinned=False)


def _set_pinned(reference: str, locate_job: JobLocator, *, pinned: bool) -> None:
    listed = find_listed(reference, locate_job)
    if listed.manifest is None:
        raise UsageError(f"cannot protect {listed.path} from deletion: {listed.problem}")
    if pinned:
        (listed.path / PIN).write_bytes(b"")
        # A running job may have deleted the checkpoint since it was listed.
        if not (listed.path / MANIFEST).exists():
            (listed.path / PIN).unlink(missing_ok=True)
            raise UsageError(
                f"cannot pin {listed.manifest.checkpoint}: the checkpoint has just been deleted"
            )
    else:
        (listed.path / PIN).unlink(missing_ok=True)
    if isinstance(listed.path, Path):
        sync_directory(listed.path)

    verb = "pinned" if pinned else "unpinned"
    output.note(f"{verb} {listed.manifest.checkpoint} (step {listed.manifest.step})")


@group.command()
@command_handler
@with_job_flags
def rm(
    locate_job: JobLocator,
    checkpoint: CheckpointArgument,
    *,
    last: Annotated[
        bool,
        typer.Option(
            "--last", help="Delete the checkpoint even if its run cannot resume without it."
        ),
    ] = False,
) -> None:
    """Delete a checkpoint, even a damaged one.

    Files in the checkpoint's directory that reknit did not write are kept.
    """
    listed = find_listed(checkpoint, locate_job)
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
    output.note(f"deleted {name}")
