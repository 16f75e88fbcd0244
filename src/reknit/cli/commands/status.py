"""`reknit status`: a job's progress, membership, nodes or services, or the list of all jobs."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.cli import options, status_lines
from reknit.cli.app import app, command_handler
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.deploy.job_reader import JobReader, build_status, open_job, read_job, status_report
from reknit.events import (
    JobSubmitted,
    RingRecovered,
    ServerHeartbeat,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.status.nodes import nodes as rows_of
from reknit.job.status.reducer import apply_heartbeat
from reknit.job.status.worker_counts import ADD_WORKERS_HINT, count_spares

_HEARTBEAT_TIMEOUT = 3.0  # Seconds to wait for a heartbeat before a node is shown as unresponsive.
_SERVICE_TIMEOUT = 1.0  # Seconds to wait for the replies of services.
_SERVICE_COLUMNS = ("name", "node", "address", "version", "pid", "health", "reason")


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
    settings = options.settings(job=job, nats=nats)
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
        found, liveness = read_job(settings, build_status)
        summary = status_report(found, liveness)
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
        (status_lines.SERVER, status_lines.servers(summary)),
        (status_lines.ALERT, status_lines.alerts(summary)),
    ):
        if rows:
            output.data("")
            output.table(columns, rows)


def _show_jobs(settings: Settings, *, as_json: bool) -> None:
    """Print the jobs in this machine's state directory, latest first."""
    home = Home.at(settings.control.home)
    rows: list[dict[str, Any]] = []
    for directory in home.jobs():
        runs = [run for run in directory.runs().nodes.values() if run.launcher.alive]
        rows.append(
            {
                "job": directory.name,
                "nodes": sorted(run.node for run in runs),
                "ended": "" if runs else directory.runs().ended or "interrupted",
                "script": runs[0].script if runs else "",
                "used": directory.used,
                "path": str(directory.path),
            }
        )
    if as_json:
        output.document(rows)
        return
    if not rows:
        output.note("no jobs have been run on this machine")
        return
    output.table(
        ("job", "state on this machine", "last used", "directory"),
        [
            (
                r["job"],
                r["ended"] or f"running on {', '.join(r['nodes'])}",
                time.strftime("%F %T", time.localtime(r["used"])),
                r["path"],
            )
            for r in rows
        ],
    )


def _show_membership(settings: Settings, *, history: bool, as_json: bool) -> None:
    if not history and not as_json:
        found, liveness = read_job(settings, build_status)
        if found.world is not None:
            _show_members(found.world, status_report(found, liveness))
        else:
            output.note("the job has no members yet, because no worker has registered")
        return
    log = read_job(settings, lambda reader: reader.log(["job", "world", "ring", "worker"]))
    log = log[max((i for i, r in enumerate(log) if isinstance(r.event, JobSubmitted)), default=0) :]
    worlds = [(r.event, r.time) for r in log if isinstance(r.event, WorldChanged)]
    recovered = {
        r.event.generation: r.event.seconds for r in log if isinstance(r.event, RingRecovered)
    }
    if not history:
        output.document(output.plain(worlds[-1][0]) if worlds else None)
        return
    slots = next((r.event.terms.slots for r in log if isinstance(r.event, WorkerRegistered)), 0)
    _show_history(worlds, recovered, slots, as_json=as_json)


def _show_members(now: WorldChanged, summary: dict[str, Any]) -> None:
    state = summary["state"] + (
        f" ({summary['reason']})" if summary["state"] in {"degraded", "unknown"} else ""
    )
    output.data(f"generation {now.generation}, {state}{_planned(now)}: {now.reason}")
    if now.awaiting and summary["state"] == "paused":
        output.data(f"waiting for {now.awaiting}: {ADD_WORKERS_HINT}")
    if now.members:
        rows = [(i, m.worker, m.node, m.role, m.pid, m.address) for i, m in enumerate(now.members)]
        output.table(("ring", "worker", "node", "role", "pid", "address"), rows)
    if now.evidence:
        output.data("")
        rows_of = [
            (e.about, e.source, e.observer, "certain" if e.certain else "", e.detail)
            for e in now.evidence
        ]
        output.table(("about", "evidence", "observer", "weight", "detail"), rows_of)


def _planned(world: WorldChanged) -> str:
    """Return the text ", graceful" for a membership change in which no worker failed, or else an empty string."""
    return ", graceful" if world.planned else ""


