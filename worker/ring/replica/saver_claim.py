"""Elects the saver that writes a checkpoint, through a claim file in the checkpoint storage.

A claim is a lease: its first line names the writer's node, and the writer keeps changing the second
line. The election only avoids redundant writes. Each saver writes to a separate directory, so it is
safe to take over from a writer that is merely slow.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from reknit._utils.errors import ReknitError
from reknit.checkpoint.storage import ObjectPath, StoragePath

_RENEWAL_INTERVAL = 2.0  # Some object stores allow only one write to an object per second.
_POLL_INTERVAL = 0.5
# Polls are counted instead of seconds, so that a claim does not expire while the storage hangs.
_POLLS_UNTIL_EXPIRY = 20


def try_acquire(claim: StoragePath, node: str) -> bool:
    """Create a claim, or reuse the claim that a failed attempt of this node has left behind."""
    if _create(claim, node):
        return True
    contents = _read(claim) or b""
    owner, _, _ = contents.partition(b"\n")
    return owner == node.encode()


def wait_for_release(claim: StoragePath) -> bool:
    """Wait until the writer removes its claim. Return False if the claim expires instead."""
    contents = _read(claim)
    unchanged_polls = 0
    while contents is not None:
        if unchanged_polls == _POLLS_UNTIL_EXPIRY:
            return False
        time.sleep(_POLL_INTERVAL)
        previous = contents
        contents = _read(claim)
        unchanged_polls = unchanged_polls + 1 if contents == previous else 0
    return True


@contextlib.contextmanager
def hold(claim: StoragePath, node: str) -> Iterator[None]:
    """Renew an acquired claim in the background, and release it on exit."""
    finished = threading.Event()

    def renew() -> None:
        while not finished.wait(_RENEWAL_INTERVAL):
            # The save itself reports a storage failure.
            with contextlib.suppress(OSError, ReknitError):
                claim.write_bytes(f"{node}\n{secrets.token_hex(8)}".encode())

    thread = threading.Thread(target=renew, name="saver-claim", daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()  # A late renewal would create the file again.
        claim.unlink(missing_ok=True)


def _create(claim: StoragePath, node: str) -> bool:
    """Create a file that holds the node's name. Return False if the file already exists."""
    if isinstance(claim, ObjectPath):
        return claim.create(node.encode())

    assert isinstance(claim, Path)
    claim.parent.mkdir(parents=True, exist_ok=True)
    try:
        claim.touch(exist_ok=False)
    except FileExistsError:
        return False
    with contextlib.suppress(OSError):  # On a full disk, the caller must still remove the file.
        claim.write_bytes(node.encode())
    return True


def _read(claim: StoragePath) -> bytes | None:
    try:
        return claim.read_bytes()
    except FileNotFoundError:
        return None
