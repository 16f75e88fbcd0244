"""`reknit checkpoints`: list, inspect, verify, export, compare, pin and remove checkpoints."""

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

from reknit.checkpoint.delete import delete
from reknit.checkpoint.local_cache import fetch, list_checkpoints, where
from reknit.checkpoint.lookup import LATEST, Place, find, look
from reknit.checkpoint.manifest import MANIFEST, PIN, Listed, list_manifests, parse_directory
from reknit.checkpoint.manifest import verify as verify_files
from reknit.checkpoint.policy import last_of
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Entry
from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.events import JobSubmitted
from reknit.launcher import output
from reknit.launcher.job_reader import asks_broker, folder_here, looking
from reknit.runtime.atomic_file import sync_directory
from reknit.runtime.errors import CheckpointError, UsageError
from reknit.runtime.formatting import counted, sized, some

if TYPE_CHECKING:
    from reknit.checkpoint.formats.compare import Difference

T = TypeVar("T")
Finder = Callable[[], Place]
"""Finds the job that is meant."""
WhichArgument = Annotated[
    str,
    typer.Argument(
        metavar="[CHECKPOINT]",
        help="Its id or step, as `checkpoints ls` shows them; its folder; or `latest`, the newest sound one.",
        show_default=False,
    ),
]
FolderFlag = Annotated[
    str | None,
    typer.Option("--checkpoint-dir", metavar="DIR", help="Folder that the run was given; by default the one it used."),
]

group = typer.Typer(
    no_args_is_help=True, help="List, inspect, export, pin and remove checkpoints.", rich_markup_mode=None
)
app.add_typer(group, name="checkpoints")


def chosen(said: str, read: Callable[[Path], T], place: Finder) -> T:
    """What `read` makes of the checkpoint that is meant; newer ones that were skipped for `latest` are told."""
    found, skipped = find(said, read, place)
    for why in skipped:
        output.warn(f"a newer checkpoint was skipped: {why}")
    return found


def place_of(settings: Settings) -> Place:
    """The folder or address of all jobs' checkpoints that has those of the job that is meant, and the job's name."""
    name, where = settings.job.job, settings.checkpoint.checkpoint_dir
    if not (name and where):  # else checkpoints of another machine's job, perhaps
        name, known = asyncio.run(_told(settings)) if asks_broker(settings) else _here(settings)
        where = where or known
    return where if is_address(where) else str(Path(where).expanduser().absolute()), name


def of_job(function: Callable[..., int | None]) -> Callable[..., int | None]:
    """Give a verb the flags that say which job is meant; its first parameter finds it, when it has to be known."""
    flags = {"job": options.JobFlag, "nats": options.NatsFlag, "checkpoint_dir": FolderFlag}

    @functools.wraps(function)
    def finding(**given: Any) -> int | None:
        said = {name: given.pop(name) for name in flags}
        return function(lambda: place_of(options.settings(**said)), **given)

    signature = inspect.signature(function, eval_str=True)
    more = [inspect.Parameter(n, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=k) for n, k in flags.items()]
    finding.__signature__ = signature.replace(parameters=[*list(signature.parameters.values())[1:], *more])  # type: ignore[attr-defined]
    return finding


def _here(settings: Settings) -> tuple[str, str]:
    folder = folder_here(Home.at(settings.control.home), settings.job.job)
    return folder.name, folder.checkpoint_dir()


async def _told(settings: Settings) -> tuple[str, str]:
    """What the broker that was given says: the job's newest run names its folder."""
    async with looking(settings) as look:
        specs = [r.event for r in await look.log(["job"]) if isinstance(r.event, JobSubmitted)]
        return look.job, specs[-1].checkpoint_dir if specs else look.folder.checkpoint_dir()


@group.command()
@verb
@of_job
def ls(
    place: Finder,
    *,
    check: Annotated[bool, typer.Option("--verify", help="Read every file and compare its hash.")] = False,
    as_json: options.JsonFlag = False,
) -> int:
    """List the checkpoints of a job, the newest first; with --verify exit code 1 if one is damaged."""
    folder, name = place()
    rows = [_row(listed, check=check) for listed in list_checkpoints(folder, name) if not listed.foreign]
    if as_json:
        output.document(rows)
    elif rows:
        columns = ("step", "id", "number", "run", "time", "size", "state", "where", "problem")
        output.table(columns, [tuple(_cell(row, column) for column in columns) for row in rows])
    else:
        output.note(f"no checkpoint of job {name} in {folder}")
    return CheckpointError.exit_code if any(row["state"] == "damaged" for row in rows) else 0


