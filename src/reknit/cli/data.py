"""`reknit ledger` and `reknit shards`, which show how a job has used its samples or work items."""

from __future__ import annotations

import functools
from typing import Annotated, Any

from typer import Argument

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean, format_count
from reknit.config.settings import Settings
from reknit.deploy.job_reader import JobReader, open_active_job, read_job
from reknit.events import ShardsRequeued
from reknit.job.leases import ranges
from reknit.job.leases.progress import progress_of
from reknit.job.leases.state import LEASE_AREAS, Leases, LeaseState
from reknit.job.ledger import exactly_once
from reknit.job.ledger.history import LEDGER_AREAS, StepHistory, read_history

from .app import (
    JOB,
    JsonFlag,
    command,
    command_group,
    print_rows,
)

ledger_group = command_group("ledger", "Verify which samples were used in each step.")
shards_group = command_group("shards", "Inspect and retry the work items of `reknit.lease`.")

NameArgument = Annotated[
    str,
    Argument(
        metavar="LEASE",
        help="Name of the set of work items that `reknit.lease` distributes to the workers.",
    ),
]


@command(JOB, ledger_group)
def verify(settings: Settings, *, as_json: JsonFlag = False) -> int:
    """Verify that each sample was used once per epoch.

    The check reads the job's event log, and exits with code 1 if it fails or records were lost.
    """
    history = read_job(settings, _read_ledger)
    if history is not None and history.is_restart_mode:
        raise UsageError(
            "this run has no ledger, because restart mode does not track samples",
            hint="run the script in ring mode to record which samples each step uses",
        )
    proof = exactly_once.prove(history)
    if as_json:
        output.document(proof.to_dict())
    else:
        output.data(proof.text())
    return 0 if proof.ok else 1


async def _read_ledger(reader: JobReader) -> StepHistory | None:
    # Reading a long event log takes minutes, so the timeout allows for reconnects.
    return await read_history(
        functools.partial(reader.bus.read, job=reader.job, areas=LEDGER_AREAS, timeout=600.0)
    )


@command(JOB, shards_group)
def ls(settings: Settings, *, as_json: JsonFlag = False) -> None:
    """Show the progress of each `reknit.lease` loop.

    Work items (shards) are counted by state: done, held (assigned to a worker), free (unassigned),
    or set aside (failed repeatedly).
    """
    job, leases = read_job(settings, _read_leases)
    print_rows(progress_of(leases), f"job {job} has no leases", as_json=as_json)


@command(JOB, shards_group)
def show(settings: Settings, lease: NameArgument, *, as_json: JsonFlag = False) -> None:
    """List the work items that are in progress or have failed."""
    job, leases = read_job(settings, _read_leases)
    rows = _rows(_find_lease(leases, lease, job))
    print_rows(rows, f"lease {lease} has no held or failed shards", as_json=as_json)


@command(JOB, shards_group)
async def requeue(
    settings: Settings,
    lease: NameArgument,
    shards: Annotated[
        list[int] | None,
        Argument(
            metavar="[SHARD]...",
            help=(
                "Indices of the work items to retry. Default: all items that have failed "
                "repeatedly."
            ),
        ),
    ] = None,
) -> None:
    """Retry work items that have failed repeatedly.

    If the run has already finished, repeat its `reknit run` command with the same --job instead.
    """
    numbers = tuple(shards or ())
    async with open_active_job(settings) as (reader, status, _):
        failed = _find_lease(status.leases, lease, status.job).failed_shards
        for number in numbers:
            if not ranges.contains(failed, number):
                raise UsageError(
                    f"cannot retry shard {number} of lease {lease!r}: it was not set aside after "
                    "repeated failures",
                    hint=f"list the failed shards with `reknit shards show {lease}`",
                )
        if count := len(set(numbers)) or ranges.size(failed):
            await reader.bus.publish(reader.job, ShardsRequeued(lease, numbers))
    output.note(f"{format_count(count, 'shard')} of lease {lease} will be retried")


async def _read_leases(reader: JobReader) -> tuple[str, Leases]:
    leases = Leases()
    for received in await reader.log(LEASE_AREAS):
        leases.apply(received.event)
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
