"""The incidents of a job's latest run and of the runs that it resumes.

Times are Unix times on the broker's clock.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from .incident import Incident, Kind


@dataclasses.dataclass(frozen=True, slots=True)
class TimelineAttempt:
    """One launch of all ranks in restart mode."""

    generation: int
    nodes: tuple[str, ...]  # The node of each rank.
    # The worker ID and incarnation of each rank that has not exited.
    running: frozenset[tuple[str, int]]
    # Whether the latest incident is the end of this attempt, rather than its start.
    disrupted: bool = False
    first_step: int | None = None
    # Seconds of saving before the first new step, once that has started.
    saving_in_recovery: float | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Timeline:
    """What the event log says about the use of a job's time. `reducer.apply_event` builds it."""

    runs: tuple[str, ...] = ()
    # The run with which training started, even if the event log no longer has it.
    first_run: str = ""
    incidents: tuple[Incident, ...] = ()  # The first one is the start of the job.
    latest: float = 0.0  # The time of the latest event from the job's own processes.
    ended: float | None = None
    counts_steps: bool = False  # False until a script in restart mode uses `State`.
    # Whether the event log was lost, so that the start of the run is missing.
    has_lost_events: bool = False
    attempt: TimelineAttempt | None = None
    reached: int = 0  # Ring mode: the highest number of committed steps.
    progress_at: float | None = None  # The end of the latest step that an event has reported.
    step_seconds: float | None = None  # The mean duration of the latest steps.
    # Ring mode: the cost of the checkpoints that were written during training.
    saving_seconds: float = 0.0

    @property
    def incident(self) -> Incident:
        """The latest incident, which may have ended."""
        return self.incidents[-1]

    def with_incident(self, incident: Incident, index: int = -1) -> Timeline:
        """Return the timeline with a replacement for one incident, by default the latest."""
        incidents = list(self.incidents)
        incidents[index] = incident
        return dataclasses.replace(self, incidents=tuple(incidents))

    def amend(self, index: int = -1, **changes: Any) -> Timeline:
        """Return the timeline with changes to one incident, by default the latest."""
        return self.with_incident(dataclasses.replace(self.incidents[index], **changes), index)

    def begin(self, kind: Kind, start: float, noticed: float, **fields: Any) -> Timeline:
        """Return the timeline with a new incident."""
        return dataclasses.replace(
            self, incidents=(*self.incidents, Incident(kind, start, noticed, **fields))
        )
