"""The report of a job's goodput, incidents and advice, which docs/reference/report.md describes."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator
from typing import Any, get_args

import xxhash

from reknit._utils.formatting import format_count, format_duration

from .incidents import FAILURES, Costs, Kind, Period, Phase
from .model import Status

MAX_LISTED_INCIDENTS = 500
# The share of the wall time that a cause must have cost to be worth a suggestion.
MIN_SHARE = 0.02
# Saving has a higher threshold, because snapshots alone take up to 1.5 % of the time by design.
MIN_SAVING_SHARE = 0.05
# Fewer failures on one node may be a coincidence.
MIN_NODE_FAILURES = 3


def summarize(status: Status, now: float | None = None) -> dict[str, Any]:
    """Return the report as JSON values, in which None means unknown.

    It ends at `now` on the broker's clock if the job is running, and otherwise at the latest event.
    """
    timeline = status.timeline
    startup = timeline.startup
    is_running = timeline.ended is None and now is not None and not status.interrupted
    until = timeline.ended or timeline.last_event_at
    if is_running:
        until = max(until, now or until)
    wall = until - startup.start if startup else 0.0

    # For a running attempt, only the heartbeat of rank 0 has the time of a step and of the saves.
    ranks = status.members if timeline.is_attempt_running else []
    heartbeat = ranks[0].heartbeat if ranks else None
    periods = timeline.periods(until, heartbeat.step_seconds if heartbeat else None)
    costs = copy.deepcopy(timeline.archive)
    for period in periods:
        costs.add(period)
    saving = timeline.saving_seconds + costs.saving_seconds
    if heartbeat:
        saving += timeline.saving_since_recovery(heartbeat.saving_seconds)
    between_incidents = max(0.0, wall - sum(costs.seconds.values()))
    training = max(0.0, between_incidents - saving)
    costs.seconds["saving"] += between_incidents - training

    unknown = {"repeated_steps"} if costs.has_unknown_repeats else set()
    if not timeline.counts_steps:
        unknown = {"setup", "restoring", "repeated_steps", "saving"}
    phases = []
    for phase in ("training", *get_args(Phase)):
        seconds = training if phase == "training" else costs.seconds[phase]
        is_known = seconds > 0 or phase not in unknown
        phases.append(
            {
                "phase": phase,
                "label": _label(phase),
                "seconds": seconds if is_known else None,
                "share": seconds / wall if is_known and wall > 0 else None,
            }
        )

    # A script that fails without reporting a step may never have trained.
    has_trained = not status.ringless and (timeline.counts_steps or status.state != "failed")
    listed = [period for period in periods if period.incident.is_listed][-MAX_LISTED_INCIDENTS:]
    return {
        "job": status.job,
        "runs": list(timeline.runs),
        "mode": status.mode,
        "state": status.state,
        "started": startup.start if startup else None,
        "ended": None if is_running else until,
        "wall_seconds": wall,
        "goodput": training / wall if has_trained and wall > 0 else None,
        "goodput_is_upper_bound": not timeline.counts_steps,
        "has_lost_events": timeline.has_lost_events,
        "seconds_without_nodes": costs.seconds_without_nodes,
        "phases": phases,
        # A job with a new event log resumes during its startup, which is not listed.
        "resume_findings": list(startup.findings) if startup else [],
        "incident_count": costs.incident_count,
        "incidents": [_describe(status, period, is_running=is_running) for period in listed],
        "nodes": [
            {"node": node, "failures": count, "seconds": costs.node_seconds[node]}
            for node, count in Counter(costs.node_failures).most_common()
        ],
        "bad_nodes": list(timeline.bad_nodes.values()),
        "advice": list(_advise(status, costs, wall)),
    }


def _label(phase: str) -> str:
    return "the script's setup" if phase == "setup" else phase.replace("_", " ")


def _describe(status: Status, period: Period, *, is_running: bool) -> dict[str, Any]:
    incident = period.incident
    is_latest = incident is status.timeline.incident
    is_open = is_latest and not incident.has_recovered
    trace = ""
    if incident.has_trace(status.mode) and not is_open:
        trace = xxhash.xxh3_128_hexdigest(incident.trace_name.encode())
    kind = incident.kind
    if is_latest and kind == "planned restart" and status.interrupted:
        kind = "preemption"  # The next submission would relabel this incident in the same way.
    return {
        "number": incident.number,
        "kind": kind,
        "cause": incident.cause,
        "node": incident.node,
        "started": period.start if period.spans else incident.start,
        "seconds": period.lost_seconds,
        "ongoing": is_running and is_open,
        "repeated_steps": incident.repeated_steps,
        "resume": incident.verdict,
        "compared_steps": incident.compared_steps,
        "resume_findings": list(incident.findings),
        "trace": trace,
        "phases": [
            {
                "phase": span.phase,
                "label": _label(span.phase),
                "started": span.start,
                "seconds": span.seconds,
            }
            for span in period.spans
        ],
    }


def _advise(status: Status, costs: Costs, wall: float) -> Iterator[str]:
    """Yield suggestions about a job's correctness, its nodes, and its lost time, in this order."""
    if status.timeline.has_lost_events:
        yield (
            "This report is incomplete, because the broker has lost its event log. It omits that "
            "outage and everything before it. A shared `--checkpoint-dir`, or a separate control "
            "plane with a persistent disk, keeps the history."
        )
    for failure in status.failures.in_setup.values():
        yield f"Worker {failure}. Note that {failure.hint}."
    if costs.first_differing:
        yield (
            f"The steps after incident {costs.first_differing} differed from the original ones, so "
            "the saved state is probably incomplete. That incident lists the differences, and "
            "`--test-resume` verifies a correction."
        )
    if costs.incident_count and not status.timeline.counts_steps:
        yield (
            f"The script has been interrupted {format_count(costs.incident_count, 'time')}, and "
            "the steps that it repeated are unknown. With `reknit.State`, a restart resumes from "
            "memory, and this report counts those steps."
        )
    total = sum(costs.node_failures.values())
    for node, failures in costs.node_failures.items():
        if len(status.nodes) > 1 and 2 * failures > total and failures >= MIN_NODE_FAILURES:
            yield (
                f"Node {node} caused {failures} of {total} failures. Examine it, remove it with "
                f"`reknit drain {node}`, or let `--health-check` test it after each failure."
            )
    for seconds, text in sorted(_avoidable_costs(status, costs, wall), reverse=True):
        if seconds > MIN_SHARE * wall:
            yield text.format(format_duration(seconds))


