"""Finds a job's broker through the checkpoint directory, and starts it if the job has none.

A launcher calls `connect` at its start, runs `follow` as a task, and calls `release` after it
has stopped its broker. `reknit.job.run.failover` has the rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import threading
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
from reknit.bus.bus import Bus
from reknit.checkpoint.broker_records import BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import in_background, in_thread, is_outage
from reknit.config.child_process_env import BROKER_HOST, PREVIOUS_BROKER_HOST
from reknit.config.hosts import join, split
from reknit.config.sockets import free_port
from reknit.events import JobSubmitted
from reknit.job.run import failover
from reknit.job.run.failover import BrokerLease, BrokerRecord, BrokerWatch, Contact, Verdict

from . import greeting, rendezvous
from .broker_lookup import stored_server_name
from .control_plane import ControlPlane, Notify
from .rendezvous import RendezvousRole

_POLL_INTERVAL = 0.2  # While this node has no broker.
_CHECK_INTERVAL = 5.0  # While it has one.
_NOTICE_DELAY = 3.0
_PING_TIMEOUT = 2.0
_LOGIN_TIMEOUT = 5.0  # Seconds after which a starting node looks for the broker again.
_RELEASE_TIMEOUT = 2.0  # This can be short, because a lease that is not released expires.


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
        self._role = role
        self._spec = spec
        self._plane = plane
        self._notify = notify
        self._is_leaving = is_leaving
        self._records = BrokerRecords(role.checkpoint_dir, role.job, role.group)
        self._renewals: _Renewals | None = None
        self._has_failed_to_host = False
        self._problem = ""  # The latest error of the storage or of a login.

    @property
    def can_take_over(self) -> bool:
        """Whether this node would replace a broker that stops now."""
        return bool(self.record) and not (self._has_failed_to_host or self._is_leaving())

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

    async def _read_latest(self, server_name: str) -> BrokerRecord | None:
        """Return the latest record if it can be read, and adopt that of the broker in use."""
        if not self.record and (used := greeting.parse_greeting(server_name)):
            # The hosting node may spell the endpoint differently.
            self._records = BrokerRecords(self._role.checkpoint_dir, used.job, used.group)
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
                    await in_thread(self._read, watch)
                    record = watch.record
                    if record and record != previous:
                        probes.start(probe(record))
                    verdict = watch.verdict(contacts.get(record, "silent"), self._role.secret_tag)
                    if await self._apply(verdict, watch):
                        return verdict
                except (ReknitError, OSError) as error:
                    # A node that is still starting has nothing to lose, so it reports the cause.
                    if not (bus or isinstance(error, StoreUnreachable) or is_outage(error)):
                        raise
                    self._problem = str(error)
                if not bus and time.monotonic() > notice_at:
                    notice_at = math.inf
                    output.note(f"waiting, because {self._describe_wait(watch)}")
                await asyncio.sleep(_POLL_INTERVAL)
        return "connect"

    def _read(self, watch: BrokerWatch) -> None:
        if watch.is_census_due(time.monotonic()):
            terms = RunRecords.at(self._role.checkpoint_dir, self._role.job)
            watch.count_nodes(terms.leases(terms.latest_term()), time.monotonic())
        record = self._records.latest()
        watch.observe(record, self._records.lease(record) if record else None, time.monotonic())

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
        if self._has_failed_to_host:
            return False
        # Only the first broker needs the endpoint's port, which a suspended one may still occupy.
        endpoint = None if self.record else role.rendezvous
        if not endpoint and await in_thread(lambda: plane.directory.is_broker_locked):
            return False  # A launcher that shares the state directory still runs a broker.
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
        if not await in_thread(self._records.claim, record):
            return False

        self._renewals = _Renewals(self._records, record)
        previous = watch.record.node if watch.record else ""
        plane.service_env = {BROKER_HOST: role.node, PREVIOUS_BROKER_HOST: previous}
        try:
            stored = await in_thread(stored_server_name, plane.directory)
            keeps_log = not stored or watch.may_keep_event_log(stored)
            if endpoint:
                await rendezvous.select_broker(role, plane, credentials, keeps_log=keeps_log)
            else:
                plane.use_broker(
                    rendezvous.endpoint_at(role.secret, role.job, address, record.server_name)
                )
                plane.try_start_broker("run", role.address, port, credentials, keeps_log=keeps_log)
        except (ReknitError, OSError) as error:
            if self.record:
                self._has_failed_to_host = True
                self._notify(f"failed to take over the control plane: {error}", warning=True)
            raise
        finally:
            if not plane.hosts_broker:
                await in_thread(self.release)
        if plane.hosts_broker:
            self.record = record
        return plane.hosts_broker or bool(endpoint)


class _Renewals:
    """Renews a lease on a thread, because a start of the broker blocks the event loop."""

    def __init__(self, records: BrokerRecords, record: BrokerRecord) -> None:
        self._finished_run = ""
        self._released = threading.Event()
        self._done = in_background(lambda: self._renew(records, record))

    def release(self, finished_run: str) -> None:
        self._finished_run = finished_run
        self._released.set()
        with contextlib.suppress(TimeoutError):
            self._done.result(_RELEASE_TIMEOUT)

    def _renew(self, records: BrokerRecords, record: BrokerRecord) -> None:
        for count in itertools.count():
            due = time.monotonic() + failover.RENEW_SECONDS
            is_released = self._released.is_set()
            lease = BrokerLease(
                renewals=count, is_released=is_released, finished_run=self._finished_run
            )
            with contextlib.suppress(ReknitError, OSError):  # The term's lease reports an outage.
                records.renew(record, lease)
            if is_released:
                return
            self._released.wait(due - time.monotonic())
