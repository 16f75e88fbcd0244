"""The process: runs the reducer and does on disk what it asks for."""

from __future__ import annotations

import asyncio
import contextlib
import time
from functools import cache
from typing import Any

from reknit.bus.bus import Bus
from reknit.checkpoint.commit import commit
from reknit.checkpoint.local_cache import note_uploaded, note_whole
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.object_store import folder_at
from reknit.checkpoint.storage import is_address
from reknit.events import CheckpointCommitted, CheckpointDeleted, CheckpointFailed
from reknit.runtime import log, msgpack_codec, telemetry
from reknit.runtime.errors import CheckpointError, StoreUnreachable
from reknit.service_runner.service import Service, run_process, run_service

from . import cleanup
from .decide import Commit, Note, Sweep, decide
from .state import View

NAME = "checkpoint"
_log = log.get(NAME)
_folder = cache(folder_at)  # one connection to each object store


def main() -> None:
    """Run the service until SIGTERM."""
    about = "asks for checkpoints, completes them on disk and deletes old ones"
    service = Service(
        name=NAME, about=about, initial=View, decide=decide, act=act, tick=0.25, pulses=True, span="assemble"
    )
    run_process(NAME, run_service(service))


async def act(bus: Bus, job: str, action: Any) -> None:
    """Do one action of the reducer; what cannot be announced now, the reducer asks for again."""
    match action:
        case Commit():
            await _commit(bus, job, action)
        case Note():
            await asyncio.to_thread(note_whole, action.address, msgpack_codec.decode(action.draft, Manifest))
        case Sweep():
            await _sweep(bus, job, action)


async def _commit(bus: Bus, job: str, action: Commit) -> None:
    draft: Manifest = msgpack_codec.decode(action.draft, Manifest)
    began, reason, manifest = time.time_ns(), "", None
    try:
        manifest = await asyncio.to_thread(commit, _folder(action.directory), draft)
    except (CheckpointError, StoreUnreachable, OSError) as error:
        reason = f"no manifest: {error}" if isinstance(error, OSError) else str(error)
    about: dict[str, telemetry.Value] = {"job": job, "checkpoint": draft.checkpoint, "step": draft.step}
    telemetry.add(action.trace, "checkpoint.commit", began, time.time_ns(), error=reason, attributes=about)
    if manifest is None:
        failed = CheckpointFailed(checkpoint=draft.checkpoint, reason=reason, step=draft.step)
        await bus.publish(job, failed, id=f"{draft.checkpoint}-failed", trace=action.trace)
        return
    if is_address(action.directory):
        with contextlib.suppress(OSError):  # the store has it, whatever is wrong with this disk
            await asyncio.to_thread(note_uploaded, action.directory, manifest)
    await _announce(bus, job, action.directory, manifest, time.monotonic() - action.began_at)


async def _sweep(bus: Bus, job: str, action: Sweep) -> None:
    try:
        swept = await asyncio.to_thread(
            cleanup.sweep,
            _folder(action.directory),
            job,
            action.run,
            keep=action.keep,
            given_up=action.given_up,
            kept=action.kept,
            goal=action.best,
        )
    except (CheckpointError, StoreUnreachable, OSError) as error:  # tried again after the next checkpoint
        _log.warning("nothing is tidied up", job=job, directory=action.directory, reason=str(error))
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
        path=str(_folder(directory) / job / manifest.directory),
        bytes=manifest.bytes,
        seconds=seconds,
        parent=manifest.parent,
    )
    await bus.publish(job, committed, id=f"{manifest.checkpoint}-committed")
    _log.info("checkpoint committed", job=job, checkpoint=manifest.checkpoint, step=manifest.step)
