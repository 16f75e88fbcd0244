"""Decides which nodes are bad, and which remedies that justifies.

This table is the whole policy. A job uses the first permitted remedy that it has:

    Evidence against a node                                      Spare   Shrink, or else exit
    A killed rank is slow to exit.                               yes     no
    The node is slow (`--predict-failures act`).                 yes     no
    One hardware error                                           yes     no
    Two hardware errors, a failed check, or an unkillable rank   yes     yes
    Trial: the node alone has failed three times in an hour.     yes     yes
    Trial: a repeated failure of the node alone, or an           yes     yes
    accelerator error on any nodes, is about to end the job.

    What is no evidence
    A kill from outside, a hang without a suspect, and running out of memory after progress
    A check that all nodes fail, and unkillable ranks on several nodes or while storage fails
    An error of several nodes at once or of a job's only node, unless it is an accelerator error
    An error that is attributed to the script, because it has recurred on another node after a
    trial. A hardware error needs two such moves. Slowness that recurs on a spare is treated alike.

A check counts until it passes, and a fault for a day. An error *recurs* if it has the same
signature, and either has the same rank or follows within an hour. A node fails *alone* if other
nodes have had its error at most once. A hardware error on all nodes is only an accelerator error.

A script that is not known to resume has one restart, and only before its first collective. One
hardware error then justifies every remedy, and only an accelerator error starts a trial.

A *trial* lets another node decide, so it does not mark a node as faulty. Suppose that a bad sample
makes rank 3 fail three times on node b, so that the spare c takes over. When the error recurs on c,
it is attributed to the script, and b is *cleared*.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from msgspec.structs import replace

from reknit._utils.formatting import format_count
from reknit.events import NodeFault, NodeJudged
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.state import LogState

from .root_cause import is_accelerator_error

HOUR = 3600.0
DAY = 24 * HOUR
_FAILURES_FOR_TRIAL = 3
_MAX_FAULTS_PER_NODE = 10  # Each membership carries the faults.


class Verdict(NamedTuple):
    """Why a node is bad. A spare replaces any such node."""

    evidence: str
    is_conclusive: bool  # It justifies shrinking, and an exit for a replacement.
    is_hardware: bool = False
    until: float = math.inf  # On the broker's clock.


def judge(log_state: LogState, now: float) -> dict[str, Verdict]:
    """Return the verdict on each bad node."""
    from_faults = _judge_faults(log_state.attempts.node_faults)
    verdicts = {node: verdict for node, verdict in from_faults.items() if now < verdict.until}
    for node, verdict in _judge_reports(log_state):
        if verdict.is_conclusive or node not in verdicts:
            verdicts[node] = verdict
    return verdicts


def _judge_reports(log_state: LogState) -> Iterator[tuple[str, Verdict]]:
    """Yield the verdicts from the problems that the agents currently report."""
    attempts = log_state.attempts
    failed_checks = dict(attempts.failed_device_checks)
    blocked = []
    for node, report in attempts.unhealthy.items():
        if report.cause == "health-check":
            failed_checks[node] = report.description
        else:
            blocked.append(report)

    # A wrong command or a broken switch fails the checks of all nodes.
    peers = attempts.latest.nodes if attempts.latest else log_state.nodes.keys()
    if not _affects_all(failed_checks, peers):
        for node, evidence in failed_checks.items():
            yield node, Verdict(evidence, is_conclusive=True, is_hardware=True)
    # A file system that hangs also makes processes unkillable, but on all nodes that run ranks.
    may_be_storage = attempts.storage_alerts or sum(each.node in peers for each in blocked) > 1
    for report in blocked:
        was_left = report.node not in peers and report.node in attempts.judgments
        if was_left or (report.node in peers and not may_be_storage):
            is_final = report.cause == "unkillable"
            yield report.node, Verdict(report.description, is_final, is_hardware=is_final)


def _affects_all(affected: Collection[str | None], nodes: Collection[str]) -> bool:
    return len(nodes) > 1 and all(node in affected for node in nodes)


@functools.lru_cache(maxsize=64)
def _judge_faults(faults: tuple[NodeFault, ...]) -> dict[str, Verdict]:
    nodes = sorted({fault.node for fault in faults if fault.node})
    return {node: verdict for node in nodes if (verdict := _judge_node(node, faults))}


def _judge_node(node: str, faults: tuple[NodeFault, ...]) -> Verdict | None:
    own = [fault for fault in faults if fault.node == node]
    latest = own[-1]
    until = latest.at + DAY
    trials = [fault for fault in own if fault.is_on_trial]
    if errors := [fault for fault in own if fault.kind == "device"]:
        evidence = f"{format_count(len(errors), 'device error')}, most recently: {errors[-1].error}"
        return Verdict(evidence, len(errors) > 1 or bool(trials), is_hardware=True, until=until)
    if trials:
        evidence = f"repeated failures, whose cause only another node can show: {trials[-1].error}"
        return Verdict(evidence, is_conclusive=True, until=trials[-1].at + DAY)
    if latest.kind == "slow":
        return Verdict(latest.error, is_conclusive=False, until=until)
    return None


def record_fault(log_state: LogState, fault: NodeFault, nodes: Collection[str]) -> None:
    """Record a fault of the latest attempt against the nodes that had it, or against the script.

    Empty `nodes` attribute it to the script.
    """
    attempts = log_state.attempts
    assert attempts.latest
    faults = [each for each in attempts.node_faults if fault.at - each.at < DAY]
    related = [each for each in faults if _recurs(each, fault)]

    is_ordinary = fault.kind == "failure" and not is_accelerator_error(fault.signature)
    is_shared = is_ordinary and (len(nodes) != 1 or len(log_state.nodes) == 1)
    has_moved = _has_moved(fault, nodes, related)
    if is_shared or has_moved or not nodes:
        cleared = {each.node for each in related}
        # The other errors of a trial are no evidence without this one.
        related += [each for each in faults if each.is_on_trial and each.node in cleared]
        faults = [
            *(each for each in faults if each not in related),
            replace(fault, is_on_trial=has_moved),
        ]
    else:
        faults += [replace(fault, node=node) for node in sorted(nodes)]
        # The first error stops the other ranks, so a common one may show on one node at a time.
        related = [each for each in faults if _recurs(each, fault)]
        if fault.kind == "device" and _affects_all(_nodes_of(related), attempts.latest.nodes):
            faults = [replace(each, kind="failure") if each in related else each for each in faults]
    for node in (None, *nodes):
        for oldest in [each for each in faults if each.node == node][:-_MAX_FAULTS_PER_NODE]:
            faults.remove(oldest)
    attempts.node_faults = tuple(faults)


def _recurs(earlier: NodeFault, fault: NodeFault) -> bool:
    is_near = earlier.rank == fault.rank or fault.at - earlier.at < HOUR
    return is_near and earlier.signature == fault.signature


def _nodes_of(faults: Collection[NodeFault]) -> set[str | None]:
    return {fault.node for fault in faults}


def _has_moved(fault: NodeFault, nodes: Collection[str], related: Collection[NodeFault]) -> bool:
    """Return whether an error has recurred, now or earlier, after the job has left its nodes."""
    suspected = {
        each.node: each.at for each in related if each.is_on_trial or each.kind != "failure"
    }
    # The nodes of a group were suspected at the same time. A new node can be broken too.
    turns = len(set(suspected.values()))
    is_elsewhere = not suspected.keys() >= set(nodes)
    return None in suspected or (is_elsewhere and turns > (fault.kind == "device"))


def start_trial(log_state: LogState, *, would_end_run: bool) -> None:
    """Put nodes on trial, if the failure that was just recorded justifies that."""
    faults = log_state.attempts.node_faults
    fault = faults[-1]
    related = [each for each in faults if _recurs(each, fault)]
    is_alone = sum(each.node != fault.node for each in related) <= 1
    own = [each for each in faults if each.node == fault.node and each.kind != "slow"]
    recent = [each for each in own if fault.at - each.at < HOUR]
    is_repeated = len(recent) > 1 or sum(each in related for each in own) > 1

    if would_end_run and is_accelerator_error(fault.signature):
        tried = related
    elif is_alone and (len(recent) >= _FAILURES_FOR_TRIAL or (would_end_run and is_repeated)):
        tried = recent
    else:
        return
    log_state.attempts.node_faults = tuple(
        replace(each, at=fault.at, is_on_trial=True) if each.node and each in tried else each
        for each in faults
    )


def record_slowness(log_state: LogState, attempt: Attempt, node: str, evidence: str) -> None:
    """Record that the monitor proposes to replace a slow node."""
    rank = attempt.members.index(attempt.by_node[node][0])
    record_fault(log_state, NodeFault("slow", log_state.clock, evidence, rank), {node})


def announcements(log_state: LogState, now: float, used: Collection[str]) -> Iterator[NodeJudged]:
    """Yield the verdicts that have changed, given the nodes that the job uses."""
    verdicts, announced = judge(log_state, now), log_state.attempts.judgments
    state: Literal["left", "needed", "cleared", "expired"]
    for node in sorted(verdicts.keys() | announced.keys()):
        event = previous = announced.get(node) or NodeJudged(node, log_state.run, "cleared")
        if verdict := verdicts.get(node):
            state = "needed" if node in used else "left"
            until = verdict.until if math.isfinite(verdict.until) else None
            evidence, is_faulty = verdict.evidence, verdict.is_hardware
            event = replace(event, evidence=evidence, is_faulty=is_faulty, until=until)
        elif previous.is_bad:
            state = "expired" if previous.until and now >= previous.until else "cleared"
        else:
            continue
        if event != previous or state != previous.state:
            yield replace(event, state=state, number=previous.number + 1)
