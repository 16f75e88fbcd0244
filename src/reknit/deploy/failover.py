"""Finds a job's broker through the checkpoint directory, and starts it if the job has none.

A launcher calls `connect` at its start, runs `follow` as a task, and calls `release` after it
has stopped its broker. `reknit.job.run.failover` has the rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Literal

from reknit._utils import output
from reknit._utils.background_tasks import Tasks, until_next_period, wait_for_event
from reknit._utils.errors import (
    ControlPlaneUnreachable,
    ReknitError,
    RendezvousTimeout,
    RunFailed,
    StoreUnreachable,
    Unauthorized,
)
from reknit._utils.mounts import has_local_locks
from reknit.bus.bus import Bus
from reknit.checkpoint.broker_records import BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import change_path
from reknit.checkpoint.storage import in_thread, is_outage, read_if_exists, storage_path
from reknit.config.child_process_env import BROKER_HOST, PREVIOUS_BROKER_HOST
from reknit.config.hosts import join, split
from reknit.config.sockets import free_port
from reknit.events import JobSubmitted
from reknit.job.run import failover
from reknit.job.run.failover import BrokerRecord, BrokerWatch, Contact, Verdict

from . import greeting, rendezvous
from .broker_leases import LeaseReader, Renewals
from .broker_lookup import READ_ONLY_HOLDER, stored_server_name
from .control_plane import ControlPlane, Notify
from .rendezvous import RendezvousRole

_POLL_INTERVAL = 0.2  # While this node has no broker.
_CHECK_INTERVAL = 5.0  # While it has one.
_NOTICE_DELAY = 3.0
_PING_TIMEOUT = 2.0
_HOSTING_PAUSE = 15.0
_NEEDS_STORAGE = "no node can take over the control plane until the checkpoint directory works"
_LOGIN_TIMEOUT = 5.0  # Seconds after which a starting node looks for the broker again.


class Failover:
    """One launcher's part in deciding which node runs the control plane.

    Attributes:
        record: The record of this node's broker. It stays None if this node does not share the
            directory with the broker's node, and such a node never takes over.
        run: The run to which this node belongs, or an empty string.
    """

    def __init__(
        self,
        role: RendezvousRole,
        spec: JobSubmitted,
        plane: ControlPlane,
        notify: Notify,
        is_leaving: Callable[[], bool],
    ) -> None:
        self.record: BrokerRecord | None = None
        self.run = ""
        self.precedes_rollbacks = False  # See `ControlPlaneHosted`.
        self._role = role
        self._spec = spec
        self._plane = plane
        self._notify = notify
        self._is_leaving = is_leaving
        self._records = self._records_of(role.job, role.group)
        self._renewals: Renewals | None = None
        self._may_host_at = 0.0  # A node that has failed to start a broker first lets others try.
        self._problem = ""  # The latest error of the storage or of a login.

    @property
    def can_take_over(self) -> bool:
        """Whether this node would replace a broker that stops now."""
        return (
            bool(self.record) and time.monotonic() >= self._may_host_at and not self._is_leaving()
        )

    @property
    def missed_end(self) -> str:
        """The error of a node that must not revive its run."""
        return f"run {self.run} ended while this node was disconnected"

    async def connect(self, source: str, timeout: float) -> Bus:
        """Find the job's broker or start it, and log in."""
        role, plane = self._role, self._plane
        if role.rendezvous and (not role.may_host or await rendezvous.is_served(role)):
            await rendezvous.select_broker(role, plane)
        watch = BrokerWatch(self.run, self._spec)
        try:
            async with asyncio.timeout(None if timeout == math.inf else timeout):
                while True:
                    may_move = not plane.has_endpoint or (self.record and not plane.hosts_broker)
                    if may_move and await self._find_or_start(watch) == "ended":
                        raise RunFailed(self.missed_end)
                    try:
                        return await rendezvous.log_in(plane.endpoint, source, _LOGIN_TIMEOUT)
                    except Unauthorized:
                        raise
                    except ControlPlaneUnreachable as error:  # Its node may have died just now.
                        self._problem = str(error)
                    await self._read_latest(plane.endpoint.store)
                    watch = BrokerWatch(self.run, self._spec)
        except TimeoutError:
            raise RendezvousTimeout(
                f"timed out after {timeout:g} s: {self._describe_wait(watch)}",
                hint="check that the nodes can reach each other and the checkpoint directory; "
                "--local-addr selects the address that a node announces",
            ) from None

    async def follow(
        self, bus: Bus, on_takeover: Callable[[BrokerRecord], Awaitable[None]]
    ) -> Literal["displaced", "ended"]:
        """Replace or follow the broker whenever it is lost. Return when this node must leave.

        `on_takeover` receives the record of the previous broker.
        """
        disconnected = asyncio.Event()
        bus.add_connection_lost_callback(disconnected.set)
        while True:
            disconnected.clear()
            if self._plane.hosts_broker or bus.connected or not self.record:
                if await self.is_displaced(bus):
                    return "displaced"
                await wait_for_event(
                    disconnected, until_next_period(time.monotonic(), _CHECK_INTERVAL)
                )
                continue
            watch = BrokerWatch(self.run, self._spec)
            verdict = await self._find_or_start(watch, bus)
            if verdict == "ended":
                return "ended"
            if verdict == "claim":
                assert watch.record
                await on_takeover(watch.record)
            await asyncio.sleep(_POLL_INTERVAL)  # The client needs a moment to reconnect.

    async def is_displaced(self, bus: Bus) -> bool:
        """Return whether another node has replaced the broker that this node still uses."""
        latest = await self._read_latest(bus.server_name)
        if not self.record:
            return False
        if self._plane.hosts_broker:
            return failover.is_displaced(self.record, latest, self.record.server_name)
        # After a suspension, the client may not have noticed yet that its connection is broken.
        return failover.is_displaced(
            self.record, latest, bus.server_name
        ) and await bus.is_broker_responding(_PING_TIMEOUT)

    def release(self, finished_run: str = "") -> None:
        """Tell the other nodes that this node's broker has stopped, so that they need not wait."""
        if self._renewals:
            self._renewals.release(finished_run)
            self._renewals = None

    def _records_of(self, job: str, group: str) -> BrokerRecords:
        has_rivals = self._spec.max_nodes > 1
        return BrokerRecords(self._role.checkpoint_dir, job, group, has_rivals=has_rivals)

    async def _read_latest(self, server_name: str) -> BrokerRecord | None:
        """Return the latest record if it can be read, and adopt that of the broker in use."""
        if not self.record and (used := greeting.parse_greeting(server_name)):
            # The hosting node may spell the endpoint differently.
            self._records = self._records_of(used.job, used.group)
        with contextlib.suppress(ReknitError, OSError):
            latest = own = await in_thread(self._records.latest)
            if latest and not self.record and latest.server_name != server_name:
                # The job may have moved since this node found the broker at the endpoint.
                own = await in_thread(lambda: self._records.named(server_name, before=latest))
            if own and own.server_name == server_name:
                self._use(own)
            return latest
        return None

    async def _find_or_start(self, watch: BrokerWatch, bus: Bus | None = None) -> Verdict:
        """Wait until the latest broker replies, or this node has started the next one."""
        notice_at = time.monotonic() + _NOTICE_DELAY
        contacts: dict[BrokerRecord | None, Contact] = {}
        reader = LeaseReader(
            self._records, RunRecords.at(self._role.checkpoint_dir, self._role.job)
        )
        has_warned = False

        async def probe(record: BrokerRecord) -> None:
            while watch.record == record:
                contacts[record] = await greeting.contact(
                    *split(record.address), record.server_name
                )
                await asyncio.sleep(_POLL_INTERVAL)

        async with Tasks() as probes:
            while not (bus and bus.connected):
                try:
                    previous = watch.record
                    await in_thread(reader.update, watch, self._role.secret_tag)
                    record = watch.record
                    if record and record != previous:
                        probes.start(probe(record))
                    contact = contacts.get(record, "silent")
                    if contact == "refused" and reader.is_stalled:
                        contact = "silent"  # The broker may only be starting, so this waits longer.
                    verdict = watch.verdict(contact, self._role.secret_tag)
                    if await self._apply(verdict, watch):
                        return verdict
                except (ReknitError, OSError) as error:
                    # A node that is still starting has nothing to lose, so it reports the cause.
                    if not (bus or isinstance(error, StoreUnreachable) or is_outage(error)):
                        raise
                    self._problem = str(error)
                    # A failed start of the broker has its own warning.
                    if bus and not (has_warned or time.monotonic() < self._may_host_at):
                        has_warned = True
                        self._notify(f"{_NEEDS_STORAGE}: {error}", warning=True)
                if not bus and time.monotonic() > notice_at:
                    notice_at = math.inf
                    output.note(f"waiting, because {self._describe_wait(watch)}")
                await asyncio.sleep(_POLL_INTERVAL)
        return "connect"

    async def _apply(self, verdict: Verdict, watch: BrokerWatch) -> bool:
        """Act on a verdict, and return whether the wait is over."""
        if verdict == "connect":
            assert watch.record
            self._use(watch.record)
            return True
        if verdict == "wait" or self._is_leaving():
            return False
        return verdict == "ended" or await self._start_broker(watch)

    def _describe_wait(self, watch: BrokerWatch) -> str:
        if record := watch.record:
            return f"the broker of job {self._role.job} at {record.address} does not reply"
        return self._problem or f"{self._role.checkpoint_dir} does not respond"

    def _use(self, record: BrokerRecord) -> None:
        """Direct this node's processes to a broker."""
        if record == self.record:
            return
        # The endpoint through which this node has first connected may be forwarded to the broker.
        if self.record or not (self._role.rendezvous and self._plane.has_endpoint):
            self._plane.use_broker(
                rendezvous.endpoint_at(
                    self._role.secret, self._role.job, record.address, record.server_name
                )
            )
        if self.record:
            self._notify(f"node {record.node} now runs the control plane")
        self.record = record

    async def _start_broker(self, watch: BrokerWatch) -> bool:
        """Claim the next record and start its broker. Return whether this node now has a broker."""
        role, plane = self._role, self._plane
        if time.monotonic() < self._may_host_at:
            return False
        # Only the first broker needs the endpoint's port, which a suspended one may still occupy.
        endpoint = None if self.record else role.rendezvous
        if not endpoint and await in_thread(self._is_store_used_by_another_job, watch):
            return False
        port = endpoint.port if endpoint else role.port or free_port(role.address)
        address = join(role.address, port)
        credentials = rendezvous.credentials_of(role, address, self._records.group)
        record = BrokerRecord(
            number=watch.record.number + 1 if watch.record else 1,
            address=address,
            server_name=credentials.server_name,
            node=role.node,
            secret_tag=role.secret_tag,
        )
        if not await in_thread(self._claim, record):
            return False

        self._renewals = Renewals(self._records, record)
        previous = watch.record.node if watch.record else ""
        plane.service_env = {BROKER_HOST: role.node, PREVIOUS_BROKER_HOST: previous}
        try:
            if await in_thread(self._needs_new_store, watch):
                await in_thread(plane.directory.start_new_store)
            if endpoint:
                await rendezvous.select_broker(role, plane, credentials)
            else:
                plane.use_broker(
                    rendezvous.endpoint_at(role.secret, role.job, address, record.server_name)
                )
                plane.try_start_broker("run", role.address, port, credentials)
        except (ReknitError, OSError) as error:
            if self.record:
                if not self._may_host_at:
                    problem = f"failed to take over the control plane; retrying: {error}"
                    self._notify(problem, warning=True)
                self._may_host_at = time.monotonic() + _HOSTING_PAUSE
            raise
        finally:
            if not plane.hosts_broker:
                await in_thread(self.release)
        if plane.hosts_broker:
            self.record = record
        return plane.hosts_broker or bool(endpoint)

    def _claim(self, record: BrokerRecord) -> bool:
        if self.run and self._spec.mode == "ring":
            directory = storage_path(self._role.checkpoint_dir) / self._role.job
            self.precedes_rollbacks = read_if_exists(change_path(directory, 1)) is None
        return self._records.claim(record)

    def _is_store_locked(self) -> bool:
        directory = self._plane.directory
        return directory.is_broker_locked and not directory.holder().startswith(READ_ONLY_HOLDER)

    def _is_store_used_by_another_job(self, watch: BrokerWatch) -> bool:
        """Return whether a job with the same name runs its broker in this state directory."""
        if not self._is_store_locked():
            return False
        if watch.record is None:
            return True
        stored = stored_server_name(self._plane.directory)
        if stored in ("", watch.record.server_name):
            return False
        return self._records.named(stored, before=watch.record) is None

    def _needs_new_store(self, watch: BrokerWatch) -> bool:
        """Return whether the store is outdated, or a replaced host may still write to it.

        If the nodes share their state directory, NFS keeps the lock of a lost host for minutes.
        """
        directory = self._plane.directory
        if self._is_store_locked():
            return not self._is_store_used_by_another_job(watch)
        stored = stored_server_name(directory)
        may_be_running = watch.record and not (watch.lease and watch.lease.is_released)
        if may_be_running and has_local_locks(directory.path):
            return bool(stored)
        return bool(stored) and not watch.may_keep_event_log(stored)
