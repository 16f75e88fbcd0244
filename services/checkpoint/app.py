"""The checkpoint service's process, which removes interrupted saves and expired checkpoints.

A directory without a manifest is either a save in progress or the remains of an interrupted one.
For the current run, `Catalog.is_abandoned` decides which. The directory of any other run is deleted
only if that run is known to have ended.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from functools import cache
from pathlib import Path

from reknit import telemetry
from reknit._utils import log
from reknit._utils.errors import CheckpointError, ReknitError
from reknit.bus.bus import Bus
from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.bus.service import Service, run_process, run_service
from reknit.checkpoint.commit import Fenced, RunRecords, sync_and_clean
from reknit.checkpoint.directory import (
    delete,
    delete_uncommitted,
    delete_unused_base,
    has_manifest,
    list_manifests,
    remove_reports,
)
from reknit.checkpoint.lineage import Listed, RunSelection, ancestry, candidates, readable_manifests
from reknit.checkpoint.manifest import PIN, parse_directory, run_of
from reknit.checkpoint.policy import find_deletable, latest_up_to
from reknit.checkpoint.storage import (
    StoragePath,
    children,
    exists,
    in_thread,
    is_link,
    storage_path,
)
from reknit.events import CheckpointDeleted, CleanupFailed

from .decide import Catalog, CheckpointState, Cleanup, decide
from .result_keeper import ResultKeeper

NAME = "checkpoint"
_log = log.get(NAME)
_directory = cache(storage_path)  # Cached, so that there is one connection per object store.


def main() -> None:
    """Run the service until SIGTERM."""
    keeper = ResultKeeper()

    def decide_and_keep(state: CheckpointState, input_: ReducerInput) -> Decision[CheckpointState]:
        keeper.notice(input_.job, input_.event)
        return decide(state, input_)

    service = Service(
        name=NAME,
        about=(
            "tracks checkpoint requests, and deletes old checkpoints and the files of "
            "interrupted saves"
        ),
        initial=CheckpointState,
        decide=decide_and_keep,
        resources=lambda bus, _runner: keeper.running(bus),
        areas=("job", "checkpoint"),
        act=act,
        is_quiet=lambda _state: True,
    )
    run_process(NAME, run_service(service))


async def act(bus: Bus, job: str, action: Cleanup) -> None:
    """Clean up a job's checkpoints, and publish the deletions."""
    started = time.time_ns()
    try:
        deleted = await in_thread(
            clean_up_checkpoints,
            _directory(action.directory),
            job,
            action.run,
            keep=action.keep,
            catalog=action.catalog,
            keep_every=action.keep_every,
            event_log=bus.event_log_id,
        )
    except Fenced:
        return  # The files belong to the nodes that have taken over.
    except (ReknitError, OSError) as error:
        failure = await in_thread(_describe_failure, error)
        _log.warning(
            "failed to delete old checkpoints; will retry after the next checkpoint",
            job=job,
            directory=action.directory,
            reason=failure,
        )
        _record_span(job, action, started, error=failure)
        await bus.publish(job, CleanupFailed(reason=failure))
        return
    _record_span(job, action, started, deleted=len(deleted))
    for checkpoint, reason in deleted.items():
        await bus.publish(
            job, CheckpointDeleted(checkpoint=checkpoint, reason=reason), id=f"{checkpoint}-deleted"
        )


def _describe_failure(error: Exception) -> str:
    """Return the error's message. If a file's permissions are the cause, add both users."""
    cause = error.__cause__ or error
    if isinstance(cause, PermissionError) and cause.filename:
        # The owner of a file in a private directory is not visible, but that of the directory is.
        for path in (Path(cause.filename), *Path(cause.filename).parents):
            with contextlib.suppress(OSError):
                return (
                    f"{error}; {path.name} belongs to UID {path.stat().st_uid}, and the service "
                    f"runs as UID {os.geteuid()}"
                )
    return str(error)