def _avoidable_costs(status: Status, costs: Costs, wall: float) -> Iterator[tuple[float, str]]:
    """Yield the seconds that each cause has cost, and a suggestion with a placeholder for them."""
    seconds = costs.with_nodes
    # After a failed run, or the stop of its only node, a job waits for its scheduler. A spare does
    # not shorten that.
    kinds = {"node lost", "resize"}
    if len(status.nodes) > 1:
        kinds |= {"preemption", "stop"}
    remedy = "Start a spare node"
    if status.spec and status.spec.min_nodes > 1:
        remedy += ", or let it train with fewer nodes with `--nnodes MIN:MAX`"
    yield seconds("waiting_for_nodes", kinds), f"The job waited {{}} for nodes. {remedy}."
    yield (
        # A script that fails in its setup has its own advice.
        0.0 if status.failures.in_setup else seconds("waiting_for_nodes", {"failure", "hang"}),
        (
            "After failures, the job waited {} for new processes and for any `--health-check`. "
            "Check in `reknit status` that the standbys are ready. A spare node helps if nodes "
            "fail the check."
        ),
    )
    yield (
        seconds("waiting_for_services", get_args(Kind)),
        (
            "The job waited {} for the membership service. Check `reknit status --services`, and "
            "restart the service automatically or run a second instance."
        ),
    )
    yield (
        seconds("detection", {"hang"}),
        "Detecting hangs took {}. Set or lower `--stuck-after` to end them sooner.",
    )
    yield (
        seconds("repeated_steps", {"preemption", "stop"}),
        (
            "Repeating steps after preemptions took {}. Let the scheduler send SIGTERM early "
            "enough for a final checkpoint, or lower `--checkpoint-every`."
        ),
    )
    remedy = "Lower `--checkpoint-every`."
    if status.mode == "restart":
        remedy = "Take snapshots more often with `--snapshot-every`."
        yield (
            seconds("setup", {*FAILURES, "resize"}),
            (
                "The script's setup took {} after restarts. Check in `reknit status` that the "
                "standbys are ready, and cache what the script prepares or compiles."
            ),
        )
        yield (
            seconds("stopping", FAILURES),
            (
                "Stopping the ranks after failures took {}. A lower `--failure-grace` kills them "
                "sooner."
            ),
        )
    yield seconds("repeated_steps", FAILURES), "Repeating steps after failures took {}. " + remedy
    if (saving := costs.seconds["saving"]) > MIN_SAVING_SHARE * wall:
        yield saving, "Saving took {}. A longer `--checkpoint-every-seconds` reduces that time."


def describe_goodput(report: dict[str, Any]) -> str:
    """Return the goodput as a percentage, which may be an upper bound, or as `unknown`."""
    if report["goodput"] is None:
        return "unknown"
    prefix = "at most " if report["goodput_is_upper_bound"] else ""
    return f"{prefix}{report['goodput']:.1%}"


def explain_goodput(report: dict[str, Any]) -> str:
    """Return the goodput of a report together with what a reader must know to interpret it."""
    text = describe_goodput(report)
    queued = report["seconds_without_nodes"]
    if report["goodput"] is None:
        return text
    if report["has_lost_events"]:
        return f"{text} for a part of the job, because the event log was lost"
    if 0 < queued < report["wall_seconds"]:
        share = report["goodput"] * report["wall_seconds"] / (report["wall_seconds"] - queued)
        text += (
            f", or {share:.1%} without the {format_duration(queued)} in which the job had no nodes"
        )
    if report["goodput_is_upper_bound"]:
        text += "; no loop of reknit.State has reported its steps, so this includes repeated steps"
    return text
