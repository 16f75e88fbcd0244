"""Derives one trace for each recovery in restart mode from the incidents of `reknit report`.

An *incident* is a period without training progress. Incident 0 is the start of the job. Each
disruption of the running ranks, such as a crash or a resize, adds an incident.
"""

from __future__ import annotations

import dataclasses

from reknit.job.status.incidents import Incident, PhaseSpan


@dataclasses.dataclass(frozen=True, slots=True)
class RecoveryTrace:
    """A request to record the trace of an incident that has ended."""

    name: str  # Determines the trace ID.
    incident: Incident
    spans: tuple[PhaseSpan, ...]
