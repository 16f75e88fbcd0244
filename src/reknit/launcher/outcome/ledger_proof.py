"""Proves the ledger of a run that has ended: every sample used once."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable

from reknit.bus.bus import Bus
from reknit.ledger.report import Proof
from reknit.runtime.errors import ReknitError


async def proof_of_ledger(bus: Bus, job: str, say: Callable[[str, bool], None]) -> Proof | None:
    """Return the verdict; None if the log cannot be read, or takes long: then `say` tells how to get it."""
    from reknit.ledger import exactly_once  # numpy: not what a run waits for at its start

    try:
        async with asyncio.timeout(30.0):
            log = functools.partial(bus.read, job=job, areas=exactly_once.AREAS)
            ledger = await exactly_once.read(log)
            return await asyncio.to_thread(exactly_once.prove, ledger.line())
    except TimeoutError:
        say(f"the log is long: reknit ledger verify --job {job} proves its ledger", False)
    except ReknitError:
        pass
    return None
