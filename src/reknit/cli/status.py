"""`reknit status`: a job's progress, membership, nodes or services, or the list of all jobs."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

from typer import Option

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.bus.bus import Bus
from reknit.config.settings import Settings
from reknit.deploy.history_reader import HistoryReader, open_job_or_history
from reknit.deploy.job_reader import JobReader, build_status, read_broker, read_job
from reknit.deploy.service_health import check_services
from reknit.events import ServerHeartbeat, WorldChanged
from reknit.job.status.cluster import MembershipRecord
from reknit.job.status.model import Status
from reknit.job.status.report import DetailedNodeReport, StatusReport
from reknit.job.status.reporting import describe_nodes, status_report
from reknit.job.status.text import ADD_WORKERS_HINT, count_spares, describe_missing_service

from . import status_lines
from .app import JOB, JsonFlag, command, format_time, print_rows
from .job_list import show_jobs

_HEARTBEAT_TIMEOUT = 3.0  # Seconds to wait for a heartbeat before a node is shown as unresponsive.
_SERVICE_TIMEOUT = 1.0  # Seconds to wait for the replies of services.
_SERVICE_COLUMNS = ("name", "node", "address", "version", "pid", "health", "reason")


@command(JOB)
def status(
    settings: Settings,
    *,
    all_jobs: Annotated[
        bool,
        Option(
            "--all",
            "-a",
            help="List all jobs of this machine, or of --checkpoint-dir.",
        ),
    ] = False,
    membership: Annotated[
        bool,
        Option(
            "--membership",
            help="Show the current workers and the cause of the latest membership change.",
        ),
    ] = False,
    history: Annotated[
        bool,
        Option(
            "--history", help="With --membership, list every membership change of the latest run."
        ),
    ] = False,
    nodes: Annotated[
        bool,
        Option(
            "--nodes",
            help=(
                "Show each node's state and restart count, and whether it is quarantined after "
                "failures."
            ),
        ),
    ] = False,
    services: Annotated[
        bool, Option("--services", help="Show the address, version and health of each service.")
    ] = False,
    follow: Annotated[
        bool,
        Option(
            "--follow", "-f", help="With --services, print one line for each change until Ctrl-C."
        ),
    ] = False,
    as_json: JsonFlag = False,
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
    if all_jobs:
        show_jobs(settings, as_json=as_json)
    elif history:
        _show_history(*read_job(settings, _read_membership), as_json=as_json)
    elif membership and as_json:
        changes, _ = read_job(settings, _read_membership)
        output.document(changes[-1][0] if changes else None)
    elif nodes:
        rows, now = asyncio.run(_read_nodes(settings))
        print_rows(rows, "no node has joined yet", lambda row: node_row(row, now), as_json=as_json)
    elif follow:
        read_broker(settings, lambda bus, live: _follow_services(bus, live, as_json=as_json))
    elif services:
        print_rows(
            read_broker(settings, _read_all_services),
            "no service replied; check that the job is running",
            lambda row: {column: row[column] or "-" for column in _SERVICE_COLUMNS},
            as_json=as_json,
        )
    elif membership:
        job, liveness = read_job(settings, build_status)
        _show_members(job.world, status_report(job, liveness, time.monotonic()))
    elif as_json:
        output.document(asyncio.run(_read_status(settings)))
    else:
        _show(asyncio.run(_read_status(settings)))


async def _read_status(settings: Settings) -> StatusReport:
    async with open_job_or_history(settings) as source:
        if isinstance(source, HistoryReader):
            return source.status()
        job, liveness = await build_status(source)
        return status_report(job, liveness, time.monotonic())


def _show(summary: StatusReport) -> None:
    """Print a job's status report as text."""
    for name, text in status_lines.summary_lines(summary):
        output.data(f"{name:<8} {text}")
    servers = [server.cells for server in summary.reduction.servers]
    for rows in status_lines.workers(summary), servers, status_lines.alerts(summary):
        if rows:
            output.data("")
            print_rows(rows, as_json=False)


def _show_members(world: WorldChanged | None, summary: StatusReport) -> None:
    if world is None:
        output.note("the job has no members yet, because no worker has registered")
        return
    state = summary.state
    if state in {"degraded", "unknown"}:
        state += f" ({summary.reason})"
    output.data(f"generation {world.generation}, {state}{_graceful_suffix(world)}: {world.reason}")
    if world.awaiting and state == "paused":
        output.data(f"waiting for {world.awaiting}: {ADD_WORKERS_HINT}")
    if world.members:
        rows = [
            (position, member.worker, member.node, member.role, member.pid, member.address)
            for position, member in enumerate(world.members)
        ]
        output.table(("ring", "worker", "node", "role", "pid", "address"), rows)
    if world.evidence:
        output.data("")
        evidence = [
            (item.about, item.source, item.observer, "certain" if item.certain else "", item.detail)
            for item in world.evidence
        ]
        output.table(("about", "evidence", "observer", "weight", "detail"), evidence)


def _graceful_suffix(world: WorldChanged) -> str:
    return ", graceful" if world.planned else ""


