"""The membership service's replicated state for restart mode."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.events import Member, ModeSelected, NodeReady, WorkerExited, WorkerFailed


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """One start of all ranks."""

    generation: int
    members: tuple[Member, ...]  # In rank order.
    exits: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)  # By worker, in log order.
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Node -> reason, for nodes whose remaining ranks will never be reported as exited."""
    planned: str = ""  # Why the attempt is stopped deliberately. Failures that follow such a stop do not count.
    stopping: bool = False  # The agents have been asked to stop the ranks.
    failure: WorkerFailed | None = None  # The root cause, once it has been published.

    @property
    def running(self) -> tuple[Member, ...]:
        """The members that may still be running."""
        return tuple(m for m in self.members if m.worker not in self.exits and m.node not in self.lost)

    def rank_of(self, worker: str, incarnation: int) -> int | None:
        """Return the rank of a process, or ``None`` if it is not part of this attempt."""
        ranks = (rank for rank, m in enumerate(self.members) if (m.worker, m.incarnation) == (worker, incarnation))
        return next(ranks, None)


@dataclasses.dataclass(frozen=True, slots=True)
class Attempts:
    """The latest attempt of a run, and what the next one depends on."""

    ready: Mapping[str, NodeReady] = dataclasses.field(default_factory=dict)  # By node, in order of arrival.
    latest: Attempt | None = None
    last_signature: str = ""  # Signature of the latest failure.
    last_node: str = ""  # Node of the latest failure.
    fatal: str = ""  # Why the latest failure ends the run; empty if the ranks are restarted.
    awaiting: str = ""  # What the latest world said that the run is waiting for.
    selections: tuple[ModeSelected, ...] = ()  # The first selection of each mode. Two entries fail the run.
