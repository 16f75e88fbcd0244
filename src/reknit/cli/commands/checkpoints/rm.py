"""`reknit checkpoints rm`: remove one by hand."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.checkpoint.delete import delete
from reknit.checkpoint.find_by_name import look
from reknit.checkpoint.manifest import list_manifests, parse_directory
from reknit.checkpoint.policy import last_of
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.errors import UsageError

from .checkpoint_argument import Finder, WhichArgument, of_job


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
