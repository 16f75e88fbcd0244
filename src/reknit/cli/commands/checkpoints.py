"""`reknit checkpoints`: list, save, inspect, export, pin and delete checkpoints."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Protocol, TypeVar

import typer

from reknit._utils import output
from reknit._utils.atomic_file import sync_directory
from reknit._utils.errors import CheckpointError, UsageError
from reknit._utils.formatting import format_bytes, format_names
from reknit.checkpoint.chunks import fetch
from reknit.checkpoint.chunks import verify as verify_files
from reknit.checkpoint.directory import delete, delete_unused_base, list_manifests
from reknit.checkpoint.lineage import Listed
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.lookup import LATEST, JobLocation, find, find_listed
from reknit.checkpoint.manifest import MANIFEST, PIN, base_bytes, parse_directory
from reknit.checkpoint.policy import find_dependent_run, find_kept_for_spikes
from reknit.checkpoint.storage import is_address
from reknit.cli import checkpoint_tables, options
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

T = TypeVar("T")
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


class JobLocator(Protocol):
    """A function that returns the checkpoint directory and the name of the selected job."""

    def __call__(self, *, strict: bool = False) -> JobLocation:
        """Locate the job. With `strict`, refuse to choose among several jobs."""
        ...


def read_selected(
    reference: str, read: Callable[[Path], T], locate_job: Callable[[], JobLocation]
) -> T:
    """Find the checkpoint that the user named and load it with `read`.

    Warn if newer checkpoints were skipped.
    """
    result, skipped = find(reference, read, locate_job)
    for reason in skipped:
        output.warn(f"skipped a newer checkpoint: {reason}")
    return result


def locate_checkpoints(settings: Settings, *, strict: bool) -> JobLocation:
    """Return the checkpoint directory or object store URL of the selected job, and its name."""
    name = settings.job.job
    directory = settings.checkpoint.checkpoint_dir
    # With both values given, the job does not need to be known on this machine.
    if not (name and directory):
        if needs_broker_lookup(settings):
            name, recorded_directory = asyncio.run(_locate_via_broker(settings, strict=strict))
        else:
            name, recorded_directory = _locate_locally(settings, strict=strict)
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

        def locate_job(*, strict: bool = False) -> JobLocation:
            settings = options.resolve_and_export_settings(**selection)
            return locate_checkpoints(settings, strict=strict)

        return function(locate_job, **arguments)

    options.expose_flags(wrapper, function, flags)
    return wrapper


def _locate_locally(settings: Settings, *, strict: bool) -> tuple[str, str]:
    directory = local_job_directory(Home.at(settings.control.home), settings.job.job, strict=strict)
    return directory.name, directory.checkpoint_dir()


async def _locate_via_broker(settings: Settings, *, strict: bool) -> tuple[str, str]:
    """Read the job's name and its latest run's checkpoint directory from the event log."""
    async with open_job(settings, strict=strict) as reader:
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
    rows = []
    for listed in stored:
        if listed.is_visible:
            state, problem = _inspect(listed, check=check)
            rows.append(checkpoint_tables.listing_row(listed, state, problem, before_spikes))

    if as_json:
        output.document(rows)
    elif rows:
        checkpoint_tables.print_listing(rows)
    else:
        output.note(f"job {name} has no checkpoints in {directory}")

    has_damage = any(row.state == "damaged" for row in rows)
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


def _inspect(listed: Listed, *, check: bool) -> tuple[checkpoint_tables.State, str]:
    """Return a checkpoint's state and its problem, if any. With `check`, read every file."""
    if listed.is_abandoned:
        return "abandoned", listed.problem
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
    from reknit.checkpoint.reader import CheckpointReader

    reader = CheckpointReader(find_listed(checkpoint, locate_job).path)
    manifest = reader.manifest
    entries = [shard for shards in reader.shards for shard in shards]
    rows = checkpoint_tables.summarize_objects(entries)
    if as_json:
        tensors = [
            {"name": entry.path, "type": entry.dtype, "shape": entry.shape} for entry in entries
        ]
        output.document(
            {**checkpoint_tables.manifest_fields(manifest), "objects": rows, "tensors": tensors}
        )
    else:
        checkpoint_tables.print_checkpoint(manifest, rows)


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
        output.document(checkpoint_tables.manifest_fields(manifest))
    else:
        size = format_bytes(manifest.bytes + base_bytes(manifest))
        output.data(f"{manifest.checkpoint}: {len(manifest.files)} files, {size}, all hashes match")
    return 1 if skipped else 0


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
    rank: Annotated[
        int | None,
        typer.Option(
            "--rank",
            metavar="N",
            help="Rank whose state is exported. Required if parameters differ between ranks.",
        ),
    ] = None,
    as_json: options.JsonFlag = False,
) -> None:
    """Export a model as safetensors, .pt, Hugging Face or DCP."""
    from reknit.checkpoint import export as formats

    output_format = formats.infer_format(to, form, what)
    formats.check_destination(to, output_format)
    state = read_selected(
        checkpoint, lambda path: formats.read(path, what, rank), lambda: locate_job(strict=True)
    )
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
    listed = find_listed(reference, lambda: locate_job(strict=True))
    # A checkpoint that was damaged after it was pinned must be unpinned before `rm` accepts it.
    removes_pin = listed.pinned and not pinned
    if listed.manifest is None and not removes_pin:
        action = f"protect {listed.path} from deletion" if pinned else f"unpin {listed.path}"
        raise UsageError(f"cannot {action}: {listed.problem}")
    if pinned:
        (listed.path / PIN).write_bytes(b"")
        # A running job may have deleted the checkpoint since it was listed.
        if not (listed.path / MANIFEST).exists():
            (listed.path / PIN).unlink(missing_ok=True)
            raise UsageError(
                f"cannot pin {listed.name.checkpoint}: the checkpoint has just been deleted"
            )
    else:
        (listed.path / PIN).unlink(missing_ok=True)
    if isinstance(listed.path, Path):
        sync_directory(listed.path)

    verb = "pinned" if pinned else "unpinned"
    output.note(f"{verb} {listed.name.checkpoint} (step {listed.name.step})")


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
    listed = find_listed(checkpoint, lambda: locate_job(strict=True))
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
