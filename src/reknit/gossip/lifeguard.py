"""The Lifeguard extensions of SWIM (Dadgar, Phillips and Currey, 2018): local health and dynamic suspicion timeouts.

A node that receives neither acknowledgements nor replies to its indirect probes is probably slow itself. Its health
score lengthens the probe interval, which gives the other nodes more time to reply.

The minimum time that a suspect has to refute is `suspicion` x log10(n) x the probe interval. A node that is the only
one to suspect it waits `suspicion_most` times as long. Independent confirmations reduce the timeout logarithmically.
"""

from __future__ import annotations

import dataclasses
import math

from .config import Preset


@dataclasses.dataclass(slots=True)
class Health:
    """A score from 0 (well) to `most` - 1."""

    most: int
    score: int = 0

    def worse(self, by: int = 1) -> None:
        """Something speaks against us: a probe without an answer, a suspicion that had to be refuted."""
        self.score = min(self.most - 1, self.score + by)

    def better(self) -> None:
        """A probe was answered in time."""
        self.score = max(0, self.score - 1)

    def stretched(self, seconds: float) -> float:
        """Return a time-out as long as this node needs."""
        return seconds * (self.score + 1)


@dataclasses.dataclass(slots=True)
class Suspicion:
    """One suspect."""

    since: float  # when it was suspected first
    least: float  # seconds it has at least
    most: float  # seconds it has while nobody else suspects it
    needed: int  # independent confirmations after which it has the least
    by: set[str]  # who suspects it
    deadline: float = dataclasses.field(init=False)  # when it is dead if it does not refute

    def __post_init__(self) -> None:
        """Reckon the first deadline."""
        self.deadline = self._reckon()

    def confirmed(self, name: str) -> bool:
        """Count one more who suspects; return True if that is news that shortens the time."""
        if name in self.by or len(self.by) > self.needed:
            return False
        self.by.add(name)
        self.deadline = self._reckon()
        return True

    def put_off(self, seconds: float) -> None:
        """Give it that much longer: we did not run meanwhile, and may not have heard it refute."""
        self.since += seconds
        self.deadline = self._reckon()

    def _reckon(self) -> float:
        extra = len(self.by) - 1
        if self.needed < 1 or extra >= self.needed:
            return self.since + (self.least if self.needed >= 1 else self.most)
        share = math.log(extra + 1) / math.log(self.needed + 1)
        return self.since + max(self.least, self.most - (self.most - self.least) * share)


def suspect(preset: Preset, size: int, by: str, now: float) -> Suspicion:
    """Begin a suspicion in a view of so many members."""
    least = preset.suspicion * max(1.0, math.log10(max(1, size))) * preset.probe
    needed = int(preset.suspicion) - 2
    if size - 2 < needed:
        needed = 0  # nobody could confirm
    most = least * preset.suspicion_most if needed else least
    return Suspicion(now, least, most, needed, {by})
