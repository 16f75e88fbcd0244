"""`reknit ledger`: verify that each sample was used once per epoch."""

from __future__ import annotations

import functools

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.deploy.job_reader import JobReader, read_job
from reknit.job.ledger import exactly_once
from reknit.job.ledger.history import LEDGER_AREAS, StepHistory, read_history

group = typer.Typer(
    no_args_is_help=True, help="Verify which samples were used in each step.", rich_markup_mode=None
)
app.add_typer(group, name="ledger")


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


def _read_ledger(settings: Settings) -> StepHistory | None:
    """Return the committed steps of the job's latest run, or None if the job has no run."""

    async def read(reader: JobReader) -> StepHistory | None:
        # Reading a long event log takes minutes, so the timeout allows for reconnects.
        log = functools.partial(reader.bus.read, job=reader.job, areas=LEDGER_AREAS, timeout=600.0)
        return await read_history(log)

    history = read_job(settings, read)
    if history is not None and history.is_restart_mode:
        raise UsageError(
            "this run has no ledger, because restart mode does not track samples",
            hint="run the script in ring mode to record which samples each step uses",
        )
    return history
