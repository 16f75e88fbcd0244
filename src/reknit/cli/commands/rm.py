"""`reknit rm JOB`: delete the checkpoints and logs of a job that is not running."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_count
from reknit.checkpoint.directory import remove_directory
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.storage import storage_path
from reknit.cli import job_files, options
from reknit.cli.app import app, command_handler
from reknit.config.home import Home, JobDirectory
from reknit.deploy.job_reader import local_job_directory
from reknit.events.subjects import valid_name
from reknit.launcher.term_lease import has_live_term


@app.command()
@command_handler
def rm(
    name: Annotated[
        str, typer.Argument(metavar="JOB", help="Name of the job; see `reknit status --all`.")
    ],
    *,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")] = False,
) -> None:
    """Delete a finished job's checkpoints and logs.

    The command refuses a job that is running or has a pinned checkpoint. It keeps files that you
    have stored next to the checkpoints, and does not follow symbolic links.
    """
    home = Home.at(options.resolve_and_export_settings().control.home)
    job = local_job_directory(home, valid_name(name, "job"), strict=True)
    roots = sorted({job.checkpoint_dir(), str(job.checkpoints), str(job.records)})
    if job.is_in_use:
        raise _running_error(name)

    for root in roots:
        if listed := list_checkpoints(root, name):
            output.note(f"{format_count(len(listed), 'checkpoint')} in {root}/{name}")
    output.note(f"logs and events in {job.path}")
    size = job_files.format_size(job_files.size_on_disk(job))
    if not yes:
        typer.confirm(f"Delete job {name} (size on disk: {size})?", abort=True, err=True)

    # The job may have started during the prompt. The lock keeps its broker from starting now.
    with job.lock_broker("rm") as has_lock:
        if not has_lock:
            raise UsageError(
                f"cannot delete job {name!r}: its event log is locked by {job.holder()}",
                hint="repeat the command when that process has exited",
            )
        _check_removable(job, roots)
        for root in roots:
            job_files.delete_checkpoints(root, name)
        job_files.delete_state(job)
    remove_directory(job.path)  # NFS keeps the lock file until it is closed.

    output.note(f"deleted job {name}")
    for path in (job.path, *(storage_path(root) / name for root in roots)):
        if path.exists():
            output.note(f"kept {path}, which has links or files that reknit does not recognize")


def _check_removable(job: JobDirectory, roots: Sequence[str]) -> None:
    for root in roots:
        if has_live_term(root, job.name, output.note) or job.is_in_use:
            raise _running_error(job.name)
        for checkpoint in list_checkpoints(root, job.name):
            if checkpoint.pinned:
                raise UsageError(
                    f"cannot delete job {job.name!r}: it has a pinned checkpoint",
                    hint=f"run `reknit checkpoints unpin {checkpoint.path}` first",
                )


def _running_error(name: str) -> UsageError:
    return UsageError(
        f"cannot delete job {name!r}: it is running", hint=f"run `reknit stop --job {name}` first"
    )
