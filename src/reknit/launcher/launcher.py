"""Runs `reknit run` on one node, from the submission of the job to the exit of the last process.

The launcher connects to a broker, requests or joins a run, starts the services and the agent, waits
for the agent to exit, and prints a summary.

The first stop signal is forwarded to the agent, and this node leaves gracefully. A later SIGINT or
SIGTERM kills all processes that were started here. SIGUSR1 and SIGUSR2 are only forwarded, unless
`--signals-to-handle` lists them. SIGHUP is ignored in ring mode and under nohup.

No process outlives the launcher. The kernel kills its children when it exits, and as a subreaper it
adopts and kills orphaned descendants.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import signal
import time
from typing import Any

import msgspec
import psutil

from reknit._utils import state_files
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import (
    MISSING_NODES_EXIT_CODE,
    ControlPlaneUnreachable,
    ReknitError,
    RunFailed,
    Unauthorized,
    UsageError,
)
from reknit._utils.output import Color, Screen
from reknit.bus.bus import Bus, Received
from reknit.config.home import JobDirectory, NodeRun, ProcessId
from reknit.config.settings import usable_cores
from reknit.deploy import process_supervisor, reduction_servers, rendezvous
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.job_reader import ACTIVE_RUN, run_service
from reknit.deploy.local_addresses import route_to
from reknit.events import (
    AnyHeartbeat,
    CheckpointFailed,
    DrainRequested,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    RunEndRequested,
    RunRefused,
    RunRemembered,
    subscriptions,
)
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.exit_code import NodeEnd, exit_code
from reknit.job.run.storage_wait import STORAGE_TIMEOUT, StorageWait
from reknit.job.run.terms import SUPERSEDED, LeaseState, registration
from reknit.telemetry import environment

from .command_line import repeat_command
from .departure import FINISH_EVENT_TIMEOUT, Departure, StopCauses
from .host_list_reporter import HostListReporter
from .observer import RunObserver
from .outcome import verify_ledger
from .preemption import PreemptionWatcher
from .preflight import check_transport, oversubscription_warning
from .run_spec import (
    AGENT,
    ControlPlaneLocation,
    LaunchSpec,
    agent_program,
    count_node_workers,
    new_run_id,
)
from .submission import JoinedRun, Submission
from .summary import (
    RunSummary,
    final_summary,
    goodput_line,
    loss_spike_advice,
    next_steps,
    numerical_fault_advice,
    summarize_outcome,
)
from .term_lease import RunView, TermLease, broker_key, read_own_record

LAUNCHER = "launcher"
# Seconds between status checks.
_POLL_INTERVAL = 0.25
# Seconds between status checks in restart mode, which has no progress bar to update.
_QUIET_POLL_INTERVAL = 2.0
# Seconds between checks of whether the local broker can store events.
_STORAGE_CHECK_INTERVAL = 5.0
# Seconds for which the status checks stay frequent, to show the dashboard's URL promptly.
_STARTUP_SECONDS = 10.0
# Seconds that the agent may take to exit, beyond its grace period.
_AGENT_EXIT_MARGIN = 10.0
# Seconds to wait for an event that explains a nonzero exit code of the agent.
_EXIT_EVENT_TIMEOUT = 1.0
# Seconds that the remaining processes may take to exit after the agent.
_SERVICE_GRACE = 5.0
# The event categories needed for the summary of a run. They exclude the per-step events.
_SUMMARY_AREAS = ("job", "node", "worker", "world", "checkpoint")


class Launcher:
    """The lifecycle of one `reknit run` command.

    `run` is called once, on the main thread, and passes through these phases:

    1. `_connect` starts or finds the broker.
    2. `_enter` requests or joins a run, which determines `_spec` and `_node`.
    3. `_join_run` claims the run's term (its right to write checkpoints; see docs/design/runs.md),
       and supervises the agent until its final exit. If a competing run displaces this one before
       it has started, the launcher returns to phase 2 with a new run ID.
    4. `_conclude` determines this node's outcome and prints the summary.
    5. `_shut_down` stops the remaining processes. It also runs after an error in any other phase.

    Signal handlers and background tasks request a stop by updating `_stop`, and `_supervise_agent`
    then stops the agent. A signal before phase 3, or a second signal, cancels the main task
    instead. Only the event loop changes the launcher's fields.
    """

    def __init__(
        self,
        launch: LaunchSpec,
        directory: JobDirectory,
        location: ControlPlaneLocation,
        screen: Screen,
    ) -> None:
        self._launch = launch
        self._directory = directory
        self._location = location
        self._screen = screen
        self._started = time.monotonic()
        self._started_unix_time = time.time()

        self._supervisor = process_supervisor.ProcessSupervisor(
            self._on_process_change, self._on_agent_output
        )
        self._plane = ControlPlane(
            location.directory,
            directory,
            self._supervisor,
            self._notify,
            restart_mode_only=launch.spec.mode != "ring",
        )
        self._host_reporter: HostListReporter | None = None
        if launch.hosts is not None:
            self._host_reporter = HostListReporter(launch.hosts, notify=self._notify)
        self._observer = RunObserver(launch.job, screen, self._plane, launch.node_settings.grace)
        self._preemption = PreemptionWatcher(
            launch.node_settings.preempt_file, launch.node_settings.preempt_url, self._notify
        )
        self._bus: Bus | None = None
        self._main_task: asyncio.Task[str] | None = None
        self._background = Tasks()

        # This node's place in the run. Joining an existing run replaces the name and the spec.
        self._node = launch.node
        self._spec = launch.spec
        # Whether this launcher has submitted or joined a run.
        self.has_joined_run = False
        self._lease: TermLease | None = None
        # Holds the file lock that reserves the node's name.
        self._node_name_lock = contextlib.ExitStack()
        # Set when the current event log has opened any run.
        self._log_has_run = asyncio.Event()

        # Why and how this node exits.
        self._stop = StopCauses()
        self._agent_code = 0
        # The agent's exit code if the job or the broker has rejected it permanently.
        self._rejection_code: int | None = None
        self._broker_failures = process_supervisor.BrokerFailureCounter()
        # Whether this node gave up waiting for the broker.
        self._has_lost_broker = False
        # The outcome as `reknit status --all` shows it.
        self._outcome_text = ""

    async def run(self) -> int:
        """Take part in the job until this node's processes exit, and return the exit code."""
        handled = {
            *self._launch.ranks.stop_signals,
            *process_supervisor.USER_SIGNALS,
            signal.SIGHUP,
            signal.SIGQUIT,
        }
        # nohup starts a command with SIGHUP ignored, and a handler would undo that.
        if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
            handled.remove(signal.SIGHUP)
        process_supervisor.become_supervisor(self._on_signal)
        for number in handled:
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)

        self._main_task = asyncio.create_task(self._participate())
        try:
            outcome = await self._main_task
        except asyncio.CancelledError:
            outcome = "stopped"
        finally:
            await self._shut_down()
        return self._exit_code(outcome)

    async def _participate(self) -> str:
        """Run all phases before the shutdown, and return this node's outcome."""
        self._preemption.check()
        if self._host_reporter is not None:
            await self._host_reporter.check()
        await check_transport(self._launch.spec.transport, self._node)

        bus = await self._connect()
        self._bus = bus
        if self._location.endpoint is not None:
            await self._plane.require_membership_service(bus, self._spec.join_timeout or None)
        # Opening a run needs only this service. The other services start later, so that they do
        # not compete with it for the CPU.
        await self._plane.serve(("membership",))
        self._background.start(self._plane.watch(bus, self._record_processes))

        while True:
            entry = await self._enter(bus)
            if entry.finished is not None:
                await self._report_finished_run(bus, entry.finished)
                return entry.finished.outcome
            if await self._join_run(bus, entry):
                break
            spec = msgspec.structs.replace(self._launch.spec, run=new_run_id())
            self._launch = dataclasses.replace(self._launch, spec=spec)
        return await self._conclude(bus)

    @property
    def _broker_key(self) -> str:
        meeting = self._location.meeting
        if meeting is None:
            return broker_key(self._plane.endpoint.url)
        return broker_key(f"nats://{meeting.rendezvous}")

    @property
    def _is_leaving(self) -> bool:
        return self._stop.requested.is_set() or self._observer.over.is_set()

    def _is_connected_to_run(self, bus: Bus) -> bool:
        """Return whether the bus is connected to the event log that has opened this node's run."""
        return bus.connected and bus.event_log_id == self._observer.event_log

    async def _enter(self, bus: Bus) -> JoinedRun:
        """Wait until the membership service has opened a run for this node."""
        submission = Submission(
            bus,
            self._launch,
            self._directory,
            self._node_name_lock,
            self._screen,
            broker=self._broker_key,
            hosts_broker=self._plane.hosts_broker,
        )
        async with Tasks() as tasks:
            entering = tasks.start(submission.enter())
            stopping = tasks.start(self._stop.requested.wait())
            await asyncio.wait({entering, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if self._stop.fatal_error:
                raise RunFailed(self._stop.fatal_error)
        entry: JoinedRun = entering.result()  # After a stop signal, this raises `CancelledError`.
        self._spec = entry.spec
        self._node = entry.node
        self._observer.take_part_in(entry.spec, entry.node, entry.event_log)
        return entry

    async def _join_run(self, bus: Bus, entry: JoinedRun) -> bool:
        """Run this node's agent.

        Return False if the run never started, because a competing run had precedence.
        """
        # A joining node uses the run's transport.
        if self._spec.transport != self._launch.spec.transport:
            await check_transport(self._spec.transport, self._node)
        is_first_run = not self.has_joined_run
        self.has_joined_run = True
        self._record_processes()
        await bus.serve(run_service(self._launch.job), self._node, self._reply_with_run)
        await bus.serve(run_service(self._launch.job), ACTIVE_RUN, self._reply_with_run)

        lease = self._start_lease(bus)
        self._lease = lease
        register = functools.partial(self._on_new_log, bus)
        bus.on_new_log.append(register)
        bus.on_disconnect.append(lease.renew_now)
        if bus.event_log_id != entry.event_log:
            # The event log was replaced before the callback above was installed.
            register()

        # The launcher that runs the broker must know whether the workers of other nodes are still
        # leaving.
        areas = None if self._plane.hosts_broker else subscriptions.for_launcher(self._spec.mode)
        subscription = await bus.follow(
            self._on_event, job=self._launch.job, areas=areas, abridged=True
        )
        self._observer.is_abridged = subscription.is_abridged
        self._observer.live = True

        await lease.wait_for_claim()
        if is_first_run:
            await self._start_helpers(bus)
        has_lost_claim = lease.is_superseded
        if has_lost_claim:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._observer.over.wait(), FINISH_EVENT_TIMEOUT)
        else:
            await self._run_agent(bus)
        bus.on_new_log.remove(register)

        finished = self._observer.status.finished
        is_withdrawn = finished is not None and finished.withdrawn
        was_displaced = has_lost_claim or is_withdrawn
        if self._stop.requested.is_set() or not was_displaced:
            return True
        await subscription.stop()
        await lease.release()
        return False

    def _start_lease(self, bus: Bus) -> TermLease:
        def observe() -> RunView:
            return RunView(self._observer.spec, self._observer.event_log, self._lease_state(bus))

        return TermLease(
            self._launch,
            self._node,
            self._broker_key,
            observe=observe,
            on_superseded=lambda: self._request_end(bus),
            notify=self._notify,
        )

    async def _start_helpers(self, bus: Bus) -> None:
        """Start the processes and tasks that accompany the agent."""
        workers = count_node_workers(self._spec, self._launch.spec.nproc_per_node)
        available_memory = psutil.virtual_memory().available
        if warning := oversubscription_warning(workers, usable_cores(), available_memory):
            self._notify(warning, warning=True)
        if warning := environment.configuration_warning(os.environ):
            self._notify(warning, warning=True)

        await self._observer.subscribe_heartbeats(bus)
        await self._plane.serve()
        await self._start_reduction_servers()
        if self._host_reporter is not None:
            self._background.start(self._host_reporter.run(bus, self._observer, self._address))
        self._background.start(self._handle_preemption())
        self._background.start(self._end_run_without_storage(bus))

    def _on_event(self, received: Received) -> None:
        self._observer.on_event(received)
        event = received.event
        if isinstance(event, JobSubmitted):
            self._log_has_run.set()
        if isinstance(event, RunRefused) and event.run == self._spec.run:
            self._stop.fail(event.reason)

        lease_events = (JobSubmitted, JobFinished, JobStopRequested, CheckpointFailed)
        if self._observer.live and isinstance(event, lease_events):
            self._renew_lease()

    def _renew_lease(self) -> None:
        if self._lease is not None:
            self._lease.renew_now()

    def _lease_state(self, bus: Bus) -> LeaseState:
        if self._is_leaving or self._observer.status.stopping:
            return "stopping"
        if self._is_connected_to_run(bus):
            return "running"
        return "disconnected"

    def _on_new_log(self, bus: Bus) -> None:
        """Start the recovery after the broker has replaced a lost event log with an empty one."""
        bus.discard_unsent()
        self._log_has_run.clear()
        self._background.start(self._register_run(bus, self._observer.memory, bus.event_log_id))

    async def _register_run(self, bus: Bus, memory: RunRemembered, event_log: str) -> None:
        """Register this node's run with a new event log.

        The membership service continues the run from the `memory` that is registered first, so a
        node with outdated knowledge lets other nodes go first. A node that is leaving does not
        register, so that a resubmitted command can open a new run.
        """
        spec = memory.spec
        decision = registration(await read_own_record(spec, self._launch.job), spec)
        if decision == "defer" and not self._log_has_run.is_set():
            self._notify(
                f"waiting for a node with a more recent state of run {spec.run} to reconnect"
            )
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._log_has_run.wait(), spec.join_timeout or JOIN_TIMEOUT)

        is_obsolete = bus.event_log_id != event_log or self._spec.run != spec.run
        if self._is_leaving or is_obsolete:
            return
        if decision != "completed":
            bus.post(self._launch.job, memory)
        elif self._observer.event_log != event_log:  # Otherwise, the new log reports the end.
            self._stop.fail(
                f"the other nodes completed run {spec.run} while this node was disconnected"
            )

    def _request_end(self, bus: Bus) -> None:
        """Request the end of a superseded run, from the event log that controlled its term."""
        if self._is_connected_to_run(bus) and not self._observer.over.is_set():
            request = RunEndRequested(
                run=self._spec.run, outcome="failed", reason=SUPERSEDED, superseded=True
            )
            bus.post(self._launch.job, request, id=f"superseded/{request.run}")

    async def _connect(self) -> Bus:
        """Start or find the broker, and connect to it."""
        meeting = self._location.meeting
        source = f"{LAUNCHER}/{self._node}"
        if meeting is not None:
            bus = await rendezvous.connect(meeting, self._plane, source)
        else:
            if self._location.endpoint is not None:
                self._plane.use(self._location.endpoint)
            else:
                await self._plane.start_or_join(
                    "run", host=self._location.host, port=self._location.port
                )
            bus = await Bus.connect(
                self._plane.endpoint.acting_as("", self._launch.job), source=source, timeout=5.0
            )
        if not self._plane.hosts_broker:
            self._directory.save_endpoint(self._plane.endpoint)
        return bus

    async def _start_reduction_servers(self) -> None:
        for number in range(self._launch.node_settings.reduction_servers):
            program = reduction_servers.server_program(
                f"{self._node}-rs{number}",
                self._directory,
                self._launch.node_settings,
                endpoint=self._plane.endpoint,
                host=self._address,
                secret=self._launch.secret,
            )
            await self._supervisor.start(program, reduction_servers.has_drained)

    async def _report_finished_run(self, bus: Bus, end: JobFinished) -> None:
        """Print the outcome of a run that finished before this node joined it."""
        await bus.read(
            self._observer.on_event, job=self._launch.job, areas=_SUMMARY_AREAS, abridged=True
        )
        verb = "completed" if end.outcome == "completed" else "finished"
        self._screen.note(
            f"run {end.run} of job {self._launch.job} {verb} before this node joined, so "
            "there is nothing to do; add --resume never to train again from step 0"
        )
        ending = RunSummary(
            end.outcome, end.reason, 0.0, self._observer.status, self._observer.failures
        )
        for text, color in final_summary(ending):
            self._screen.note(text, color)

    async def _reply_with_run(self, _request: bytes) -> bytes:
        """Reply to a ping with the run's ID, or with no data if this node will not continue it."""
        is_abandoning = bool(self._stop.signals) and self._observer.status.mode != "ring"
        if is_abandoning or self._observer.status.finished is not None:
            return b""
        return self._spec.run.encode()

    @property
    def _address(self) -> str:
        """The address at which other nodes can reach this node."""
        if self._location.meeting is not None:
            return self._location.meeting.address
        return self._launch.node_settings.host or route_to(self._plane.endpoint.url)

    async def _run_agent(self, bus: Bus) -> None:
        """Start this node's agent, unless a stop was requested, and wait for its final exit."""
        if self._stop.signals:
            return
        agent = agent_program(
            self._launch,
            self._spec,
            node=self._node,
            endpoint=self._plane.endpoint,
            host=self._address,
            directory=self._directory,
        )
        await self._supervisor.start(agent, self._is_final_agent_exit)
        self._record_processes()
        await self._supervise_agent(bus)
        if error := self._rejection_error():
            raise error  # The job belongs to other nodes, so do not publish its end.

    async def _is_final_agent_exit(self, code: int) -> bool:
        """Return whether the agent's exit is final. Otherwise, the supervisor restarts it."""
        if code == 0 or self._stop.signals or self._stop.fatal_error:
            return True
        if code in (UsageError.exit_code, Unauthorized.exit_code):
            self._rejection_code = code  # The node name is taken, or the credentials are wrong.
            return True
        is_joining_remote_job = not self._plane.hosts_broker and not self._observer.has_joined
        if is_joining_remote_job and self._broker_failures.record_exit(code):
            return True
        # Only the agent knows whether a ring still trains without the broker.
        if code == MISSING_NODES_EXIT_CODE:
            if not self._observer.status.stopping:
                self._give_up_on_broker(self._spec.join_timeout)
            return True

        # A positive code can mean a crash or a deliberate exit. Only a deliberate exit has an
        # event, which may arrive after the process has exited.
        deadline = time.monotonic() + _EXIT_EVENT_TIMEOUT
        while code > 0 and time.monotonic() < deadline:
            if self._observer.agent_left is not None or self._observer.status.finished is not None:
                return True  # The agent has left the job, or the job has finished.
            await asyncio.sleep(0.02)
        return False

    def _rejection_error(self) -> ReknitError | None:
        """Return the error that kept this node from joining the job, if any."""
        if self._rejection_code == Unauthorized.exit_code:
            return Unauthorized(
                f"the broker {self._plane.endpoint.url} rejected the credentials of node "
                f"{self._node!r}",
                hint="check the user name and password, or the credentials file, passed to --nats",
            )
        if self._rejection_code is not None:
            message = f"job {self._launch.job!r} rejected the agent of node {self._node!r}"
            return UsageError(message, hint="choose a different name for this node with --node")
        if self._broker_failures.is_broker_down:
            return ControlPlaneUnreachable(
                f"the broker {self._plane.endpoint.url} became unreachable before this node "
                f"joined job {self._launch.job}",
                hint="the job has probably just finished; if not, run the command again",
            )
        return None

    async def _supervise_agent(self, bus: Bus) -> None:
        """Display the progress and act on stop requests until the agent's final exit.

        A stop signal or a fatal error makes the launcher signal the agent. If the agent is still
        running at `kill_at`, all supervised processes are killed. A `join_timeout` of 0 allows the
        broker to stay unreachable indefinitely.
        """
        agent_exit = asyncio.create_task(self._supervisor.wait(AGENT))
        stopping = self._background.start(self._stop.requested.wait())
        exit_timeout = 2 * self._launch.node_settings.grace + _AGENT_EXIT_MARGIN
        kill_at: float | None = None
        connected_at = time.monotonic()
        while not agent_exit.done():
            await self._wait_for_next_check(bus, agent_exit, stopping)
            self._observer.show()
            await self._observer.subscribe_heartbeats(bus)

            if kill_at is None:
                if self._stop.signals:
                    kill_at = time.monotonic() + exit_timeout
                    await self._leave(bus)
            elif time.monotonic() > kill_at:
                self._notify(
                    "the agent did not exit in time; killing all processes on this node",
                    warning=True,
                )
                self._supervisor.kill()

            if bus.connected:
                connected_at = time.monotonic()
            timeout = self._launch.spec.join_timeout
            if self._needs_broker() and 0 < timeout < time.monotonic() - connected_at:
                self._give_up_on_broker(timeout)

            if self._stop.fatal_error and not self._supervisor.stopping():
                self._supervisor.signal(AGENT, signal.SIGTERM)
                if kill_at is None:
                    kill_at = time.monotonic() + exit_timeout

    async def _wait_for_next_check(
        self, bus: Bus, agent_exit: asyncio.Future[Any], stopping: asyncio.Future[Any]
    ) -> None:
        has_started = time.monotonic() - self._started >= _STARTUP_SECONDS
        is_steady = has_started and bus.connected and not stopping.done()
        if is_steady and self._spec.mode != "ring":
            await asyncio.wait(
                {agent_exit, stopping},
                timeout=_QUIET_POLL_INTERVAL,
                return_when=asyncio.FIRST_COMPLETED,
            )
        else:
            # Wake up in phase with the heartbeats.
            timeout = _POLL_INTERVAL - time.monotonic() % _POLL_INTERVAL
            await asyncio.wait({agent_exit}, timeout=timeout)

    def _needs_broker(self) -> bool:
        """Return whether this node must exit if the broker stays unreachable."""
        if self._lease is not None and self._lease.is_superseded:
            return True
        is_embedded = self._location.endpoint is None
        return is_embedded and self._spec.mode != "ring"

    def _give_up_on_broker(self, timeout: float) -> None:
        meeting = self._location.meeting
        address = self._plane.endpoint.url if meeting is None else meeting.rendezvous
        self._stop.fatal_error = f"the broker at {address} was unreachable for {timeout:g} s"
        self._has_lost_broker = True

    async def _end_run_without_storage(self, bus: Bus) -> None:
        """Stop this node if training has stalled because its broker cannot store events."""
        wait = StorageWait(time.monotonic())

        def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
            nonlocal wait
            wait = wait.after(heartbeat, time.monotonic())

        while not wait.has_expired(time.monotonic()):
            async with contextlib.AsyncExitStack() as sampling:
                if self._plane.storage_problem is not None and bus.connected:
                    listener = await bus.subscribe_heartbeats(on_heartbeat, job=self._launch.job)
                    sampling.push_async_callback(listener.stop)
                await asyncio.sleep(_STORAGE_CHECK_INTERVAL)
            if self._plane.storage_problem is None:
                wait = StorageWait(time.monotonic())
        self._stop.fail(
            f"{self._plane.storage_problem}, and the job has not trained for {STORAGE_TIMEOUT:g} s"
        )

    async def _handle_preemption(self) -> None:
        """Wait for a preemption notice, and handle it like SIGTERM."""
        notice = await self._preemption.wait()
        if not self._stop.signals:
            self._stop.notice = notice
            self._stop.is_preemption = True
            self._stop.add_signal(signal.SIGTERM)

    def _departure(self, bus: Bus) -> Departure:
        return Departure(
            bus,
            self._observer,
            self._stop,
            grace=self._launch.node_settings.grace,
            hosts_broker=self._plane.hosts_broker,
        )

    async def _leave(self, bus: Bus) -> None:
        """Forward the first stop signal to the agent."""
        self._observer.is_leaving = True
        self._renew_lease()
        # An agent that is still starting has no ranks, and ignores some of the other signals.
        number = self._stop.signals[0] if self._observer.has_joined else signal.SIGTERM
        self._supervisor.signal(AGENT, number)

        if self._stop.notice is None:
            self._stop.notice = await self._preemption.poll()
        if self._stop.notice and self._observer.has_joined:
            # Record the reason for the other nodes.
            bus.post(self._launch.job, DrainRequested(target=self._node, reason=self._stop.notice))
        await self._departure(bus).announce(self._notify)

    async def _conclude(self, bus: Bus) -> str:
        """Determine, record and print this node's outcome, and return it."""
        departure = self._departure(bus)
        has_run_agent = self._supervisor.was_started(AGENT)
        code = await self._supervisor.wait(AGENT) if has_run_agent else 0
        outcome, reason = await departure.determine_outcome(code, has_run_agent=has_run_agent)
        self._agent_code = code

        assert self._lease is not None
        if outcome == "completed":
            await self._lease.record_completion()
        await self._observer.find_unannounced_checkpoint()
        status = self._observer.status
        if outcome == "failed" and self._stop.fatal_error and status.finished is None:
            self._outcome_text = summarize_outcome(
                status, "stopped"
            )  # The run is only interrupted.
        else:
            self._outcome_text = summarize_outcome(status, outcome)

        if self._plane.hosts_broker:
            await departure.wait_for_peers(outcome)
        await self._print_summary(bus, outcome, reason)
        return outcome

    async def _print_summary(self, bus: Bus, outcome: str, reason: str) -> None:
        proof = None
        if outcome != "drained" and bus.connected:
            proof = await verify_ledger(bus, self._launch.job, self._notify)
        await bus.flush(2.0)
        self._screen.status("")

        status = self._observer.status
        ending = RunSummary(
            outcome=outcome,
            reason=reason,
            seconds=time.monotonic() - self._started,
            status=status,
            failures=self._observer.failures,
            proof=proof,
            code=self._agent_code,
            fatal_error=self._stop.fatal_error,
        )
        command = functools.partial(repeat_command, self._launch)
        summary = final_summary(ending)
        summary += next_steps(status, outcome)
        summary += loss_spike_advice(status, command)
        summary += numerical_fault_advice(status, command)

        timeline = await self._observer.complete_timeline(bus)
        goodput = goodput_line(timeline, self._observer.status)
        # People and schedulers look for the cause of a failure at the end of the output.
        lines = goodput + summary if outcome == "failed" else summary + goodput
        for text, color in lines:
            self._screen.note(text, color)

    async def _shut_down(self) -> None:
        """Stop all processes and release the locks. Any earlier phase may have been skipped."""
        await self._background.stop()
        bus = self._bus
        if bus is not None:
            with contextlib.suppress(ReknitError):
                await bus.close()
        grace = 0.0 if self._stop.is_forced else _SERVICE_GRACE
        await self._supervisor.stop(grace)
        if self._lease is not None:
            await self._lease.release()
        self._plane.stop()

        state_files.writer.submit(self._node_name_lock.close)
        if self.has_joined_run:
            state_files.writer.submit(lambda: self._write_run_file(None, ended=self._outcome_text))
        state_files.writer.flush(state_files.FLUSH_TIMEOUT)
        for pid in process_supervisor.sweep():
            self._notify(f"failed to kill process {pid}: it is blocked in the kernel", warning=True)

    def _exit_code(self, outcome: str) -> int:
        finished = self._observer.status.finished
        left = self._observer.agent_left
        lacked_nodes = finished is not None and finished.missing_nodes
        is_agent_done = left is not None and left.done
        end = NodeEnd(
            outcome,
            agent_code=self._agent_code,
            stop_signal=self._stop.first_signal,
            has_timed_out=self._has_lost_broker or lacked_nodes,
            is_dismissed=self._observer.was_removed or is_agent_done,
        )
        return exit_code(end)

    def _on_signal(self, number: int) -> None:
        """Forward a signal, or request or force a stop, as the module's docstring describes."""
        if number == signal.SIGHUP and self._spec.mode == "ring":
            return
        if number not in self._launch.ranks.stop_signals:
            if self._observer.has_joined:
                self._supervisor.signal(AGENT, number)
            return
        if self._stop.signals and number not in (signal.SIGINT, signal.SIGTERM):
            # A closing terminal, for example, sends SIGHUP twice. That must not shorten the grace
            # period.
            return
        if self._stop.is_preemption and number == signal.SIGTERM:
            # The preemption notice announced this SIGTERM, so it must not shorten the grace period.
            return

        self._stop.add_signal(number)
        if self._stop.is_forced:
            self._notify("killing all processes on this node", warning=True)
            self._supervisor.kill()
        if not self.has_joined_run or self._stop.is_forced:
            assert self._main_task is not None
            self._main_task.cancel()

    def _on_process_change(self, notice: process_supervisor.Notice) -> None:
        if notice.kind in {"died", "given up"}:
            self._notify(str(notice), warning=True)
        if notice.kind == "given up" and notice.name in {AGENT, "membership"}:
            self._stop.fail(str(notice))
        if notice.kind == "started" and self._observer.live:
            self._record_processes()

    def _on_agent_output(self, _name: str, is_stderr: bool, lines: list[str]) -> None:
        write = self._screen.err if is_stderr else self._screen.out
        for line in lines:
            write(line)

    def _notify(self, text: str, *, warning: bool = False) -> None:
        color: Color = "yellow" if warning else ""
        self._screen.note(text, color)

    def _record_processes(self) -> None:
        """Record this node's processes in the job's run.json."""
        if not self.has_joined_run:
            return
        run = NodeRun(
            node=self._node,
            run=self._spec.run,
            launcher=ProcessId.of(os.getpid(), LAUNCHER),
            children=(*self._plane.process_ids, *self._supervisor.process_ids),
            script=self._launch.spec.script,
            since=self._started_unix_time,
        )
        state_files.writer.submit(lambda: self._write_run_file(run, self._spec.checkpoint_dir))

    def _write_run_file(
        self, run: NodeRun | None, checkpoint_dir: str = "", *, ended: str = ""
    ) -> None:
        """Update or remove this node's entry in run.json.

        Training does not need the file, so a failure only warns.
        """
        try:
            self._directory.note(run, self._node, checkpoint_dir, ended=ended)
        except (UsageError, OSError) as error:
            self._notify(
                f"{error}; `reknit status` may show outdated processes for this node", warning=True
            )
