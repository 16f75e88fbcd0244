"""What the services and the brokers tell of their processes, asked now and then."""

from __future__ import annotations

import asyncio
from typing import Any

from reknit.bus.bus import Bus
from reknit.runtime import log
from reknit.runtime.errors import ReknitError

from .per_process_metrics import Process, services_in

_log = log.get("monitor")
ASK_EVERY = 10.0
ANSWER = 0.5  # seconds that they have


class OtherProcesses:
    """Their answers; while a broker is away those that it gave last."""

    def __init__(self) -> None:
        self.services: list[Process] = []
        self.brokers: list[dict[str, Any]] = []

    async def ask_on(self, bus: Bus) -> None:
        """Ask them again and again, until it is cancelled."""
        while True:
            try:
                self.services = services_in((await bus.micro.ask(ANSWER, "STATS")).values())
                self.brokers = await bus.brokers(ANSWER)
            except ReknitError:
                pass  # it is asked again
            except Exception as error:  # noqa: BLE001 - one odd answer must not end all further figures
                _log.warning("an answer about processes could not be read", error=repr(error))
            await asyncio.sleep(ASK_EVERY)
