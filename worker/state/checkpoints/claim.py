"""Elects one of several savers that each have the whole state, through a file in the storage.

A claim is a lease: its first line names the writer's node, and the writer keeps changing the second
line. The election only avoids redundant writes. Each saver writes to a separate directory, so it is
safe to take over from a writer that is merely slow.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from reknit._utils.errors import ReknitError
from reknit.checkpoint.directory import RUN_RECORDS, list_manifests
from reknit.checkpoint.lineage import highest_number
from reknit.checkpoint.storage import (
    StoragePath,
    in_background,
    read_if_exists,
    storage_path,
    write_record,
)
from reknit.config.child_process_env import RunContext

_RENEWAL_INTERVAL = 2.0  # Some object stores allow only one write to an object per second.
_POLL_INTERVAL = 0.5
# Polls are counted instead of seconds, so that a claim does not expire while the storage hangs.
_POLLS_UNTIL_EXPIRY = 20


@contextmanager
def claim_save(context: RunContext, name: str | None) -> Iterator[bool]:
    """Wait for a claim, if one is named, and hold it. Yield False if another node has saved."""
    if name is None:
        yield True
        return
    root = storage_path(context.checkpoint_dir)
    owner = f"{context.node}\n".encode()
    while True:
        claim = root / context.job / RUN_RECORDS / "marks" / f"{context.run}.saving-{name}"
        write_record(claim, owner, overwrite=False)
        if (read_if_exists(claim) or b"").startswith(owner):  # An earlier attempt may have left it.
            break
        latest = highest_number(list_manifests(root, context.job))
        # Wait instead of exiting, because a scheduler may kill the writer once any node exits.
        if not _wait_for_release(claim):
            name += "t"  # Deleting the file could delete a claim that another node has just made.
        elif highest_number(list_manifests(root, context.job)) > latest:
            yield False
            return

    finished = threading.Event()

    def renew() -> None:
        while not finished.wait(_RENEWAL_INTERVAL):
            with suppress(OSError, ReknitError):  # The save itself reports a storage failure.
                claim.write_bytes(owner + secrets.token_hex().encode())

    renewal = in_background(renew)
    try:
        yield True
    finally:
        finished.set()
        renewal.result()  # A late renewal would create the file again.
        claim.unlink(missing_ok=True)


def _wait_for_release(claim: StoragePath) -> bool:
    """Wait until the writer removes its claim. Return False if the claim expires instead."""
    previous = None
    unchanged_polls = 0
    while (contents := read_if_exists(claim)) is not None:
        unchanged_polls = unchanged_polls + 1 if contents == previous else 0
        if unchanged_polls == _POLLS_UNTIL_EXPIRY:
            return False
        previous = contents
        time.sleep(_POLL_INTERVAL)
    return True
