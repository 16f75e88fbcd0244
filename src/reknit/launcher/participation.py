"""A node's part in one run: its view of the run, its lease, and its recovery from a lost log.

See docs/design/membership.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
import signal
import time

from msgspec.structs import replace

from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import LISTING_TIMEOUT, RETRY_PAUSE, call_with_retries, in_thread
from reknit.events import (
    AgentJoined,
    AgentLeft,
    AnyHeartbeat,
    CheckpointFailed,
    ControlPlaneHosted,
    DrainRequested,
    Event,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    NodeHeartbeat,
    RunEndRequested,
    RunRefused,
    RunRemembered,
    WorkerRefused,
    WorkerStarted,
    subscriptions,
)
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.lifecycle import remember, skip_to_term
from reknit.job.run.terms import (
    EXPIRY_SECONDS,
    RENEW_SECONDS,
    SUPERSEDED,
    LauncherLease,
    LeaseState,
    LeaseWatch,
    decide_registration,
)
from reknit.job.status.model import Status

from .console import Console
from .submission import JoinedRun
from .term_lease import TermLease, read_leases

_RELEASE_TIMEOUT = 2.0  # This can be short, because a lease that is not removed expires.
_RECORD_TIMEOUT = 15.0
_RECOVERY_READ_TIMEOUT = 2.0  # An outage of the storage delays the recovery by this much.
# Within this time, a second SIGINT is a copy that a wrapper such as `uv run` has forwarded.
_REPETITION_SECONDS = 1.0
_SMALL_JOB_WORKERS = 64  # In larger rings, a launcher receives only its own workers' heartbeats.
_PROGRESS_INTERVAL = 60.0  # In restart mode, a progress line interrupts the script's output.


class StopCauses:
    """The reasons for which a launcher must stop."""

    def __init__(self) -> None:
        self.requested = asyncio.Event()
        self.signal: int | None = None  # The first one. A preemption notice counts as SIGTERM.
        self.notice: str | None = None  # The text of the preemption notice.
        self.is_forced = False  # A SIGINT during the stop has canceled the grace period.
        self.fatal_error: str | None = None
        self.has_lost_broker = False
        self._signaled_at = 0.0

    @property
    def reason(self) -> str | None:
        """The preemption notice, or the name of the signal."""
        return self.notice or (signal.Signals(self.signal).name if self.signal else None)

    def add_signal(self, number: int, now: float) -> None:
        """Request a stop because of a signal."""
        # Schedulers and wrappers repeat SIGTERM, and a closing terminal sends SIGHUP twice. That
        # must not shorten the grace period.
        if not self.signal:
            self.signal, self._signaled_at = number, now
        elif number == signal.SIGINT and now > self._signaled_at + _REPETITION_SECONDS:
            self.is_forced = True
        self.requested.set()

    def fail(self, error: str) -> None:
        """Request a stop because of a fatal error."""
        self.fatal_error = error
        self.requested.set()


class Participation:
    """Follows the run that this node has joined, and keeps the run's term alive."""

    def __init__(
        self,
        bus: Bus,
        job: str,
        joined: JoinedRun,
        console: Console,
        stop: StopCauses,
        *,
        hosts_broker: bool,
    ) -> None:
        self.bus = bus
        self.job = job
        self.node = joined.node
        self.stop = stop
        self.hosts_broker = hosts_broker  # It also becomes true at a takeover.
        # The broker's host must know whether the workers of other nodes are still leaving.
        self.reads_all_events = hosts_broker
        self.tasks = Tasks()
        self.status = Status(job)
        self.finished = asyncio.Event()
        self.is_superseded = False  # The latest renewal found that the run has lost its term.
        self.has_agent_joined = False
        self.agent_left: AgentLeft | None = None
        self.departures: dict[str, AgentLeft] = {}  # What each node's latest agent has reported.
        self.replaced_host = ""  # The node from which this one has taken over the control plane.
        self.precedes_rollbacks = False  # See `ControlPlaneHosted`.
        self.was_removed = False  # The latest drain was deliberate, and needs no replacement.

        self._console = console
        self._event_log = joined.event_log  # The latest log that has opened this run.
        self._memory = RunRemembered(spec=joined.spec)  # What a new log needs to continue the run.
        self._broker = bus.server_name  # The broker of that log.
        self._disconnected_at = 0.0
        self._log_has_run = asyncio.Event()
        self._is_live = False  # The stored events have been replayed.
        self._has_successor = False
        self._refusals: dict[str, str] = {}  # For each worker of this node; empty if it has none.
        self._renewal_due = asyncio.Event()
        self._renewals: asyncio.Task[None] | None = None

    @property
    def spec(self) -> JobSubmitted:
        """The run's submission, whose term changes when a new log continues the run."""
        return self._memory.spec

    @property
    def is_leaving(self) -> bool:
        """Whether the launcher must stop, or the run has finished."""
        return self.stop.requested.is_set() or self.finished.is_set()

    @property
    def refusal(self) -> str:
        """One of the reasons if the job has rejected all workers of this node; otherwise empty."""
        reasons = list(self._refusals.values())
        return reasons[0] if reasons and all(reasons) else ""

    @property
    def was_replaced_before_start(self) -> bool:
        """Whether another run has replaced this one before this node could train in it."""
        finished = self.status.finished
        if finished is None:
            return False
        is_unrequested_stop = finished.outcome == "stopped" and not self.status.stop_reason
        was_replaced = is_unrequested_stop and self._has_successor
        return finished.withdrawn or (was_replaced and not self.has_agent_joined)

    async def start(self, lease: TermLease) -> None:
        """Follow the events, and try to claim the term. A storage outage only delays the claim."""
        bus = self.bus
        attempted = asyncio.Event()
        self._renewals = asyncio.create_task(self._hold_lease(lease, attempted))
        bus.add_connection_lost_callback(self._on_connection_lost)
        bus.add_new_log_callback(self.on_new_log)
        if bus.event_log_id != self._event_log:
            self.on_new_log()  # The log was replaced before the callback was installed.
        areas = None if self.reads_all_events else subscriptions.for_launcher(self.spec.mode)
        self.subscription = await bus.follow(
            self.on_event, job=self.job, areas=areas, abridged=True
        )
        self.status.is_abridged = self.subscription.is_abridged
        self._is_live = True
        self._announce_hosting()
        self.tasks.start(self._follow_ring() if self.spec.mode == "ring" else self._sample_ranks())
        await wait_for_event(attempted, LISTING_TIMEOUT)

    # --- Events and heartbeats ---

    def on_event(self, received: Received) -> None:
        """Apply an event to the status, and print it if it is new."""
        event, run = received.event, self.spec.run
        if self._is_live and isinstance(
            event, JobSubmitted | JobFinished | JobStopRequested | CheckpointFailed
        ):
            self.renew_lease()  # The term or the lease's state may have changed.
        if isinstance(event, RunRefused) and event.run == run:
            self.stop.fail(event.reason)
        elif isinstance(event, JobSubmitted):
            self._log_has_run.set()
            if self.finished.is_set():
                self._has_successor = True  # The summary and the exit code are those of this run.
            elif event.run == run and received.event_log != self._event_log:
                self._event_log, self.status = received.event_log, Status(self.job)
                self._broker = self.bus.server_name
                self._announce_hosting()
                if not event.fails_over:
                    self._console.notify(
                        f"the broker has a new event log; run {run} continues without its history"
                    )
        if self._has_successor or received.event_log != self._event_log:
            return

        status = self.status
        before = copy.copy(status) if self._is_live else None
        status.apply(event, time.monotonic(), received.time, received.seq, stored=received.stored)
        if status.run == run:
            self._memory = remember(self._memory, event)
            if status.finished:
                self.finished.set()
        self._track_departures(event)
        if before:
            self._track_own_node(event)
            self._console.on_event(event, self.spec, before, status)

    def _track_departures(self, event: Event) -> None:
        if isinstance(event, AgentJoined):
            self.departures.pop(event.node, None)
        elif isinstance(event, AgentLeft):
            self.departures[event.node] = event

    def _track_own_node(self, event: Event) -> None:
        match event:
            case AgentJoined(node=self.node):
                self.has_agent_joined = True
            case AgentLeft(node=self.node, is_third_party_report=False):
                self.agent_left = event
            case WorkerStarted(node=self.node):
                self._refusals[event.worker] = ""
            case WorkerRefused(final=True) if event.worker in self._refusals:
                self._refusals[event.worker] = event.reason
            case DrainRequested(target=target):
                # A worker's ID consists of its node's name and a number.
                node = target if target in self.status.nodes else target.rpartition("-")[0]
                if self.node in (target, node):
                    self.was_removed = not (event.alert or event.replace)

    async def _follow_ring(self) -> None:
        """Subscribe to the heartbeats from which the progress bar is drawn."""

        def apply(_job: str, heartbeat: AnyHeartbeat) -> None:
            self.status.apply_heartbeat(heartbeat, time.monotonic())

        if self.spec.max_nodes * self.spec.nproc_per_node <= _SMALL_JOB_WORKERS:
            await self.bus.subscribe_heartbeats(apply, job=self.job)
            return
        subscribed = set()
        while True:
            for name, worker in list(self.status.workers.items()):
                if worker.node == self.node and name not in subscribed:
                    subscribed.add(name)
                    await self.bus.subscribe_heartbeats(apply, job=self.job, member=name)
            await asyncio.sleep(1.0)

    async def _sample_ranks(self) -> None:
        """Receive one node's heartbeats only while a progress line is due, to save wakeups."""
        sampled = asyncio.Event()

        def show(_job: str, heartbeat: AnyHeartbeat) -> None:
            sampled.set()
            if isinstance(heartbeat, NodeHeartbeat) and heartbeat.progress:
                # The model ignores the progress of ranks that are being stopped.
                self._console.show_rank_progress(heartbeat.progress)

        while True:
            await asyncio.sleep(_PROGRESS_INTERVAL)
            if self.bus.connected and not self._console.is_quiet:
                # This node may be a spare.
                members = self.status.world.members if self.status.world else ()
                nodes = [member.node for member in members]
                node = nodes[0] if nodes and self.node not in nodes else self.node
                sampled.clear()
                listener = await self.bus.subscribe_heartbeats(show, job=self.job, member=node)
                await wait_for_event(sampled, _PROGRESS_INTERVAL)
                await listener.stop()

    # --- The term ---

    def renew_lease(self) -> None:
        """Renew the lease early, because the run's term or this node's state has changed."""
        self._renewal_due.set()

    async def release_lease(self) -> None:
        """Stop the renewals, and remove the lease."""
        if task := self._renewals:
            self._renewals = None
            self.renew_lease()
            # An error of the task must not interrupt the shutdown.
            await asyncio.wait({task}, timeout=_RELEASE_TIMEOUT)
            task.cancel()

    async def _hold_lease(self, lease: TermLease, attempted: asyncio.Event) -> None:
        is_failing = False
        while self._renewals:
            self._renewal_due.clear()
            event_log, run = self._event_log, self.spec.run
            state: LeaseState = "running" if self._is_connected() else "disconnected"
            if self.is_leaving or self.status.stop_reason:
                state = "stopping"
            try:
                is_held = await in_thread(lease.renew, self.spec, event_log, state)
            except (ReknitError, OSError) as error:
                if not is_failing and lease.claimed_event_log != event_log:
                    self._console.warn(
                        f"failed to record the run, which its checkpoints need; retrying: {error}"
                    )
                is_failing = True
            else:
                is_failing = False
                # A new log may have continued the run in the next term during the renewal. A result
                # about the old term must not end the run.
                self.is_superseded = not is_held and self._event_log == event_log
                if self.is_superseded and self._is_connected() and not self.finished.is_set():
                    request = RunEndRequested(run, "failed", SUPERSEDED, superseded=True)
                    self.bus.post(self.job, request, id=f"superseded/{run}")
            attempted.set()
            await wait_for_event(self._renewal_due, RETRY_PAUSE if is_failing else RENEW_SECONDS)
        with contextlib.suppress(ReknitError, OSError):  # The lease then expires.
            await in_thread(lease.remove, self.spec)

    def _is_connected(self) -> bool:
        return self.bus.connected and self.bus.event_log_id == self._event_log

    async def record_completion(self) -> None:
        """Record in the checkpoint directory that the run has completed."""
        spec = self.spec

        def record() -> None:
            RunRecords.of(spec, self.job).record_completion(
                spec.run, self._event_log, left_loop_early=self.status.left_loop_early
            )

        try:
            await in_thread(call_with_retries, record, spec.checkpoint_dir, _RECORD_TIMEOUT)
        except (ReknitError, OSError) as error:
            self._console.warn(
                f"failed to mark the run as completed, so the same command may resume it: {error}"
            )

    async def leases_of(self, node: str) -> list[LauncherLease]:
        """Return a node's leases of the latest term, as far as the directory can be read."""
        with contextlib.suppress(ReknitError, OSError):
            async with asyncio.timeout(_RECORD_TIMEOUT):
                if root := self.spec.checkpoint_dir:
                    _, leases = await in_thread(read_leases, root, self.job)
                    return [lease for lease in leases.values() if lease and lease.node == node]
        return []

    async def has_recorded_completion(self) -> bool:
        """Return whether another node has recorded that, as far as the directory can be read."""
        spec, record = self.spec, None
        with contextlib.suppress(ReknitError, OSError):
            async with asyncio.timeout(_RECORD_TIMEOUT):
                record = await in_thread(lambda: RunRecords.of(spec, self.job).latest_of(spec))
        return record is not None and record.run == spec.run and record.has_succeeded

    # --- A lost event log ---

    def _on_connection_lost(self) -> None:
        self._disconnected_at = time.monotonic()
        self.renew_lease()

    def _announce_hosting(self) -> None:
        if self.hosts_broker and self.spec.fails_over:
            event = ControlPlaneHosted(self.node, self.spec.run, self.precedes_rollbacks)
            self.bus.post(self.job, event)
            self.precedes_rollbacks = False  # It would be outdated in a later log.

    def on_new_log(self) -> None:
        """Register the run with a log that has replaced a lost one.

        The old status stays until that log continues the run.
        """
        self.bus.discard_unsent()
        self._log_has_run.clear()
        self.tasks.start(self._register(self._memory, self.bus.event_log_id))

    async def _wait_for_later_term(self, spec: JobSubmitted) -> bool:
        """Wait until the log continues the run. Return True if the later term has died instead."""
        watch = LeaseWatch()
        timeout = max(spec.join_timeout or JOIN_TIMEOUT, 2 * EXPIRY_SECONDS)
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            with contextlib.suppress(ReknitError, OSError):
                _, leases = await in_thread(read_leases, spec.checkpoint_dir, self.job)
                # That node's lease for its broker has already expired.
                lost = {
                    name for name, one in leases.items() if one and one.node == self.replaced_host
                }
                watch.observe(
                    {name: leases[name] for name in leases.keys() - lost}, time.monotonic()
                )
            if watch.verdict(broker="", awaits_survivors=False) == "free":
                return True
            if await wait_for_event(self._log_has_run, RETRY_PAUSE):
                break
        return False

    async def _register(self, memory: RunRemembered, event_log: str) -> None:
        spec, record = memory.spec, None
        with contextlib.suppress(ReknitError, OSError):
            async with asyncio.timeout(_RECOVERY_READ_TIMEOUT):
                record = await in_thread(lambda: RunRecords.of(spec, self.job).latest_of(spec))
        decision = decide_registration(record, spec)
        if decision == "defer" and not self._log_has_run.is_set():
            # The membership service continues the run from the memory that it receives first.
            self._console.notify(
                f"waiting for a node with a more recent state of run {spec.run} to reconnect"
            )
            if await self._wait_for_later_term(spec) and record and record.run == spec.run:
                memory = skip_to_term(memory, record.term)

        # A leaving node does not register, so that a resubmitted command can open a new run.
        if self.is_leaving or self.bus.event_log_id != event_log:
            return
        if decision != "completed":
            if self._disconnected_at and self.bus.server_name != self._broker:
                # A ring's heartbeats end before a silent connection counts as broken.
                since = min(self._disconnected_at, self.status.ring.progressed_at or math.inf)
                memory = replace(memory, outage_seconds=time.monotonic() - since)
            else:
                memory = replace(memory, host="")  # The broker's node has lost only the log.
            self.bus.post(self.job, memory)
        elif self._event_log != event_log:  # Otherwise, the new log delivers the run's end.
            self.stop.fail(
                f"the other nodes completed run {spec.run} while this node was disconnected"
            )
