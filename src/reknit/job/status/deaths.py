"""Adds the cause of a ring worker's death to the reason for its eviction.

The ring evicts a worker as soon as the kernel starts to terminate it. The exit status is known only
when the kernel has released the process's memory, so the reason is completed in hindsight::

    WorldChanged   b-0 died: process 7 is exiting; 2 workers continue
    WorkerExited   b-0 died: killed by signal 9 (SIGKILL); 2 workers continue
"""

from __future__ import annotations

from dataclasses import dataclass, field

from reknit.events import Event, JobFinished, Member, WorkerExited, WorkerFailed, WorldChanged

from .cluster import Cluster
from .text import describe_exit_code, exit_line, failure_line

# The longest time for which a message waits for the cause. The node may have died too.
CAUSE_SECONDS = 5.0
# Any other evidence is the cause itself. For example, a hung worker is killed after its eviction.
_EVIDENCE_OF_EXIT = ("dying", "refused", "exit")
_MAX_GROUP_CAUSES = 3


@dataclass(slots=True)
class Eviction:
    """A membership change that has removed workers whose processes have ended."""

    generation: int
    published_reason: str
    symptoms: dict[str, str] = field(default_factory=dict)  # The evidence's text, by worker.
    causes: dict[str, str] = field(default_factory=dict)

    @property
    def reason(self) -> str:
        """The published reason, with the causes that are known."""
        reason = self.published_reason
        summarized = []  # Many workers share one clause, which omits their evidence.
        for worker, cause in self.causes.items():
            symptom = self.symptoms[worker]
            if symptom and symptom in self.published_reason:
                reason = reason.replace(symptom, cause, 1)
            else:
                summarized.append(cause)
        if not summarized:
            return reason
        deaths, separator, rest = reason.partition("; ")
        causes = ", ".join(list(dict.fromkeys(summarized))[:_MAX_GROUP_CAUSES])
        return f"{deaths}: {causes}{separator}{rest}"


class Deaths:
    """Matches evictions with the exits and exceptions that precede or follow them."""

    def __init__(self) -> None:
        self.awaited: dict[str, float] = {}  # Until when each worker's cause is expected.
        # The latest of each worker.
        self._evictions: dict[str, tuple[Member, Eviction]] = {}
        self._exits: dict[str, WorkerExited] = {}
        self._exceptions: dict[str, WorkerFailed] = {}

    def explain(self, world: WorldChanged, cluster: Cluster, at: float) -> str:
        """Return the reason for a change that `cluster` does not include yet."""
        eviction = Eviction(world.generation, world.reason)
        for evidence in world.evidence:
            name = evidence.about
            member = cluster.find_member(name)
            if not member or name not in world.removed or evidence.source not in _EVIDENCE_OF_EXIT:
                continue
            is_explained = evidence.source == "exit" and evidence.detail in world.reason
            if is_explained or name in eviction.symptoms or not world.follows_ring_failure:
                continue
            eviction.symptoms[name] = evidence.detail
            self._evictions[name] = member, eviction
            if evidence.source == "dying":  # The worker's agent was alive, and will report it.
                self.awaited[name] = at + CAUSE_SECONDS
            self._find_cause(member, eviction)
        return eviction.reason

    def apply(self, event: Event, at: float) -> tuple[Eviction, str] | None:
        """Apply an event, and return the eviction that it explains, with its previous reason."""
        if self.awaited:
            self.awaited = {name: until for name, until in self.awaited.items() if at < until}
        match event:
            case WorkerExited():
                self._exits[event.worker] = event
            case WorkerFailed():
                self._exceptions[event.worker] = event
            case JobFinished():
                self.awaited = {}
                return None
            case _:
                return None
        if event.worker not in self._evictions:
            return None
        member, eviction = self._evictions[event.worker]
        previous = eviction.reason
        self._find_cause(member, eviction)
        return (eviction, previous) if eviction.reason != previous else None

    def _find_cause(self, member: Member, eviction: Eviction) -> None:
        name = member.worker
        exception, exit_ = self._exceptions.get(name), self._exits.get(name)
        if exception and exception.incarnation == member.incarnation:
            eviction.causes[name] = f"script raised {failure_line(exception)}"
        # A worker that has rejoined has a higher incarnation than its agent reports.
        elif exit_ and (exit_.node, exit_.pid) == (member.node, member.pid):
            eviction.causes.setdefault(name, _describe_exit(exit_))
        else:
            return
        self.awaited.pop(name, None)


def _describe_exit(event: WorkerExited) -> str:
    if event.code < 0:
        return describe_exit_code(event.code, out_of_memory=event.out_of_memory)
    return f"process exited ({exit_line(event)})"
