"""Whoever asks the agent on the bus gets the newest lines of a worker of its node: the monitor's page does."""

from __future__ import annotations

import asyncio

from reknit.core.bus.bus import Bus
from reknit.core.events.subjects import valid_name
from reknit.core.settings.worker_log_tail import newest_lines, service_of


async def answer(bus: Bus, job: str, node: str, folder: str) -> None:
    """Answer from now on."""

    async def tell(question: bytes) -> bytes:
        worker = valid_name(question.decode(errors="replace"), "worker")
        return await asyncio.to_thread(newest_lines, folder, worker) if folder else b""

    await bus.serve(service_of(job), node, tell)
