"""Formats the goodput of a job for `reknit report` and for the launcher's final line."""

from __future__ import annotations

from typing import Any

from reknit._utils.formatting import format_duration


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
    return text + upper_bound_caveat(report)


def upper_bound_caveat(report: dict[str, Any]) -> str:
    """Return the clause to append to a goodput that is only an upper bound.

    It is empty for any other goodput.
    """
    if report["goodput_is_upper_bound"]:
        return "; no loop of reknit.State has reported its steps"
    return ""
