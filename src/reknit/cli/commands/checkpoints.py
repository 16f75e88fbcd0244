"""Implements `reknit checkpoints`, which lists, verifies, exports, compares, protects and deletes checkpoints."""

from __future__ import annotations

import asyncio
import functools
import inspect
import math
import time
from collections.abc import Callable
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
from reknit.checkpoint.local_cache import describe_location, fetch, list_checkpoints
from reknit.checkpoint.lookup import LATEST, JobLocation, find, find_listed
from reknit.checkpoint.manifest import (
    MANIFEST,
    PIN,
    Listed,
    Manifest,
    list_manifests,
    parse_directory,
)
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
    from reknit.checkpoint.formats.compare import Difference

T = TypeVar("T")
Finder = Callable[[], JobLocation]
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


def read_selected(reference: str, read: Callable[[Path], T], place: Finder) -> T:
    """Find the checkpoint that the user named and load it with `read`.

    Warn if newer checkpoints were skipped.
    """
    found, skipped = find(reference, read, place)
    for reason in skipped:
        output.warn(f"skipped a newer checkpoint: {reason}")
    return found


def locate_checkpoints(settings: Settings) -> JobLocation:
    """Return the checkpoint directory or object store URL of the selected job, and the job's name."""
    name = settings.job.job
    where = settings.checkpoint.checkpoint_dir
    # With both values given, the job does not need to be known on this machine.
    if not (name and where):
        name, known = (
            asyncio.run(_locate_via_broker(settings))
            if needs_broker_lookup(settings)
            else _locate_locally(settings)
        )
        where = where or known
    return where if is_address(where) else str(Path(where).expanduser().absolute()), name


def with_job_flags(function: Callable[..., int | None]) -> Callable[..., int | None]:
    """Add the flags `--job`, `--nats` and `--checkpoint-dir` to a `reknit checkpoints` command.

    The command's first argument becomes a function that returns the selected job's checkpoint
    directory and name.
    """
    flags = {"job": options.JobFlag, "nats": options.NatsFlag, "checkpoint_dir": CheckpointDirFlag}

    @functools.wraps(function)
    def wrapper(**given: Any) -> int | None:
        selection = {name: given.pop(name) for name in flags}
        return function(lambda: locate_checkpoints(options.settings(**selection)), **given)

    signature = inspect.signature(function, eval_str=True)
    more = [
        inspect.Parameter(n, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=k)
        for n, k in flags.items()
    ]
    wrapper.__signature__ = signature.replace(
        parameters=[*list(signature.parameters.values())[1:], *more]
    )  # type: ignore[attr-defined]
    return wrapper


def _locate_locally(settings: Settings) -> tuple[str, str]:
    directory = local_job_directory(Home.at(settings.control.home), settings.job.job)
    return directory.name, directory.checkpoint_dir()


async def _locate_via_broker(settings: Settings) -> tuple[str, str]:
    """Return the job's name and the checkpoint directory of its latest run, according to the event log."""
    async with open_job(settings) as reader:
        specs = [r.event for r in await reader.log(["job"]) if isinstance(r.event, JobSubmitted)]
        return reader.job, specs[-1].checkpoint_dir if specs else reader.directory.checkpoint_dir()


@group.command()
@command_handler
@with_job_flags
def ls(
    place: Finder,
    *,
    check: Annotated[
        bool, typer.Option("--verify", help="Read every file and check its hash.")
    ] = False,
    as_json: options.JsonFlag = False,
) -> int:
    """List a job's checkpoints, latest first.

    Exits with code 1 if a checkpoint is found to be damaged.
    """
    directory, name = place()
    stored = list_checkpoints(directory, name)
    before_spikes = find_kept_for_spikes(stored)
    rows = [_row(listed, before_spikes, check=check) for listed in stored if listed.is_visible]
    if as_json:
        output.document(rows)
    elif rows:
        columns = ("step", "id", "number", "run", "time", "size", "state", "where", "problem")
        output.table(columns, [tuple(_cell(row, column) for column in columns) for row in rows])
    else:
        output.note(f"job {name} has no checkpoints in {directory}")
    return CheckpointError.exit_code if any(row["state"] == "damaged" for row in rows) else 0


