"""Finds the snapshot parts on spare nodes, which have no rank that could report them.

A *spare* belongs to the job, but currently runs no ranks. If it ran ranks before a restart, its
memory may hold the only remaining copy of a rank's *part* of a snapshot.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.worker.state.group import report

from . import transfer
from .parts import Part, PartCopy

_RETRY_PAUSE_SECONDS = 1.0


def copies_on_spares(context: RunContext, spares: Sequence[tuple[str, str]]) -> list[PartCopy]:
    """Query the spares in turn, and return the copies that they hold.

    Each spare is tried at least once. A spare that cannot be queried is skipped with a warning,
    because the job can still resume from other copies or from a checkpoint.

    Only the headers are read, so the copies report no steps or digests after their snapshot.

    Args:
        context: The job's credentials. Its ``unresponsive_timeout`` limits the retries for all
            spares together, but does not interrupt a request.
        spares: The node name and the snapshot server's address of each spare.
    """
    deadline = time.monotonic() + context.unresponsive_timeout
    copies = []
    for node, address in spares:
        try:
            parts = _list_with_retries(context, node, address, deadline)
        except (OSError, ReknitError) as error:
            report(
                f"warning: failed to list the snapshots on spare node {node}, so they are not "
                f"used: {error}"
            )
            continue
        copies += [
            PartCopy(part=part, name=name, node=node, address=address, last_step=part.step)
            for name, part in parts.items()
        ]
    return copies


def _list_with_retries(
    context: RunContext, node: str, address: str, deadline: float
) -> dict[str, Part]:
    """Return a node's snapshot headers by file name, or raise the error of the last request.

    An unresponsive node is retried until the monotonic time ``deadline``. A refusal is final.
    """
    while True:
        try:
            with transfer.connect(context, node, address) as connection:
                return transfer.list_parts(connection)
        except (OSError, ReknitError) as error:
            if not transfer.is_unresponsive(error) or time.monotonic() >= deadline:
                raise
        time.sleep(_RETRY_PAUSE_SECONDS)
