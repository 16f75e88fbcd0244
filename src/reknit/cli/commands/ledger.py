"""`reknit ledger`: verify that each sample was used once per epoch, and show where."""

from __future__ import annotations

import dataclasses
import functools
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.deploy.job_reader import JobReader, read_job
from reknit.events import Range
from reknit.job.ledger import exactly_once, run_histories
from reknit.job.ledger.committed_steps import StepHistory
from reknit.job.ledger.sample_lookup import SampleUse, find_uses

group = typer.Typer(
    no_args_is_help=True, help="Verify which samples were used in each step.", rich_markup_mode=None
)
app.add_typer(group, name="ledger")


@dataclasses.dataclass(frozen=True, slots=True)
class AssignedSteps:
    """Consecutive steps whose micro-batches were assigned to the workers in the same way."""

    first: int
    last: int
    generation: int
    ranges: list[Range]


@group.command("verify")
@command_handler
def verify(
    *, job: options.JobFlag = None, nats: options.NatsFlag = None, as_json: options.JsonFlag = False
) -> int:
    """Verify that each sample was used once per epoch.

    The check reads the job's event log, and exits with code 1 if it fails or records were lost.
    """
    proof = exactly_once.prove(
        _read_ledger(options.resolve_and_export_settings(job=job, nats=nats))
    )
    if as_json:
        output.document(proof.to_dict())
    else:
        output.data(proof.text())
    return 0 if proof.ok else 1


@group.command("show")
@command_handler
def show(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    sample: Annotated[
        int | None,
        typer.Option(
            "--sample",
            metavar="ID",
            min=0,
            help="Show only the steps and workers that used the sample with this dataset index.",
        ),
    ] = None,
    as_lines: Annotated[
        bool, typer.Option("--jsonl", help="Print one JSON object per line.")
    ] = False,
) -> None:
    """Show which worker computed each micro-batch.

    With --sample, show the step, micro-batch index and worker that used the sample in each epoch.
    """
    history = _read_ledger(options.resolve_and_export_settings(job=job, nats=nats))
    if history is None:
        raise UsageError(
            "the job's event log contains no run", hint="try again after the run has started"
        )

    rows: list[Any]
    if sample is None:
        rows = _assigned_steps(history)
        columns = ["steps", "generation", "slots"]
        cells = map(_assignment_cells, rows)
    else:
        rows = list(find_uses(history, sample))
        columns = ["epoch", "step", "slot", "worker", "run"]
        cells = map(_sample_cells, rows)

    if as_lines:
        for row in rows:
            output.line(row)
    else:
        output.table(columns, cells)


def _read_ledger(settings: Settings) -> StepHistory | None:
    """Return the committed steps of the job's latest run, or None if the job has no run."""

    async def read(reader: JobReader) -> StepHistory | None:
        # Reading a long event log takes minutes, so the timeout allows for reconnects.
        log = functools.partial(
            reader.bus.read, job=reader.job, areas=run_histories.LEDGER_AREAS, timeout=600.0
        )
        ledger = await run_histories.read(log)
        return ledger.history()

    history = read_job(settings, read)
    if history is not None and history.is_restart_mode:
        raise UsageError(
            "this run has no ledger, because restart mode does not track samples",
            hint="run the script in ring mode to record which samples each step uses",
        )
    return history


def _assigned_steps(history: StepHistory) -> list[AssignedSteps]:
    """Merge adjacent step ranges of `history` with equal assignments, and return a row for each."""
    history.steps.merge_old_spans(unmerged_spans=0)
    steps = []
    for span in history.steps.spans:
        owners = history.steps.owners(span)
        ranges = [Range(worker=worker, first=first, end=end) for worker, first, end in owners]
        steps.append(AssignedSteps(span.first, span.end - 1, span.generation, ranges))
    return steps


def _assignment_cells(steps: AssignedSteps) -> tuple[object, ...]:
    slots = ", ".join(f"{share.worker} {share.first}..{share.end - 1}" for share in steps.ranges)
    return f"{steps.first}..{steps.last}", steps.generation, slots


def _sample_cells(use: SampleUse) -> tuple[object, ...]:
    worker = use.worker or use.missing
    if use.step is None:
        return use.epoch + 1, "-", "-", worker, use.run
    return use.epoch + 1, use.step, use.slot, worker, use.run
