"""Finds the broker of a job whose control plane can move, for a command that is not a node.

The command reads the `BrokerRecords` in the checkpoint directory, and never writes there. It logs
in with the secret, or with the credentials that a launcher has saved on this machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from reknit._utils import output
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    ReknitError,
    StoreUnreachable,
    Unauthorized,
    UsageError,
)
from reknit.bus.bus import Bus
from reknit.bus.url_file import UrlFile
from reknit.checkpoint.broker_records import BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import call_within, in_thread
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, JobDirectory, shared_secret
from reknit.config.hosts import split
from reknit.config.settings import Settings
from reknit.events import JobSubmitted
from reknit.job.run.failover import CENSUS_SECONDS, BrokerLease, BrokerRecord
from reknit.job.run.terms import LauncherLease

from .broker_lookup import connected, store_directory
from .greeting import contact, parse_greeting
from .rendezvous import endpoint_at

_POLL_INTERVAL = 0.5
_STORAGE_TIMEOUT = 15.0
_TAKEOVER_TIMEOUT = 60.0
_OUTAGE_NOTICE_DELAY = 30.0  # A takeover needs less time.
_SUBMISSION_TIMEOUT = 15.0  # Seconds for a new broker to receive the run from the nodes.
_LOGIN_HINT = "set REKNIT_SECRET or --secret-file to the secret of the job's nodes"


class JobNotRunning(ControlPlaneUnreachable):
    """No node runs the job's broker, and this machine does not have the latest event log."""

    def __init__(self, job: str, checkpoint_dir: str, state: str) -> None:
        super().__init__(
            f"job {job!r} {state}",
            hint=f"`reknit status --job {job} --checkpoint-dir {checkpoint_dir}` shows its "
            "outcome, unless it has ended before storing any history; if it has not completed, its "
            "`reknit run` command resumes it",
        )


class _Broker(NamedTuple):
    group: str
    record: BrokerRecord
    lease: BrokerLease | None

    @property
    def has_finished(self) -> bool:
        return bool(self.lease and self.lease.finished_run)


@dataclasses.dataclass(frozen=True)
class _Reading:
    """What a checkpoint directory says about the job at one moment."""

    checkpoint_dir: str
    brokers: list[_Broker]  # The latest one of each group.
    launchers: dict[str, LauncherLease | None]  # Without those that have died on this machine.

    async def serving(self) -> BrokerRecord | None:
        """Return the record of a broker that replies."""
        records = [record for _, record, lease in self.brokers if not (lease and lease.is_released)]
        # After a second submission at another endpoint, only one broker's node holds the term.
        nodes = {lease.node for lease in self.launchers.values() if lease}
        for record in sorted(records, key=lambda record: record.node not in nodes):
            if await contact(*split(record.address), record.server_name) == "serving":
                return record
        return None


