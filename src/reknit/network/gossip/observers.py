"""Failure detection by observers, as in Rapid (Suresh et al., Stable and Consistent Membership at Scale, 2018).

Nodes are arranged on K hash rings, and each node pings its successor on every ring. Each node
therefore has K observers. An observer reports a node that has not replied for `Preset.silence`
seconds, until a reply arrives.

Two thresholds classify a node: it is *unreachable* if the number of reports reaches the high
threshold, and *unstable* if it reaches only the low threshold. Membership changes are delayed while
any node is unstable, so that simultaneous failures are handled together. An observer that is itself
unreachable or unstable counts as a report. In small jobs, nodes have fewer than K observers, and
the thresholds are reduced accordingly.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping

from .config import Preset
from .members import MemberList, MemberUpdate, Roster

# With fewer subjects than this, a node considers itself isolated only if no member at all responds.
FEW = 4


class Observer:
    """Tracks which of the nodes that the local node monitors have stopped responding to pings."""

    def __init__(self, preset: Preset) -> None:
        self._preset = preset
        self._last_ack: dict[str, float] = {}
        self._last_any_ack = -math.inf
        # The unresponsive subjects, as of the latest check.
        self.silent: frozenset[str] = frozenset()
        self.isolated = (
            # Whether most subjects are unresponsive. The local node is then isolated and reports
            # none.
            False
        )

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
        """Extend the timeouts of all monitored nodes by `seconds`, because the local process was suspended."""
        self._last_ack = {name: at + seconds for name, at in self._last_ack.items()}

    def check(self, now: float) -> bool:
        """Determine which monitored nodes have stopped responding to pings, and return whether the result changed."""
        before = self.silent, self.isolated
        silence = self._preset.silence
        silent = frozenset(
            name for name, at in self._last_ack.items() if now - at >= silence - 1e-9
        )
        majority = len(silent) > self._preset.isolated * len(self._last_ack)
        self.isolated = majority and (
            len(self._last_ack) >= FEW or now - self._last_any_ack >= silence - 1e-9
        )
        self.silent = frozenset() if self.isolated else silent
        return before != (self.silent, self.isolated)

    def next_timeout(self, now: float) -> float:
        """Return the earliest time at which a monitored node will count as unresponsive unless it replies."""
        times = (at + self._preset.silence for at in self._last_ack.values())
        return min((t for t in times if t > now), default=math.inf)


@dataclasses.dataclass(frozen=True, slots=True)
class Reachability:
    """The nodes that are unreachable or possibly unreachable, according to the nodes that monitor them."""

    # The unreachable nodes, each with the observers that reported it.
    out: Mapping[str, tuple[str, ...]]
    unstable: frozenset[str]  # Nodes with at least L but fewer than H reports.


def observers(names: Iterable[str], preset: Preset) -> dict[str, tuple[str, ...]]:
    """Return, for each node, the nodes that monitor it for failures.

    The result depends only on the names.
    """
    entries = {name: MemberUpdate(name, 0, 0, 0, "", 0) for name in names}
    view = MemberList(Roster(entries))
    preset = preset.for_size(len(entries))
    return {name: view.predecessors(name, preset.rings) for name in entries}


def aggregate_reports(
    reports: Mapping[str, Iterable[str]],
    watched_by: Mapping[str, tuple[str, ...]],
    preset: Preset,
    isolated: Collection[str] = (),
) -> Reachability:
    """Decide which nodes are unreachable, given the unresponsive peers that each node lists in `reports`.

    Nodes that are cut off themselves (`isolated`) do not vote, and the thresholds shrink
    accordingly. This matters when many nodes fail together, because some healthy nodes then lose
    most of the peers that they monitor.
    """
    preset = preset.for_size(len(watched_by))
    if isolated:
        watched_by = {
            name: tuple(o for o in reporters if o not in isolated)
            for name, reporters in watched_by.items()
        }
    against: dict[str, set[str]] = {}
    for observer, subjects in reports.items():
        for subject in subjects:
            if subject in watched_by and observer != subject:
                against.setdefault(subject, set()).add(observer)
    explicit = {subject: tuple(sorted(reporters)) for subject, reporters in against.items()}
    suspected = set(against)
    while True:
        high, low = _levels(against, watched_by, preset)
        unhealthy = high | low
        added = False
        for subject in suspected:
            for observer in watched_by[subject]:
                if (
                    observer in unhealthy
                    and observer not in against[subject]
                    and observer not in reports
                ):
                    against[subject].add(observer)
                    added = True
        if not added:
            return Reachability({name: explicit[name] for name in sorted(high)}, frozenset(low))


def _levels(
    against: Mapping[str, set[str]], watched_by: Mapping[str, tuple[str, ...]], preset: Preset
) -> tuple[set[str], set[str]]:
    high = set()
    low = set()
    for subject, reporters in against.items():
        number = max(1, len(watched_by[subject]))
        enough = max(1, math.ceil(preset.high * min(number, preset.rings) / preset.rings))
        some = max(1, math.ceil(preset.low * min(number, preset.rings) / preset.rings))
        if len(reporters) >= enough:
            high.add(subject)
        elif len(reporters) >= some:
            low.add(subject)
    return high, low
