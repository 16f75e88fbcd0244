"""The checkpoint service's process. It runs the decision logic, and commits and deletes checkpoints in storage."""

from __future__ import annotations

import contextlib
import time
from functools import cache
from typing import Any

from reknit.bus.bus import Bus
from reknit.checkpoint.commit import FileNotVisible, commit
from reknit.checkpoint.deadline import in_thread
from reknit.checkpoint.local_cache import commit_locally, mark_uploaded
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.storage import is_address
from reknit.events import CheckpointCommitted, CheckpointDeleted, CheckpointFailed
from reknit.runtime import log, msgpack_codec, telemetry
from reknit.runtime.errors import CheckpointError, StoreUnreachable
from reknit.service_runner.service import Service, run_process, run_service

from . import cleanup
from .decide import Cleanup, Commit, RecordLocalCopy, decide, is_quiet
from .state import CheckpointState

NAME = "checkpoint"
_log = log.get(NAME)
_directory = cache(storage_path)  # Cached, so that there is one connection per object store.


def main() -> None:
    """Run the service until SIGTERM."""
    about = "requests and commits checkpoints, and deletes old ones"
    service = Service(
        name=NAME,
        about=about,
        initial=CheckpointState,
        decide=decide,
        act=act,
        tick=0.25,
        is_quiet=is_quiet,
        heartbeats=True,
        span="assemble",
    )
    run_process(NAME, run_service(service))


async def act(bus: Bus, job: str, action: Any) -> None:
    """Perform a storage operation that the checkpoint service has scheduled, such as a commit or a cleanup.

    If the result cannot be published to the event log, the operation is scheduled again.
    """
    match action:
        case Commit():
            await _commit(bus, job, action)
        case RecordLocalCopy():
            await in_thread(commit_locally, action.address, msgpack_codec.decode(action.draft, Manifest))
        case Cleanup():
            await _sweep(bus, job, action)


async def _commit(bus: Bus, job: str, action: Commit) -> None:
    draft: Manifest = msgpack_codec.decode(action.draft, Manifest)
    started_ns, reason, manifest = time.time_ns(), "", None
    unshared = False
    try:
        manifest = await in_thread(commit, _directory(action.directory), draft, bus.event_log_id)
    except (CheckpointError, StoreUnreachable, OSError) as error:
        reason = f"failed to write the manifest: {error}" if isinstance(error, OSError) else str(error)
        unshared = isinstance(error, FileNotVisible) and not draft.parent
    about: dict[str, telemetry.Value] = {"job": job, "checkpoint": draft.checkpoint, "step": draft.step}
    telemetry.add(action.trace, "checkpoint.commit", started_ns, time.time_ns(), error=reason, attributes=about)
    if manifest is None:
        failed = CheckpointFailed(checkpoint=draft.checkpoint, reason=reason, step=draft.step, unshared=unshared)
        await bus.publish(job, failed, id=f"{draft.checkpoint}-failed", trace=action.trace)
        return
    if is_address(action.directory):
        with contextlib.suppress(OSError):  # The checkpoint is in the object store, so a local disk error is harmless.
            await in_thread(mark_uploaded, action.directory, manifest)
    await _announce(bus, job, action.directory, manifest, time.monotonic() - action.requested_at)


async def _sweep(bus: Bus, job: str, action: Cleanup) -> None:
    try:
        swept = await in_thread(
            cleanup.clean_up_checkpoints,
            _directory(action.directory),
            job,
            action.run,
            keep=action.keep,
            aborted=action.aborted,
            kept=action.kept,
            goal=action.best,
        )
    except (CheckpointError, StoreUnreachable, OSError) as error:
        _log.warning(
            "failed to delete old checkpoints; will retry after the next checkpoint",
            job=job,
            directory=action.directory,
            reason=str(error),
        )
        return
    for manifest in swept.found:
        await _announce(bus, job, action.directory, manifest, 0.0)
    for checkpoint, reason in swept.deleted:
        event = CheckpointDeleted(checkpoint=checkpoint, reason=reason)
        await bus.publish(job, event, id=f"{checkpoint}-deleted")


async def _announce(bus: Bus, job: str, directory: str, manifest: Manifest, seconds: float) -> None:
    committed = CheckpointCommitted(
        checkpoint=manifest.checkpoint,
        step=manifest.step,
        path=str(_directory(directory) / job / manifest.directory),
        bytes=manifest.bytes,
        seconds=seconds,
        parent=manifest.parent,
        finite=manifest.finite,
    )
    await bus.publish(job, committed, id=f"{manifest.checkpoint}-committed")
    _log.info("checkpoint committed", job=job, checkpoint=manifest.checkpoint, step=manifest.step)
