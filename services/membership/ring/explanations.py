"""Words the reasons for a ring's membership changes, which users read in `world.changed`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from reknit._utils.formatting import format_count, format_names
from reknit.events import (
    Evidence,
    Member,
)
from reknit.services.membership.state import natural_sort_key

from .failure_detector import MAX_NAMES, Verdict
from .state import RingState, Worker, names_of, nodes_of

_GROUP_SUMMARIES = {
    "exit": "processes exited or scripts raised exceptions",
    "dying": "processes have ended",
    "refused": "connections refused",
    "leave": "agents left",
    "verification": "rejected by the job",
    "join": "replaced, or their agents were restarted",
    "disconnect": "unresponsive, confirmed by a second source",
    "heartbeat": "unresponsive, confirmed by a second source",
    "progress": "blocking other workers",
}


def join_names(names: Sequence[str]) -> str:
    """Format names as `a`, `a and b` or `a, b and c`, truncating long lists."""
    if len(names) > MAX_NAMES:
        return format_names(names, MAX_NAMES - 1)
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def clause(names: Sequence[str], singular: str, plural: str | None = None) -> str | None:
    """Return the names with a predicate in the matching number, or ``None`` without names."""
    if not names:
        return None
    return f"{join_names(names)} {plural if plural and len(names) > 1 else singular}"


def describe_departures(verdict: Verdict) -> list[str | None]:
    """Return the clauses about the members that have died, left or finished."""
    # Workers share a clause if there are many, or if they were replaced for the same reason.
    groups = defaultdict(list)
    for name, evidence in verdict.dead.items():
        if len(verdict.dead) >= MAX_NAMES:
            source = max(evidence, key=lambda item: item.certain).source
            group = _GROUP_SUMMARIES.get(source, source), ""
        else:
            group = _summarize(evidence), "" if evidence[0].source == "join" else name
        groups[group].append(name)
    clauses = [clause(names, f"died: {cause}") for (cause, _), names in groups.items()]
    finished = [name for name, ending in verdict.done.items() if ending.complete]
    left = [name for name in verdict.done if name not in finished]
    # A worker that has not announced its departure may have been killed after the grace period.
    ended = [name for name in left if verdict.done[name].evidence.source != "leave"]
    return [
        *clauses,
        clause([name for name in left if name not in ended], "left gracefully"),
        clause(ended, "ended after a request to leave"),
        clause(finished, "finished"),
    ]


def _summarize(evidence: Sequence[Evidence]) -> str:
    details = [item.detail for item in evidence if item.source != "ring"]
    from_neighbors = [item.detail for item in evidence if item.source == "ring"]
    if len(from_neighbors) > 1:
        from_neighbors = ["ring neighbors lost their connections"]
    return ", ".join(dict.fromkeys(details + from_neighbors))


def describe_additions(
    before: Sequence[Member], members: Sequence[Member], joiners: Sequence[Worker]
) -> Iterator[str | None]:
    """Yield the clauses about the workers that were promoted, or have joined or rejoined."""
    active = names_of(member for member in members if member.role == "active")
    spares = names_of(member for member in before if member.role == "spare")
    promoted = [name for name in active if name in spares]
    yield clause(promoted, "was promoted from spare", "were promoted from spare")
    new = names_of(worker for worker in joiners if worker.state_step is None)
    yield clause([name for name in new if name in active], "joined")
    yield clause(
        [name for name in new if name not in active], "joined as a spare", "joined as spares"
    )
    for worker in joiners:
        if worker.state_step is not None:
            yield f"{worker.worker} rejoined with the state of step {worker.state_step}"


def describe_break(log_state: RingState) -> str:
    """Describe why the current ring has broken, although no worker has died."""
    report = max(log_state.breaks, key=lambda report: report.diverged)
    name = report.worker
    if report.diverged:
        return f"{name} reset the ring because results differ ({report.error})"
    cause = f": {report.error}" if report.error else ""
    return (
        f"link {name}–{report.peer} broke ({name} lost its {report.side}{cause}), but no worker "
        "died"
    )


def describe_awaited(log_state: RingState, members: Collection[Member | Worker]) -> str:
    """Describe what a ring with these members lacks for its quorum."""
    minimum = log_state.spec.min_nodes
    present = sorted(nodes_of(members), key=natural_sort_key)
    if not present:
        return "a worker" if minimum == 1 else f"{minimum} nodes"
    missing = format_count(minimum - len(present), "more node")
    return f"{missing} (minimum {minimum}; present: {', '.join(present)})"
