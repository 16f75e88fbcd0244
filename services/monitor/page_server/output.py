"""What a worker wrote last: its node's agent tells it, else its log if that lies here, else the event of its end."""

from __future__ import annotations

import asyncio
import os

from reknit.bus.bus import Bus
from reknit.config.home import Home
from reknit.config.worker_log_tail import newest_lines, service_of
from reknit.runtime.errors import ReknitError
from reknit.services.monitor.view import View

PATIENCE = 1.5  # seconds for an agent to answer


async def worker_output(bus: Bus | None, view: View, worker: str) -> str:
    """Return the newest lines of a worker of the job; `bus` None: its run is over, and nobody is asked."""
    known = view.status.workers[worker]
    told: bytes | None = None
    if bus is not None and known.node:
        try:
            told = await bus.ask(service_of(view.job), known.node, worker.encode(), timeout=PATIENCE)
        except ReknitError:
            told = None
    if not told:
        folder = Home.at(os.environ.get("REKNIT_HOME", "")).job(view.job).logs
        told = await asyncio.to_thread(newest_lines, folder, worker)
    if told:
        return told.decode(errors="replace")
    return known.exit.stderr_tail if known.exit is not None else ""
