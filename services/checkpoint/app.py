"""The checkpoint service's process.

It runs the decision logic, and deletes checkpoints in storage.
"""

from __future__ import annotations

from functools import cache

from reknit._utils import log
from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.bus.bus import Bus
from reknit.bus.service_runner.service import Service, run_process, run_service
from reknit.checkpoint.deadline import in_thread
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.run_record import Fenced
from reknit.events import CheckpointDeleted

from . import cleanup
from .decide import CheckpointState, Cleanup, decide

NAME = "checkpoint"
_log = log.get(NAME)
_directory = cache(storage_path)  # Cached, so that there is one connection per object store.


def main() -> None:
    """Run the service until SIGTERM."""
    service = Service(
        name=NAME,
        about=(
            "tracks checkpoint requests, and deletes old checkpoints and the files of "
            "interrupted saves"
        ),
        initial=CheckpointState,
        decide=decide,
        areas=("job", "checkpoint"),
        act=act,
        is_quiet=lambda _state: True,
    )
    run_process(NAME, run_service(service))


async def act(bus: Bus, job: str, action: Cleanup) -> None:
    """Clean up a job's checkpoints, and publish the deletions."""
    root = _directory(action.directory)
    try:
        deleted = await in_thread(
            cleanup.clean_up_checkpoints,
            root,
            job,
            action.run,
            keep=action.keep,
            catalog=action.catalog,
            keep_every=action.keep_every,
            event_log=bus.event_log_id,
        )
    except Fenced:
        return  # The files belong to the nodes that have taken over.
    except (CheckpointError, StoreUnreachable, OSError) as error:
        _log.warning(
            "failed to delete old checkpoints; will retry after the next checkpoint",
            job=job,
            directory=action.directory,
            reason=str(error),
        )
        return
    for checkpoint, reason in deleted.items():
        await bus.publish(
            job, CheckpointDeleted(checkpoint=checkpoint, reason=reason), id=f"{checkpoint}-deleted"
        )
