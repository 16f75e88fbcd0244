"""Decides which workers have failed, and when to act on it.

`judge` collects the evidence about each member and returns a `Verdict`. One certain observation, or two observations
from different channels, mean that a worker is dead. A single uncertain observation makes it a suspect. `gone_due`
and `relink_due` delay the next membership change briefly, so that related failures cause only one change.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

from reknit.events import Evidence, EvidenceSource, Member, WorkerHeartbeat
from reknit.gossip.config import PRESETS, TRAIN, Preset
from reknit.gossip.observers import Count, count, observers
from reknit.runtime.formatting import some

from .observations import is_cut_off, is_late, is_silent, node_is_gone, phi_of, spoke_since
from .phi_accrual import SLOW
from .state import LocalObservations, LogState, Worker, node_key

# ---------------------------------------------------------------------------------------------------- Kinds of evidence
# The rule over them: **one certain observation, or two from different channels, means dead; one alone means suspect.**
# Two kinds that come through the same channel are one: a worker whose broker connection is cut is silent *and*
# disconnected, which is one fact seen twice, and it may train on in good health.
#
# A new source is one more line here and in the table of docs/membership.md, which says who sees each kind, how soon,
# and what takes it back, and one more line in `_about` that finds it.


Channel: TypeAlias = Literal["process", "broker", "dial", "ring", "work", "kernel", "peers"]


class EvidenceKind(NamedTuple):
    """What a kind of evidence weighs."""

    channel: Channel  # the path it was seen through; only different channels count as independent
    certain: bool  # True if one observation is enough


KINDS: dict[EvidenceSource, EvidenceKind] = {
    "exit": EvidenceKind("process", certain=True),
    "dying": EvidenceKind("process", certain=True),
    "refused": EvidenceKind("process", certain=True),
    "audit": EvidenceKind("work", certain=True),
    "leave": EvidenceKind("process", certain=True),
    "join": EvidenceKind("process", certain=True),
    "disconnect": EvidenceKind("broker", certain=False),
    "heartbeat": EvidenceKind("broker", certain=False),
    "unreachable": EvidenceKind("dial", certain=False),
    "ring": EvidenceKind("ring", certain=False),
    "gossip": EvidenceKind("peers", certain=False),
    "progress": EvidenceKind(
        "work", certain=False
    ),  # enough once it has lasted `stuck_after`: then it comes marked certain
    "frozen": EvidenceKind("kernel", certain=False),
}


def observe(source: EvidenceSource, about: str, observer: str, detail: str, *, certain: bool | None = None) -> Evidence:
    """Make an `Evidence` of a kind; `certain` overrides the table's weight (a stuck worker after `stuck_after`)."""
    weight = KINDS[source].certain if certain is None else certain
    return Evidence(about=about, source=source, observer=observer, detail=detail, certain=weight)


def is_proof(evidence: Iterable[Evidence]) -> bool:
    """Return True if this evidence about one worker means that it is dead."""
    seen = list(evidence)
    channels = {KINDS[item.source].channel for item in seen if item.source in KINDS}
    return any(item.certain for item in seen) or len(channels) >= 2


# ---------------------------------------------------------------------------------------------------------- The verdict


LEAST_WAIT = 1.0
"""Seconds that others wait in the ring until a silent worker on a silent node counts as the one they wait for."""
LONG_STEPS = 3.0  # ... and at least so many step times: a long step is no fault.
REPORT_FOR = 3.0  # seconds that a report counts without being renewed
NOBODY = Count({}, frozenset())


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """What is known about the members of the world."""

    dead: Mapping[str, tuple[Evidence, ...]]  # worker -> evidence, enough of it
    done: frozenset[str]  # members that finished or left politely; no evidence is needed
    suspect: Mapping[str, tuple[Evidence, ...]]  # worker -> evidence, not enough
    slow: frozenset[str]  # members whose heartbeats are late
    # members that are missed, on nodes that some, not enough, of their neighbours get no answer from.
    between: frozenset[str] = frozenset()
    # members on nodes that their neighbours get no answer from, who begin to be late here too.
    nearly: frozenset[str] = frozenset()

    @property
    def gone(self) -> frozenset[str]:
        """All that do not take part any more."""
        return frozenset(self.dead) | self.done

    @property
    def unstable(self) -> frozenset[str]:
        """Members with some evidence against them and late heartbeats: another tick or two will tell."""
        return (self.slow & frozenset(self.suspect)) | self.between

    @property
    def certain(self) -> bool:
        """True if each death has certain evidence: there is nothing to wait for."""
        return all(any(e.certain for e in evidence) for evidence in self.dead.values())