class BrokerFinder:
    """Finds one job's broker, and keeps a connection to it when another node takes over.

    Attributes:
        ended: Set if the run ends while the connection is down, so that its last events are missed.
    """

    def __init__(self, settings: Settings, directory: JobDirectory) -> None:
        self.ended = asyncio.Event()
        self._directory = directory
        self._control = settings.control
        saved = directory.endpoint()
        self._saved = saved if saved and parse_greeting(saved.store) else None
        # The environment may name another directory than the flag of this machine's launcher did.
        names = [settings.checkpoint.checkpoint_dir]
        if self._saved:
            names.insert(0 if directory.is_in_use else 1, directory.runs().checkpoint_dir)
        self._checkpoint_dirs = list(dict.fromkeys(filter(None, names)))

    async def find(self) -> Endpoint | None:
        """Return the job's running broker, and wait for it during a takeover.

        The result is None if the command must use this machine's event log or `reknit up`.
        """
        directory, saved = self._directory, self._saved
        if saved:
            address = saved.url.partition("://")[2]
            if await contact(*split(address), saved.store) == "serving":
                return saved
        home = Home(directory.home)
        # The job may since have run without a rendezvous, which leaves the records outdated.
        is_known_otherwise = not saved and (directory.path.is_dir() or home.up.is_broker_locked)
        has_secret = bool(self._control.secret or self._control.secret_file)
        if not self._checkpoint_dirs or (
            is_known_otherwise and (directory.is_in_use or not has_secret)
        ):
            return None

        has_log = bool(saved and store_directory(home, directory))
        try:
            found = await self._wait_for_broker()
            if isinstance(found, BrokerRecord):
                return self._endpoint_of(found)
            if not found or is_known_otherwise:
                return None
            if has_log and not await in_thread(self._is_log_outdated, found):
                return None
        except (StoreUnreachable, OSError) as error:
            if not (has_log or is_known_otherwise):
                raise
            output.warn(f"failed to check whether the job runs on another machine: {error}")
            return None

        has_ended = any(broker.has_finished for broker in found.brokers)
        state = "has ended" if has_ended else "was interrupted, and none of its nodes is alive"
        nodes = ", ".join(record.node for _, record, _ in found.brokers)
        raise JobNotRunning(
            directory.name, found.checkpoint_dir, f"{state}; its event log is on node {nodes}"
        )

    @contextlib.asynccontextmanager
    async def connected(self, endpoint: Endpoint) -> AsyncIterator[Bus]:
        """Connect to the result of `find`. A child process can use the bus's endpoint too."""
        async with contextlib.AsyncExitStack() as stack:
            url_file = stack.enter_context(contextlib.closing(UrlFile()))
            url_file.write(endpoint.url)
            try:
                bus = await stack.enter_async_context(
                    connected(replace(endpoint, url_file=url_file.path))
                )
            except Unauthorized:
                raise Unauthorized(
                    f"the broker of job {self._directory.name!r} at {endpoint.url} rejected the "
                    "secret",
                    hint=_LOGIN_HINT,
                ) from None
            tasks = await stack.enter_async_context(Tasks())
            tasks.start(self._follow(bus, url_file))
            deadline = time.monotonic() + _SUBMISSION_TIMEOUT
            job = self._directory.name
            while not await bus.last(job, JobSubmitted) and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL)
            yield bus

    async def _follow(self, bus: Bus, url_file: UrlFile) -> None:
        disconnected = asyncio.Event()
        bus.add_connection_lost_callback(disconnected.set)
        while await disconnected.wait():
            disconnected.clear()
            warn_at = time.monotonic() + _OUTAGE_NOTICE_DELAY
            while not bus.connected:
                if time.monotonic() > warn_at:
                    warn_at = math.inf
                    output.warn(
                        f"no node of job {self._directory.name} has replied for "
                        f"{_OUTAGE_NOTICE_DELAY:g} s, so no alert can arrive; waiting for a node"
                    )
                with contextlib.suppress(ReknitError, OSError):  # The storage may return.
                    reading = await self._read()
                    if reading and (record := await reading.serving()):
                        url_file.write(self._endpoint_of(record).url)
                    elif reading and (own := parse_greeting(bus.server_name)):
                        finished = {each.group for each in reading.brokers if each.has_finished}
                        if own.group in finished:
                            self.ended.set()
                await asyncio.sleep(_POLL_INTERVAL)

    async def _wait_for_broker(self) -> BrokerRecord | _Reading | None:
        """Return a live broker, the last reading if no node is alive, or None without records."""
        job = self._directory.name
        started = checked_at = time.monotonic()
        checked = None
        while reading := await self._read():
            if record := await reading.serving():
                return record
            has_ended = all(broker.has_finished for broker in reading.brokers)
            if has_ended or not (reading.launchers or self._may_be_starting(reading)):
                return reading
            now = time.monotonic()
            if checked is None:
                output.note(f"the broker of job {job} does not reply; waiting for a takeover")
                checked, checked_at = reading, now
            elif now - checked_at > CENSUS_SECONDS:
                if reading == checked:
                    return reading
                _raise_if_hopeless(job, reading, checked, now - started)
                checked, checked_at = reading, now
            await asyncio.sleep(_POLL_INTERVAL)
        return None

    def _may_be_starting(self, reading: _Reading) -> bool:
        """Return whether a broker's launcher may be alive, although it has no term yet."""
        local = self._directory.launchers()
        return any(
            not (lease and lease.is_released) and local.get(record.node, True)
            for _, record, lease in reading.brokers
        )

    def _is_log_outdated(self, reading: _Reading) -> bool:
        """Return whether another node has continued the run in this machine's event log."""
        assert self._saved
        for group, latest, _ in reading.brokers:
            records = BrokerRecords(reading.checkpoint_dir, self._directory.name, group)
            if own := records.named(self._saved.store, before=latest):
                lease = records.lease(own)
                return not (lease and lease.finished_run)
        return False

    async def _read(self) -> _Reading | None:
        job = self._directory.name

        def read(checkpoint_dir: str) -> _Reading:
            brokers = [
                _Broker(records.group, record, records.lease(record))
                for records in BrokerRecords.of_each_group(checkpoint_dir, job)
                if (record := records.latest())
            ]
            terms = RunRecords.at(checkpoint_dir, job)
            leases = terms.leases(terms.latest_term()) if brokers else {}
            local = self._directory.launchers()
            launchers = {
                name: lease
                for name, lease in leases.items()
                if lease is None or local.get(lease.node, True)
            }
            return _Reading(checkpoint_dir, brokers, launchers)

        for name in self._checkpoint_dirs:
            reading: _Reading = await in_thread(
                call_within, partial(read, name), name, _STORAGE_TIMEOUT
            )
            if reading.brokers:
                return reading
        return None

    def _endpoint_of(self, record: BrokerRecord) -> Endpoint:
        job, saved = self._directory.name, self._saved
        secret = shared_secret(self._control.secret, self._control.secret_file)
        # A running launcher's credentials are certainly valid.
        if saved and (self._directory.is_in_use or not secret):
            scheme = saved.url.partition("://")[0]
            return replace(saved, url=f"{scheme}://{record.address}", store=record.server_name)
        if not secret:
            raise UsageError(
                f"job {job!r} runs on node {record.node}, but this command lacks its secret",
                hint=_LOGIN_HINT,
            )
        return endpoint_at(secret, job, record.address, record.server_name)


def _raise_if_hopeless(job: str, reading: _Reading, earlier: _Reading, waited: float) -> None:
    """Raise unless a takeover can explain why no broker replies, although nodes are alive."""
    leases = {record: lease for _, record, lease in earlier.brokers}
    for _, record, lease in reading.brokers:
        before = leases.get(record)
        # A broker that was lost just after the earlier reading may have one further renewal.
        if lease and before and not lease.is_released and lease.renewals > before.renewals + 2:
            raise ControlPlaneUnreachable(
                f"job {job!r} runs on node {record.node}, but this machine cannot reach its broker "
                f"at {record.address}",
                hint="permit connections to that address, or run the command on one of the job's "
                "nodes; --local-addr selects the address that a node announces",
            )
    if waited > _TAKEOVER_TIMEOUT:
        raise ControlPlaneUnreachable(
            f"job {job!r} has lost its broker, and no node has taken over within {waited:.0f} s",
            hint="check the output of `reknit run` on the job's nodes, and try again",
        )
