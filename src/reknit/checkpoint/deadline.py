"""Bounds the time for which a caller waits for checkpoint storage.

A call to a file system that hangs cannot be interrupted. It therefore runs on a daemon thread,
which the caller abandons at the deadline. The threads of a pool or of `asyncio.to_thread` would be
joined when the process exits.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from reknit._utils import log
from reknit._utils.background_writer import resolve
from reknit._utils.errors import CheckpointError, StoreUnreachable

from .listing import Listed
from .local_cache import list_checkpoints
from .object_store import RETRY_TIMEOUT
from .storage import is_address, is_outage

T = TypeVar("T")

LISTING_TIMEOUT = 5.0
"""Seconds to wait for storage if the caller can continue without it."""
RETRY_PAUSE = 1.0
"""Seconds between two attempts to use a directory that returns errors."""
_HINT = "check that the checkpoint storage is available on this node"
_log = log.get("checkpoint")


def in_background(work: Callable[[], T]) -> concurrent.futures.Future[T]:
    """Start `work` on a thread that does not keep the process from exiting."""
    future: concurrent.futures.Future[T] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()
    threading.Thread(
        target=resolve, args=(future, work), name="checkpoint-storage", daemon=True
    ).start()
    return future


async def in_thread(work: Callable[..., T], *args: object, **kwargs: object) -> T:
    """Like `asyncio.to_thread`, but a call that hangs does not keep the process from exiting."""
    return await asyncio.wrap_future(in_background(lambda: work(*args, **kwargs)))


def call_within(work: Callable[[], T], where: object, timeout: float = LISTING_TIMEOUT) -> T:
    """Return the result of `work`, which accesses the storage at `where`.

    Raises:
        StoreUnreachable: If the call takes more than `timeout` seconds. It then continues in the
            background.
    """
    future = in_background(work)
    if not concurrent.futures.wait([future], timeout).done:
        raise StoreUnreachable(f"{where} did not respond within {timeout:g} s", hint=_HINT)
    return future.result()


def list_within(
    checkpoint_dir: Path | str, job: str, timeout: float = LISTING_TIMEOUT
) -> list[Listed]:
    """List a job's checkpoints once, for a caller that can continue without them.

    Raises:
        StoreUnreachable: If the directory or object store fails, or does not respond within
            `timeout` seconds.
    """
    try:
        return call_within(
            lambda: list_checkpoints(checkpoint_dir, job, timeout=0.0), checkpoint_dir, timeout
        )
    except CheckpointError as error:
        raise StoreUnreachable(str(error), hint=_HINT) from error


def call_with_retries(work: Callable[[], T], where: object, timeout: float = RETRY_TIMEOUT) -> T:
    """Return the result of `work`, retrying while the file system at `where` has an outage.

    Raises:
        StoreUnreachable: If the errors last for `timeout` seconds, or one call takes that long.
    """
    if is_address(str(where)):
        return work()  # The client of an object store has its own timeouts and retries.

    deadline = time.monotonic() + timeout
    has_warned = False
    while True:
        try:
            return call_within(work, where, timeout)
        except (CheckpointError, OSError) as error:
            if not is_outage(error):
                raise
            if time.monotonic() >= deadline:
                hint = f"{_HINT}; if only one checkpoint is unreadable, move its directory away"
                raise StoreUnreachable(
                    f"failed to access {where} for {timeout:g} s: {error}", hint=hint
                ) from error
            if not has_warned:
                _log.warning(
                    "failed to access the checkpoint directory; retrying", error=str(error)
                )
            has_warned = True
        time.sleep(min(RETRY_PAUSE, timeout))