def _row(listed: Listed, *, check: bool) -> dict[str, Any]:
    manifest, problem = listed.manifest, listed.problem
    state = "damaged" if problem else "committed"
    if check and not problem:
        try:
            verify_files(fetch(listed.path))
            state = "verified"
        except CheckpointError as error:
            state, problem = "damaged", str(error)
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
        "measured": dict(manifest.measured) if manifest else {},
        "path": str(listed.path),
        "state": state,
        "where": where(listed),
        "problem": problem,
    }


def _cell(row: dict[str, Any], column: str) -> str:
    value = row[column]
    if value is None:
        return "?"
    if column == "time":
        return time.strftime("%F %T", time.localtime(value))
    if column == "size":
        return sized(value)
    notes = [f"{name} {found:.4g}" for name, found in row["measured"].items()] + ["pinned"] * row["pinned"]
    return f"{value}" + (f" ({', '.join(notes)})" if column == "state" and notes else "")


@group.command()
@verb
@of_job
def show(place: Finder, checkpoint: WhichArgument = LATEST, *, as_json: options.JsonFlag = False) -> None:
    """Say of which run and step a checkpoint is, and what it holds; no tensor is read."""
    from reknit.checkpoint.restore import read_index

    manifest, index = read_index(look(checkpoint, place).path)
    objects: dict[str, list[Entry]] = {}
    for entry in index.layout.entries:
        objects.setdefault(entry.path.partition(" ")[0].partition(".")[0], []).append(entry)
    rows: list[dict[str, Any]] = [
        {
            "object": name,
            "tensors": len(entries),
            "elements": sum(math.prod(entry.shape) for entry in entries),
            "types": sorted({entry.dtype for entry in entries}),
            "bytes": sum(entry.size for entry in entries),
        }
        for name, entries in objects.items()
    ]
    if as_json:
        tensors = [{"name": one.path, "type": one.dtype, "shape": one.shape} for one in index.layout.entries]
        output.document({**msgspec.structs.asdict(manifest), "objects": rows, "tensors": tensors})
        return
    taken = time.strftime("%F %T", time.localtime(manifest.created))
    output.data(f"checkpoint {manifest.checkpoint} of job {manifest.job}, run {manifest.run}, taken {taken}")
    output.data(
        f"{manifest.step} steps and {manifest.epoch} whole epochs done"
        + ("" if manifest.finite else "; NaN or Inf in it")
    )
    columns = ("object", "tensors", "elements", "types", "size")
    cells = [(*list(row.values())[:3], ", ".join(row["types"]), sized(row["bytes"])) for row in rows]
    output.table(columns, cells)


@group.command()
@verb
@of_job
def verify(place: Finder, checkpoint: WhichArgument = LATEST, *, as_json: options.JsonFlag = False) -> int:
    """Read every file of a checkpoint and compare its hash; exit code 1 if one is damaged, or was skipped."""
    found, skipped = find(checkpoint, verify_files, place)
    for why in skipped:
        output.warn(f"a newer checkpoint was skipped: {why}")
    if as_json:
        output.document(found)
    else:
        output.data(f"{found.checkpoint}: {len(found.files)} files, {sized(found.bytes)}, all as they were written")
    return 1 if skipped else 0


_HUB = "the tokenizer is in no checkpoint: tokenizer.save_pretrained({!r}) puts it beside the model"


@group.command()
@verb
@of_job
def export(
    place: Finder,
    checkpoint: WhichArgument = LATEST,
    *,
    to: Annotated[
        Path,
        typer.Option(
            "--to", metavar="PATH", help="model.safetensors, model.pt, or a folder for `from_pretrained`; made anew."
        ),
    ],
    form: Annotated[
        str | None,
        typer.Option(
            "--format", metavar="safetensors|pt|hf|dcp", help="What is written; by default what the name of --to says."
        ),
    ] = None,
    what: Annotated[
        str,
        typer.Option(
            "--what", metavar="NAME|all", help="Which of the tracked models; all: optimizers and the rest as well."
        ),
    ] = "model",
    as_json: options.JsonFlag = False,
) -> None:
    """Write a model out of a checkpoint for others to read: safetensors, torch.load, from_pretrained, DCP."""
    from reknit.checkpoint.formats import export as formats

    known = formats.form_of(to, form, what)
    written = formats.export(chosen(checkpoint, lambda path: formats.read(path, what), place), to, known, what)
    if as_json:
        output.document(written)
        return
    output.note(f"{written.what} of step {written.step} is in {written.path} (checkpoint {written.checkpoint})")
    if not written.finite:
        output.warn("weights in it are NaN or Inf: an earlier checkpoint may be sound")
    if written.left_out:
        output.note(f"left out: {some(written.left_out, 10)}")
    if written.form == "hf":
        output.note(_HUB.format(str(written.path)))


