"""`reknit checkpoints ls`: what a job could be restored from; read from disk, only a given broker is asked."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer

from reknit.checkpoint.local_copies import fetch, list_checkpoints, where
from reknit.checkpoint.manifest import Listed, verify
from reknit.cli import options
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.errors import CheckpointError
from reknit.runtime.wording import sized

from .checkpoint_argument import Finder, of_job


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
            verify(fetch(listed.path))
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