@dataclasses.dataclass(frozen=True, slots=True)
class Queue:
    """Who waits in the ring for whom, by the heartbeats of this generation, or of one that planned worlds follow."""

    waiting: tuple[WorkerHeartbeat, ...]  # heartbeats of those that wait in the ring
    computing: frozenset[str]  # workers that are heard to compute
    waited: float = 0.0  # seconds that the first of them waits by now
    step: float = 0.0  # seconds of their longest step
    who: str = ""  # who waits, in words


def judge(record: LogState, sight: LocalObservations, now: float) -> Verdict:
    """Return the verdict on every member of the present world."""
    dead: dict[str, tuple[Evidence, ...]] = {}
    suspect: dict[str, tuple[Evidence, ...]] = {}
    done: set[str] = set()
    slow: set[str] = set()
    between: set[str] = set()
    nearly: set[str] = set()
    named = frozenset(worker for _, worker in sight.noticed) | sight.disconnected.keys()
    doubtful = [  # hardly anybody is, at most moments: then there is nothing else to find out
        m
        for m in record.members
        if m.worker in named or record.ending(m) is not None or not _is_well(record, sight, m, now)
    ]
    queue, reached = (
        (_queue(record, sight, now), reach(record, sight, now)) if doubtful else (Queue((), frozenset()), NOBODY)
    )
    for member in doubtful:
        ending = record.ending(member)
        if ending is not None and ending.how in ("finished", "left"):
            done.add(member.worker)
            continue
        # neither the worker nor its node's agent is heard as it should be
        missed = is_late(sight, member.worker, now) and is_late(sight, node_key(member.node), now)
        by = reached.out.get(member.node, ()) if missed else ()
        evidence = (*_unheard(record, sight, member, by, now), *_about(record, sight, member, queue, now))
        if ending is not None:
            evidence = (ending.evidence, *evidence)
        if is_proof(evidence):
            dead[member.worker] = evidence
        elif evidence:
            suspect[member.worker] = evidence
        if phi_of(sight, member.worker, now) >= SLOW:
            slow.add(member.worker)
        if missed and member.node in reached.unstable:
            between.add(member.worker)
        if not missed and member.node in reached.out and phi_of(sight, member.worker, now) > 0.0:
            nearly.add(member.worker)
    return Verdict(dead, frozenset(done), suspect, frozenset(slow), frozenset(between), frozenset(nearly))


def _is_well(record: LogState, sight: LocalObservations, member: Member, now: float) -> bool:
    """True if it is heard without any delay and works at no step for too long; then only what was noticed counts."""
    if phi_of(sight, member.worker, now) > 0.0:
        return False
    working = sight.working.get(member.worker)
    return working is None or record.spec is None or now - working[2] <= record.spec.ring_stuck_after


def _about(
    record: LogState, sight: LocalObservations, member: Member, queue: Queue, now: float
) -> tuple[Evidence, ...]:
    worker = record.workers.get(member.worker)
    if worker is None or worker.incarnation != member.incarnation:
        return ()
    found: list[Evidence | None] = [
        _disconnect(sight, member, now),
        _unreachable(record, sight, worker, now),
        *_ring(record, sight, member),
        _frozen(record, sight, worker),
        _progress(record, sight, member, queue, now),
    ]
    return tuple(e for e in found if e is not None)


def _disconnect(sight: LocalObservations, member: Member, now: float) -> Evidence | None:
    if member.worker not in sight.disconnected or is_cut_off(sight, now):
        return None
    return observe("disconnect", member.worker, "broker", "its connection to the broker ended")


def _unheard(
    record: LogState, sight: LocalObservations, member: Member, by: tuple[str, ...], now: float
) -> tuple[Evidence, ...]:
    """Silence here, and what the neighbours of its node say, who bear out a shorter one."""
    worker, found = record.workers.get(member.worker), []
    if worker is None or worker.incarnation != member.incarnation:
        return ()
    if by or is_silent(sight, member.worker, now):
        silence, phi = sight.streams[member.worker].silence(now), phi_of(sight, member.worker, now)
        text = f"no heartbeat for {silence:.1f} s (phi {phi:.0f})"
        found.append(observe("heartbeat", member.worker, "membership", text))
    if by:
        text = f"{', '.join(by)} get no answer from node {member.node}"
        found.append(observe("gossip", member.worker, "gossip", text))
    return tuple(found)


