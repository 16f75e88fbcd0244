"""`reknit status`: a job's progress, membership, nodes or services, or the list of all jobs."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.cli import job_files, options, status_lines
from reknit.cli.app import app, command_handler
from reknit.config.home import Home, JobDirectory
from reknit.config.settings import Settings
from reknit.deploy.job_reader import JobReader, build_status, open_job, read_job
from reknit.events import (
    JobSubmitted,
    RingRecovered,
    ServerHeartbeat,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.run import lifecycle
from reknit.job.status.json_report import describe_nodes, status_report
from reknit.job.status.text import ADD_WORKERS_HINT, count_spares, describe_missing_service

_HEARTBEAT_TIMEOUT = 3.0  # Seconds to wait for a heartbeat before a node is shown as unresponsive.
_SERVICE_TIMEOUT = 1.0  # Seconds to wait for the replies of services.
_SERVICE_COLUMNS = ("name", "node", "address", "version", "pid", "health", "reason")
_NODE_COLUMNS = (
    "node",
    "host",
    "state",
    "workers",
    "members",
    "restarts",
    "flaps",
    "quarantined until",
    "seen",
    "reason",
)


@app.command()
@command_handler
def status(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    all_jobs: Annotated[
        bool, typer.Option("--all", "-a", help="List all jobs in this machine's state directory.")
    ] = False,
    membership: Annotated[
        bool,
        typer.Option(
            "--membership",
            help="Show the current workers and the cause of the latest membership change.",
        ),
    ] = False,
    history: Annotated[
        bool,
        typer.Option(
            "--history", help="With --membership, list every membership change of the latest run."
        ),
    ] = False,
    nodes: Annotated[
        bool,
        typer.Option(
            "--nodes",
            help=(
                "Show each node's state and restart count, and whether it is quarantined after "
                "failures."
            ),
        ),
    ] = False,
    services: Annotated[
        bool,
        typer.Option("--services", help="Show the address, version and health of each service."),
    ] = False,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow", "-f", help="With --services, print one line for each change until Ctrl-C."
        ),
    ] = False,
    as_json: options.JsonFlag = False,
) -> None:
    """Show a job's progress, workers and alerts.

    The flags select other views: the membership, the nodes, the services, or all jobs.
    """
    views = {
        "--all": all_jobs,
        "--membership": membership,
        "--nodes": nodes,
        "--services": services,
    }
    selected = [flag for flag, given in views.items() if given]
    if len(selected) > 1:
        raise UsageError(
            f"{selected[0]} cannot be combined with {selected[1]}",
            hint="run one command for each view",
        )
    if history and not membership:
        raise UsageError(
            "--history requires --membership", hint="run `reknit status --membership --history`"
        )
    if follow and not services:
        raise UsageError(
            "--follow requires --services",
            hint="to watch a job, run `reknit dashboard` or `watch reknit status`",
        )

    settings = options.resolve_and_export_settings(job=job, nats=nats)
    if all_jobs:
        _show_jobs(settings, as_json=as_json)
    elif membership:
        _show_membership(settings, history=history, as_json=as_json)
    elif nodes:
        _show_nodes(settings, as_json=as_json)
    elif follow:
        asyncio.run(_follow_services(settings, as_json=as_json))
    elif services:
        _show_services(settings, as_json=as_json)
    else:
        job_status, liveness = read_job(settings, build_status)
        summary = status_report(job_status, liveness, time.monotonic())
        if as_json:
            output.document(summary)
        else:
            _show(summary)


def _show(summary: dict[str, Any]) -> None:
    """Print a job's status report as text."""
    for name, text in status_lines.summary_lines(summary):
        output.data(f"{name:<8} {text}")
    for columns, rows in (
        (status_lines.worker_columns(summary), status_lines.workers(summary)),
        (status_lines.SERVER_COLUMNS, status_lines.servers(summary)),
        (status_lines.ALERT_COLUMNS, status_lines.alerts(summary)),
    ):
        if rows:
            output.data("")
            output.table(columns, rows)


def _show_jobs(settings: Settings, *, as_json: bool) -> None:
    """Print the jobs in this machine's state directory, latest first."""
    home = Home.at(settings.control.home)
    rows = [_describe_job(directory) for directory in home.jobs()]
    if as_json:
        output.document(rows)
        return
    if not rows:
        output.note("no jobs have been run on this machine")
        return

    cells = []
    for row in rows:
        state = row["ended"] or f"running on {', '.join(row['nodes'])}"
        last_used = time.strftime("%F %T", time.localtime(row["used"]))
        size = job_files.format_size(row["bytes"])
        cells.append((row["job"], state, last_used, size, row["path"]))
    output.table(("job", "state on this machine", "last used", "size on disk", "directory"), cells)


