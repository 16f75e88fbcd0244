"""Decides which nodes are bad, and which remedies that justifies.

This docstring is the whole policy.

A job *excludes* a bad node by replacing it with a spare, by shrinking, or by exiting so that the
scheduler replaces it. It uses the first of these remedies that is available and that the evidence
permits:

    Evidence against a node                                      Spare   Shrink, or else exit
    A killed rank is slow to exit.                               yes     no
    The node is slow (`--predict-failures act`).                 yes     no
    One hardware error                                           yes     no
    Two hardware errors, a failed check, or an unkillable rank   yes     yes
    Trial: the node alone has failed three times in an hour.     yes     yes
    Trial: a repeated failure of the node alone, or an           yes     yes
    accelerator error on any nodes, is about to end the job.

The following do not count as evidence against a node:

* A kill from outside, a hang without a suspect, and running out of memory after progress.
* A check that all nodes fail, and unkillable ranks on several nodes or while the storage fails.
* An error of several nodes together, or of a job's only node, unless it is an accelerator error.
* A failure that is attributed to a new world size, on a node that has worked at the previous size.
* An error that recurs on another node after a trial, or slowness that recurs on a spare. The script
  is then the cause. A hardware error must recur on two successive replacements.

A *hardware error*, such as an ECC error, cannot come from a script, whereas other *accelerator
errors*, such as a failed kernel launch, can. A hardware error that all nodes have had counts only
as an accelerator error.

A failed check counts until the check passes, and a fault counts for a day. An error *recurs* if it
has the same signature, and either has the same rank or follows within an hour. A node fails *alone*
if other nodes have had its error at most once.

A script that is not known to resume is restarted only once, and only if it has failed before its
first collective. For such a script, one hardware error justifies every remedy, and only an
accelerator error starts a trial.

In a *trial*, the job excludes a node to learn whether the error recurs without it, so the node is
not marked as faulty. Suppose that a bad sample makes rank 3 fail three times on node b, so that the
spare c takes over. When the error recurs on c, it is attributed to the script, and b is *cleared*.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from msgspec.structs import replace

from reknit._utils.formatting import format_count
from reknit.events import NodeFault, NodeJudged

from .root_cause import is_accelerator_error
from .state import Attempt, RestartState

HOUR = 3600.0
DAY = 24 * HOUR
_FAILURES_FOR_TRIAL = 3
_MAX_FAULTS_PER_NODE = 10  # Limits the size of `world.changed`, which lists all faults.


class Verdict(NamedTuple):
    """Why a node is bad. A spare replaces any such node."""

    evidence: str
    # Whether the evidence also justifies shrinking the job, or exiting for a replacement.
    is_conclusive: bool
    is_hardware: bool = False
    until: float = math.inf  # On the broker's clock.


def judge(log_state: RestartState, now: float) -> dict[str, Verdict]:
    """Return the verdict on each bad node."""
    from_faults = _judge_faults(log_state.node_faults)
    verdicts = {node: verdict for node, verdict in from_faults.items() if now < verdict.until}
    for node, verdict in _judge_reports(log_state):
        if verdict.is_conclusive or node not in verdicts:
            verdicts[node] = verdict
    return verdicts


def _judge_reports(log_state: RestartState) -> Iterator[tuple[str, Verdict]]:
    """Yield the verdicts from the problems that the agents currently report."""
    failed_checks = dict(log_state.failed_device_checks)
    blocked = []
    for node, report in log_state.unhealthy.items():
        if report.cause == "health-check":
            failed_checks[node] = report.description
        else:
            blocked.append(report)

    # A check that all nodes fail is no evidence against any of them, because its cause is probably
    # a wrong command or a broken switch.
    peers = log_state.attempt.nodes if log_state.attempt else log_state.nodes.keys()
    if not _affects_all(failed_checks, peers):
        for node, evidence in failed_checks.items():
            yield node, Verdict(evidence, is_conclusive=True, is_hardware=True)
    # A file system that hangs also makes processes unkillable, but on all nodes that run ranks.
    # Such reports are therefore ignored if several nodes send them, or during a storage alert. A
    # node that is already excluded keeps its verdict.
    may_be_storage = log_state.storage_alerts or sum(each.node in peers for each in blocked) > 1
    for report in blocked:
        was_excluded = report.node not in peers and report.node in log_state.judgments
        if was_excluded or (report.node in peers and not may_be_storage):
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


def record_fault(log_state: RestartState, fault: NodeFault, nodes: Collection[str]) -> None:
    """Record a fault of the latest attempt against the nodes that had it, or against the script.

    Empty `nodes` attribute it to the script.
    """
    assert log_state.attempt
    faults = [each for each in log_state.node_faults if fault.at - each.at < DAY]
    related = [each for each in faults if _recurs(each, fault)]

    is_ordinary = fault.kind == "failure" and not is_accelerator_error(fault.signature)
    is_shared = is_ordinary and (len(nodes) != 1 or len(log_state.nodes) == 1)
    has_moved = _has_moved(fault, nodes, related)
    if is_shared or has_moved or not nodes:
        cleared = {each.node for each in related}
        # The trial of a cleared node ends, so the other faults that have led to it are dropped too.
        related += [each for each in faults if each.is_on_trial and each.node in cleared]
        faults = [
            *(each for each in faults if each not in related),
            replace(fault, is_on_trial=has_moved),
        ]
    else:
        faults += [replace(fault, node=node) for node in sorted(nodes)]
        # The first error stops the other ranks, so an error that all nodes share may appear on one
        # node at a time. Once all nodes have had it, it no longer counts as a hardware error.
        related = [each for each in faults if _recurs(each, fault)]
        affected = {each.node for each in related}
        if fault.kind == "device" and _affects_all(affected, log_state.attempt.nodes):
            faults = [replace(each, kind="failure") if each in related else each for each in faults]
    for node in (None, *nodes):
        for oldest in [each for each in faults if each.node == node][:-_MAX_FAULTS_PER_NODE]:
            faults.remove(oldest)
    log_state.node_faults = tuple(faults)


def _recurs(earlier: NodeFault, fault: NodeFault) -> bool:
    is_near = earlier.rank == fault.rank or fault.at - earlier.at < HOUR
    return is_near and earlier.signature == fault.signature


def _has_moved(fault: NodeFault, nodes: Collection[str], related: Collection[NodeFault]) -> bool:
    """Return whether an error has followed the job to other nodes, so that the script causes it.

    That is the case if the error recurs outside of the suspected nodes, or has done so earlier.
    """
    suspected = {
        each.node: each.at for each in related if each.is_on_trial or each.kind != "failure"
    }
    # Nodes that were suspected at the same time count as one turn. A hardware error needs two
    # turns, because the first replacement can be broken too.
    turns = len(set(suspected.values()))
    is_elsewhere = not suspected.keys() >= set(nodes)
    return None in suspected or (is_elsewhere and turns > (fault.kind == "device"))


def start_trial(log_state: RestartState, *, would_end_run: bool) -> None:
    """Put nodes on trial, if the failure that was just recorded justifies that."""
    faults = log_state.node_faults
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
    log_state.node_faults = tuple(
        replace(each, at=fault.at, is_on_trial=True) if each.node and each in tried else each
        for each in faults
    )


def record_slowness(log_state: RestartState, attempt: Attempt, node: str, evidence: str) -> None:
    """Record that the monitor proposes to replace a slow node."""
    rank = attempt.members.index(attempt.by_node[node][0])
    record_fault(log_state, NodeFault("slow", log_state.clock, evidence, rank), {node})


def announcements(
    log_state: RestartState, now: float, used: Collection[str]
) -> Iterator[NodeJudged]:
    """Yield the verdicts that have changed, given the nodes that the job uses."""
    verdicts, announced = judge(log_state, now), log_state.judgments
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
