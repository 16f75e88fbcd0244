"""Lifeguard (Dadgar, Phillips and Currey, 2018): local health and dynamic suspicion timeouts.

If a node receives no replies to its direct or indirect pings, the node itself is probably slow. It
then increases its ping interval, which gives the other nodes more time to reply.

A node that is suspected of failure is declared dead after a timeout. For n nodes, the minimum
timeout is `suspicion_multiplier * log10(n)` ping intervals. The timeout starts at
`max_suspicion_multiplier` times this minimum, and decreases logarithmically as other nodes confirm
the suspicion.
"""

from __future__ import annotations

import dataclasses
import math

from .config import Preset


@dataclasses.dataclass(slots=True)
class LocalHealth:
    """A score that is 0 for a healthy node, and rises when the node may be slow itself."""

    max_multiplier: int  # The largest factor by which `scaled` lengthens a timeout.
    score: int = 0

    def degrade(self, by: int = 1) -> None:
        """Raise the score, which lengthens probe timeouts."""
        self.score = min(self.max_multiplier - 1, self.score + by)

    def improve(self) -> None:
        """Lower the score after a successful probe, which shortens probe timeouts again."""
        self.score = max(0, self.score - 1)

    def scaled(self, seconds: float) -> float:
        """Lengthen a timeout in proportion to the score, so that a slow node waits longer."""
        return seconds * (self.score + 1)


@dataclasses.dataclass(slots=True)
class Suspicion:
    """The timer after which a suspected node is declared dead, unless it proves to be alive."""

    # Start time of the suspicion.
    since: float
    # Minimum timeout in seconds.
    minimum: float
    # Timeout in seconds without any confirmation.
    maximum: float
    # Number of independent confirmations that reduce the timeout to the minimum.
    needed: int
    # The nodes that suspect the member.
    accusers: set[str]
    # When the member is declared dead unless it refutes.
    deadline: float = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        """Compute the time at which the suspected node will be declared dead."""
        self.deadline = self._compute_deadline()

    def confirm(self, name: str) -> bool:
        """Record that a node shares the suspicion, and return whether the timeout shrinks."""
        if name in self.accusers or len(self.accusers) > self.needed:
            return False
        self.accusers.add(name)
        self.deadline = self._compute_deadline()
        return True

    def extend(self, seconds: float) -> None:
        """Postpone the deadline by `seconds`, because the local process was suspended."""
        self.since += seconds
        self.deadline = self._compute_deadline()

    def _compute_deadline(self) -> float:
        if self.needed < 1:
            return self.since + self.maximum
        confirmations = len(self.accusers) - 1
        if confirmations >= self.needed:
            return self.since + self.minimum

        share = math.log(confirmations + 1) / math.log(self.needed + 1)
        return self.since + max(self.minimum, self.maximum - (self.maximum - self.minimum) * share)


def suspect(preset: Preset, size: int, by: str, now: float) -> Suspicion:
    """Start the timer after which a suspected node is declared dead.

    The timeout grows with the cluster `size`.
    """
    minimum = (
        preset.suspicion_multiplier * max(1.0, math.log10(max(1, size))) * preset.probe_interval
    )
    # As in memberlist, expect one confirmation per probe interval of the base timeout, less two
    # intervals as a margin. A multiplier of 4 thus needs 2 confirmations.
    needed = int(preset.suspicion_multiplier) - 2
    # Neither the suspect nor its first accuser can confirm, which leaves `size - 2` nodes.
    if size - 2 < needed:
        needed = 0  # The cluster is too small for confirmations.
    maximum = minimum * preset.max_suspicion_multiplier if needed else minimum
    return Suspicion(now, minimum, maximum, needed, {by})
