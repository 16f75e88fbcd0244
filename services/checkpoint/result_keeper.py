"""Carries the progress of `reknit.lease` to a job's next event log, with the results.

A shard and its result are in the same file, so no shard is restored without its result. The workers
process the shards again that a lost node had not stored yet.
"""

from __future__ import annotations

import functools
from contextlib import AbstractAsyncContextManager

from msgspec.structs import replace

from reknit._utils.errors import ReknitError, WireError
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.carried_records import CarriedRecords, Key
from reknit.checkpoint.keeper_loop import KeeperLoop
from reknit.checkpoint.storage import in_thread
from reknit.events import JobSubmitted, LeasesRestored, ResultsPublished, ShardsRestored
from reknit.job.leases.inputs import COMMAND_LINE
from reknit.job.leases.results import NO_WORKER
from reknit.job.leases.state import RESULT_AREAS
from reknit.job.leases.stored import Batch, Recorder
from reknit.job.run.lifecycle import hash_command

# The pause between two files is a share of the service's uptime, so that a takeover repeats at most
# that share of the work, and a month needs about a thousand files.
_PAUSE_SHARE = 0.01
_BATCHES_PER_FILE = 16  # With this many, a file is written without a pause.
_HASHED = "pbkdf2:"


class ResultKeeper:
    """Follows the job of an embedded broker, once it has a ring whose control plane can move."""

    def __init__(self) -> None:
        self._loop = KeeperLoop("the results of leases", pause_share=_PAUSE_SHARE)
        self._job = ""
        self._is_following = False
        self._spec: JobSubmitted | None = None
        self._recorder = Recorder()
        self._seq = 0  # Of the latest change.

    def notice(self, job: str, event: object) -> None:
        """Start to follow a job if an input of the service shows that it may need this."""
        if isinstance(event, JobSubmitted) and event.first_lease_term:
            self._job = job
            self._loop.wake()

    def running(self, bus: Bus) -> AbstractAsyncContextManager[None]:
        """Return a context in which the files are read and written."""
        bus.add_new_log_callback(self._forget_log)
        return self._loop.running(lambda: self._update(bus))

    def _forget_log(self) -> None:
        self._spec, self._recorder = None, Recorder()

    def _on_event(self, received: Received) -> None:
        event, recorder = received.event, self._recorder
        if changed := recorder.apply(event):
            self._seq = received.seq
            # No worker can repeat a shard once the loops have ended.
            has_finished = any(lease.is_finished for lease in changed)
            self._loop.wake(is_urgent=has_finished or len(recorder.batches) >= _BATCHES_PER_FILE)
        if isinstance(event, JobSubmitted) and (event.term or 0) == recorder.state.term:
            self._spec = event
            self._loop.wake(is_urgent=recorder.state.is_restoring)

    async def _update(self, bus: Bus) -> None:
        if self._job and not self._is_following:
            self._forget_log()
            await bus.follow(self._on_event, job=self._job, areas=RESULT_AREAS)
            self._is_following = True
        spec, recorder = self._spec, self._recorder
        if not (spec and spec.first_lease_term):
            return
        if recorder.state.is_restoring:
            await self._restore(bus, spec, recorder.state.command)
        elif batches := recorder.batches:
            recorder.batches = []
            try:
                await in_thread(_write, spec, self._job, self._seq, batches)
            except (ReknitError, OSError):
                if self._spec and self._spec.first_lease_term == spec.first_lease_term:
                    recorder.batches[:0] = batches
                raise

    async def _restore(self, bus: Bus, spec: JobSubmitted, command: str) -> None:
        job, term = self._job, spec.term or 0
        records = await in_thread(CarriedRecords, spec.checkpoint_dir, job, "results")
        keys = await in_thread(records.keys)
        for key in (key for key in keys if spec.first_lease_term <= key[0] < term):
            for batch in await in_thread(_read, records, key, command):
                if self._spec is not spec:
                    return  # The next run may not continue these leases.
                opened, results = batch.opened, tuple(batch.results)
                # A replacement of the log between these two leaves shards that lack their results,
                # which readers detect by the count.
                if results:
                    await bus.publish(
                        job, ResultsPublished(spec.run, opened.lease, *NO_WORKER, results)
                    )
                restored = ShardsRestored(
                    batch.run, opened, batch.done, tuple(batch.failed), len(results), batch.is_reset
                )
                await bus.publish(job, restored)
        await bus.publish(job, LeasesRestored(term))


@functools.cache
def _hash(command: str, salt: str) -> str:
    """Return what is stored instead of a command line, whose arguments may contain secrets."""
    if command.startswith(_HASHED):  # It was restored for a run with another command.
        return command
    return f"{_HASHED}{salt}:{hash_command(command.encode(), salt.encode())}"


def _is_hash_of(stored: str, command: str) -> bool:
    salt = stored.removeprefix(_HASHED).rpartition(":")[0]
    return stored == _hash(command, salt)


def _with_command(batch: Batch, command: str) -> Batch:
    code = batch.opened.code | {COMMAND_LINE: command}
    return replace(batch, opened=replace(batch.opened, code=code))


def _read(records: CarriedRecords, key: Key, command: str) -> list[Batch]:
    """Return the batches of a file. The hash of another command remains, and matches no worker."""
    try:
        batches = records.read(key, list[Batch])
    except WireError:
        return []  # The workers process the shards of a damaged file again.
    return [
        _with_command(batch, command)
        if _is_hash_of(batch.opened.code.get(COMMAND_LINE, ""), command)
        else batch
        for batch in batches
    ]


def _write(spec: JobSubmitted, job: str, seq: int, batches: list[Batch]) -> None:
    stored = [
        _with_command(batch, _hash(command, batch.run))
        if (command := batch.opened.code.get(COMMAND_LINE))
        else batch
        for batch in batches
    ]
    records = CarriedRecords(spec.checkpoint_dir, job, "results")
    records.write((spec.term or 0, seq), stored)
    records.delete_before(spec.first_lease_term)
