"""Suggests how a job could lose less time, given the numbers of its report."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from reknit._utils.formatting import format_count, format_duration

from .incident import FAILURES

# The share of the wall time that a cause must have cost to be worth a suggestion.
MIN_SHARE = 0.02
# Saving has a higher threshold, because snapshots alone take about 1.5 % of the time by design.
MIN_SAVING_SHARE = 0.05
# Fewer failures on one node may be a coincidence.
MIN_NODE_FAILURES = 3


def advise(
    report: dict[str, Any],
    incidents: Sequence[dict[str, Any]],
    *,
    node_count: int,
    queued_seconds: Mapping[str, float] | None = None,
) -> list[str]:
    """Return suggestions about a job's correctness, its nodes, and its lost time, in this order.

    Args:
        report: The job's report without the advice.
        incidents: All of its incidents, of which the report may list only the latest.
        node_count: The number of nodes that have taken part in the latest run.
        queued_seconds: For each kind of incident, the time in which the job had no nodes at all.
    """
    advice = []
    if report["has_lost_events"]:
        advice.append(
            "This report is incomplete, because the broker has lost its event log. It omits that "
            "outage and everything before it. A separate control plane with a persistent disk "
            "keeps the history."
        )
    differing = [incident["number"] for incident in incidents if incident["resume"] == "differs"]
    if differing:
        advice.append(
            f"The steps after incident {differing[0]} differed from the original ones, so State "
            "is probably incomplete. That incident lists the differences, and `--test-resume` "
            "verifies a correction."
        )
    if report["goodput_is_upper_bound"] and incidents:
        advice.append(
            f"The script has been interrupted {format_count(len(incidents), 'time')}, and the "
            "steps that it repeated are unknown. With `reknit.State`, a restart resumes from "
            "memory, and this report counts those steps."
        )

    failures = sum(node["failures"] for node in report["nodes"])
    for node in report["nodes"]:
        has_majority = node_count > 1 and 2 * node["failures"] > failures
        if has_majority and node["failures"] >= MIN_NODE_FAILURES:
            advice.append(
                f"Node {node['node']} caused {node['failures']} of {failures} failures. Examine "
                f"it, remove it with `reknit drain {node['node']}`, or let `--health-check` test "
                "it after each failure."
            )

    costs = sorted(
        _avoidable_costs(report, incidents, node_count, queued_seconds or {}), reverse=True
    )
    min_seconds = MIN_SHARE * report["wall_seconds"]
    return advice + [
        text.format(format_duration(seconds)) for seconds, text in costs if seconds > min_seconds
    ]


def _avoidable_costs(
    report: dict[str, Any],
    incidents: Sequence[dict[str, Any]],
    node_count: int,
    queued_seconds: Mapping[str, float],
) -> Iterator[tuple[float, str]]:
    """Yield the seconds that each cause has cost, and a suggestion with a placeholder for them."""

    def seconds(phase: str, kinds: Collection[str]) -> float:
        spans = []
        for incident in incidents:
            if incident["kind"] in kinds:
                spans += incident["phases"]
        return float(sum(span["seconds"] for span in spans if span["phase"] == phase))

    def waiting_with_nodes(kinds: Collection[str]) -> float:
        queued = sum(queued_seconds.get(kind, 0.0) for kind in kinds)
        return seconds("waiting_for_nodes", kinds) - queued

    is_ring = report["mode"] == "ring"
    # After a failed run, or the stop of its only node, a job waits for its scheduler. A spare does
    # not shorten that.
    kinds = {"node lost", "resize"}
    if node_count > 1:
        kinds |= {"preemption", "stop"}
    yield (
        waiting_with_nodes(kinds),
        (
            "The job waited {} for nodes. Start a spare node, or let it train with fewer nodes "
            "with `--nnodes MIN:MAX`."
        ),
    )
    yield (
        waiting_with_nodes({"failure", "hang"}),
        (
            "After failures, the job waited {} for new processes and for any `--health-check`. "
            "Check in `reknit status` that the standbys are ready. A spare node helps if nodes "
            "fail the check."
        ),
    )
    yield (
        seconds("waiting_for_services", {incident["kind"] for incident in incidents}),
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
    remedy = "Take snapshots more often with `--snapshot-every` or `State(snapshot_every=...)`."
    if is_ring:
        remedy = "Lower `--checkpoint-every`."
    yield seconds("repeated_steps", FAILURES), "Repeating steps after failures took {}. " + remedy
    if not is_ring:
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
    saving = next(phase for phase in report["phases"] if phase["phase"] == "saving")
    if (saving["share"] or 0.0) > MIN_SAVING_SHARE:
        yield (
            saving["seconds"],
            "Saving took {}. A longer `--checkpoint-every-seconds` reduces that time.",
        )