async def _read_membership(
    reader: JobReader,
) -> tuple[list[tuple[WorldChanged, MembershipRecord]], int]:
    """Return the changes of the latest run with their events, and its number of slots."""
    job = Status(reader.job)
    changes = []
    for logged in await reader.log(["job", "world", "ring", "worker"]):
        is_new = job.apply(logged.event, wall=logged.time)
        if is_new and isinstance(logged.event, WorldChanged):
            changes.append((logged.event, job.worlds[-1]))
    return [(world, record) for world, record in changes if world.run == job.run], job.slots


def _show_history(
    changes: list[tuple[WorldChanged, MembershipRecord]], slots: int, *, as_json: bool
) -> None:
    if as_json:
        output.document(
            [
                {
                    **output.plain(world),
                    "reason": record.reason,
                    "time": record.wall,
                    "recovered_seconds": record.recovery_seconds,
                }
                for world, record in changes
            ]
        )
        return
    rows = []
    for world, record in changes:
        clock = format_time(record.wall, "%T")
        state = world.status + _graceful_suffix(world)
        spares = count_spares(world.members, slots)
        seconds = record.recovery_seconds
        recovery = "" if seconds is None else f"{seconds * 1000:.0f} ms"
        reason = record.reason + (f"; waiting for {world.awaiting}" if world.awaiting else "")
        rows.append(
            (world.generation, clock, state, record.size - spares, spares, recovery, reason)
        )
    output.table(("generation", "time", "status", "workers", "spares", "recovered", "reason"), rows)


async def _read_nodes(settings: Settings) -> tuple[list[DetailedNodeReport], float]:
    """Return the nodes, and the Unix time on the broker's clock, by which quarantines expire."""
    async with open_job_or_history(settings) as source:
        if isinstance(source, HistoryReader):
            return source.nodes(), source.history.written_at
        return await _read_live_nodes(source)


async def _read_live_nodes(reader: JobReader) -> tuple[list[DetailedNodeReport], float]:
    job, liveness = await build_status(reader)
    live = liveness.state != "absent"  # A node that may be running is `unresponsive`, not `gone`.
    if any(node.last_heartbeat is None for node in job.nodes_up):
        for heartbeat in await reader.heartbeats(_HEARTBEAT_TIMEOUT):
            if not isinstance(heartbeat, ServerHeartbeat):
                job.apply_heartbeat(heartbeat, time.monotonic())
                live = True
    now = time.monotonic()
    broker_time = now + reader.bus.clock_offset
    return describe_nodes(job, now, broker_time if live else None, live=live), broker_time


def node_row(node: DetailedNodeReport, now: float) -> dict[str, Any]:
    """Return a node's cells in the table of `--nodes`."""
    cells = {
        key: getattr(node, key)
        for key in ("node", "host", "state", "workers", "members", "restarts", "flaps")
    }
    cells |= {"quarantined until": "", "seen": "", "reason": node.reason}
    until = node.quarantined_until
    if until > now and node.state != "gone":
        cells["quarantined until"] = f"{format_time(until, '%T')} ({until - now:.0f} s)"
    if node.silent is not None:
        cells["seen"] = f"{node.silent:.1f} s ago"
    elif node.seen:  # Heartbeats are not stored, and none has arrived during this command.
        cells["seen"] = format_time(node.seen, "last event %T")
    if not node.up and node.gone_at:
        cells["state"] += format_time(node.gone_at, " since %T")
    return cells


async def _read_services(bus: Bus) -> dict[str, dict[str, Any]]:
    """Return the row of each service by instance ID, including those of other applications."""
    replies = await bus.discover_services(_SERVICE_TIMEOUT)
    rows = []
    for instance, info in replies.items():
        fields = {**info, **(info.get("metadata") or {})}
        cells = {column: fields.get(column, "") for column in _SERVICE_COLUMNS}
        rows.append({"id": instance, **cells})
    rows.sort(key=lambda row: (str(row["name"]), row["id"]))
    return {row["id"]: row for row in rows}


async def _read_all_services(bus: Bus, live: bool) -> list[dict[str, Any]]:
    """Return a row for each instance that replies, and for each missing service."""
    services = await check_services(bus) if live else {}
    rows = list((await _read_services(bus)).values())
    listed = {row["name"] for row in rows}
    for name, is_up in services.items():
        if not is_up and f"reknit-{name}" not in listed:
            problem, _ = describe_missing_service(name)
            empty = dict.fromkeys(("id", *_SERVICE_COLUMNS), "")
            rows.append(empty | {"name": f"reknit-{name}", "health": "missing", "reason": problem})
    return rows


async def _follow_services(bus: Bus, live: bool, *, as_json: bool) -> None:
    if not live:
        output.note("the job's broker is not running, so there will be no changes")
    previous: dict[str, dict[str, Any]] = {}
    while True:
        # This paces the loop, because it always collects replies for `_SERVICE_TIMEOUT`.
        current = await _read_services(bus)
        for instance, row in sorted((previous | current).items()):
            if instance not in previous:
                change = "joined"
            elif instance not in current:
                change = "left"
            elif row != previous[instance]:
                change = "changed"
            else:
                continue
            if as_json:
                output.line({"time": time.time(), "what": change, **row})
            else:
                clock = time.strftime("%T")
                output.data(f"{clock}  {change:<8} {row['name']}  {row['health']}: {row['reason']}")
        previous = current
