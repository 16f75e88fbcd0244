"""Failure detection by observers, as in the Rapid protocol (Suresh et al., 2018).

Nodes are arranged on K hash rings, and each node pings its successor on every ring. These
successors are its *subjects*, and each node has K *observers*. An observer reports a subject that
has not replied for `Preset.silence_timeout` seconds, until a reply arrives.

Two thresholds classify a node: it is *unreachable* if the number of reports reaches the high
threshold, and *unstable* if it reaches only the low threshold. Membership changes are delayed while
any node is unstable, so that simultaneous failures are handled together. In small jobs, nodes have
fewer than K observers, and the thresholds are reduced accordingly.

For example, let K be 5, with thresholds of 2 and 4. If a node fails together with two of its
observers, it receives only 3 reports and would remain unstable. An observer that is itself
unreachable or unstable, and has sent no report, therefore counts as having reported the node.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping

import msgspec

from .config import Preset
from .members import MemberList, MemberState, MemberUpdate

# With fewer subjects than this, a node considers itself isolated only if no member at all responds.
_MIN_CONCLUSIVE_SUBJECTS = 4
# Keeps rounding from postponing a timeout past the timer that is set for it.
_TOLERANCE = 1e-9


class Observer:
    """Tracks which of the nodes that the local node monitors have stopped responding to pings."""

    def __init__(self, preset: Preset) -> None:
        self._preset = preset
        self._last_ack: dict[str, float] = {}
        self._last_any_ack = -math.inf
        # The unresponsive subjects, as of the latest check.
        self.silent: frozenset[str] = frozenset()
        # Whether most subjects are unresponsive. The local node then reports none of them.
        self.isolated = False

    @property
    def subjects(self) -> tuple[str, ...]:
        """The names of the nodes that the local node monitors for failures."""
        return tuple(self._last_ack)

    def watch(self, subjects: Iterable[str], now: float) -> None:
        """Set the nodes to monitor for failures. The timeout of a newly added node starts now."""
        self._last_ack = {name: self._last_ack.get(name, now) for name in subjects}

    def acknowledged(self, name: str, now: float) -> None:
        """Record that the named node has replied to a ping."""
        self._last_any_ack = now
        if name in self._last_ack:
            self._last_ack[name] = now

    def extend(self, seconds: float) -> None:
        """Extend all timeouts by `seconds`, because the local process was suspended."""
        self._last_ack = {name: at + seconds for name, at in self._last_ack.items()}

    def check(self, now: float) -> bool:
        """Determine which monitored nodes are unresponsive, and return whether that changed."""
        before = self.silent, self.isolated
        timeout = self._preset.silence_timeout - _TOLERANCE
        silent = frozenset(name for name, at in self._last_ack.items() if now - at >= timeout)

        most_are_silent = len(silent) > self._preset.isolation_fraction * len(self._last_ack)
        is_conclusive = (
            len(self._last_ack) >= _MIN_CONCLUSIVE_SUBJECTS or now - self._last_any_ack >= timeout
        )
        self.isolated = most_are_silent and is_conclusive
        self.silent = frozenset() if self.isolated else silent
        return before != (self.silent, self.isolated)

    def next_timeout(self, now: float) -> float:
        """Return the earliest time at which a monitored node will count as unresponsive."""
        deadlines = (at + self._preset.silence_timeout for at in self._last_ack.values())
        return min((deadline for deadline in deadlines if deadline > now), default=math.inf)


class Reachability(msgspec.Struct, frozen=True):
    """The verdict of all observers."""

    unreachable: Mapping[str, tuple[str, ...]]  # Each with the observers that reported it.
    unstable: frozenset[str]


def observers(names: Iterable[str], preset: Preset) -> dict[str, tuple[str, ...]]:
    """Return the observers of each node, which depend only on the names."""
    members = {
        name: MemberUpdate(name, epoch=0, incarnation=0, state=MemberState.ALIVE, host="", port=0)
        for name in names
    }
    view = MemberList(members.values())
    rings = preset.for_size(view.size).rings
    return {name: view.neighbors(name, rings, step=-1) for name in members}


def aggregate_reports(
    reports: Mapping[str, Iterable[str]],
    watched_by: Mapping[str, tuple[str, ...]],
    preset: Preset,
    isolated: Collection[str] = (),
) -> Reachability:
    """Decide which nodes are unreachable, given the unresponsive peers that each node reports.

    Args:
        reports: The unresponsive subjects of each observer, excluding isolated observers. An empty
            entry confirms that all subjects respond, whereas a missing entry is no report.
        watched_by: The result of `observers`.
        preset: Provides the thresholds.
        isolated: The nodes that cannot reach most of their subjects, for example because many nodes
            have failed together. They do not count as observers, which lowers the thresholds.
    """
    preset = preset.for_size(len(watched_by))
    reported_by: dict[str, set[str]] = {}
    for observer, subjects in reports.items():
        for subject in subjects:
            if subject in watched_by and observer != subject:
                reported_by.setdefault(subject, set()).add(observer)

    # An unhealthy observer counts as a report, which can make further observers unhealthy.
    unreachable: dict[str, tuple[str, ...]] = {}
    unhealthy: set[str] = set()
    while True:
        unable_to_report = unhealthy.difference(reports)
        for subject, reporters in reported_by.items():
            voters = {name for name in watched_by[subject] if name not in isolated}
            votes = len(reporters | (voters & unable_to_report))
            # Scale the votes to K observers. A threshold of 7 of 10 is met by 3 of 4, for example.
            scaled = votes * preset.rings / min(max(1, len(voters)), preset.rings)
            if scaled >= preset.unstable_reports:
                unhealthy.add(subject)
            if scaled >= preset.unreachable_reports:
                unreachable[subject] = tuple(sorted(reporters))
        if unable_to_report == unhealthy.difference(reports):
            unstable = frozenset(unhealthy.difference(unreachable))
            return Reachability(dict(sorted(unreachable.items())), unstable)
