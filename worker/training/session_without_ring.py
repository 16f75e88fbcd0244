"""What a script holds that only takes shards: a way to the job's log, without a ring."""

from __future__ import annotations

from collections.abc import Callable

from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.worker.process.failure import Left, failure

_PATIENCE = 600.0  # seconds that a worker which starts while the broker is away waits for it


class LeaseSession:
    """The process's `current_session` from its first lease on; `reknit.join()` may follow and takes its place."""

    def __init__(self, context: WorkerContext) -> None:
        self.context = context
        self.leaving = ""  # why this worker is to leave, "" while it is not
        self.at_work = 0  # loops over shards that go on: they look at `leaving` between two of them
        self.give_back: Callable[[], None] | None = None  # says that the last such loop was left
        self.bus = BusThread(context.endpoint, context.worker)
        self.bus.start(timeout=_PATIENCE)

    def failed(self, error: BaseException) -> None:
        """Say that the script raised."""
        me = self.context
        self.bus.post(me.job, failure(error, worker=me.worker, incarnation=me.incarnation))

    def drain(self, reason: str) -> None:
        """Leave, once the shard is done that was begun; called in a signal's handler."""
        self.leaving = reason or "asked to leave"
        if not self.at_work:
            raise Left(self.leaving)
