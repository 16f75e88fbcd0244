"""`reknit shards`: inspect the work items of `reknit.lease`, and retry failed ones."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean, format_count
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.deploy.job_reader import JobReader, open_active_job, read_job
from reknit.events import ShardsRequeued
from reknit.job.leases import ranges
from reknit.job.leases.progress import progress_of
from reknit.job.leases.state import LEASE_AREAS, Leases, LeaseState, apply_event

group = typer.Typer(
    no_args_is_help=True,
    help="Inspect and retry the work items of `reknit.lease`.",
    rich_markup_mode=None,
)
app.add_typer(group, name="shards")

NameArgument = Annotated[
    str,
    typer.Argument(
        metavar="LEASE",
        help="Name of the set of work items that `reknit.lease` distributes to the workers.",
    ),
]


@group.command("ls")
@command_handler
def ls(
    *, job: options.JobFlag = None, nats: options.NatsFlag = None, as_json: options.JsonFlag = False
) -> None:
    """Show the progress of each `reknit.lease` loop.

    Work items (shards) are counted by state: done, held (assigned to a worker), free (unassigned),
    or set aside (failed repeatedly).
    """
    name, leases = read_job(options.resolve_and_export_settings(job=job, nats=nats), _read_leases)
    _print_rows(progress_of(leases), f"job {name} has no leases", as_json=as_json)


@group.command("show")
@command_handler
def show(
    lease: NameArgument,
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    as_json: options.JsonFlag = False,
) -> None:
    """List the work items that are in progress or have failed."""
    name, leases = read_job(options.resolve_and_export_settings(job=job, nats=nats), _read_leases)
    rows = _rows(_find_lease(leases, lease, name))
    _print_rows(rows, f"lease {lease} has no held or failed shards", as_json=as_json)


def _print_rows(rows: list[dict[str, Any]], empty_message: str, *, as_json: bool) -> None:
    if as_json:
        output.document(rows)
    elif rows:
        output.table(tuple(rows[0]), [tuple(row.values()) for row in rows])
    else:
        output.note(empty_message)


@group.command("requeue")
@command_handler
def requeue(
    lease: NameArgument,
    shards: Annotated[
        list[int] | None,
        typer.Argument(
            metavar="[SHARD]...",
            help=(
                "Indices of the work items to retry. Default: all items that have failed "
                "repeatedly."
            ),
        ),
    ] = None,
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Retry work items that have failed repeatedly.

    If the run has already finished, repeat its `reknit run` command with the same --job instead.
    """
    asyncio.run(
        _requeue(
            options.resolve_and_export_settings(job=job, nats=nats), lease, tuple(shards or ())
        )
    )


async def _requeue(settings: Settings, lease: str, numbers: tuple[int, ...]) -> None:
    async with open_active_job(settings) as (reader, status, _liveness):
        failed_shards = _find_lease(status.leases, lease, reader.job).failed_shards
        unknown = [number for number in numbers if not ranges.contains(failed_shards, number)]
        if unknown:
            raise UsageError(
                f"cannot retry shard {unknown[0]} of lease {lease!r}: it was not set aside after "
                "repeated failures",
                hint=f"list the failed shards with `reknit shards show {lease}`",
            )

        count = len(set(numbers)) if numbers else ranges.size(failed_shards)
        if count:
            await reader.bus.publish(reader.job, ShardsRequeued(lease=lease, shards=numbers))
        output.note(f"{format_count(count, 'shard')} of lease {lease} will be retried")


async def _read_leases(reader: JobReader) -> tuple[str, Leases]:
    leases = Leases()
    for received in await reader.log(LEASE_AREAS):
        leases = apply_event(leases, received.event)
    return reader.job, leases


def _find_lease(leases: Leases, name: str, job: str) -> LeaseState:
    if name not in leases.leases:
        hint = "the job has no leases"
        if leases.leases:
            hint = did_you_mean(name, list(leases.leases), "known leases")
        raise UsageError(f"job {job!r} has no lease {name!r}", hint=hint)
    return leases.leases[name]


def _rows(lease: LeaseState) -> list[dict[str, Any]]:
    """Return the table rows for the work items that are in progress or have failed.

    An item is "lapsed" if its worker is unresponsive, so that another worker may take it over.
    """
    rows = []
    for assignment in lease.assignments:
        state = "lapsed" if assignment.is_reassignable else "held"
        worker, _ = assignment.holder
        for first, end in assignment.shards:
            shards = f"{first}..{end - 1}"
            rows.append({"shards": shards, "state": state, "worker": worker, "reason": ""})

    for number, reasons in sorted(lease.failures.items()):
        if ranges.contains(lease.failed_shards, number):
            state = "set aside"
        else:
            state = f"failed {format_count(len(reasons), 'time')}"
        rows.append({"shards": str(number), "state": state, "worker": "", "reason": reasons[-1]})
    return rows
