"""`reknit status`: where a job is; without a job's name also a line for each job that is known here."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer

from reknit.cli import options, status_lines
from reknit.cli.app import app, verb
from reknit.cli.job_status import status_of, told_of
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.launcher import output
from reknit.launcher.job_reader import look_at


@app.command()
@verb
def status(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    everything: Annotated[bool, typer.Option("--all", "-a", help="One line for each job known here.")] = False,
    as_json: options.JsonFlag = False,
) -> None:
    """Say where a job is: steps, workers, world, alerts."""
    settings = options.settings(job=job, nats=nats)
    if everything:
        _list(settings, as_json=as_json)
        return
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


def _list(settings: Settings, *, as_json: bool) -> None:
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
