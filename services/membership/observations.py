"""Applies heartbeats and disconnect notifications to `LocalObservations`, and answers questions about liveness.

Two ways of being deaf must never look like others being dead: the broker is away, or this process itself did not run
for a while. Both look the same from here: nobody at all was heard (`is_deaf`). Silence is no evidence then, and with
the first heartbeat that comes again all windows begin anew.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from reknit.events import (
    AgentJoined,
    AnyPulse,
    Event,
    NodeHeartbeat,
    RingBroken,
    WorkerHeartbeat,
    WorkerRegistered,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)

from . import tracing
from .phi_accrual import EVIDENCE, LATE, Window
from .state import LocalObservations, LogState, WorkerIncarnation, node_key, put

EARS = 0.75  # seconds without any heartbeat of anybody after which the fault is ours: three intervals
CUT_OFF = 60.0
"""Seconds without any heartbeat of anybody until they are taken for gone after all, if nothing else speaks for them."""
NEW_MEMBER = Window(0.0, expected=1.0)  # A member that was never heard: its first heartbeat may take a second or two
PIECE = 512 << 10  # bytes
THIN = 50e6  # bytes a second; above it a short probe tells more of busy processors than of the line


def is_deaf(sight: LocalObservations, now: float) -> bool:
    """True if nobody at all is heard: then silence says nothing about anybody."""
    return now - sight.heard > EARS


def is_cut_off(sight: LocalObservations, now: float) -> bool:
    """True if nobody at all is heard, and not for so long yet that all of them may be gone.

    A broker that is cut off together with us says of everybody that the connection ended, and nobody answers a dial:
    two kinds of evidence that are one fault, ours.
    """
    return is_deaf(sight, now) and now - sight.heard < CUT_OFF


def hear(record: LogState, sight: LocalObservations, heartbeats: Iterable[tuple[AnyPulse, float]]) -> LocalObservations:
    """Apply heartbeats, each with its time of receipt.

    This copies mappings that grow with the job, so the caller passes heartbeats in batches.
    """
    streams, pulses, working = dict(sight.streams), dict(sight.pulses), dict(sight.working)
    rtt, reports, stalls = dict(sight.rtt), dict(sight.reports), dict(sight.stalls)
    disconnected, noticed, heard = dict(sight.disconnected), sight.noticed, sight.heard
    for pulse, now in heartbeats:
        if now - heard > EARS:  # After a total outage, senders that are still reconnecting get a new timeout.
            streams, disconnected = {key: window.anchored(now) for key, window in streams.items()}, {}
            noticed = {k: at for k, at in noticed.items() if k[0] != "unreachable"}
        heard = now
        if isinstance(pulse, NodeHeartbeat):
            key = node_key(pulse.node)
            if pulse.rtt:
                rtt[pulse.node] = _distances(pulse)
            if pulse.silent or pulse.sick:
                reports[pulse.node] = (now, report_in(pulse))
            else:
                reports.pop(pulse.node, None)
            stalls[pulse.node] = {(r.worker, r.incarnation): r.stall for r in pulse.ranks if r.stall is not None}
        elif (known := record.workers.get(pulse.worker)) is not None and known.incarnation == pulse.incarnation:
            key = pulse.worker
            pulses[key] = pulse
            _update_working(working, pulse, now)
        else:
            continue  # The worker has not registered yet, or the heartbeat is from an earlier incarnation.
        window = streams.get(key)
        streams[key] = window.heard(now) if window else Window(now, spoke=now)
        disconnected.pop(key, None)
    return dataclasses.replace(
        sight,
        heard=heard,
        streams=streams,
        pulses=pulses,
        working=working,
        disconnected=disconnected,
        noticed=noticed,
        rtt=rtt,
        reports=reports,
        stalls=stalls,
    )


def report_in(pulse: NodeHeartbeat) -> tuple[str, ...] | None:
    """Return the nodes that the sender cannot reach, or None if the sender itself is isolated."""
    return None if pulse.sick else pulse.silent


def _update_working(working: dict[str, tuple[int, int, float]], pulse: WorkerHeartbeat, now: float) -> None:
    """Record when the worker started to compute its current step."""
    before = working.get(pulse.worker)
    if pulse.phase not in ("compute", "user", "evaluate"):
        working.pop(pulse.worker, None)
    elif before is None or before[:2] != (pulse.incarnation, pulse.step):
        working[pulse.worker] = (pulse.incarnation, pulse.step, now - pulse.in_phase)


def notice(record: LogState, sight: LocalObservations, event: Event, now: float) -> LocalObservations:
    """Note when something of the log was heard; `record` has the event in it already."""
    if isinstance(event, WorldChanged):
        return _new_world(record, sight, event, now)
    if isinstance(event, RingBroken) and event in record.breaks:
        since = now if sight.breaks_since is None else sight.breaks_since
        noticed = sight.noticed
        if ("ring", event.peer) not in noticed:
            noticed = put(noticed, ("ring", event.peer), now)
        sight = dataclasses.replace(sight, breaks_since=since, noticed=noticed)
    elif isinstance(event, WorkerStuck):
        sight = dataclasses.replace(sight, noticed=put(sight.noticed, ("frozen", event.worker), now))
    elif isinstance(event, WorkerUnreachable):
        sight = dataclasses.replace(sight, noticed=put(sight.noticed, ("unreachable", event.worker), now))
    elif isinstance(event, WorkerRegistered) and (event.worker, event.incarnation) not in record.lives:
        # watched from now on, also if it is never heard
        return dataclasses.replace(sight, streams=put(sight.streams, event.worker, NEW_MEMBER.anchored(now)))
    elif isinstance(event, AgentJoined):  # a new agent; what was said of the one before does not count
        key = node_key(event.node)
        gone = {k: at for k, at in sight.disconnected.items() if k != key}
        sight = dataclasses.replace(sight, disconnected=gone, streams=put(sight.streams, key, NEW_MEMBER.anchored(now)))
    return sight


def _new_world(record: LogState, sight: LocalObservations, event: WorldChanged, now: float) -> LocalObservations:
    if event.mode == "restart":
        return dataclasses.replace(tracing.begun(sight, event), world_at=now)
    if record.world is not event:
        return sight
    streams = dict(sight.streams)
    for member in event.members:
        pulse = sight.pulses.get(member.worker)
        if member.worker not in streams or (pulse and pulse.incarnation != member.incarnation):
            streams[member.worker] = NEW_MEMBER.anchored(now)
    names = {m.worker for m in event.members} | {w.worker for w in record.waiting}
    return dataclasses.replace(
        tracing.begun(sight, event),
        streams={k: w for k, w in streams.items() if k.startswith("@") or k in names},
        pulses={k: p for k, p in sight.pulses.items() if k in names},
        working={k: w for k, w in sight.working.items() if k in names},
        checks={k: c for k, c in sight.checks.items() if k in names},
        noticed={k: at for k, at in sight.noticed.items() if k[0] != "ring" and k[1] in names},
        world_at=now,
        breaks_since=None,
        joins_since=None,
        ready_since=None,
        gone=frozenset(),
    )


def disconnected(
    record: LogState, sight: LocalObservations, client_id: int, name: str, now: float
) -> tuple[LocalObservations, tuple[WorkerIncarnation, ...]]:
    """Fold a disconnect notice in; return the lives whose addresses must be dialled now.

    A connection is known by the client id that its owner registered, or, after a reconnect, by its name.
    """
    gone = dict(sight.disconnected)
    to_check: list[WorkerIncarnation] = []
    for worker in record.workers.values():
        if worker.life in record.endings:
            continue
        node = record.nodes.get(worker.node)
        if name == worker.worker or (worker.client_id and worker.client_id == client_id):
            gone[worker.worker] = now
            to_check.append(worker.life)
        elif node is not None and (name == f"agent/{node.node}" or (node.client_id and node.client_id == client_id)):
            gone[node_key(node.node)] = now
            to_check.append(worker.life)
    return dataclasses.replace(sight, disconnected=gone), tuple(to_check)


def phi_of(sight: LocalObservations, key: str, now: float) -> float:
    """Phi of a stream; 0 if it was never heard or nobody is."""
    window = sight.streams.get(key)
    return 0.0 if window is None or is_deaf(sight, now) else window.phi(now)


def is_silent(sight: LocalObservations, key: str, now: float) -> bool:
    """True if the silence of this stream is evidence."""
    return phi_of(sight, key, now) >= EVIDENCE


def told_of(sight: LocalObservations, node: str) -> tuple[str, ...] | None:
    """Whom a node gets no answer from, as it said last; None: it is sick, and cannot tell."""
    report = sight.reports.get(node)
    return report[1] if report is not None else ()


def is_late(sight: LocalObservations, key: str, now: float) -> bool:
    """True if its heartbeats are late enough to bear out what others say of it."""
    return phi_of(sight, key, now) >= LATE


def node_is_gone(sight: LocalObservations, node: str, now: float, *, at_least: float = 0.0) -> bool:
    """True if the node's agent is disconnected or silent, for at least so many seconds."""
    key = node_key(node)
    since = sight.disconnected.get(key)
    if since is not None and now - since >= at_least:
        return True
    return is_silent(sight, key, now) and sight.streams[key].silence(now) >= at_least


def spoke_since(record: LogState, sight: LocalObservations, worker: str, at: float) -> bool:
    """True if this life of the worker was heard after `at`."""
    window, pulse, known = sight.streams.get(worker), sight.pulses.get(worker), record.workers.get(worker)
    return (
        window is not None
        and pulse is not None
        and known is not None
        and pulse.incarnation == known.incarnation
        and window.spoke > at
    )


def _distances(pulse: NodeHeartbeat) -> dict[str, float]:
    """Node -> milliseconds: the round trip, and what a piece of a step takes where the line is thin."""
    thin = {node: 1e3 * PIECE / rate for node, rate in pulse.bandwidth.items() if 0 < rate < THIN}
    return {node: ms + thin.get(node, 0.0) for node, ms in pulse.rtt.items()} if thin else pulse.rtt