def _describe_job(directory: JobDirectory) -> dict[str, Any]:
    runs = [run for run in directory.runs().nodes.values() if run.launcher.alive]
    if runs:
        ended = ""
        script = runs[0].script
    else:
        ended = directory.runs().ended or "interrupted"
        script = ""
    return {
        "job": directory.name,
        "nodes": sorted(run.node for run in runs),
        "ended": ended,
        "script": script,
        "used": directory.last_used_at,
        "bytes": job_files.size_on_disk(directory),
        "path": str(directory.path),
    }


def _show_membership(settings: Settings, *, history: bool, as_json: bool) -> None:
    if not history and not as_json:
        job_status, liveness = read_job(settings, build_status)
        if job_status.world is not None:
            _show_members(job_status.world, status_report(job_status, liveness, time.monotonic()))
        else:
            output.note("the job has no members yet, because no worker has registered")
        return

    membership = read_job(settings, _read_membership)
    if history:
        _show_history(membership, as_json=as_json)
    elif membership.changes:
        latest, _ = membership.changes[-1]
        output.document(output.plain(latest))
    else:
        output.document(None)


@dataclasses.dataclass
class _MembershipHistory:
    """The membership changes of one run with their Unix times, and its recovery times."""

    changes: list[tuple[WorldChanged, float]] = dataclasses.field(default_factory=list)
    recovery_seconds: dict[int, float] = dataclasses.field(default_factory=dict)  # By generation.
    slots: int = 0  # The number of micro-batches per step, which only ring mode has.


async def _read_membership(reader: JobReader) -> _MembershipHistory:
    history = _MembershipHistory()
    run_state = lifecycle.RunState()
    for received in await reader.log(["job", "world", "ring", "worker"]):
        event = received.event
        match event:
            case JobSubmitted() if lifecycle.is_run_start(
                event, run_state.run, over=not run_state.open
            ):
                history = _MembershipHistory()
            case WorldChanged():
                history.changes.append((event, received.time))
            case RingRecovered():
                history.recovery_seconds[event.generation] = event.seconds
            case WorkerRegistered() if not history.slots:
                history.slots = event.terms.slots
        run_state = lifecycle.apply_event(run_state, event, received.seq)
    return history


def _show_members(world: WorldChanged, summary: dict[str, Any]) -> None:
    state = summary["state"]
    if state in {"degraded", "unknown"}:
        state += f" ({summary['reason']})"
    output.data(f"generation {world.generation}, {state}{_graceful_suffix(world)}: {world.reason}")
    if world.awaiting and summary["state"] == "paused":
        output.data(f"waiting for {world.awaiting}: {ADD_WORKERS_HINT}")

    if world.members:
        rows = [
            (position, member.worker, member.node, member.role, member.pid, member.address)
            for position, member in enumerate(world.members)
        ]
        output.table(("ring", "worker", "node", "role", "pid", "address"), rows)

    if world.evidence:
        output.data("")
        evidence = []
        for item in world.evidence:
            weight = "certain" if item.certain else ""
            evidence.append((item.about, item.source, item.observer, weight, item.detail))
        output.table(("about", "evidence", "observer", "weight", "detail"), evidence)


def _graceful_suffix(world: WorldChanged) -> str:
    """Return the suffix that marks a membership change in which no worker failed."""
    return ", graceful" if world.planned else ""


def _show_history(history: _MembershipHistory, *, as_json: bool) -> None:
    if as_json:
        changes = []
        for world, unix_time in history.changes:
            seconds = history.recovery_seconds.get(world.generation)
            changes.append({**output.plain(world), "time": unix_time, "recovered_seconds": seconds})
        output.document(changes)
        return

    rows = []
    for world, unix_time in history.changes:
        state = world.status + _graceful_suffix(world)
        spares = count_spares(world.members, history.slots)
        workers = len(world.members) - spares
        seconds = history.recovery_seconds.get(world.generation)
        recovery = "" if seconds is None else f"{seconds * 1000:.0f} ms"
        reason = world.reason
        if world.awaiting:
            reason += f"; waiting for {world.awaiting}"
        rows.append(
            (world.generation, _format_time(unix_time), state, workers, spares, recovery, reason)
        )
    output.table(("generation", "time", "status", "workers", "spares", "recovered", "reason"), rows)


def _show_nodes(settings: Settings, *, as_json: bool) -> None:
    nodes, broker_time = asyncio.run(_read_nodes(settings))
    if as_json:
        output.document(nodes)
    elif not nodes:
        output.note("no node has joined yet")
    else:
        output.table(_NODE_COLUMNS, [node_row(node, broker_time) for node in nodes])


