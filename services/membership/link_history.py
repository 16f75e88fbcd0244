"""The part of `LogState` that records which links of a ring could be connected."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Sequence
from typing import TypeAlias

from reknit.events import Member, RingBroken

# A directed link: the connecting worker and the accepting worker. A firewall may block only one
# direction.
Link: TypeAlias = tuple[str, str]


@dataclasses.dataclass(frozen=True, slots=True)
class LinkHistory:
    """The connectivity observed in the attempts to connect a ring since the last committed step.

    Only a link that fails to connect is evidence of a partition. A link that connected and broke
    later is not.

    Attributes:
        failed_links: Links that failed to connect at least once.
        working_links: Links of the same attempts that were not reported as failed.
    """

    failed_links: frozenset[Link] = frozenset()
    working_links: frozenset[Link] = frozenset()

    def after(self, members: Sequence[Member], breaks: Sequence[RingBroken]) -> LinkHistory:
        """Return the history after one more attempt to connect these workers in a ring.

        `breaks` holds the connection failures that the workers reported for that attempt. An
        attempt in which every link connected leaves the history unchanged.
        """
        failed = frozenset((report.worker, report.peer) for report in breaks if report.unmade)
        if not failed:
            return self
        failed_links = self.failed_links | failed
        return LinkHistory(failed_links, (self.working_links | ring_links(members)) - failed_links)

    def among(self, workers: Collection[str]) -> LinkHistory:
        """Return the history of the links between the given workers."""
        names = set(workers)
        return LinkHistory(
            failed_links=frozenset(link for link in self.failed_links if names.issuperset(link)),
            working_links=frozenset(link for link in self.working_links if names.issuperset(link)),
        )


def ring_links(members: Sequence[Member]) -> frozenset[Link]:
    """Return the directed links of a ring in the given order."""
    if len(members) < 2:
        return frozenset()
    names = [member.worker for member in members]
    return frozenset(itertools.pairwise([*names, names[0]]))
