"""`reknit ledger`: the proof that every sample is in exactly one committed step, and where each was used."""

from __future__ import annotations

import dataclasses
import functools
from typing import Annotated, Any

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.events import Range
from reknit.launcher import output
from reknit.launcher.job_reader import JobReader, look_at
from reknit.ledger import exactly_once
from reknit.ledger.committed_steps import Line
from reknit.ledger.sample_lookup import Use, uses
from reknit.runtime.errors import UsageError

group = typer.Typer(no_args_is_help=True, help="The record of committed steps.", rich_markup_mode=None)
app.add_typer(group, name="ledger")


@dataclasses.dataclass(frozen=True, slots=True)
class Steps:
    """Steps that the same workers have computed, named as in `shards.committed`."""

    first: int
    last: int
    generation: int
    ranges: list[Range]


@group.command("verify")
@verb
def verify(*, job: options.JobFlag = None, nats: options.NatsFlag = None, as_json: options.JsonFlag = False) -> int:
    """Prove from the log that each sample was used exactly once an epoch; exit code 1 if it was not."""
    proof = exactly_once.prove(_line(options.settings(job=job, nats=nats)))
    if as_json:
        output.document(proof.to_dict())
    else:
        output.data(proof.text())
    return 0 if proof.ok else 1


@group.command("show")
@verb
def show(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    sample: Annotated[
        int | None,
        typer.Option("--sample", metavar="ID", min=0, help="Only where this one was used, by its number in the data."),
    ] = None,
    as_lines: Annotated[bool, typer.Option("--jsonl", help="One JSON object a line on stdout.")] = False,
) -> None:
    """Show who computed which slots of which steps; with --sample the step, slot and worker of each epoch."""
    line = _line(options.settings(job=job, nats=nats))
    if line is None:
        raise UsageError("the log holds no run", hint="ask again when one has begun")
    found: list[Any] = _steps(line) if sample is None else list(uses(line, sample))
    if as_lines:
        for row in found:
            output.line(row)
    elif sample is None:
        who = (", ".join(f"{r.worker} {r.first}..{r.end - 1}" for r in row.ranges) for row in found)
        rows = ((f"{row.first}..{row.last}", row.generation, slots) for row, slots in zip(found, who, strict=True))
        output.table(("steps", "generation", "slots"), rows)
    else:
        output.table(("epoch", "step", "slot", "worker", "run"), (_cells(use) for use in found))


def _line(settings: Settings) -> Line | None:
    """The newest run's committed steps; None if there was no run."""

    async def read(look: JobReader) -> Line | None:
        # a long log takes minutes, in which the connection may break and come back
        log = functools.partial(look.bus.read, job=look.job, areas=exactly_once.AREAS, deadline=600.0)
        return (await exactly_once.read(log)).line()

    line = look_at(settings, read)
    if line is not None and line.restart:
        raise UsageError(
            "this run has no ledger, because restart mode does not track samples",
            hint="only runs in ring mode have a ledger",
        )
    return line


def _steps(line: Line) -> list[Steps]:
    line.join(0)
    return [
        Steps(
            span.first,
            span.end - 1,
            span.generation,
            [Range(worker=worker, first=first, end=end) for worker, first, end in line.known_owners[span.owner]],
        )
        for span in line.spans
    ]


def _cells(use: Use) -> tuple[object, ...]:
    at = ("-", "-") if use.step is None else (use.step, use.slot)
    return use.epoch + 1, *at, use.worker or use.missing, use.run