_DIFF_ARGUMENT = "An id, step or folder of a checkpoint, or a file with weights."


@group.command()
@verb
@of_job
def diff(
    place: Finder,
    a: Annotated[str, typer.Argument(help=_DIFF_ARGUMENT)],
    b: Annotated[str, typer.Argument(help=_DIFF_ARGUMENT)],
    *,
    as_json: options.JsonFlag = False,
) -> int:
    """Compare two checkpoints bit by bit, or one with a file of weights; exit code 1 if they differ, as `diff` has it.

    Both are held in memory. Of a file only the model's weights are compared.
    """
    from reknit.checkpoint.formats.compare import comparable, compare

    place = functools.cache(place)  # it says which job is meant
    states = [_state(said, place) for said in (a, b)]
    differences, total = compare(*comparable(*states))
    if as_json:
        output.document({"equal": not differences, "compared": total, "differences": differences})
    elif differences:
        columns = ("name", "a", "b", "changed", "largest", "relative")
        output.table(columns, map(_difference_row, differences))
    if not as_json:
        output.note(f"{len(differences)} of {counted(total, 'tensor')} and values differ" if differences else "equal")
    return 1 if differences else 0


def _difference_row(one: Difference) -> tuple[str, ...]:
    if not one.changed:  # a value, or tensors that cannot be compared one by one
        return one.name, one.a or "-", one.b or "-", "", "", ""
    return one.name, one.a, "=", f"{one.changed} of {one.elements}", f"{one.largest:.3g}", f"{one.relative:.3g}"


def _state(said: str, place: Finder) -> Any:
    from reknit.checkpoint.formats.read_weights import read_weights
    from reknit.checkpoint.formats.state_dicts import state_dicts
    from reknit.checkpoint.formats.weight_files import weight_files
    from reknit.checkpoint.restore import read_checkpoint

    if Path(said).exists() and not said.isdecimal() and (found := weight_files(said)).form != "reknit":
        return read_weights(found)
    state, left_out = state_dicts(chosen(said, read_checkpoint, place))
    for why in left_out:
        output.warn(f"not compared: {why}")
    return state


@group.command()
@verb
@of_job
def pin(place: Finder, checkpoint: WhichArgument = LATEST) -> None:
    """Keep a checkpoint, whatever --keep says."""
    _mark(checkpoint, place, pinned=True)


@group.command()
@verb
@of_job
def unpin(place: Finder, checkpoint: WhichArgument) -> None:
    """Let a checkpoint go when its time has come."""
    _mark(checkpoint, place, pinned=False)


def _mark(said: str, place: Finder, *, pinned: bool) -> None:
    found = look(said, place)
    if found.manifest is None:
        raise UsageError(f"{found.path} cannot be pinned: {found.problem}")
    if pinned:
        (found.path / PIN).write_bytes(b"")
        if not (found.path / MANIFEST).exists():
            (found.path / PIN).unlink(missing_ok=True)
            raise UsageError(f"{found.manifest.checkpoint} was removed in this moment: it is not kept")
    else:
        (found.path / PIN).unlink(missing_ok=True)
    if isinstance(found.path, Path):
        sync_directory(found.path)
    at = found.manifest
    output.note(f"{at.checkpoint} (step {at.step}) is {'' if pinned else 'no longer '}kept, whatever --keep says")


@group.command()
@verb
@of_job
def rm(
    place: Finder,
    checkpoint: WhichArgument,
    *,
    last: Annotated[
        bool, typer.Option("--last", help="Also the last sound one of a run, which cannot go on without it.")
    ] = False,
) -> None:
    """Remove a checkpoint, also a damaged one; files in its folder that reknit has not written stay."""
    found = look(checkpoint, place)
    parsed = parse_directory(found.path.name)
    if found.foreign or parsed is None:
        raise UsageError(f"{found.path} is no checkpoint of a job: it stays")
    name = parsed[1]
    if found.pinned:
        raise UsageError(f"{name} is pinned", hint=f"reknit checkpoints unpin {name}")
    run = last_of(list_manifests(found.path.parent.parent, found.path.parent.name), name)
    if run and not last:
        raise UsageError(
            f"{name} is the only sound checkpoint that run {run} could go on from", hint="--last removes it"
        )
    delete(found.path)
    output.note(f"{name} is removed")
