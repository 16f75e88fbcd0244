"""Finds the snapshot parts on spare nodes, which have no rank that could report them."""

from __future__ import annotations

import time
from collections.abc import Sequence

from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.worker.state.group import report

from . import transfer
from .parts import PartCopy

_RETRY_PAUSE = 1.0


def copies_on_spares(context: RunContext, spares: Sequence[tuple[str, str]]) -> list[PartCopy]:
    """Return the copies on some nodes, given their names and addresses.

    Like replicas, they have no digests.
    """
    deadline = time.monotonic() + context.unresponsive_timeout
    copies = []
    for node, address in spares:
        copies += _copies_on(context, node, address, deadline)
    return copies


def _copies_on(context: RunContext, node: str, address: str, deadline: float) -> list[PartCopy]:
    while True:
        try:
            with transfer.connect(context, node, address) as connection:
                parts = transfer.list_parts(connection)
        except (OSError, ReknitError) as error:
            may_return = transfer.is_unresponsive(error) and time.monotonic() < deadline
            if not may_return:
                report(
                    f"warning: failed to list the snapshots on spare node {node}, so they are not "
                    f"used: {error}"
                )
                return []
            time.sleep(_RETRY_PAUSE)
        else:
            return [
                PartCopy(part=part, name=name, node=node, address=address, last_step=part.step)
                for name, part in parts.items()
            ]