@group.command()
@command_handler
def save(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> None:
    """Request a checkpoint of a running job.

    The workers save after one of their next steps. This command does not wait for them.
    """
    asyncio.run(_request(options.settings(job=job, nats=nats)))


async def _request(settings: Settings) -> None:
    async with open_active_job(settings) as (reader, status, _liveness):
        request = requests.checkpoint(status, "reknit checkpoints save")
        await reader.bus.publish(reader.job, request)
        output.note(
            f"requested a checkpoint of job {reader.job} at step {request.at_step} or later"
        )


def _row(listed: Listed, before_spikes: set[str], *, check: bool) -> dict[str, Any]:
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
            state, problem = "damaged", str(error)
    if manifest is not None and not manifest.finite and not problem:
        problem = "the weights contain NaN or Inf"
    return {
        "step": manifest.step if manifest else None,
        "id": manifest.checkpoint if manifest else None,
        "number": manifest.number if manifest else None,
        "run": manifest.run if manifest else None,
        "epoch": manifest.epoch if manifest else None,
        "generation": manifest.generation if manifest else None,
        "time": manifest.created if manifest else None,
        "size": manifest.bytes if manifest else None,
        "pinned": listed.pinned,
        "final": manifest is not None and manifest.ends_training,
        "before_spike": manifest is not None and manifest.checkpoint in before_spikes,
        "measured": dict(manifest.measured) if manifest else {},
        "path": str(listed.path),
        "state": state,
        "where": describe_location(listed),
        "problem": problem,
    }


def _cell(row: dict[str, Any], column: str) -> str:
    value = row[column]
    if value is None:
        return "?"
    if column == "time":
        return time.strftime("%F %T", time.localtime(value))
    if column == "size":
        return format_bytes(value)
    notes = [f"{name} {found:.4g}" for name, found in row["measured"].items()]
    notes += [mark.replace("_", " ") for mark in ("final", "before_spike", "pinned") if row[mark]]
    return f"{value}" + (f" ({', '.join(notes)})" if column == "state" and notes else "")


@group.command()
@command_handler
@with_job_flags
def show(
    place: Finder, checkpoint: CheckpointArgument = LATEST, *, as_json: options.JsonFlag = False
) -> None:
    """Show a checkpoint's run, step and contents.

    The tensor data is not read.
    """
    from reknit.checkpoint.restore import CheckpointReader

    reader = CheckpointReader(find_listed(checkpoint, place).path)
    manifest = reader.manifest
    index = reader.index
    objects: dict[str, list[Entry]] = {}
    for entry in index.layout.entries:
        objects.setdefault(_object_name(entry.path), []).append(entry)
    rows: list[dict[str, Any]] = [
        {
            "object": name,
            # The shards of a tensor share its path.
            "tensors": len({entry.path for entry in entries}),
            "elements": sum(math.prod(entry.shape) for entry in entries),
            "types": sorted({entry.dtype for entry in entries}),
            "bytes": sum(entry.size for entry in entries),
        }
        for name, entries in objects.items()
    ]
    if as_json:
        tensors = [
            {"name": one.path, "type": one.dtype, "shape": one.shape}
            for one in index.layout.entries
        ]
        output.document({**_manifest_fields(manifest), "objects": rows, "tensors": tensors})
        return
    taken = time.strftime("%F %T", time.localtime(manifest.created))
    output.data(
        f"checkpoint {manifest.checkpoint} of job {manifest.job}, run {manifest.run}, saved {taken}"
    )
    progress = format_count(manifest.step, "step")
    if not manifest.has_parts:  # The manifests of restart mode do not record the epoch.
        progress += f" and {format_count(manifest.epoch, 'full epoch')}"
    output.data(f"{progress} completed" + ("" if manifest.finite else "; contains NaN or Inf"))
    columns = ("object", "tensors", "elements", "types", "size")
    cells = [
        (*list(row.values())[:3], ", ".join(row["types"]), format_bytes(row["bytes"]))
        for row in rows
    ]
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
    place: Finder, checkpoint: CheckpointArgument = LATEST, *, as_json: options.JsonFlag = False
) -> int:
    """Check the hash of every file in a checkpoint.

    Exits with code 1 if a file is damaged, or if `latest` had to skip a newer checkpoint.
    """
    found, skipped = find(checkpoint, verify_files, place)
    for reason in skipped:
        output.warn(f"skipped a newer checkpoint: {reason}")
    if as_json:
        output.document(_manifest_fields(found))
    else:
        output.data(
            f"{found.checkpoint}: {len(found.files)} files, {format_bytes(found.bytes)}, all "
            "hashes match"
        )
    return 1 if skipped else 0


def _manifest_fields(manifest: Manifest) -> dict[str, Any]:
    index, *chunks = (
        {**msgspec.structs.asdict(stored), "file": stored.file} for stored in manifest.files
    )
    return {**msgspec.structs.asdict(manifest), "index": index, "chunks": chunks}


