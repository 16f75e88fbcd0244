"""Reads a job's stored history, for a command that cannot use the job's event log.

Example::

    async with open_job_or_history(settings) as source:
        if isinstance(source, HistoryReader):
            print(source.status().state)
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from reknit._utils import output
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, UsageError
from reknit._utils.formatting import format_duration
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.history_files import Found, HistoryFiles
from reknit.checkpoint.storage import call_with_retries, in_thread, storage_path, trying_to
from reknit.config.home import JobDirectory, read_secret, shared_secret
from reknit.config.settings import Settings
from reknit.events import JobSubmitted
from reknit.job.run.failover import CENSUS_SECONDS
from reknit.job.run.terms import LauncherLease
from reknit.job.status.history_limits import MIN_INTERVAL
from reknit.job.status.report import DetailedNodeReport, StatusReport
from reknit.job.status.reporting import mark_interrupted, without_heartbeats
from reknit.job.status.stored import StoredHistory
from reknit.security.key_file import key_path, read_key
from reknit.security.shared_secret import derive

from .broker_finder import JobNotRunning
from .job_reader import JobReader, open_job

_STORAGE_TIMEOUT = 15.0
_CENSUS_POLL_INTERVAL = 0.5
_ENDED = ("completed", "failed", "stopped")
_NO_NODES = "none of its nodes is alive"


class HistoryReader:
    """The latest history in a checkpoint directory, and whether a node still renews its lease.

    Args:
        secrets: The candidates for the job's own secret.
    """

    found: Found  # `read` sets it if it returns True.

    def __init__(self, checkpoint_dir: str, job: str, secrets: Sequence[str]) -> None:
        self.checkpoint_dir = checkpoint_dir
        self.job = job
        self.secrets = secrets
        self.is_alive = False
        self._files = HistoryFiles(checkpoint_dir, job, secrets)
        self._leases: Mapping[str, LauncherLease | None] | None = None
        self._changed_at = -math.inf

    @property
    def history(self) -> StoredHistory:
        """The result of the latest successful `read`."""
        return self.found.history

    @property
    def has_ended(self) -> bool:
        """Whether the latest run has an outcome."""
        return self.history.report["state"] in _ENDED

    async def read(self) -> bool:
        """Read the history, and return whether there is one."""
        with trying_to(f"read the history of job {self.job} in {self.checkpoint_dir}"):
            found = await in_thread(
                call_with_retries, self._files.latest, self.checkpoint_dir, _STORAGE_TIMEOUT
            )
        if found:
            self.found = found
        return bool(found)

    async def check_leases(self) -> bool:
        """Update `is_alive`, and return False if only a later call can decide it."""

        def read() -> Mapping[str, LauncherLease | None]:
            records = RunRecords.at(self.checkpoint_dir, self.job)
            return records.leases(records.latest_term())

        with trying_to(f"read the leases of job {self.job} in {self.checkpoint_dir}"):
            leases = await in_thread(call_with_retries, read, self.checkpoint_dir, _STORAGE_TIMEOUT)
        now, earlier, self._leases = time.monotonic(), self._leases, leases
        if earlier is None:
            self._changed_at = now
        elif any(entry not in earlier.items() for entry in leases.items()):
            self._changed_at, self.is_alive = now, True
        # During a takeover, the new term has no lease for a moment.
        if (earlier is None and not leases) or now - self._changed_at > CENSUS_SECONDS:
            self.is_alive = False
            return True
        return self.is_alive

    async def take_census(self) -> None:
        """Wait until `is_alive` is known."""
        while not await self.check_leases():  # noqa: ASYNC110
            await asyncio.sleep(_CENSUS_POLL_INTERVAL)

    async def live_nodes(self) -> list[str]:
        """Return the nodes that hold a lease, provided that any of them renews it."""
        await self.take_census()
        leases = self._leases.values() if self._leases and self.is_alive else ()
        return sorted({lease.node for lease in leases if lease})

    async def follow(self) -> AsyncIterator[StoredHistory]:
        """Yield the history, and then its updates for as long as the job is running."""
        yield self.history
        while self.is_alive and not self.has_ended:
            await asyncio.sleep(MIN_INTERVAL)
            with contextlib.suppress(ReknitError):  # The storage may return.
                await self.check_leases()
                await self.read()
            yield self.history

    @property
    def _was_killed(self) -> bool:
        return not (
            self.is_alive or self.has_ended or self.history.report["state"] == "interrupted"
        )

    def report(self) -> dict[str, Any]:
        """Return the document of `reknit report --json`."""
        report = self.history.report
        if not self._was_killed:
            return report
        return report | {
            "state": "interrupted",
            "ended": report["started"] + report["wall_seconds"],
            "incidents": [incident | {"ongoing": False} for incident in report["incidents"]],
        }

    def status(self) -> StatusReport:
        """Return the document of `reknit status --json`."""
        if (status := self.history.status) is None:
            raise UsageError(
                f"reknit 0.7.0 has stored only the report and the alerts of job {self.job!r}",
                hint="use `reknit report` or `reknit alerts`",
            )
        if self._was_killed:
            status = replace(status, state="interrupted", reason=_NO_NODES)
        if status.outcome or status.state == "interrupted":
            status = without_heartbeats(status)
        if status.state == "interrupted":
            mark_interrupted(status)
        return status

    def nodes(self) -> list[DetailedNodeReport]:
        """Return the document of `reknit status --nodes --json`."""
        status = self.status()
        gone = {"up": False, "state": "gone", "reason": status.reason, "workers": 0, "members": 0}
        return [
            replace(node, silent=None, **(gone if self._was_killed and node.up else {}))
            for node in self.history.nodes
        ]

    def describe_gaps(self) -> str:
        """Explain why messages and output are missing. The result is empty if they are not."""
        if self.found.is_locked:
            problem = " with another secret" if self.secrets else ", and this command has no secret"
            return (
                f"the job's messages and output are encrypted{problem}; set REKNIT_SECRET or "
                "--secret-file as for the job's nodes; if they had neither, run this command on "
                "the job's node"
            )
        if self.history.has_lost_messages:
            return "the job's secret has changed, so the earlier messages and output are missing"
        return ""


def job_secrets(settings: Settings, directory: JobDirectory) -> list[str]:
    """Return the secrets that a launcher with these settings could have derived for a job."""
    shared = [shared_secret(settings.control.secret, settings.control.secret_file)]
    with contextlib.suppress(UsageError):
        shared.append(read_secret(directory.path / "secret"))
    candidates = [derive(secret, directory.name, "job") for secret in shared if secret]
    if settings.home.secure.exists():
        with contextlib.suppress(ReknitError):
            key = read_key(str(key_path(settings.home.secure)))
            candidates.append(key.for_job(key.secret, directory.name))
    return candidates


async def find_history(settings: Settings) -> HistoryReader | None:
    """Read the history of the job that `--job` names, without deciding whether it is alive."""
    if not settings.job.job:
        return None
    directory = settings.home.job(settings.job.job)
    names = [settings.checkpoint.checkpoint_dir]
    if not settings.is_from_flag("checkpoint_dir"):
        names.append(directory.runs().checkpoint_dir)
    for name in filter(None, names):
        secrets = job_secrets(settings, directory)
        reader = HistoryReader(str(storage_path(name)), directory.name, secrets)
        if await reader.read():
            return reader
    return None


@contextlib.asynccontextmanager
async def open_job_or_history(settings: Settings) -> AsyncIterator[JobReader | HistoryReader]:
    """Like `open_job`, but use the stored history if the latest event log is not available."""
    stored, problem = None, None
    async with contextlib.AsyncExitStack() as stack:
        try:
            reader = await stack.enter_async_context(open_job(settings))
        except (ControlPlaneUnreachable, UsageError) as error:
            problem = error
            stored = None if settings.is_from_flag("nats") else await find_history(settings)
            if stored is None:
                raise
        else:
            if not reader.live and settings.is_from_flag("checkpoint_dir"):
                stored = await _find_later_history(settings, reader)
            if stored is None:
                yield reader
                return

    if not (stored.has_ended or isinstance(problem, JobNotRunning)):  # That error follows a census.
        await stored.take_census()
    await announce(stored)
    yield stored


async def _find_later_history(settings: Settings, reader: JobReader) -> HistoryReader | None:
    """Return the stored history if the job has run elsewhere since it ran on this machine."""
    try:
        stored = await find_history(settings)
    except ReknitError as error:
        output.warn(f"{error}; showing this machine's event log, which may be outdated")
        return None
    latest = await reader.bus.last(reader.job, JobSubmitted)
    spec = latest.event if latest else None
    if not (stored and isinstance(spec, JobSubmitted)):
        return stored
    is_same_job = spec.checkpoint_dir == stored.checkpoint_dir
    return None if is_same_job and (spec.term or 0) >= stored.found.term else stored


async def announce(reader: HistoryReader) -> None:
    """Print where a command's data comes from, and what it lacks."""
    history = reader.history
    text = f"showing the history in {reader.checkpoint_dir}"
    if history.written_at and not reader.has_ended:
        text += f", written {format_duration(max(time.time() - history.written_at, 0.0))} ago"
    if reader.is_alive:
        text += ", because this command cannot use the job's broker"
    output.note(text)
    with contextlib.suppress(ReknitError, OSError):
        records = RunRecords.at(reader.checkpoint_dir, reader.job)
        latest = await in_thread(
            call_with_retries, records.latest, reader.checkpoint_dir, _STORAGE_TIMEOUT
        )
        if latest and latest.run != history.run:
            output.warn(f"the later run {latest.run} has not stored any history")
    if gaps := reader.describe_gaps():
        output.warn(gaps)
