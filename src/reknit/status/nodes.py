"""The state of each node of a job, as derived from the event log and shown by `reknit status --nodes`.

Pure, as `status` is.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit.events import AgentJoined, AgentLeft, Event, NodeHeld, WorkerExited
from reknit.run import lifecycle

from .status import GONE, SILENT, Node, Status, Worker, finite


def with_node(status: Status, event: AgentJoined | AgentLeft | NodeHeld, wall: float = 0.0, seq: int = 0) -> Status:
    """Take in that a node came, left, or is kept out."""
    known = status.nodes.get(event.node) or Node(event.node)
    match event:
        case AgentJoined():
            if status.interrupted:  # all had gone, and are given back: who was missing then is not missed now
                status = dataclasses.replace(status, lost={}, apart=frozenset())
            known = dataclasses.replace(
                known,
                host=event.host,
                labels=event.labels,
                room=event.room,
                up=True,
                left="",
                left_at=0.0,
                arrival=seq,
                pulse=None,
                heard=None,
                comings=known.comings + (not event.again or not known.comings),
            )
            if not event.again:  # else it is the same agent, and says it once more
                status = _without_workers(status, event.node, "its agent was started anew")
        case AgentLeft():
            lives = any(w.node == event.node and w.state not in GONE for w in status.workers.values())
            if lifecycle.is_old_news(event, known.arrival, lives=lives):
                return status
            known = dataclasses.replace(known, up=False, left=event.reason, left_at=wall, pulse=None, heard=None)
            status = _without_workers(status, event.node, f"its node left: {event.reason}")
        case NodeHeld():
            known = dataclasses.replace(known, held={**known.held, event.cause: event})
    return _put(status, known)


def _without_workers(status: Status, node: str, why: str) -> Status:
    """End those of a node's workers of whom nobody else will say it: no member goes without a new world."""
    inside = {m.worker for m in status.world.members} if status.world else set()
    workers = {
        name: dataclasses.replace(w, state="dead", note=why, current=False, pulse=None)
        if w.node == node and name not in inside and w.state not in GONE
        else w
        for name, w in status.workers.items()
    }
    return dataclasses.replace(status, workers=workers)


def seen(status: Status, event: Event, wall: float) -> Status:
    """Note when a node was last heard of; what is said about it by others does not count."""
    node = status.nodes.get(getattr(event, "node", ""))
    said_by_others = isinstance(event, NodeHeld) or (isinstance(event, AgentLeft) and event.arrival > 0)
    if node is None or said_by_others:
        return status
    return _put(status, dataclasses.replace(node, seen=max(node.seen, wall)))


def count_exit(status: Status, worker: Worker, event: WorkerExited) -> Status:
    """Count an end that nobody asked for; a script that never took part and ended well is none."""
    node = status.nodes.get(event.node)
    well = worker.state in ("finished", "leaving") or (event.code == 0 and worker.state == "starting")
    if node is None or event.expected or worker.exit is not None or well:
        return status
    return _put(status, dataclasses.replace(node, restarts=node.restarts + 1))


def _put(status: Status, node: Node) -> Status:
    return dataclasses.replace(status, nodes={**status.nodes, node.node: node})


def nodes(
    status: Status, now: float | None = None, wall: float | None = None, *, live: bool = True
) -> list[dict[str, Any]]:
    """Return one dict a node, by name.

    Keys: node, host, labels, state, up, load, workers (alive), members (in the world), restarts (unexpected exits of
    its workers), flaps (how often it came back), held_until and quarantined_until (seconds since the epoch by the
    broker's clock, 0: never), reason (why it is gone, silent or kept out), seen (when, of its newest event; heartbeats
    after it are not in the log), silent (since the newest heartbeat that the reader heard, seconds; None: it heard
    none), gone_at (seconds since the epoch, 0 while it is there; of one that did not leave its newest event).

    States: `up`; `held` and `quarantined`, up and kept out at `wall` (None: nobody is); `silent`, nothing says that it
    is gone, and no heartbeat of it is heard at `now` (None: the log alone is known, nobody is silent); `gone`, which
    with `live` false, where nobody of the job is there, who is not heard is too.
    """
    return [_node(status, node, now, wall, live) for _, node in sorted(status.nodes.items())]


def _node(status: Status, node: Node, now: float | None, wall: float | None, live: bool) -> dict[str, Any]:
    until = {cause: told.until for cause, told in node.held.items()}
    kept = [told for told in node.held.values() if wall is not None and told.until > wall]
    longest = max(kept, key=lambda told: told.until, default=None)
    workers = [w for w in status.workers.values() if w.node == node.node]
    inside = {m.worker for m in status.world.members} if status.world and status.finished is None else set()
    silent = max(now - node.heard, 0.0) if now is not None and node.heard is not None else None
    state, reason, gone_at = "up", "", 0.0
    if not node.up:
        state, reason, gone_at = "gone", node.left, node.left_at
    elif now is not None and (silent is None or silent > SILENT):
        if live:
            state = "silent"
            reason = "no heartbeat of its agent is heard: killed, stopped, or cut off"
        else:
            over = status.finished is not None
            state, gone_at = "gone", node.seen
            reason = "the run is over" if over else "nobody of the job is heard, and it did not say that it leaves"
    elif longest is not None:
        state, reason = "quarantined" if longest.cause == "failing" else "held", longest.reason
    return {
        "node": node.node,
        "host": node.host,
        "labels": dict(node.labels),
        "state": state,
        "up": node.up,
        "load": finite(node.pulse.load) if node.pulse else None,
        "workers": sum(w.state not in GONE and w.state != "refused" for w in workers) if state != "gone" else 0,
        "members": sum(w.worker in inside for w in workers),
        "restarts": node.restarts,
        "flaps": max(node.comings - 1, 0),
        "held_until": until.get("flapping", 0.0),
        "quarantined_until": until.get("failing", 0.0),
        "reason": reason,
        "seen": node.seen,
        "silent": silent,
        "gone_at": gone_at,
    }
