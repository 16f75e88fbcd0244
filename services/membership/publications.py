"""The service's outputs: its message IDs, its probes, and the events that both modes publish.

Several instances may decide concurrently. The broker drops a repeated message ID, so an ID that is
derived from the event log stores their common decision only once. Decisions that could differ use
compare-and-set, which accepts only the first one.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Any, Literal

import xxhash
from msgspec import Struct

from reknit.bus.reducer_types import Decision, Publication, not_yet_requested
from reknit.config.value_types import parse_goal
from reknit.events import (
    AgentLeft,
    DrainRequested,
    Event,
    JobFinished,
    JobScaled,
    JobSubmitted,
    NodeJudged,
    TargetsSet,
    WorkerFailed,
    WorkerUnreachable,
    WorldChanged,
)

from .state import LogState, MembershipState
from .targets import unlisted_nodes

# All durations are in seconds.
LOST_AFTER = 60.0  # Without heartbeats, until a node without live workers is declared lost.
COOLDOWN = 5.0  # Between two remediations.
# Before each connection attempt of a probe. A dying process may keep its port open briefly.
PROBE_DELAYS = (0.0, 0.004, 0.006, 0.009, 0.014, 0.02, 0.03, 0.045, 0.07, 0.1, 0.15)
PROBE_TIMEOUT = 0.5  # For one connection attempt.

# The events that are published with a compare-and-set.
COMPARED_EVENTS = JobSubmitted, WorldChanged, TargetsSet, JobScaled, DrainRequested


class TcpProbe(Struct, frozen=True):
    """A request to test whether a process still accepts connections. `app` performs it."""

    worker: str
    incarnation: int
    address: str
    reports_timeout: bool = True  # If not, only a refusal is published.

    def failed(
        self, job: str, observer: str, error: str, *, refused: bool, unique: str
    ) -> Publication:
        """Return the report of a failure. Timeouts can recur, so their IDs contain `unique`."""
        event = WorkerUnreachable(
            self.worker, self.incarnation, self.address, refused, error=error, observer=observer
        )
        suffix = "refused" if refused else unique
        return Publication(event, f"unreachable/{job}/{self.worker}/{self.incarnation}/{suffix}")


def decide_to_publish(
    state: MembershipState[LogState],
    publications: Iterable[Publication],
    probes: Iterable[TcpProbe] = (),
    wake: float | None = None,
) -> Decision[MembershipState[LogState]]:
    """Return a decision with the publications that have not been requested recently."""
    local = state.local
    new, local.requested_at = not_yet_requested(publications, local.requested_at, local.now)
    reasons = (each.error or getattr(each.event, "reason", "") for each in new)
    return Decision(state, new, "; ".join(filter(None, reasons)), tuple(probes), wake)


def publication(state: MembershipState[LogState], event: Event, **options: Any) -> Publication:
    """Give a decision about the run its message ID, and a compare-and-set if it needs one."""
    job = state.job
    last = None
    if isinstance(event, COMPARED_EVENTS):
        last = state.log_state.last_seq(type(event))
    match event:
        case WorldChanged():
            # Instances may propose different members. The ID names the instance, so that the later
            # proposal fails the compare-and-set instead of being acknowledged as a duplicate.
            name = f"world/{event.run}/{event.generation}/{state.proposer}"
        case TargetsSet():
            digest = xxhash.xxh3_64_hexdigest(repr(sorted(event.targets.items())).encode())
            name = f"targets/{job}/{last}/{digest}"
        case JobScaled() | DrainRequested():
            name = f"foreseen/{job}/{event.alert}"
        case WorkerFailed():
            name = f"failed/{job}/{event.worker}/{event.incarnation}"
        case NodeJudged():
            name = f"judged/{event.run}/{event.node}/{event.number}"
        case _:
            assert isinstance(event, JobFinished)
            name = f"finished/{job}/{event.run}"
            if event.outcome == "failed":
                options |= {"new_trace": "run.failed", "span": "end the run", "error": event.reason}
    return Publication(event, name, last, **options)


def next_world(
    state: MembershipState[LogState],
    status: Literal["running", "paused", "finished"],
    reason: str,
    **fields: Any,
) -> WorldChanged:
    """Return the run's next membership."""
    log_state = state.log_state
    return WorldChanged(
        log_state.next_generation,
        log_state.run,
        status,
        reason=reason,
        decided_by=state.proposer,
        restarts=log_state.restarts,
        **fields,
    )


def node_events(
    state: MembershipState[LogState], monitored: Container[str]
) -> Iterator[Publication]:
    """Yield the events about nodes that are lost, quarantined or no longer on the host list.

    The caller's own failure detection covers the `monitored` nodes.
    """
    job, log_state, local = state.job, state.log_state, state.local
    for name, node in log_state.present_nodes.items():
        if name not in monitored and not local.is_cut_off and local.is_gone(name, LOST_AFTER):
            reason = "agent is unresponsive and no workers are alive"
            lost = AgentLeft(name, reason, lost_join_seq=node.seq, lost=True)
            yield Publication(lost, f"lost/{job}/{name}/{node.seq}/{log_state.generation}")

    for name, period in log_state.quarantined_nodes(local.broker_time).items():
        if log_state.announced_quarantines.get((name, period.cause)) != period.until:
            yield Publication(
                period, f"held/{job}/{name}/{period.cause}/{round(period.until * 1000)}"
            )

    for node in unlisted_nodes(log_state):
        drain = DrainRequested(node.node, f"{node.host or node.node} is not in the host list")
        yield Publication(drain, f"unlisted/{job}/{node.node}/{node.seq}")


def due_remediations(
    state: MembershipState[LogState], cooldown: float = COOLDOWN
) -> Iterator[JobScaled | DrainRequested]:
    """Yield the remediations that the settings and the cooldown allow. They may still be unsafe."""
    log_state = state.log_state
    if state.local.broker_time - log_state.remediated_at < cooldown:
        return
    for incident, alert in log_state.remediations.items():
        if alert.remedy == "scale":
            goal = parse_goal(log_state.spec.autoscale)
            if goal and goal.act and alert.target.isdecimal():
                yield JobScaled(int(alert.target), alert.reason, incident)
        elif log_state.spec.predict_failures == "act":
            yield DrainRequested(alert.target, alert.reason, alert.remedy == "replace", incident)
