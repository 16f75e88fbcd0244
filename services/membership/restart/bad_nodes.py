"""Decides which nodes are bad, and what the job may pay to leave them.

Stronger evidence justifies a more expensive remedy:

    Evidence                                      Spare   Shrink        Exit for a replacement
    A killed rank is slow to exit.                yes     no            no
    The node is slow (`--predict-failures act`).  yes     no            no
    One device error                              yes     no            no
    Other failures that repeat only there         yes     for a while   no
    Five of them at different steps in an hour    yes     yes           yes
    Two device errors                             yes     yes           yes
    A failed check, or an unkillable rank         yes     yes           yes

A check counts until it passes, and a fault for a day. Evidence must distinguish a node from the
others. Suppose that a bad sample makes rank 3 fail twice on node b, so that the spare c takes over.
When rank 3 fails on c too, all three faults are attributed to the script, and b is *cleared*.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from msgspec.structs import replace

from reknit._utils.formatting import format_count
from reknit.events import NodeFault, NodeJudged
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.state import LogState

HOUR = 3600.0
DAY = 24 * HOUR
_FAILURES_FOR_REPLACEMENT = 5
# A job that has shrunk learns only from another attempt whether the node was at fault. It makes
# that attempt after these seconds, which each further failure multiplies by the factor.
_FIRST_PROBATION = 600.0
_PROBATION_FACTOR = 4
_MAX_FAULTS_PER_NODE = 10  # Each membership carries the faults.


class Verdict(NamedTuple):
    """Why a node is bad. A spare replaces any such node. Times are on the broker's clock."""

    evidence: str
    is_conclusive: bool  # It justifies an exit for a replacement.
    is_hardware: bool = False
    until: float = math.inf
    probation_end: float = -math.inf

    def justifies_shrinking(self, now: float) -> bool:
        """Return whether a job without a spare should rather run without the node."""
        return self.is_conclusive or now < self.probation_end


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
    series_start = next(fault.at for fault in own if fault.series == latest.series)
    in_day, in_hour, in_series = (
        _local_failures(node, faults, since)
        for since in (latest.at - DAY, latest.at - HOUR, series_start)
    )
    is_frequent = len({fault.series for fault in in_hour}) >= _FAILURES_FOR_REPLACEMENT

    if device_errors := [fault for fault in own if fault.kind == "device"]:
        # A broken device may fail differently in the next attempt, for example as unavailable.
        is_recent = latest.at - device_errors[-1].at < HOUR
        has_recurred = len(device_errors) > 1 or is_frequent or (is_recent and len(in_hour) > 1)
        count = format_count(len(device_errors), "device error")
        evidence = f"{count}, most recently: {device_errors[-1].error}"
        return Verdict(evidence, has_recurred, is_hardware=True, until=until)
    # With the shorter periods, an old failure elsewhere does not protect a node that keeps failing.
    for failures, needed in (in_day, 2), (in_hour, 3), (in_series, 3):
        if len(failures) >= needed:
            evidence = f"{len(failures)} failures only there, most recently: {failures[-1].error}"
            probation = _FIRST_PROBATION * _PROBATION_FACTOR ** (len(own) - 2)
            return Verdict(evidence, is_frequent, until=until, probation_end=latest.at + probation)
    if latest.kind == "slow":
        return Verdict(latest.error, is_conclusive=False, until=until)
    return None


def _local_failures(node: str, faults: tuple[NodeFault, ...], since: float) -> list[NodeFault]:
    """Return a node's failures that have occurred elsewhere neither alike nor at the same step."""
    failures = [fault for fault in faults if fault.kind == "failure"]
    # The first failure at a step excuses no other node, because its restart may expose a fault.
    series = {fault.series for fault in failures if not fault.node} | {
        fault.series
        for previous, fault in itertools.pairwise(failures)
        if fault.node != node and fault.series == previous.series
    }
    recent = [fault for fault in failures if fault.at >= since]
    signatures = {fault.signature for fault in recent if fault.node != node}
    return [each for each in recent if not (each.signature in signatures or each.series in series)]


def record_fault(log_state: LogState, fault: NodeFault, nodes: Collection[str]) -> None:
    """Record a fault of the latest attempt against the nodes that had it, or against the script."""
    attempts = log_state.attempts
    assert attempts.latest
    faults = [each for each in attempts.node_faults if fault.at - each.at < DAY]
    alike = [each for each in faults if each.signature == fault.signature]

    # A spare can have a broken device too, so a device error cannot follow its rank.
    if fault.kind == "device":
        related = [each for each in alike if each.series == fault.series]
        earlier = {each.node for each in related}
        affected = earlier.union(nodes)
        # The first error stops the other ranks, so a common one may show on one node at a time.
        keeps_moving = len(earlier) > 1 and earlier.isdisjoint(nodes)
        is_general = (
            keeps_moving or None in earlier or _affects_all(affected, attempts.latest.nodes)
        )
    else:
        related = [each for each in alike if each.rank == fault.rank]
        has_followed_rank = any(each.node not in nodes for each in related)
        is_general = has_followed_rank or len(nodes) != 1 or len(log_state.nodes) == 1

    if is_general:
        faults = [*(each for each in faults if each not in related), fault]
    else:
        faults += [replace(fault, node=node) for node in sorted(nodes)]
    for node in (None, *nodes):
        for oldest in [each for each in faults if each.node == node][:-_MAX_FAULTS_PER_NODE]:
            faults.remove(oldest)
    attempts.node_faults = tuple(faults)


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
            is_faulty = verdict.is_hardware or verdict.is_conclusive
            event = replace(event, evidence=verdict.evidence, is_faulty=is_faulty, until=until)
        elif previous.is_bad:
            state = "expired" if previous.until and now >= previous.until else "cleared"
        else:
            continue
        if event != previous or state != previous.state:
            yield replace(event, state=state, number=previous.number + 1)
