"""Work on several files at a time, since each waits for a disk or a store."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import TypeVar

from reknit.worker.process.cpu_priority import stand_back

AT_ONCE = 4
T = TypeVar("T")
R = TypeVar("R")


def side_by_side(items: Sequence[T], work: Callable[[T], R]) -> Generator[R, None, None]:
    """Yield what `work` makes of each item when it is done; the first error is raised, and no further item begun."""
    left, done = deque(items), queue.SimpleQueue[R | BaseException]()

    def run() -> None:
        stand_back()
        with contextlib.suppress(IndexError):
            while True:
                item = left.popleft()
                try:
                    done.put(work(item))
                except BaseException as error:  # noqa: BLE001 - raised where it is waited for
                    done.put(error)

    # no pool: the interpreter would wait for its threads at the end, and a disk may be gone for good
    threads = [threading.Thread(target=run, name="checkpoint-file", daemon=True) for _ in items[:AT_ONCE]]
    for thread in threads:
        thread.start()
    try:
        for _ in items:
            result = done.get()
            if isinstance(result, BaseException):
                raise result
            yield result
    finally:
        left.clear()
        for thread in threads:
            thread.join()
