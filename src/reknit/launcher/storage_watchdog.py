"""Stops a node whose broker has no storage. See docs/design/state-directory.md."""

from __future__ import annotations

import asyncio
import contextlib
import time

from reknit.bus.bus import Bus
from reknit.deploy.control_plane import ControlPlane
from reknit.events import AnyHeartbeat
from reknit.job.run.storage_wait import STORAGE_TIMEOUT, StorageWait

from .stop_causes import StopCauses

# Seconds between checks of whether the local broker can store events.
_STORAGE_CHECK_INTERVAL = 5.0


async def stop_if_storage_stalls(
    bus: Bus, job: str, plane: ControlPlane, stop_causes: StopCauses
) -> None:
    """Stop this node if training has stalled because its broker cannot store events."""
    wait = StorageWait(time.monotonic())

    def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
        nonlocal wait
        wait = wait.after(heartbeat, time.monotonic())

    while not wait.has_expired(time.monotonic()):
        # Each subscription lasts one interval, so that this task receives the heartbeats of the
        # whole job only while the storage is failing.
        async with contextlib.AsyncExitStack() as sampling:
            if plane.storage_problem is not None and bus.connected:
                listener = await bus.subscribe_heartbeats(on_heartbeat, job=job)
                sampling.push_async_callback(listener.stop)
            await asyncio.sleep(_STORAGE_CHECK_INTERVAL)
        if plane.storage_problem is None:
            wait = StorageWait(time.monotonic())
    stop_causes.fail(
        f"{plane.storage_problem}, and the job has not trained for {STORAGE_TIMEOUT:g} s"
    )
