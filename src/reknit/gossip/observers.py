"""Failure detection by observers, as in Rapid (Suresh et al., Stable and Consistent Membership at Scale, 2018).

Each node observes its successors in K rings. It reports a subject for as long as no acknowledgement has arrived within
`silence` seconds. A late acknowledgement still counts.

`count` aggregates the reports. A node is *unreachable* if at least H of its K observers report it, and *unstable* if at
least L do. A membership change waits for unstable nodes, so that simultaneous failures are handled together. An
observer that is itself unreachable or unstable counts as reporting. In small jobs, nodes have fewer than K observers,
and the thresholds shrink accordingly.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping

from .config import Preset
from .members import Roster, Rumour, View

FEW = 4  # below so many subjects their silence says little about us: then it counts whether anybody at all is heard


class Observing:
    """The subjects of one node."""

    def __init__(self, preset: Preset) -> None:
        self._preset = preset
        self._heard: dict[str, float] = {}
        self._anybody = -math.inf
        self.silent: frozenset[str] = frozenset()  # those that do not answer, as of the last `look`
        self.sick = False  # True if most of them are silent: then it is us, and nothing is said of them

    @property
    def subjects(self) -> tuple[str, ...]:
        """Whom this node watches."""
        return tuple(self._heard)

    def watch(self, subjects: Iterable[str], now: float) -> None:
        """Watch these from now on; a new one has the whole time to answer."""
        self._heard = {name: self._heard.get(name, now) for name in subjects}

    def heard(self, name: str, now: float) -> None:
        """A member has acknowledged something."""
        self._anybody = now
        if name in self._heard:
            self._heard[name] = now

    def put_off(self, seconds: float) -> None:
        """We did not run for so long: that is nobody's silence."""
        self._heard = {name: at + seconds for name, at in self._heard.items()}

    def look(self, now: float) -> bool:
        """Find out who is silent; return True if the report has changed."""
        before = self.silent, self.sick
        silence = self._preset.silence
        silent = frozenset(name for name, at in self._heard.items() if now - at >= silence - 1e-9)
        most = len(silent) > self._preset.sick * len(self._heard)
        self.sick = most and (len(self._heard) >= FEW or now - self._anybody >= silence - 1e-9)
        self.silent = frozenset() if self.sick else silent
        return before != (self.silent, self.sick)

    def next_look(self, now: float) -> float:
        """When the next subject becomes silent if it goes on saying nothing."""
        times = (at + self._preset.silence for at in self._heard.values())
        return min((t for t in times if t > now), default=math.inf)


@dataclasses.dataclass(frozen=True, slots=True)
class Count:
    """What the reports amount to."""

    out: Mapping[str, tuple[str, ...]]  # nodes that are out of reach -> the observers that say so
    unstable: frozenset[str]  # nodes that some, not enough observers find silent


def observers(names: Iterable[str], preset: Preset) -> dict[str, tuple[str, ...]]:
    """Return who watches whom: node -> its observers, as every node of these computes it."""
    entries = {name: Rumour(name, 0, 0, 0, "", 0) for name in names}
    view = View(Roster(entries))
    preset = preset.for_size(len(entries))
    return {name: view.predecessors(name, preset.rings) for name in entries}


def count(
    reports: Mapping[str, Iterable[str]],
    watched_by: Mapping[str, tuple[str, ...]],
    preset: Preset,
    sick: Collection[str] = (),
) -> Count:
    """Count the reports: observer -> subjects that it finds silent, of those whose word counts.

    Observers that are `sick` say so of themselves: they abstain, as if they did not watch anybody. When a quarter of
    all nodes vanish, some that live lose most of those that they watch.
    """
    preset = preset.for_size(len(watched_by))
    if sick:
        watched_by = {name: tuple(o for o in who if o not in sick) for name, who in watched_by.items()}
    against: dict[str, set[str]] = {}
    for observer, subjects in reports.items():
        for subject in subjects:
            if subject in watched_by and observer != subject:
                against.setdefault(subject, set()).add(observer)
    explicit = {subject: tuple(sorted(who)) for subject, who in against.items()}
    suspected = set(against)
    while True:
        high, low = _levels(against, watched_by, preset)
        doubted = high | low
        added = False
        for subject in suspected:
            for observer in watched_by[subject]:
                if observer in doubted and observer not in against[subject] and observer not in reports:
                    against[subject].add(observer)
                    added = True
        if not added:
            return Count({name: explicit[name] for name in sorted(high)}, frozenset(low))


def _levels(
    against: Mapping[str, set[str]], watched_by: Mapping[str, tuple[str, ...]], preset: Preset
) -> tuple[set[str], set[str]]:
    high, low = set(), set()
    for subject, who in against.items():
        number = max(1, len(watched_by[subject]))
        enough = max(1, math.ceil(preset.high * min(number, preset.rings) / preset.rings))
        some = max(1, math.ceil(preset.low * min(number, preset.rings) / preset.rings))
        if len(who) >= enough:
            high.add(subject)
        elif len(who) >= some:
            low.add(subject)
    return high, low
