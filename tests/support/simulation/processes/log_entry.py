"""Types for the entries of the simulated event log and for the replies to append requests."""

from __future__ import annotations

import dataclasses
from typing import Literal

from reknit.events import Event

Reply = Literal["stored", "stale"]


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """An event in the log.

    `at` is the broker's wall-clock time of storage, in seconds since the epoch.
    """

    seq: int
    event: Event
    id: str
    kind: str
    at: float