_TOKENIZER_NOTE = (
    "checkpoints do not include the tokenizer; add it with tokenizer.save_pretrained({!r})"
)


@group.command()
@command_handler
@with_job_flags
def export(
    place: Finder,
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

    known = formats.infer_format(to, form, what)
    written = formats.export(
        read_selected(checkpoint, lambda path: formats.read(path, what), place), to, known, what
    )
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
        output.note(_TOKENIZER_NOTE.format(str(written.path)))


_DIFF_ARGUMENT = "A checkpoint's ID, step or directory, or a weights file."


@group.command()
@command_handler
@with_job_flags
def diff(
    place: Finder,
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

    place = functools.cache(place)  # Each lookup prints the job's name, so look it up only once.
    states = [_state(reference, place) for reference in (a, b)]
    differences, total = compare(*select_comparable(*states))
    if as_json:
        output.document({"equal": not differences, "compared": total, "differences": differences})
    elif differences:
        columns = ("name", "a", "b", "changed", "largest", "relative")
        output.table(columns, map(_difference_row, differences))
    if not as_json:
        output.note(
            f"{len(differences)} of {format_count(total, 'tensor')} and values differ"
            if differences
            else "equal"
        )
    return 1 if differences else 0


def _difference_row(one: Difference) -> tuple[str, ...]:
    if not one.changed:  # The entry is not a tensor, or the tensors cannot be compared elementwise.
        return one.name, one.a or "-", one.b or "-", "", "", ""
    return (
        one.name,
        one.a,
        "=",
        f"{one.changed} of {one.elements}",
        f"{one.largest:.3g}",
        f"{one.relative:.3g}",
    )


def _state(reference: str, place: Finder) -> Any:
    from reknit.checkpoint.formats.read_weights import read_weights
    from reknit.checkpoint.formats.state_dicts import state_dicts
    from reknit.checkpoint.formats.weight_files import weight_files
    from reknit.checkpoint.restore import read_checkpoint

    if (
        Path(reference).exists()
        and not reference.isdecimal()
        and (found := weight_files(reference)).form != "reknit"
    ):
        return read_weights(found)
    state, left_out = state_dicts(read_selected(reference, read_checkpoint, place))
    for reason in left_out:
        output.warn(f"not compared: {reason}")
    return state


@group.command()
@command_handler
@with_job_flags
def pin(place: Finder, checkpoint: CheckpointArgument = LATEST) -> None:
    """Protect a checkpoint from automatic deletion."""
    _set_pinned(checkpoint, place, pinned=True)


@group.command()
@command_handler
@with_job_flags
def unpin(place: Finder, checkpoint: CheckpointArgument) -> None:
    """Allow a protected checkpoint to be deleted again."""
    _set_pinned(checkpoint, place, pinned=False)


def _set_pinned(reference: str, place: Finder, *, pinned: bool) -> None:
    found = find_listed(reference, place)
    if found.manifest is None:
        raise UsageError(f"cannot protect {found.path} from deletion: {found.problem}")
    if pinned:
        (found.path / PIN).write_bytes(b"")
        if not (found.path / MANIFEST).exists():
            (found.path / PIN).unlink(missing_ok=True)
            raise UsageError(
                f"cannot pin {found.manifest.checkpoint}: the checkpoint has just been deleted"
            )
    else:
        (found.path / PIN).unlink(missing_ok=True)
    if isinstance(found.path, Path):
        sync_directory(found.path)
    at = found.manifest
    output.note(f"{'pinned' if pinned else 'unpinned'} {at.checkpoint} (step {at.step})")


@group.command()
@command_handler
@with_job_flags
def rm(
    place: Finder,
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
    found = find_listed(checkpoint, place)
    parsed = parse_directory(found.path.name)
    if not found.is_visible or parsed is None:
        raise UsageError(f"cannot delete {found.path}: it is not a reknit checkpoint of a job")
    name = parsed[1]
    if found.pinned:
        raise UsageError(
            f"cannot delete {name}: the checkpoint is pinned (protected from deletion)",
            hint=f"run `reknit checkpoints unpin {name}` first",
        )
    run = find_dependent_run(list_manifests(found.path.parent.parent, found.path.parent.name), name)
    if run and not last:
        raise UsageError(
            f"run {run} could not resume without {name}",
            hint="add --last to delete it anyway",
        )
    delete(found.path)
    output.note(f"deleted {name}")
