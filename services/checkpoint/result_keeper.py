"""Carries the completed shards of `reknit.lease` to a run's next event log, with their results.

A shard and its result are in the same file, so no shard is restored without its result. The workers
process the shards again that a lost node had not stored yet.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

from msgspec import Struct
from msgspec.structs import replace

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.errors import ReknitError, WireError
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.carried_records import CarriedRecords, Key
from reknit.checkpoint.storage import RETRY_PAUSE, in_thread
from reknit.events import (
    JobSubmitted,
    LeaseLoopChanged,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    ShardsRestored,
    Spans,
)
from reknit.job.leases.ranges import union
from reknit.job.leases.results import NO_WORKER, Completion, ResultMatcher
from reknit.job.leases.state import COMMAND_LINE, RESULT_AREAS

# The pause between two files is a share of the service's uptime, so that a takeover repeats at most
# that share of the work, and a month needs about a thousand files.
_PAUSE_SHARE = 0.01
_MIN_PAUSE = 1.0
_BATCH_BYTES = 1024 * 1024  # A batch must fit into one event.
_RESULT_OVERHEAD = 64  # In bytes.
_BATCHES_PER_FILE = 16  # With this many, a file is written without a pause.
_FLUSH_TIMEOUT = 2.0
_log = log.get("checkpoint")


class _Batch(Struct):
    opened: LeaseLoopChanged
    done: Spans = ()
    results: list[ShardResult] = []
    size: int = 0  # In bytes.


class ResultKeeper:
    """Follows the job of an embedded broker, once it has a ring whose control plane can move."""

    def __init__(self) -> None:
        self._job = ""
        self._spec: JobSubmitted | None = None
        self._matcher = ResultMatcher()
        self._batches: list[_Batch] = []  # Those that are not stored yet.
        self._seq = 0  # Of the latest completion.
        self._restored: JobSubmitted | None = None
        self._is_due = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._is_ending = False

    def notice(self, job: str, event: object) -> None:
        """Start to follow a job if an input of the service shows that it may need this."""
        if isinstance(event, JobSubmitted) and event.fails_over and event.mode == "ring":
            self._job = job
            self._is_due.set()

    @contextlib.asynccontextmanager
    async def running(self, bus: Bus) -> AsyncIterator[None]:
        """Work in the background, and store the latest results on exit, as for a handover."""
        async with Tasks() as tasks:
            task = tasks.start(self._run(bus))
            try:
                yield
            finally:
                self._is_ending = True
                self._wake(is_urgent=True)
                if self._job:
                    await asyncio.wait({task}, timeout=_FLUSH_TIMEOUT)

    def _wake(self, *, is_urgent: bool) -> None:
        self._is_due.set()
        if is_urgent:
            self._is_urgent.set()

    def _forget_log(self) -> None:
        self._matcher = ResultMatcher()

    def _on_event(self, received: Received) -> None:
        event = received.event
        completion = self._matcher.apply(event)
        if isinstance(event, JobSubmitted):
            self._spec, self._batches = event, []
            self._wake(is_urgent=True)
        elif completion and isinstance(event, ShardsReported) and not completion.lacks_results:
            self._seq = received.seq
            self._add(completion)

    def _add(self, completion: Completion) -> None:
        lease, batches = self._matcher.state.leases[completion.lease], self._batches
        code = {name: digest for name, digest in lease.code.items() if name != COMMAND_LINE}
        opened = replace(lease.opened, code=code)
        if not batches or batches[-1].opened != opened or batches[-1].size >= _BATCH_BYTES:
            batches.append(_Batch(opened))
        batch = batches[-1]
        batch.done = union(batch.done, completion.shards)
        batch.results += completion.results
        batch.size += sum(len(result.value) + _RESULT_OVERHEAD for result in completion.results)
        # No worker can repeat a shard once the loops have ended.
        self._wake(is_urgent=lease.is_finished or len(batches) >= _BATCHES_PER_FILE)

    async def _run(self, bus: Bus) -> None:
        await self._is_due.wait()
        if not self._job:
            return
        bus.add_new_log_callback(self._forget_log)
        await bus.follow(self._on_event, job=self._job, areas=RESULT_AREAS)
        started = time.monotonic()
        is_last = is_failing = False
        while not is_last:
            await self._is_due.wait()
            self._is_due.clear()
            self._is_urgent.clear()
            is_last = self._is_ending
            pause = max(_MIN_PAUSE, _PAUSE_SHARE * (time.monotonic() - started))
            try:
                await self._update(bus)
                is_failing = False
            except (ReknitError, OSError) as error:
                if not is_failing:
                    _log.warning("failed to keep a lease's results; retrying", reason=str(error))
                is_failing, pause = True, RETRY_PAUSE
                self._is_due.set()
            if not is_last:
                await wait_for_event(self._is_urgent, pause)

    async def _update(self, bus: Bus) -> None:
        spec = self._spec
        if not (spec and spec.fails_over):
            return
        records = await in_thread(CarriedRecords, spec.checkpoint_dir, self._job, "results")
        if spec.continuation and self._restored is not spec:
            for key in await in_thread(records.keys):
                await self._restore(bus, spec, await in_thread(_read, records, key))
            self._restored = spec
        if batches := self._batches:
            self._batches = []
            try:
                await in_thread(_write, records, spec, self._seq, batches)
            except (ReknitError, OSError):
                self._batches[:0] = batches
                raise

    async def _restore(self, bus: Bus, spec: JobSubmitted, batches: list[_Batch]) -> None:
        for batch in batches:
            opened, results = batch.opened, tuple(batch.results)
            if opened.run != spec.run:
                continue
            # A replacement of the log between these two leaves shards that lack their results,
            # which readers detect by the count.
            await bus.publish(
                self._job, ResultsPublished(spec.run, opened.lease, *NO_WORKER, results)
            )
            await bus.publish(self._job, ShardsRestored(opened, batch.done, len(results)))


def _read(records: CarriedRecords, key: Key) -> list[_Batch]:
    try:
        return records.read(key, list[_Batch])
    except WireError:
        return []  # The workers process the shards of a damaged file again.


def _write(records: CarriedRecords, spec: JobSubmitted, seq: int, batches: list[_Batch]) -> None:
    records.write((spec.term or 0, seq), batches)
    first_term = spec.continuation.first_term if spec.continuation else spec.term
    for key in records.keys():  # noqa: SIM118 - It is not a dictionary.
        if key < (first_term or 0, 0):  # It belongs to an earlier run.
            records.delete(key)
