"""`reknit status --all`, which lists the jobs of this machine or of a checkpoint directory."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from reknit._utils.errors import CheckpointError
from reknit._utils.formats import NewerFormat
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import RUN_RECORDS
from reknit.checkpoint.storage import (
    ObjectPath,
    StoragePath,
    children,
    in_thread,
    is_link,
    storage_path,
    trying_to,
)
from reknit.config.home import Home, JobDirectory, RunFile
from reknit.config.settings import Settings
from reknit.deploy.history_reader import HistoryReader

from .app import format_time, print_rows

_STORAGE_TIMEOUT = 15.0
_LATER_RELEASE = "written by a later release"


def show_jobs(settings: Settings, *, as_json: bool) -> None:
    """Print one row for each job."""
    if not settings.is_from_flag("checkpoint_dir"):
        _show_local_jobs(settings.home, as_json=as_json)
        return
    root = storage_path(settings.checkpoint.checkpoint_dir, timeout=_STORAGE_TIMEOUT)
    with trying_to(f"list the jobs in {root}"):
        rows = asyncio.run(_describe_stored_jobs(root))
    print_rows(
        rows, f"{root} has no jobs", lambda row: _cells(row, "state", "size"), as_json=as_json
    )


def _cells(row: dict[str, Any], state_title: str, size_title: str) -> dict[str, Any]:
    from .rm import format_size

    return {
        "job": row["job"],
        state_title: row["ended"] or f"running on {', '.join(row['nodes'])}",
        "last used": format_time(row["used"]) if row["used"] else "",
        size_title: format_size(row["bytes"]),
        "directory": row["path"],
    }


def _show_local_jobs(home: Home, *, as_json: bool) -> None:
    from .rm import size_on_disk

    def describe(directory: JobDirectory) -> dict[str, Any]:
        try:
            record = directory.runs()
            size = size_on_disk(directory)
        except NewerFormat:
            record = RunFile(job=directory.name, ended=_LATER_RELEASE)
            size = None
        runs = [run for run in record.nodes.values() if run.launcher.alive]
        return {
            "job": directory.name,
            "nodes": sorted(run.node for run in runs),
            "ended": "" if runs else record.ended or "interrupted",
            "script": runs[0].script if runs else "",
            "used": directory.last_used_at,
            "bytes": size,
            "path": str(directory.path),
        }

    print_rows(
        [describe(job) for job in home.jobs()],
        "no jobs have been run on this machine",
        lambda row: _cells(row, "state on this machine", "size on disk"),
        as_json=as_json,
    )


async def _describe_stored_jobs(root: StoragePath) -> list[dict[str, Any]]:
    def is_job(path: StoragePath) -> bool:
        return _is_directory(path) and bool(children(path / RUN_RECORDS))

    jobs = await in_thread(lambda: list(filter(is_job, children(root))))
    rows = await asyncio.gather(*(_describe_stored_job(root, path) for path in jobs))
    return sorted(rows, key=lambda row: (-row["used"], row["job"]))


async def _describe_stored_job(root: StoragePath, path: StoragePath) -> dict[str, Any]:
    row: dict[str, Any] = {"job": path.name, "nodes": [], "ended": "", "script": ""}
    row |= {"used": 0.0, "bytes": await in_thread(_size_of, path), "path": str(path)}
    reader = HistoryReader(str(root), path.name, secrets=())
    try:
        record = await in_thread(RunRecords(root, path.name).latest)
        ended = "completed" if record and record.has_succeeded else "unfinished"
        if await reader.read() and record and record.run == reader.history.run:
            ended = reader.report()["state"]
            row["used"] = reader.history.written_at or reader.history.timeline.until
        if ended in ("unfinished", "interrupted"):
            row["nodes"] = await reader.live_nodes()
        row.update(ended="" if row["nodes"] else ended, script=record.script if record else "")
    except NewerFormat:
        row["ended"] = _LATER_RELEASE
    except CheckpointError:  # One damaged job must not prevent the listing of the others.
        row["ended"] = "unreadable"
    return row


def _is_directory(path: StoragePath) -> bool:
    # The listing of an object store has supplied the size of each file.
    return path.cached_size is None if isinstance(path, ObjectPath) else Path.is_dir(path)


def _size_of(path: StoragePath) -> int:
    try:
        if is_link(path):
            return 0
        return sum(map(_size_of, children(path))) if _is_directory(path) else path.stat().st_size
    except FileNotFoundError:  # A running job deletes files.
        return 0
