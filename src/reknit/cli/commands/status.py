"""`reknit status`: a job's progress, membership, nodes or services, or the list of all jobs."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

import typer

from reknit.cli import options, status_lines
from reknit.cli.app import app, verb
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.events import JobSubmitted, RingRecovered, WorkerRegistered, WorldChanged
from reknit.launcher import output
from reknit.launcher.job_reader import JobReader, look_at, looking, status_of, told_of
from reknit.runtime.errors import UsageError
from reknit.status.nodes import nodes as rows_of
from reknit.status.reducer import hear
from reknit.status.worker_counts import TO_GET_ONE, spares_of

_HEARTBEAT_TIMEOUT = 3.0  # Seconds to wait for a heartbeat before a node is shown as unresponsive.
_SERVICE_TIMEOUT = 1.0  # Seconds to wait for the replies of services.
_SERVICE_COLUMNS = ("name", "node", "address", "version", "pid", "health", "reason")


@app.command()
@verb
def status(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    all_jobs: Annotated[bool, typer.Option("--all", "-a", help="List all jobs that this machine knows.")] = False,
    membership: Annotated[
        bool, typer.Option("--membership", help="Show the workers in ring order, and the cause of the last change.")
    ] = False,
    history: Annotated[
        bool, typer.Option("--history", help="With --membership, list every membership change of the latest run.")
    ] = False,
    nodes: Annotated[
        bool, typer.Option("--nodes", help="Show the state, restarts and quarantine of each node.")
    ] = False,
    services: Annotated[
        bool, typer.Option("--services", help="Show the address, version and health of each service.")
    ] = False,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="With --services, print one line for each change until Ctrl-C.")
    ] = False,
    as_json: options.JsonFlag = False,
) -> None:
    """Show the progress, workers and alerts of a job, or its membership, nodes or services."""
    views = {"--all": all_jobs, "--membership": membership, "--nodes": nodes, "--services": services}
    selected = [flag for flag, given in views.items() if given]
    if len(selected) > 1:
        raise UsageError(f"{selected[0]} cannot be combined with {selected[1]}", hint="run one command for each view")
    if history and not membership:
        raise UsageError("--history requires --membership", hint="run `reknit status --membership --history`")
    if follow and not services:
        raise UsageError("--follow requires --services", hint="to watch a job, run `reknit top`")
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
        found, live = look_at(settings, status_of)
        told = told_of(found, live=live)
        if as_json:
            output.document(told)
        else:
            show(told)


def show(told: dict[str, Any]) -> None:
    """Write what is known of a job, for people."""
    for name, said in status_lines.about(told):
        output.data(f"{name:<8} {said}")
    for columns, rows in (
        (status_lines.worker_columns(told), status_lines.workers(told)),
        (status_lines.ALERT, status_lines.alerts(told)),
    ):
        if rows:
            output.data("")
            output.table(columns, rows)


def _show_jobs(settings: Settings, *, as_json: bool) -> None:
    """Jobs known here, newest first."""
    home = Home.at(settings.control.home)
    rows: list[dict[str, Any]] = []
    for folder in home.jobs():
        runs = [run for run in folder.runs().nodes.values() if run.launcher.alive]
        rows.append(
            {
                "job": folder.name,
                "nodes": sorted(run.node for run in runs),
                "ended": "" if runs else folder.runs().ended or "interrupted",
                "script": runs[0].script if runs else "",
                "used": folder.used,
                "path": str(folder.path),
            }
        )
    if as_json:
        output.document(rows)
        return
    if not rows:
        output.note("no job was run here yet")
        return
    output.table(
        ("job", "state", "last used", "folder"),
        [
            (
                r["job"],
                r["ended"] or f"runs on {', '.join(r['nodes'])}",
                time.strftime("%F %T", time.localtime(r["used"])),
                r["path"],
            )
            for r in rows
        ],
    )


def _show_membership(settings: Settings, *, history: bool, as_json: bool) -> None:
    if not history and not as_json:
        found, live = look_at(settings, status_of)
        if found.world is not None:
            _show_members(found.world, told_of(found, live=live))
        else:
            output.note("there is no world yet: no worker has registered")
        return
    log = look_at(settings, lambda look: look.log(["job", "world", "ring", "worker"]))
    log = log[max((i for i, r in enumerate(log) if isinstance(r.event, JobSubmitted)), default=0) :]
    worlds = [(r.event, r.time) for r in log if isinstance(r.event, WorldChanged)]
    recovered = {r.event.generation: r.event.seconds for r in log if isinstance(r.event, RingRecovered)}
    if not history:
        output.document(output.plain(worlds[-1][0]) if worlds else None)
        return
    slots = next((r.event.terms.slots for r in log if isinstance(r.event, WorkerRegistered)), 0)
    _show_history(worlds, recovered, slots, as_json=as_json)


def _show_members(now: WorldChanged, told: dict[str, Any]) -> None:
    state = told["state"] + (f" ({told['reason']})" if told["state"] == "degraded" else "")
    output.data(f"generation {now.generation}, {state}{_planned(now)}: {now.reason}")
    if now.awaiting and told["state"] == "paused":
        output.data(f"waiting for {now.awaiting}: {TO_GET_ONE}")
    if now.members:
        rows = [(i, m.worker, m.node, m.role, m.pid, m.address) for i, m in enumerate(now.members)]
        output.table(("ring", "worker", "node", "role", "pid", "address"), rows)
    if now.evidence:
        output.data("")
        rows_of = [(e.about, e.source, e.observer, "certain" if e.certain else "", e.detail) for e in now.evidence]
        output.table(("about", "evidence", "observer", "weight", "detail"), rows_of)


def _planned(world: WorldChanged) -> str:
    """Planned: nobody was lost, the step in flight ended in the world before."""
    return ", planned" if world.planned else ""


def _show_history(
    worlds: list[tuple[WorldChanged, float]], recovered: dict[int, float], slots: int, *, as_json: bool
) -> None:
    if as_json:
        output.document(
            [{**output.plain(w), "time": at, "recovered_seconds": recovered.get(w.generation)} for w, at in worlds]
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
                len(w.members) - spares_of(w.members, slots),
                spares_of(w.members, slots),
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
            ("node", "host", "state", "workers", "in world", "restarts", "flaps", "kept out until", "seen", "reason"),
            [node_row(node, time.time()) for node in found],
        )


async def _read_nodes(settings: Settings) -> list[dict[str, Any]]:
    async with looking(settings) as look:
        status, live = await status_of(look)
        if any(node.up and node.heard is None for node in status.nodes.values()):
            for pulse in await look.pulses(_HEARTBEAT_TIMEOUT):
                status, live = hear(status, pulse, time.monotonic()), True
    return rows_of(status, time.monotonic(), time.time() if live else None, live=live)


def node_row(node: dict[str, Any], wall: float) -> tuple[object, ...]:
    """Return the row of a node in the table of `--nodes`."""
    until = max(node["held_until"], node["quarantined_until"])
    kept = f"{time.strftime('%T', time.localtime(until))} ({until - wall:.0f} s)" if until > wall else ""
    heard = node["silent"]
    # heartbeats are not kept: of who is not heard while we listen only what it said in the log is known
    seen = f"{heard:.1f} s ago" if heard is not None else f"last event {_clock(node['seen'])}" if node["seen"] else ""
    since = _clock(node["gone_at"]) if not node["up"] else ""
    return (
        node["node"],
        node["host"],
        f"{node['state']} since {since}" if since else node["state"],
        node["workers"],
        node["members"],
        node["restarts"],
        node["flaps"],
        kept if node["state"] != "gone" else "",
        seen,
        node["reason"],
    )


def _clock(at: float) -> str:
    return time.strftime("%T", time.localtime(at)) if at else ""


def _show_services(settings: Settings, *, as_json: bool) -> None:
    rows = list(look_at(settings, _read_services).values())
    if as_json:
        output.document(rows)
    elif not rows:
        output.note("no service answers: is the job running?")
    else:
        output.table(_SERVICE_COLUMNS, [[row[column] or "-" for column in _SERVICE_COLUMNS] for row in rows])


async def _follow_services(settings: Settings, *, as_json: bool) -> None:
    async with looking(settings) as look:
        if not look.live:
            output.note("the job's broker is not running: nothing will change")
        before: dict[str, dict[str, Any]] = {}
        while True:
            now = await _read_services(look)
            for id_ in sorted(before.keys() | now.keys()):
                if before.get(id_) != now.get(id_):
                    what = "joined" if id_ not in before else "changed" if id_ in now else "left"
                    _show_service_change(
                        {"time": time.time(), "what": what, **(now.get(id_) or before[id_])}, as_json=as_json
                    )
            before = now


async def _read_services(look: JobReader) -> dict[str, dict[str, Any]]:
    """Id -> what stands in the table, sorted by name; services of others that share the broker are among them."""
    found = await look.bus.micro.ask(_SERVICE_TIMEOUT)
    rows = {id_: {**said, **said.get("metadata", {})} for id_, said in found.items()}
    shown = {
        id_: {"id": id_, **{column: row.get(column, "") for column in _SERVICE_COLUMNS}} for id_, row in rows.items()
    }
    return dict(sorted(shown.items(), key=lambda item: (str(item[1]["name"]), item[0])))


def _show_service_change(row: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        output.line(row)
    else:
        clock = time.strftime("%T", time.localtime(row["time"]))
        output.data(f"{clock}  {row['what']:<8} {row['name']}  {row['health']}: {row['reason']}")