async def _read_nodes(settings: Settings) -> tuple[list[dict[str, Any]], float]:
    """Return the nodes, and the Unix time on the broker's clock, by which quarantines expire."""
    async with open_job(settings) as reader:
        status, liveness = await build_status(reader)
        # A node that may be running is `unresponsive` instead of `gone`.
        live = liveness.state != "absent"
        if any(node.up and node.last_heartbeat is None for node in status.nodes.values()):
            for heartbeat in await reader.heartbeats(_HEARTBEAT_TIMEOUT):
                if not isinstance(heartbeat, ServerHeartbeat):
                    status.apply_heartbeat(heartbeat, time.monotonic())
                    live = True
        broker_time = time.monotonic() + reader.bus.clock_offset
    unix_time = broker_time if live else None
    return describe_nodes(status, time.monotonic(), unix_time, live=live), broker_time


def node_row(node: dict[str, Any], now: float) -> tuple[object, ...]:
    """Format a node's status as a table row for `reknit status --nodes`."""
    until = max(node["held_until"], node["quarantined_until"])
    quarantined = ""
    if until > now and node["state"] != "gone":
        quarantined = f"{_format_time(until)} ({until - now:.0f} s)"

    seen = ""
    heartbeat_age = node["silent"]
    if heartbeat_age is not None:
        seen = f"{heartbeat_age:.1f} s ago"
    elif node["seen"]:
        # Heartbeats are not stored, and the node has sent none while this command listened.
        seen = f"last event {_format_time(node['seen'])}"

    state = node["state"]
    if not node["up"] and node["gone_at"]:
        state += f" since {_format_time(node['gone_at'])}"
    return (
        node["node"],
        node["host"],
        state,
        node["workers"],
        node["members"],
        node["restarts"],
        node["flaps"],
        quarantined,
        seen,
        node["reason"],
    )


def _format_time(unix_time: float) -> str:
    return time.strftime("%T", time.localtime(unix_time))


def _show_services(settings: Settings, *, as_json: bool) -> None:
    rows = read_job(settings, _read_all_services)
    if as_json:
        output.document(rows)
    elif not rows:
        output.note("no service replied; check that the job is running")
    else:
        output.table(_SERVICE_COLUMNS, map(_service_cells, rows))


async def _read_all_services(reader: JobReader) -> list[dict[str, Any]]:
    """Return a row for each instance that replies, and for each missing service."""
    services = await reader.check_services()
    rows = list((await _read_services(reader)).values())
    listed = {row["name"] for row in rows}
    for name, is_up in services.items():
        if not is_up and f"reknit-{name}" not in listed:
            problem, _ = describe_missing_service(name)
            empty = dict.fromkeys(("id", *_SERVICE_COLUMNS), "")
            rows.append(empty | {"name": f"reknit-{name}", "health": "missing", "reason": problem})
    return rows


def _service_cells(row: dict[str, Any]) -> list[object]:
    return [row[column] or "-" for column in _SERVICE_COLUMNS]


async def _follow_services(settings: Settings, *, as_json: bool) -> None:
    async with open_job(settings) as reader:
        if not reader.live:
            output.note("the job's broker is not running, so there will be no changes")

        previous: dict[str, dict[str, Any]] = {}
        while True:
            # This paces the loop, because it always collects replies for `_SERVICE_TIMEOUT`.
            current = await _read_services(reader)
            for instance in sorted(previous.keys() | current.keys()):
                if instance not in previous:
                    _show_service_change("joined", current[instance], as_json=as_json)
                elif instance not in current:
                    _show_service_change("left", previous[instance], as_json=as_json)
                elif current[instance] != previous[instance]:
                    _show_service_change("changed", current[instance], as_json=as_json)
            previous = current


async def _read_services(reader: JobReader) -> dict[str, dict[str, Any]]:
    """Return the row of each service by instance ID, including those of other applications."""
    replies = await reader.bus.discover_services(_SERVICE_TIMEOUT)
    rows = []
    for instance, info in replies.items():
        fields = {**info, **(info.get("metadata") or {})}
        cells = {column: fields.get(column, "") for column in _SERVICE_COLUMNS}
        rows.append({"id": instance, **cells})
    rows.sort(key=lambda row: (str(row["name"]), row["id"]))
    return {row["id"]: row for row in rows}


def _show_service_change(change: str, row: dict[str, Any], *, as_json: bool) -> None:
    now = time.time()
    if as_json:
        output.line({"time": now, "what": change, **row})
    else:
        clock = _format_time(now)
        output.data(f"{clock}  {change:<8} {row['name']}  {row['health']}: {row['reason']}")
