"""`reknit registry`: the services that answer over the broker, as `nats micro ls` asks them; now, or as it changes."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.launcher import output
from reknit.launcher.job_reader import Look, look_at, looking

ANSWER = 1.0  # seconds that services get to answer
COLUMNS = ("name", "node", "address", "version", "pid", "health", "reason")
group = typer.Typer(no_args_is_help=True, help="Services, and how well they are.", rich_markup_mode=None)
app.add_typer(group, name="registry")


@group.command("ls")
@verb
def ls(*, job: options.JobFlag = None, nats: options.NatsFlag = None, as_json: options.JsonFlag = False) -> None:
    """List services: address, version, host and health. Nodes and their workers: `reknit nodes`, `reknit status`."""
    rows = list(look_at(options.settings(job=job, nats=nats), _answers).values())
    if as_json:
        output.document(rows)
    elif not rows:
        output.note("no service answers: is the job running?")
    else:
        output.table(COLUMNS, [[row[column] or "-" for column in COLUMNS] for row in rows])


@group.command("watch")
@verb
def watch(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON document a line, for each change.")] = False,
) -> None:
    """Show which services are there and then each change, until Ctrl-C."""
    asyncio.run(_watch(options.settings(job=job, nats=nats), as_json=as_json))


async def _watch(settings: Settings, *, as_json: bool) -> None:
    async with looking(settings) as look:
        if not look.live:
            output.note("the job's broker is not running: nothing will change")
        before: dict[str, dict[str, Any]] = {}
        while True:
            now = await _answers(look)
            for id_ in sorted(before.keys() | now.keys()):
                if before.get(id_) != now.get(id_):
                    what = "joined" if id_ not in before else "changed" if id_ in now else "left"
                    _tell({"time": time.time(), "what": what, **(now.get(id_) or before[id_])}, as_json=as_json)
            before = now


async def _answers(look: Look) -> dict[str, dict[str, Any]]:
    """Id -> what stands in the table, sorted by name; services of others that share the broker are among them."""
    found = await look.bus.micro.ask(ANSWER)
    rows = {id_: {**said, **said.get("metadata", {})} for id_, said in found.items()}
    shown = {id_: {"id": id_, **{column: row.get(column, "") for column in COLUMNS}} for id_, row in rows.items()}
    return dict(sorted(shown.items(), key=lambda item: (str(item[1]["name"]), item[0])))


def _tell(row: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        output.line(row)
    else:
        clock = time.strftime("%T", time.localtime(row["time"]))
        output.data(f"{clock}  {row['what']:<8} {row['name']}  {row['health']}: {row['reason']}")