def _unreachable(record: LogState, sight: LocalObservations, worker: Worker, now: float) -> Evidence | None:
    at = sight.noticed.get(("unreachable", worker.worker))
    if at is None or is_cut_off(sight, now):
        return None
    if not worker.unreachable or spoke_since(record, sight, worker.worker, at):
        return None
    detail = f"{worker.address} does not answer ({worker.unreachable})"
    return observe("unreachable", worker.worker, "membership", detail)


def _ring(record: LogState, sight: LocalObservations, member: Member) -> list[Evidence]:
    """Reports about a member that has not been heard since.

    When a link breaks its ends close their other links too, so reports run round the ring. A member that reports a
    break itself is alive, whatever is said about its links.
    """
    at = sight.noticed.get(("ring", member.worker))
    spoke = any(b.worker == member.worker for b in record.breaks)
    if at is None or spoke or spoke_since(record, sight, member.worker, at):
        return []
    reports = {b.worker: b for b in record.breaks if b.peer == member.worker}
    return [
        observe(
            "ring", member.worker, b.worker, f"{b.worker} lost its link to it" + (f" ({b.error})" if b.error else "")
        )
        for b in reports.values()
    ]


def _frozen(record: LogState, sight: LocalObservations, worker: Worker) -> Evidence | None:
    at = sight.noticed.get(("frozen", worker.worker))
    if not worker.frozen or at is None or spoke_since(record, sight, worker.worker, at):
        return None
    return observe("frozen", worker.worker, f"agent of {worker.node}", f"its process is {worker.frozen}")


def _queue(record: LogState, sight: LocalObservations, now: float) -> Queue:
    """Find who waits in the ring and who is heard to compute."""
    waiting, computing = [], set()
    for member in record.members:
        pulse = sight.pulses.get(member.worker)
        if pulse is None or pulse.incarnation != member.incarnation or pulse.generation < record.at_work:
            continue
        if is_silent(sight, member.worker, now):
            continue
        if pulse.phase == "reduce" or (pulse.phase == "finish" and record.ending(member) is None):
            waiting.append(pulse)  # after the last step they wait for all to have left the loop
        elif pulse.phase in ("compute", "user", "evaluate"):
            computing.add(member.worker)
    waited = max((p.in_phase + sight.streams[p.worker].silence(now) for p in waiting), default=0.0)
    step = max((p.step_seconds for p in waiting), default=0.0)
    return Queue(tuple(waiting), frozenset(computing), waited, step, _who(waiting))


def _progress(record: LogState, sight: LocalObservations, member: Member, queue: Queue, now: float) -> Evidence | None:
    if not queue.waiting or record.spec is None:
        return None
    working = sight.working.get(member.worker)
    limit = record.spec.ring_stuck_after
    if working is not None and working[0] == member.incarnation and now - working[2] > limit:
        # who is between two steps, or evaluates, holds up the next step
        waiting = [p for p in queue.waiting if p.worker != member.worker]
        waits = [p.in_phase + sight.streams[p.worker].silence(now) for p in waiting if p.step >= working[1]]
        took = min(now - working[2], max(waits, default=0.0))
        if took > limit:
            detail = f"it is on step {working[1]} for {took:.0f} s (stuck after {limit:g} s) while {_who(waiting)}"
            return observe("progress", member.worker, "membership", detail, certain=True)
    gone = is_silent(sight, member.worker, now) and node_is_gone(sight, member.node, now)
    if not gone or queue.computing:
        return None  # a worker that is heard to compute may be the one they wait for
    # who is silent is not among those that wait
    if queue.waited <= max(LEAST_WAIT, LONG_STEPS * queue.step):
        return None
    return observe("progress", member.worker, "membership", f"{queue.who} for it since {queue.waited:.1f} s")


def _who(waiting: Sequence[WorkerHeartbeat]) -> str:
    """Say who waits; the first of them if they are many, since this is said of each member that they wait for."""
    return f"{some(sorted(p.worker for p in waiting), 4)} wait"


def reach(record: LogState, sight: LocalObservations, now: float) -> Count:
    """Find the nodes that their neighbors cannot reach, from the recent reports in the agents' heartbeats."""
    told = {node: silent for node, (at, silent) in sight.reports.items() if now - at < REPORT_FOR}
    reports = {node: silent for node, silent in told.items() if silent is not None}
    if not reports or record.spec is None:
        return NOBODY
    names = tuple(sorted(name for name, node in record.nodes.items() if node.gossip and not node.left))
    preset = PRESETS.get(record.spec.gossip, TRAIN)
    watched = _watched(names, preset)
    sick = frozenset(node for node, silent in told.items() if silent is None)
    return count({node: silent for node, silent in reports.items() if node in watched}, watched, preset, sick)


