"""`reknit report` and `reknit dashboard`, which show how a job has used its time."""

from __future__ import annotations

import textwrap
import time
from typing import Any

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_count, format_duration
from reknit.config.settings import Settings
from reknit.deploy.history_reader import HistoryReader, open_job_or_history
from reknit.deploy.job_reader import JobReader, read_timeline, with_heartbeats
from reknit.job.status.goodput import explain_goodput, summarize
from reknit.job.status.liveness import displayed_state
from reknit.launcher.summary import describe_bad_node

from .app import (
    JOB,
    JsonFlag,
    command,
    format_time,
)

_LISTED_INCIDENTS = 20
_MIN_PHASE_SECONDS = 0.005  # A shorter phase would be shown as 0.00 s.
_WIDTH = 100
_NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"


@command(JOB)
def dashboard(settings: Settings) -> int:
    """Print the URL of a job's dashboard.

    If the run has finished, or with --checkpoint-dir, this command serves the dashboard until
    Ctrl-C. It then follows the control plane to other nodes. On a terminal, the URL includes the
    access token, which can also control the job. In a pipe or a file, it includes a token that only
    permits viewing, or no token in a secured cluster.
    """
    from reknit.launcher.dashboard import open_dashboard

    return open_dashboard(settings)


@command(JOB)
async def report(settings: Settings, *, as_json: JsonFlag = False) -> None:
    """Show a job's goodput and what its failures have cost.

    The goodput is the share of the wall time in which the job trained steps that it did not have to
    repeat. The report covers a running or finished job, and the earlier runs that it has resumed.
    """
    async with open_job_or_history(settings) as source:
        summary = source.report() if isinstance(source, HistoryReader) else await _read(source)
    if as_json:
        output.document(summary)
    else:
        _show(summary)


async def _read(reader: JobReader) -> dict[str, Any]:
    """Return the document that `--json` prints, whose keys `summarize` defines."""
    status = await read_timeline(reader.bus, reader.job)
    if status.spec is None:
        raise UsageError(
            f"job {reader.job!r} was never submitted", hint="start it with: reknit run script.py"
        )

    status, liveness = await with_heartbeats(reader, status)
    # A running job is measured up to the present, on the broker's clock like its events.
    now = time.monotonic() + reader.bus.clock_offset if liveness.state == "running" else None
    summary = summarize(status, now)
    if replacement := displayed_state(status, liveness):
        summary["state"], _ = replacement
    return summary


def _show(summary: dict[str, Any]) -> None:
    runs = f", {len(summary['runs'])} runs" if len(summary["runs"]) > 1 else ""
    output.data(f"job      {summary['job']}  ({summary['state']}, {summary['mode']} mode{runs})")
    output.data(
        f"time     {format_duration(summary['wall_seconds'])} since "
        f"{format_time(summary['started'])}"
    )
    output.data(f"goodput  {explain_goodput(summary)}")
    for finding in summary["resume_findings"]:
        output.data(_wrap(finding, "resume   "))
    for node in summary["bad_nodes"]:
        output.data(_wrap(describe_bad_node(node), "nodes    "))

    at_least = "at least " if summary["goodput_is_upper_bound"] else ""
    if summary["goodput"] is not None:
        output.data("")
        rows = [_phase_row(phase, is_upper_bound=bool(at_least)) for phase in summary["phases"]]
        output.table(("phase", "time", "share"), rows)

    # The verdict on an inexact resume refers to this report for the details.
    earlier = summary["incidents"][:-_LISTED_INCIDENTS]
    shown = [incident for incident in earlier if incident["resume"] == "differs"]
    shown += summary["incidents"][-_LISTED_INCIDENTS:]
    if omitted := summary["incident_count"] - len(shown):
        output.data(f"\n{format_count(omitted, 'earlier incident')} not shown; --json lists more")
    for incident in shown:
        output.data("")
        _show_incident(incident, at_least)

    if summary["nodes"]:
        output.data("")
        nodes = [
            (node["node"], node["failures"], at_least + format_duration(node["seconds"]))
            for node in summary["nodes"]
        ]
        output.table(("node", "failures", "lost time"), nodes)

    if summary["advice"]:
        output.data("")
    for advice in summary["advice"]:
        output.data(_wrap(advice, "advice: "))


def _phase_row(phase: dict[str, Any], *, is_upper_bound: bool) -> tuple[str, str, str]:
    if phase["seconds"] is None:
        return phase["label"], "unknown", ""
    duration = format_duration(phase["seconds"])
    if is_upper_bound and phase["phase"] == "training":
        duration = f"at most {duration}"
    return phase["label"], duration, f"{phase['share']:.1%}"


def _show_incident(incident: dict[str, Any], bound: str) -> None:
    """Print one incident. `bound` is the prefix "at least " if its lost time is a lower bound."""
    lost_time = f"{bound}{format_duration(incident['seconds'])} lost"
    if incident["ongoing"]:
        lost_time += " so far"
    facts = [lost_time]
    if incident["repeated_steps"] is not None:
        facts.append(format_count(incident["repeated_steps"], "repeated step"))
    if incident["resume"] is not None:
        facts.append(f"resume {incident['resume']}")
    if incident["compared_steps"]:
        facts.append(format_count(incident["compared_steps"], "compared step"))

    started = format_time(incident["started"])
    title = f"incident {incident['number']} at {started}: {incident['kind']}"
    if incident["node"]:
        title += f" (node {incident['node']})"
    output.data(f"{title}, {', '.join(facts)}")
    output.data(_wrap(incident["cause"], "  cause: "))
    for finding in incident["resume_findings"]:
        output.data(_wrap(finding, "  resume: "))

    seconds: dict[str, float] = {}
    for phase in incident["phases"]:
        seconds[phase["label"]] = seconds.get(phase["label"], 0.0) + phase["seconds"]
    shown = [
        f"{label} {format_duration(value)}"
        for label, value in seconds.items()
        if value >= _MIN_PHASE_SECONDS
    ]
    if shown:
        output.data(_wrap_list(shown))


def _wrap_list(items: list[str]) -> str:
    """Join items with commas, and break lines only between items."""
    text = ", ".join(item.replace(" ", _NO_BREAK_SPACE) for item in items)
    return _wrap(text, "  ").replace(_NO_BREAK_SPACE, " ")


def _wrap(text: str, prefix: str) -> str:
    indent = " " * len(prefix)
    return textwrap.fill(
        text, _WIDTH, initial_indent=prefix, subsequent_indent=indent, break_on_hyphens=False
    )
