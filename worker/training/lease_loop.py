"""One loop over a lease: the script's thread takes shards and says what became of them, the bus brings more."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping

import msgspec

from reknit.bus.bus import Received
from reknit.bus.follow import Follow
from reknit.config.child_process_env import WorkerContext
from reknit.events import Grant, LeaseGranted, ResultsGiven, ShardResult, ShardsReported, WorkerLeasing
from reknit.runtime.errors import ControlPlaneUnreachable, ShardsFailed, UsageError
from reknit.runtime.formatting import counted
from reknit.worker.process.failure import Left

from .current_session import Live
from .shard_queue import TELL, Report, ShardsInHand

_LOOK = 0.5  # seconds between two looks at whether this worker is to leave
_AGAIN = 30.0  # seconds without an answer after which a question is asked again: the broker may have lost its log
_ENOUGH = 1024 * 1024  # bytes of results that are given at once
_FLUSH = 10.0
_PATIENCE = 600.0  # seconds for which the broker may be away when a lease is begun
_NAMED = 5  # shards that an error names


class LeasedShards:
    """See the module.

    Args:
        session: the way to the log.
        context: who this worker is.
        opened: what it says that the lease is.
    """

    def __init__(self, session: Live, context: WorkerContext, opened: WorkerLeasing) -> None:
        assert session.bus is not None
        self._session, self._bus, self._context, self._opened = session, session.bus, context, opened
        self._cv = threading.Condition()
        self._hand = ShardsInHand()
        self._results: list[ShardResult] = []
        self._last: Grant | None = None  # the answer after which none follows
        self._closed_at: float | None = None
        self._left = False
        if session.give_back is not None:
            session.give_back()
        session.at_work += 1
        self._follow = self._listen()
        self._bus.post(context.job, opened)
        self._stop = self._bus.every(TELL, self._tick)

    def _listen(self) -> Follow:
        """Hear the answers from now on; while the broker is away this waits, as a worker does that starts."""
        until = time.monotonic() + _PATIENCE
        while True:
            try:
                return self._bus.follow(self._hear, job=self._context.job, areas=("lease",), from_seq=0)
            except ControlPlaneUnreachable:
                if self._session.leaving:
                    raise Left(self._session.leaving) from None
                if time.monotonic() > until:
                    raise
                time.sleep(_LOOK)

    def take(self) -> int | None:
        """Return the number of the next shard, once there is one; None when all are done.

        Raises:
            UsageError: this lease is another one than that which was opened under its name.
            ShardsFailed: all others are done, and some were set aside.
            Left: this worker was asked to leave.
        """
        asked = time.monotonic()
        with self._cv:
            while not self._session.leaving:
                number = self._hand.begin(time.monotonic())
                if number is not None:
                    return number
                if self._last is not None:
                    _check(self._last)
                    return None
                self._tell(self._hand.report(time.monotonic(), idle=True))
                self._cv.wait(_LOOK)
                if time.monotonic() - asked > _AGAIN:
                    asked = time.monotonic()
                    self._hand.ask_again()
                    self._bus.post(self._context.job, self._opened)
        raise Left(self._session.leaving)

    def finish(self, value: bytes | None, failure: str) -> None:
        """The shard that was taken last is done, or has failed; `value`: its result, None if it has none."""
        with self._cv:
            token, number = self._hand.finish(time.monotonic(), failure)
            if value is not None:
                self._results.append(ShardResult(number=number, token=token, value=value))
            enough = sum(len(result.value) for result in self._results) > _ENOUGH
            self._tell(self._hand.report(time.monotonic(), at_once=enough))

    def close(self) -> None:
        """End the loop, wherever it is; what was taken and is not done is for others."""
        self._session.at_work -= 1
        self._session.give_back = self.leave
        with self._cv:
            self._closed_at = time.monotonic()
            if self._last is not None:  # what the script does now has nothing to do with shards
                self._bus.post(self._context.job, msgspec.structs.replace(self._opened, over=True))
            self._tell(self._hand.report(time.monotonic(), at_once=True))
        # what is not stored by then is done again by others
        with contextlib.suppress(ControlPlaneUnreachable):
            self._bus.call(lambda _bus: self._follow.stop(), _FLUSH)
            self._bus.call(lambda bus: bus.flush(_FLUSH), _FLUSH)

    def leave(self) -> None:
        """Say that what was taken and is not done is for others, unless that was said."""
        with self._cv:
            if not self._left:
                self._left = True
                self._stop()
                self._tell(Report(), left=True)

    def _tell(self, report: Report | None, *, left: bool = False) -> None:
        if report is None:
            return
        me, lease = self._context, self._opened.lease
        who = {"run": me.run, "lease": lease, "worker": me.worker, "incarnation": me.incarnation}
        results, self._results = tuple(self._results), []
        if results:
            self._bus.post(me.job, ResultsGiven(results=results, **who))  # type: ignore[arg-type]
        told = ShardsReported(results=len(results), left=left, **who, **msgspec.structs.asdict(report))  # type: ignore[arg-type]
        self._bus.post(me.job, told)

    def _tick(self) -> None:
        """On the bus's thread: tell what is done although the next shard takes long, and that the loop was left.

        That not at once: if the script has raised, it says so in a moment, and until then the shard is not for others.
        """
        with self._cv:
            if self._closed_at is None:
                self._tell(self._hand.report(time.monotonic()))
            elif time.monotonic() - self._closed_at > TELL:
                self.leave()

    def _hear(self, received: Received) -> None:
        event, me = received.event, self._context
        if not isinstance(event, LeaseGranted) or event.run != me.run:
            return
        for grant in event.grants:
            if (grant.lease, grant.worker, grant.incarnation) == (self._opened.lease, me.worker, me.incarnation):
                with self._cv:
                    if grant.shards:
                        self._hand.given(event.token, grant.shards)
                    else:
                        self._last = grant
                    self._cv.notify()


def _check(last: Grant) -> None:
    """See that the lease came to a good end."""
    if last.refused:
        raise UsageError(
            f"lease {last.lease!r} was opened with another source: {last.refused}",
            hint="give each source a name of its own; sort what comes in any order, as files of a folder do",
        )
    raise_if_failed(last.lease, {failed.number: failed.reason for failed in last.failed}, last.set_aside)


_AGAIN_IN_A_JOB = "the same command with its --job tries only those again; `reknit shards show` lists them"


def raise_if_failed(lease: str, failed: Mapping[int, str], count: int, hint: str = _AGAIN_IN_A_JOB) -> None:
    """Raise if shards were set aside: so many, of which `failed` names some."""
    if count:
        named = [f"shard {number}: {why}" for number, why in failed.items()][:_NAMED]
        raise ShardsFailed(
            f"{counted(count, 'shard')} of lease {lease!r} failed too often, all others are done: "
            + "; ".join([*named, "…"] if count > len(named) else named),
            hint=hint,
        )
