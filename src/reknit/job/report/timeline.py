"""The incidents of a job's latest run and of the runs that it resumes.

Times are Unix times on the broker's clock.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from .incident import Incident, Kind, PhaseSpan, divide

# Seconds within which a working membership service reacts to the death of a worker.
_MAX_REACTION_SECONDS = 5.0


@dataclasses.dataclass(frozen=True, slots=True)
class TimelineAttempt:
    """One launch of all ranks in restart mode."""

    generation: int
    # The node of each rank.
    nodes: tuple[str, ...]
    # The worker ID and incarnation of each rank that has not exited.
    running: frozenset[tuple[str, int]]
    # Whether the latest incident is the end of this attempt, rather than its start.
    disrupted: bool = False
    # The number of completed steps at the `first_step` milestone, or None until then.
    first_step: int | None = None
    # Seconds for which saving blocked the recovery, or None until the attempt has recovered.
    saving_in_recovery: float | None = None

    @property
    def has_recovered(self) -> bool:
        """Whether the attempt has completed its first step and all repeated steps."""
        return self.saving_in_recovery is not None


@dataclasses.dataclass(frozen=True, slots=True)
class Timeline:
    """How a job has used its time, according to the event log. `reducer.apply_event` builds it.

    A timeline is empty until the first submission, and has at least one incident from then on.
    The job trains between the incidents.
    """

    # The IDs of the runs, oldest first.
    runs: tuple[str, ...] = ()
    # The run with which training started, even if the event log no longer has it.
    first_run: str = ""
    # The first one is the start of the job.
    incidents: tuple[Incident, ...] = ()
    # The time of the latest event from the job's own processes.
    last_event_at: float = 0.0
    # The time at which the latest run ended, or None while it is open.
    ended: float | None = None
    # False until a script in restart mode uses `State`.
    counts_steps: bool = False
    # Whether the event log was lost, so that the start of the run is missing.
    has_lost_events: bool = False
    # Restart mode: the latest attempt of the current run, if any.
    attempt: TimelineAttempt | None = None
    # Ring mode: the highest number of committed steps.
    committed_steps: int = 0
    # The end of the latest step that an event has reported.
    progress_at: float | None = None
    # The mean duration of the latest steps.
    step_seconds: float | None = None
    # Ring mode: the cost of the checkpoints that were written during training.
    saving_seconds: float = 0.0
    # Since when a reaction of the membership service has been outstanding, if one is.
    unanswered_since: float | None = None
    # The start and the end of each earlier period in which that service did not react in time.
    outages: tuple[tuple[float, float], ...] = ()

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

    def start(self, kind: Kind, start: float, noticed: float, **fields: Any) -> Timeline:
        """Return the timeline with a new incident."""
        return dataclasses.replace(
            self, incidents=(*self.incidents, Incident(kind, start, noticed, **fields))
        )

    def with_reaction(self, at: float) -> Timeline:
        """Return the timeline after a reaction of the membership service."""
        if self.unanswered_since is None:
            return self
        outages = self.outages
        if at - self.unanswered_since > _MAX_REACTION_SECONDS:
            outages += ((self.unanswered_since, at),)
        return dataclasses.replace(self, unanswered_since=None, outages=outages)

    def phases(self, until: float, step_seconds: float | None = None) -> Iterator[list[PhaseSpan]]:
        """Yield the phases of each incident up to a time."""
        outages = self.with_reaction(until).outages
        for spans in divide(self.incidents, until, step_seconds):
            parts = spans
            for start, end in outages:
                parts = [part for span in parts for part in _split_at_outage(span, start, end)]
            yield parts


def _split_at_outage(span: PhaseSpan, start: float, end: float) -> list[PhaseSpan]:
    """Relabel the part of a phase that an outage of the membership service has prolonged."""
    start = max(start, span.start)
    end = min(end, span.end)
    needs_service = span.phase in ("startup", "detection", "stopping", "waiting_for_nodes")
    if start >= end or not needs_service or not span.has_nodes:
        return [span]
    waiting = PhaseSpan("waiting_for_services", start, end)
    parts = (span._replace(end=start), waiting, span._replace(start=end))
    return [part for part in parts if part.seconds > 0]