@functools.lru_cache(maxsize=16)
def _watched(names: tuple[str, ...], preset: Preset) -> dict[str, tuple[str, ...]]:
    return observers(names, preset)


# ------------------------------------------------------------------------------------------------- Batching of failures
# Deaths with certain evidence wait for nothing but what will be known within milliseconds: a targeted check that is
# under way (the other workers of a node that was killed), and, where several died and not simply with their node, for
# the next one: processes that are killed at once end one after the other. Others wait until nothing has changed for
# `SETTLE` and no other member is between life and death (Rapid's rule: cut when some are high and none is in between,
# Suresh et al. 2018), at most `LONGEST`. A break of links without a death waits a little longer, for the death that may
# be behind it.


SETTLE = 0.1
LONGEST = 3.0
UNSTABLE_WAIT = 0.5  # seconds that a cut waits for members that are about to be found dead too
CHECK_WAIT = 0.05  # seconds that a certain death waits for the answers to urgent dials
BURST, BURST_EACH = 0.03, 0.015
"""Seconds from one certain death to the next of two, after which no more are expected; and for each that is known more:
a machine that takes many processes apart gets round to the agent that would tell of the next one late."""
LONGEST_BURST = 0.15
RELINK = 0.15
"""Seconds from the first report of a broken link to a new generation of the same members; doubles with each try."""
DIVERGED = 0.01  # the same where a worker says that it broke the link itself, since bits differ: no death is behind it


def gone_due(record: LogState, sight: LocalObservations, verdict: Verdict, now: float) -> bool:
    """True if the members that are gone shall be taken out of the world now."""
    gone = removable(record, verdict)
    if not gone:
        return False
    since = now - sight.gone_since
    if since >= LONGEST:
        return True
    stable = now - sight.gone_changed >= SETTLE
    if not verdict.certain:
        return stable and (since >= UNSTABLE_WAIT or not verdict.unstable)
    staying = [m for m in record.members if m.worker not in gone]
    if not verdict.dead and any(record.is_leaving(m) for m in staying):
        return stable  # they leave at the same step boundary: no new ring for each of them
    if since < CHECK_WAIT and _checks_under_way(record, sight, verdict, now):
        return False
    quiet = BURST + BURST_EACH * max(0, len(verdict.dead) - 2)
    return since >= LONGEST_BURST or now - sight.gone_changed >= quiet or not _is_burst(record, sight, verdict, now)


def removable(record: LogState, verdict: Verdict) -> frozenset[str]:
    """Members whose going needs a new world.

    Once the run is complete, finishing alone does not, unless it happened in an older ring: whoever is to be linked
    with such a member would wait for one that has left the loop.
    """
    if not record.completed():
        return verdict.gone
    return frozenset(verdict.dead) | {m.worker for m in record.members if _finished_before(record, m)}


def _finished_before(record: LogState, member: Member) -> bool:
    ending = record.ending(member)
    return ending is not None and ending.how == "finished" and 0 < ending.generation < record.generation


def _checks_under_way(record: LogState, sight: LocalObservations, verdict: Verdict, now: float) -> bool:
    lives = {m.worker: m.incarnation for m in record.members if m.worker not in verdict.gone}
    return any(
        check.urgent and lives.get(worker) == check.incarnation and now - check.at < CHECK_WAIT
        for worker, check in sight.checks.items()
    )


def _is_burst(record: LogState, sight: LocalObservations, verdict: Verdict, now: float) -> bool:
    """True if several died, and it is not the loss of one node with its agent, which is complete."""
    nodes = {m.node for m in record.members if m.worker in verdict.dead}
    left = {m.node for m in record.members if m.worker not in verdict.gone}
    gone = all(record.has_left(node) or node_is_gone(sight, node, now) for node in nodes)
    return len(verdict.dead) > 1 and not (gone and len(nodes) == 1 and not nodes & left)


def relink_due(record: LogState, sight: LocalObservations, verdict: Verdict, now: float) -> bool:
    """True if links broke, nobody died of it, and the same members shall link anew."""
    if not record.breaks or verdict.dead or sight.breaks_since is None:
        return False
    return now - sight.breaks_since >= relink_wait(record)


def relink_wait(record: LogState) -> float:
    """Seconds from the first report of a broken link to a new generation of the same members."""
    first = DIVERGED if any(b.diverged for b in record.breaks) else RELINK
    wait: float = min(first * 2 ** min(record.relinks, 8), LONGEST)
    return wait