def _record_span(
    job: str, action: Cleanup, started: int, deleted: int = 0, error: str = ""
) -> None:
    """Record a cleanup in the trace of its cause, or in its own if it follows an untraced save."""
    name = "clean up checkpoints"
    ended = time.time_ns()
    attributes: dict[str, telemetry.Value] = {"job": job, "deleted": deleted}
    if action.trace:
        telemetry.add(action.trace, name, started, ended, error=error, attributes=attributes)
    elif action.catalog.committed or action.catalog.failed:
        telemetry.Root(name, at=started, error=error, attributes=attributes).end(ended)


def clean_up_checkpoints(
    root: StoragePath,
    job: str,
    run: str,
    *,
    keep: int,
    catalog: Catalog,
    keep_every: float = 0.0,
    event_log: str = "",
) -> dict[str, str]:
    """Delete the files of interrupted saves and apply the retention policy, or raise `Fenced`.

    Returns:
        The IDs of the committed checkpoints that were deleted or are missing, each with the cause.
    """
    entries = {name: path for path in children(root / job) if (name := parse_directory(path.name))}
    directories = {name: path for name, path in entries.items() if not is_link(path)}
    listed = list_manifests(root, job)
    committed = {item.name.checkpoint for item in listed}
    unlisted = {
        name: run_of(name.checkpoint) for name in directories if name.checkpoint not in committed
    }

    # Check the ownership after the listing. If another run takes over later, the listing contains
    # none of its files, and it can still resume from the checkpoints that this cleanup keeps.
    records = RunRecords(root, job)
    term = records.held_term(run, event_log)
    # Without the nodes' mount, the directory is missing or is another one with the same path.
    if catalog.kept and not any(run_of(name.checkpoint) == run for name in entries):
        raise CheckpointError(f"the run's checkpoints are not visible in {root / job}")
    # `run` has no known ancestors until its first commit, and they may still be saving until then.
    ended_runs = ancestry(readable_manifests(listed), run) - {run}
    if term is not None:
        # Runs of earlier terms can no longer commit, and their files may have filled the disk.
        owners = set(unlisted.values())
        ended_runs |= records.runs_before(term, owners - ended_runs - {run})

    for name, owner in unlisted.items():
        is_abandoned = owner == run and catalog.is_abandoned(name.checkpoint, name.step)
        if has_manifest(directories[name]):  # The listing has missed a recent commit.
            committed.add(name.checkpoint)
        elif is_abandoned or owner in ended_runs:
            delete_uncommitted(directories[name])

    deleted = {kept: "its files are missing" for kept in catalog.kept if kept not in committed}
    deleted |= _apply_retention(listed, run, catalog, keep, keep_every)
    for name, path in directories.items():
        if name.checkpoint in catalog.kept:
            remove_reports(path)
    delete_unused_base(root / job)
    return deleted


def _apply_retention(
    listed: list[Listed], run: str, catalog: Catalog, keep: int, keep_every: float
) -> dict[str, str]:
    # The ranks save when they stop for a rollback, which must not make its target expire.
    targets = {request.rollback_to for request in catalog.history.pending}
    if catalog.committed and (step := catalog.committed.good_step) is not None:
        lineage = readable_manifests(candidates(listed, RunSelection(resume_from=run)))
        if target := latest_up_to(lineage, step):
            targets.add(target.step)
    listed = [
        dataclasses.replace(item, pinned=True) if item.name.step in targets else item
        for item in listed
    ]
    expired = find_deletable(listed, run=run, keep=keep, keep_every=keep_every)
    if not expired:
        return {}

    # The latest checkpoints must survive a power failure before their predecessors are deleted.
    for item in listed[:keep]:
        if item.manifest and not item.problem:
            sync_and_clean(item.path, item.manifest)
    deleted = {}
    for path, manifest, reason in expired:
        # It may have been pinned since the listing. A link, or a copy from another job, belongs to
        # the user. The link also keeps the frozen base that an archived checkpoint needs.
        if not exists(path / PIN) and not is_link(path) and manifest.job == path.parent.name:
            with contextlib.suppress(CheckpointError):  # Another instance was faster.
                delete(path)
            deleted[manifest.checkpoint] = reason
    return deleted