def _show_history(
    worlds: list[tuple[WorldChanged, float]],
    recovered: dict[int, float],
    slots: int,
    *,
    as_json: bool,
) -> None:
    if as_json:
        output.document(
            [
                {**output.plain(w), "time": at, "recovered_seconds": recovered.get(w.generation)}
                for w, at in worlds
            ]
        )
        return
    rows = []
    for w, at in worlds:
        seconds = recovered.get(w.generation)
        rows.append(
            (
                w.generation,
                time.strftime("%T", time.localtime(at)),
                w.status + _planned(w),
                len(w.members) - count_spares(w.members, slots),
                count_spares(w.members, slots),
                f"{seconds * 1000:.0f} ms" if seconds is not None else "",
                w.reason + (f"; waiting for {w.awaiting}" if w.awaiting else ""),
            )
        )
    output.table(("generation", "time", "status", "workers", "spares", "recovered", "reason"), rows)


def _show_nodes(settings: Settings, *, as_json: bool) -> None:
    found = asyncio.run(_read_nodes(settings))
    if as_json:
        output.document(found)
    elif not found:
        output.note("no node has joined yet")
    else:
        output.table(
            (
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
            ),
            [node_row(node, time.time()) for node in found],
        )


async def _read_nodes(settings: Settings) -> list[dict[str, Any]]:
    async with open_job(settings) as reader:
        status, liveness = await build_status(reader)
        # A node that may be running is `unresponsive` instead of `gone`.
        live = liveness.state != "absent"
        if any(node.up and node.last_heartbeat is None for node in status.nodes.values()):
            for heartbeat in await reader.heartbeats(_HEARTBEAT_TIMEOUT):
                if not isinstance(heartbeat, ServerHeartbeat):
                    status = apply_heartbeat(status, heartbeat, time.monotonic())
                    live = True
    return rows_of(status, time.monotonic(), time.time() if live else None, live=live)


def node_row(node: dict[str, Any], wall: float) -> tuple[object, ...]:
    """Format a node's status as a table row for `reknit status --nodes`."""
    until = max(node["held_until"], node["quarantined_until"])
    quarantined = (
        f"{time.strftime('%T', time.localtime(until))} ({until - wall:.0f} s)"
        if until > wall
        else ""
    )
    heartbeat_age = node["silent"]
    # Heartbeats are not stored. If a node sent none while this command listened, show the time of
    # its last event.
    seen = (
        f"{heartbeat_age:.1f} s ago"
        if heartbeat_age is not None
        else f"last event {_clock(node['seen'])}"
        if node["seen"]
        else ""
    )
    since = _clock(node["gone_at"]) if not node["up"] else ""
    return (
        node["node"],
        node["host"],
        f"{node['state']} since {since}" if since else node["state"],
        node["workers"],
        node["members"],
        node["restarts"],
        node["flaps"],
        quarantined if node["state"] != "gone" else "",
        seen,
        node["reason"],
    )


def _clock(at: float) -> str:
    return time.strftime("%T", time.localtime(at)) if at else ""


def _show_services(settings: Settings, *, as_json: bool) -> None:
    rows = list(read_job(settings, _read_services).values())
    if as_json:
        output.document(rows)
    elif not rows:
        output.note("no service replied; check that the job is running")
    else:
        output.table(
            _SERVICE_COLUMNS, [[row[column] or "-" for column in _SERVICE_COLUMNS] for row in rows]
        )


async def _follow_services(settings: Settings, *, as_json: bool) -> None:
    async with open_job(settings) as reader:
        if not reader.live:
            output.note("the job's broker is not running, so there will be no changes")
        before: dict[str, dict[str, Any]] = {}
        while True:
            now = await _read_services(reader)
            for id_ in sorted(before.keys() | now.keys()):
                if before.get(id_) != now.get(id_):
                    what = "joined" if id_ not in before else "changed" if id_ in now else "left"
                    _show_service_change(
                        {"time": time.time(), "what": what, **(now.get(id_) or before[id_])},
                        as_json=as_json,
                    )
            before = now


async def _read_services(reader: JobReader) -> dict[str, dict[str, Any]]:
    """Return the table row of each service by instance ID, including services of other applications on the broker."""
    found = await reader.bus.micro.ask(_SERVICE_TIMEOUT)
    rows = {id_: {**info, **info.get("metadata", {})} for id_, info in found.items()}
    shown = {
        id_: {"id": id_, **{column: row.get(column, "") for column in _SERVICE_COLUMNS}}
        for id_, row in rows.items()
    }
    return dict(sorted(shown.items(), key=lambda item: (str(item[1]["name"]), item[0])))


def _show_service_change(row: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        output.line(row)
    else:
        clock = time.strftime("%T", time.localtime(row["time"]))
        output.data(f"{clock}  {row['what']:<8} {row['name']}  {row['health']}: {row['reason']}")
