"""Builds the clauses of the text that explains a ring's membership change to the user."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from reknit._utils.formatting import format_names
from reknit.events import Evidence, Member
from reknit.job.status.worker_counts import describe_group_size
from reknit.services.membership.link_history import Link
from reknit.services.membership.participants import Worker, key_of
from reknit.services.membership.quarantine import Quarantine
from reknit.services.membership.state import LogState

from .failure_detector import Verdict

_MAX_NAMES = 4
# From this number of dead workers on, the text groups them by cause.
_MIN_FAILURES_TO_GROUP = 4
_GROUP_SUMMARIES = {
    "exit": "processes exited or scripts raised exceptions",
    "dying": "processes are exiting",
    "refused": "connections refused",
    "leave": "agents left",
    "verification": "data or results differ from the other workers'",
    "join": "replaced, or their agents were restarted",
    "disconnect": "unresponsive, confirmed by a second source",
    "heartbeat": "unresponsive, confirmed by a second source",
    "progress": "blocking other workers",
}


def _join_names(items: Sequence[str]) -> str:
    """Format names as `a`, `a and b` or `a, b and c`, truncating long lists."""
    if len(items) == 1:
        return items[0]
    if len(items) > _MAX_NAMES:
        return format_names(items, _MAX_NAMES - 1)
    return f"{', '.join(items[:-1])} and {items[-1]}"


def _clause(names: Sequence[str], singular: str, plural: str | None = None) -> list[str]:
    """Return a clause with the names as its subject, or no clause if there are no names."""
    if not names:
        return []
    if plural is not None and len(names) > 1:
        return [f"{_join_names(names)} {plural}"]
    return [f"{_join_names(names)} {singular}"]


def _summarize_evidence(evidence: Sequence[Evidence]) -> str:
    """Summarize the evidence that a worker has failed, without duplicates."""
    details = [item.detail for item in evidence if item.source != "ring"]
    from_neighbors = [item.detail for item in evidence if item.source == "ring"]
    if len(from_neighbors) > 1:
        from_neighbors = ["ring neighbors lost their connections"]
    return ", ".join(dict.fromkeys(details + from_neighbors))


def describe_departures(log_state: LogState, verdict: Verdict) -> list[str]:
    """Describe the workers that died, left or finished."""
    if len(verdict.dead) < _MIN_FAILURES_TO_GROUP:
        clauses = _describe_each_failure(verdict)
    else:
        clauses = _describe_failures_by_source(verdict)

    done = [member for member in log_state.members if member.worker in verdict.done]
    finished = [member.worker for member in done if log_state.endings[key_of(member)].complete]
    left = [member.worker for member in done if member.worker not in finished]
    return clauses + _clause(left, "left gracefully") + _clause(finished, "finished")


def _describe_each_failure(verdict: Verdict) -> list[str]:
    # Each entry becomes a clause. Its key is the summary and the worker, or None if it is shared.
    groups: dict[tuple[str, str | None], list[str]] = {}
    for worker, evidence in verdict.dead.items():
        summary = _summarize_evidence(evidence)
        # Workers that were replaced for the same reason, such as a restart of their agent, share
        # one clause.
        if evidence[0].source == "join":
            groups.setdefault((summary, None), []).append(worker)
        else:
            groups[summary, worker] = [worker]
    return [f"{_join_names(workers)} died: {summary}" for (summary, _), workers in groups.items()]


def _describe_failures_by_source(verdict: Verdict) -> list[str]:
    groups: dict[str, list[str]] = {}
    for worker, evidence in verdict.dead.items():
        certain = [item for item in evidence if item.certain]
        decisive = certain[0] if certain else evidence[0]
        groups.setdefault(decisive.source, []).append(worker)
    return [
        f"{_join_names(workers)} died: {_GROUP_SUMMARIES.get(source, source)}"
        for source, workers in groups.items()
    ]


def describe_joins(joiners: Sequence[Worker], members: Sequence[Member]) -> list[str]:
    """Describe the workers that joined, joined as spares, or rejoined with training state."""
    spares = {member.worker for member in members if member.role == "spare"}
    returning = [worker for worker in joiners if worker.state_step is not None]
    new = [worker.worker for worker in joiners if worker not in returning]

    clauses = _clause([name for name in new if name not in spares], "joined")
    clauses += _clause(
        [name for name in new if name in spares], "joined as a spare", "joined as spares"
    )
    for worker in returning:
        clauses.append(f"{worker.worker} rejoined with the state of step {worker.state_step}")
    return clauses


def describe_quarantined(quarantined: Mapping[str, Quarantine]) -> list[str]:
    """Describe the quarantined nodes whose workers are waiting for admission."""
    return [f"{node} is not admitted ({quarantined[node].reason})" for node in sorted(quarantined)]


def describe_promotions(before: Sequence[Member], members: Sequence[Member]) -> list[str]:
    """Describe the spares that become active workers."""
    spares = {member.worker for member in before if member.role == "spare"}
    promoted = [
        member.worker for member in members if member.role == "active" and member.worker in spares
    ]
    return _clause(promoted, "was promoted from spare", "were promoted from spare")


def describe_rebuild(log_state: LogState) -> str:
    """Explain why the ring is rebuilt although no worker has failed."""
    for report in log_state.breaks:
        if report.diverged:
            return f"{report.worker} reset the ring because results differ ({report.error})"

    first = log_state.breaks[0]
    detail = f"{first.worker} lost its {first.side}"
    if first.error:
        detail += f": {first.error}"
    return f"link {first.worker}–{first.peer} broke ({detail}), but no worker died"


def describe_failed_links(links: Collection[Link]) -> str:
    """Explain that the ring is reordered because some links cannot be connected."""
    names = _join_names([f"{source}→{target}" for source, target in sorted(links)])
    return f"cannot connect {names}, so reordering the ring"


def describe_partition(evicted: Sequence[str]) -> str:
    """Describe the workers that are evicted because of a network partition."""
    verb = "is" if len(evicted) == 1 else "are"
    return (
        f"network partition: {_join_names(evicted)} {verb} evicted until connectivity is restored"
    )


def describe_job_state(log_state: LogState, members: Sequence[Member], status: str) -> str:
    """Describe the state of the job after a membership change."""
    if not members:
        return "no workers remain" if log_state.members else "no worker is ready yet"
    if status == "paused":
        return "too few nodes to continue"  # The `awaiting` field has the details.

    has_survivors = any(key_of(member) in log_state.member_keys for member in members)
    continues = log_state.has_ring and has_survivors
    verb = "continue" if continues else "start"
    if len(members) == 1:
        verb += "s"
    return f"{describe_group_size(members, log_state.slots)} {verb}"
