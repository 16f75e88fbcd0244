"""Whoever asks the agent on the bus gets the newest lines of a worker of its node: the monitor's page does."""

from __future__ import annotations

import asyncio

from reknit.bus.bus import Bus
from reknit.config.worker_log_tail import newest_lines, service_of
from reknit.events.subjects import valid_name


async def answer(bus: Bus, job: str, node: str, folder: str) -> None:
    """Answer from now on."""

    async def tell(question: bytes) -> bytes:
        worker = valid_name(question.decode(errors="replace"), "worker")
        return await asyncio.to_thread(newest_lines, folder, worker) if folder else b""

    await bus.serve(service_of(job), node, tell)
