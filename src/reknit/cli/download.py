"""`reknit download`, which fetches the copy of a Trainer's `output_dir`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from typer import Option

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_bytes, format_count, format_names
from reknit.checkpoint.outputs.download import download_file, has_contents
from reknit.checkpoint.outputs.index import OutputIndex, StoredOutput, checkpoint_step
from reknit.checkpoint.outputs.store import OutputStore
from reknit.checkpoint.storage import children, storage_path, trying_to
from reknit.config.paths import parse_path
from reknit.config.settings import Settings

from .app import command
from .checkpoints import STORAGE_FLAGS, locate_job


@command(STORAGE_FLAGS)
def download(
    settings: Settings,
    *,
    to: Annotated[
        Path, Option("--to", metavar="DIR", help="The directory that receives the files.")
    ],
    run: Annotated[
        str | None,
        Option("--run", metavar="ID", help="The run. Default: the latest one that has a copy."),
    ] = None,
    skip_checkpoints: Annotated[
        bool, Option("--skip-checkpoints", help="Omit the Trainer's checkpoint-* directories.")
    ] = False,
    unfinished: Annotated[
        bool, Option("--unfinished", help="Accept the files of a run that has not completed.")
    ] = False,
) -> None:
    """Download the copy of a Trainer's output_dir.

    A job copies these files if its checkpoint directory is an object store, or if its nodes do not
    share output_dir. The command verifies each file, and replaces none that exists, so you can
    repeat it after an interruption. If the run has several output directories, or has saved a
    model elsewhere, each directory becomes a subdirectory.
    """
    directory, job = locate_job(settings, strict=True)
    with trying_to(f"read the copy of output_dir in {directory}/{job}"):
        store, index = _select(directory, job, run)
    if not (index.is_complete or unfinished):
        raise UsageError(
            f"run {index.run} of job {job} has not completed, so its result may be missing",
            hint="add --unfinished to download the files that have arrived",
        )

    if not any(index.directories.values()):
        raise UsageError(
            f"run {index.run} of job {job} has written no file to its output_dir",
            hint="`reknit checkpoints export` writes the weights of its latest checkpoint",
        )

    to = Path(parse_path(str(to))).expanduser()
    files = _destinations(index, to, skip_checkpoints=skip_checkpoints)
    missing = {path: stored for path, stored in files.items() if not has_contents(path, stored)}
    if taken := [str(path) for path in missing if os.path.lexists(path)]:
        raise UsageError(
            f"the download would replace {format_names(taken, 3)}",
            hint="pass another directory to --to",
        )
    hint = "repeat the command to continue; the files of a running job may change meanwhile"
    for path, stored in missing.items():
        with trying_to(f"download {path}", hint):
            download_file(store, stored, path)
    size = format_bytes(sum(stored.size for stored in files.values()))
    text = f"{to} has the {format_count(len(files), 'file')} ({size}) of run {index.run}"
    output.note(f"{text}; downloaded {len(missing)} of them")


def _select(directory: str, job: str, run: str | None) -> tuple[OutputStore, OutputIndex]:
    stores = OutputStore.of_job(directory, job)
    copies = [(store, index) for store in stores for index in store.read()]
    copies.sort(key=lambda copy: copy[1].writer, reverse=True)
    if not (copies or children(storage_path(directory) / job)):
        raise UsageError(
            f"{directory} has no job {job}",
            hint=f"`reknit status --all --checkpoint-dir {directory}` lists its jobs",
        )
    if not copies:
        raise UsageError(
            f"job {job} has no copy of an output_dir in {directory}",
            hint="a Trainer whose nodes share output_dir has its result there; for the weights of "
            "any other job, use `reknit checkpoints export`",
        )
    for store, index in copies:
        if run in (None, index.run):
            return store, index
    runs = format_names([index.run for _, index in copies], 10)
    raise UsageError(
        f"run {run} of job {job} has no copy of an output_dir",
        hint=f"a resume takes over the copy of an unfinished run; these runs have one: {runs}",
    )


def _destinations(
    index: OutputIndex, to: Path, *, skip_checkpoints: bool
) -> dict[Path, StoredOutput]:
    return {
        to / root / path: stored
        for name, root in index.layout.items()
        for path, stored in index.directories[name].items()
        if not skip_checkpoints or checkpoint_step(path) is None
    }
