"""`reknit shards`: leased shards, what became of them, and those that are to be tried again."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.events import ShardsRequeued
from reknit.launcher import output
from reknit.launcher.job_reader import JobReader, acting, look_at
from reknit.leases import ranges
from reknit.leases.progress import progress_of
from reknit.leases.state import AREAS, Lease, Leases, see
from reknit.runtime.errors import UsageError
from reknit.runtime.formatting import counted, did_you_mean

group = typer.Typer(no_args_is_help=True, help="Shards that workers take by `reknit.lease`.", rich_markup_mode=None)
app.add_typer(group, name="shards")

NameArgument = Annotated[str, typer.Argument(metavar="LEASE", help="Name of the lease.")]


@group.command("ls")
@verb
def ls(*, job: options.JobFlag = None, nats: options.NatsFlag = None, as_json: options.JsonFlag = False) -> None:
    """Say of each lease how many shards are done, held, free and set aside."""
    name, known = look_at(options.settings(job=job, nats=nats), _leases)
    _tell(progress_of(known), f"job {name} has no leases", as_json=as_json)


@group.command("show")
@verb
def show(
    lease: NameArgument,
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    as_json: options.JsonFlag = False,
) -> None:
    """List the shards of a lease that are held, have failed or were set aside, with the reason."""
    name, known = look_at(options.settings(job=job, nats=nats), _leases)
    _tell(_rows(_named(known, lease, name)), f"no shard of lease {lease} is held, and none has failed", as_json=as_json)


def _tell(rows: list[dict[str, Any]], if_none: str, *, as_json: bool) -> None:
    if as_json:
        output.document(rows)
    elif rows:
        output.table(tuple(rows[0]), [tuple(row.values()) for row in rows])
    else:
        output.note(if_none)


@group.command("requeue")
@verb
def requeue(
    lease: NameArgument,
    shards: Annotated[list[int] | None, typer.Argument(metavar="[SHARD]...", help="Numbers; by default all.")] = None,
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Have shards tried again that were set aside; the same command with its --job does that for a run that is over."""
    asyncio.run(_requeue(options.settings(job=job, nats=nats), lease, tuple(shards or ())))


async def _requeue(settings: Settings, lease: str, numbers: tuple[int, ...]) -> None:
    async with acting(settings) as (look, found, _live):
        one = _named(found.leases, lease, look.job)
        if unknown := [number for number in numbers if not ranges.holds(one.set_aside, number)]:
            raise UsageError(
                f"shard {unknown[0]} of lease {lease!r} was not set aside", hint=f"reknit shards show {lease}"
            )
        count = len(set(numbers)) or ranges.size(one.set_aside)
        if count:
            await look.bus.publish(look.job, ShardsRequeued(lease=lease, shards=numbers))
        output.note(f"{counted(count, 'shard')} of lease {lease} will be tried again")


async def _leases(look: JobReader) -> tuple[str, Leases]:
    known = Leases()
    for received in await look.log(AREAS):
        known = see(known, received.event)
    return look.job, known


def _named(known: Leases, name: str, job: str) -> Lease:
    if name not in known.leases:
        hint = did_you_mean(name, list(known.leases), "its leases") if known.leases else "it has none"
        raise UsageError(f"job {job!r} has no lease {name!r}", hint=hint)
    return known.leases[name]


def _rows(lease: Lease) -> list[dict[str, Any]]:
    """A row for each range of shards that a worker holds, and for each shard that has failed."""
    held = [
        {"shards": f"{first}..{end - 1}", "state": "lapsed" if one.lapsed else "held", "worker": one.holder[0]}
        for one in lease.held
        for first, end in one.shards
    ]
    failed = [
        {
            "shards": str(number),
            "state": "set aside"
            if ranges.holds(lease.set_aside, number)
            else f"failed {counted(len(reasons), 'time')}",
            "worker": "",
            "reason": reasons[-1],
        }
        for number, reasons in sorted(lease.failures.items())
    ]
    return [{**row, "reason": ""} for row in held] + failed
