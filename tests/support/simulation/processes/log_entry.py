"""What the broker's log holds, and what an append is answered."""

from __future__ import annotations

import dataclasses
from typing import Literal

from reknit.events import Event

Answer = Literal["stored", "stale"]


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """One event of the log; `at`: when it was stored, by the broker's clock, seconds since the epoch."""

    seq: int
    event: Event
    id: str
    kind: str
    at: float
