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
import shutil
import signal
import time
import uuid
from typing import Any

import msgspec
import psutil

from reknit._utils import output, state_files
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
from reknit.config import socket_directory, torchrun_flags
from reknit.config.home import Home, JobDirectory, NodeRun, ProcessId
from reknit.config.modes import restrict_to_mode
from reknit.config.settings import Settings, usable_cores
from reknit.deploy import process_supervisor, reduction_servers, rendezvous
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.job_reader import ACTIVE_RUN, responding_nodes, run_service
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

from . import accelerate_config
from .command_line import repeat_command
from .host_list_reporter import HostReader
from .job_name import JobNamer
from .observer import Observer
from .outcome import (
    RunSummary,
    final_summary,
    goodput_line,
    local_outcome,
    loss_spike_advice,
    next_steps,
    nodes_that_may_continue,
    numerical_fault_advice,
    summarize_outcome,
    verify_ledger,
)
from .preemption import PreemptionWatcher
from .preflight import check_transport, oversubscription_warning
from .run_spec import (
    AGENT,
    ControlPlaneLocation,
    LaunchSpec,
    agent_program,
    build_launch_spec,
    count_node_workers,
    key_for,
    locate_control_plane,
    new_run_id,
    take_secret,
)
from .submission import Entry, Submission
from .term_lease import TermLease, broker_key, read_own_record
from .user_script import find

LAUNCHER = "launcher"
_POLL_INTERVAL = 0.25  # Seconds between status checks.
# Replaces it in restart mode, which has no progress bar, until a stop is requested.
_QUIET_POLL_INTERVAL = 2.0
_STORAGE_CHECK_INTERVAL = 5.0
# Seconds for which the status checks stay frequent, to show the dashboard's URL promptly.
_STARTUP_SECONDS = 10.0
_FINISH_EVENT_TIMEOUT = 5.0  # Seconds to wait for `job.finished` after the agent has exited.
_LINGER = 10.0  # Seconds that the broker stays up after the job, for other nodes to exit.
_MARGIN = 10.0  # Seconds that the agent may take to exit, beyond its grace period.
_SUMMARY_AREAS = ("job", "node", "worker", "world", "checkpoint")
"""The event categories needed for the summary of a run. They exclude the per-step events."""


def run_node(settings: Settings, script: str, args: tuple[str, ...]) -> int:
    """Execute `reknit run`: validate the command, run this node's part of the job, and return the exit code."""
    settings, warnings = restrict_to_mode(settings)
    for warning in warnings:
        output.warn(warning)
    settings = accelerate_config.apply(settings)
    flags = torchrun_flags.interpret(settings, unique_id=str(uuid.uuid4()))
    for note in flags.notes:
        output.note(note)
    found = find(script, args, module=flags.module, no_python=flags.ranks.no_python)
    socket_directory.check()
    home = Home.at(settings.control.home)
    secret = take_secret(settings)
    launch = None
    with contextlib.ExitStack() as stack:
        namer = JobNamer(settings, flags, found, home, stack)
        meeting = None
        if flags.rendezvous is not None:
            meeting = rendezvous.locate(
                flags.rendezvous,
                job_id=flags.job,
                choose_name=lambda: (namer.choose(), namer.resumes),
                secret=secret,
                home=home,
                host=settings.node.host,
            )
            namer.resumes |= meeting.resumes
        directory = home.job(meeting.job if meeting else namer.choose())
        unknown = not directory.path.exists() or directory == namer.created_directory
        at = locate_control_plane(settings, home, directory, meeting)
        key = key_for(home, at, directory.name)
        if key is not None:
            # Make checkpoints, cached data and logs private. Child processes inherit this.
            os.umask(0o077)
        directory.make()
        screen = Screen()
        try:
            order = build_launch_spec(
                settings, flags, found, directory, secret=secret, key=key, meeting=meeting
            )
            launch = Launch(namer.apply_to(order), directory, at, screen)
            namer.record_start(directory)
            code = asyncio.run(launch.run())
            namer.record_exit(directory, code)
            return code
        finally:
            screen.close()
            # If no run started, `reknit status` must not find a job. Another node may share the
            # directory, though.
            if unknown and not (launch and launch.has_joined_run) and not directory.controlled:
                shutil.rmtree(directory.path, ignore_errors=True)


class Launch:
    """The lifecycle of one `reknit run` command."""

    def __init__(
        self,
        order: LaunchSpec,
        directory: JobDirectory,
        plane_at: ControlPlaneLocation,
        screen: Screen,
    ) -> None:
        self._order = order
        self._directory = directory
        self._at = plane_at
        self._screen = screen
        self._node = order.node
        self._spec = order.spec
        self._supervisor = process_supervisor.ProcessSupervisor(
            self._on_process_change, self._on_agent_output
        )
        self._plane = ControlPlane(
            plane_at.directory,
            directory,
            self._supervisor,
            self._notify,
            restart_mode_only=order.spec.mode != "ring",
        )
        hosts = order.hosts
        self._hosts = HostReader(hosts, notify=self._notify) if hosts is not None else None
        self._bus: Bus | None = None
        self._observer = Observer(order.job, screen, self._plane, order.here.grace)
        self._submitted = False
        self._lease: TermLease | None = None
        # Set when the current event log has opened any run of the job.
        self._log_has_run = asyncio.Event()
        self._notices = PreemptionWatcher(
            order.here.preempt_file, order.here.preempt_url, self._notify
        )
        self._notice = ""  # The preemption notice, if one was received.
        self._notice_came_first = False  # Whether the notice arrived before any stop signal.
        self._signals: list[int] = []
        # Set by the first stop signal, preemption notice or fatal error.
        self._stop_requested = asyncio.Event()
        self._work: asyncio.Task[str] | None = None
        self._background = Tasks()
        self._claims = contextlib.ExitStack()
        self._fatal = ""
        self._rejection_code = 0
        """The agent's exit code if the job or the broker rejected it permanently; otherwise 0."""
        self._agent_code = 0
        self._has_lost_broker = False  # Whether this node gave up waiting for the broker.
        self._ended = ""
        self._unreached = process_supervisor.BrokerFailureCounter()
        self._started = time.monotonic()
        self._since = time.time()

    async def run(self) -> int:
        """Submit or join the job, supervise this node's processes until they exit, and return the exit code."""
        handled = {
            *self._order.ranks.stop_signals,
            *process_supervisor.USER_SIGNALS,
            signal.SIGHUP,
            signal.SIGQUIT,
        }
        # The launcher was started with nohup.
        if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
            handled.remove(signal.SIGHUP)
        process_supervisor.become_supervisor(self._on_signal)
        for number in handled:
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)
        self._work = asyncio.create_task(self._take_part())
        try:
            outcome = await self._work
        except asyncio.CancelledError:
            outcome = "stopped"
        finally:
            await self._shut_down()
        return self._code(outcome)

    @property
    def has_joined_run(self) -> bool:
        """Whether this launcher has submitted or joined a run."""
        return self._submitted

    async def _take_part(self) -> str:
        self._notices.check()
        if self._hosts is not None:
            await self._hosts.check()
        await check_transport(self._order.spec.transport, self._node)
        bus = self._bus = await self._connect()
        if self._at.endpoint is not None:
            await self._plane.require_membership_service(bus, self._spec.join_timeout or None)
        # The other services would compete with its startup.
        await self._plane.serve(("membership",))
        self._background.start(self._plane.watch(bus, self._record_processes))
        while True:
            entry = await self._enter(bus)
            if entry.late is not None:
                await self._report_finished_run(bus, entry.late)
                return entry.late.outcome
            if await self._take_part_in(bus, entry):
                break
            spec = msgspec.structs.replace(self._order.spec, run=new_run_id())
            self._order = dataclasses.replace(self._order, spec=spec)
        outcome, reason = await self._determine_outcome(bus)
        assert self._lease is not None
        if outcome == "completed":
            await self._lease.record_completion()
        await self._observer.find_unannounced_checkpoint()
        interrupted = (
            outcome == "failed" and bool(self._fatal) and self._observer.status.finished is None
        )
        self._ended = summarize_outcome(
            self._observer.status, "stopped" if interrupted else outcome
        )
        await self._close(bus, outcome, reason)
        return outcome

    @property
    def _broker_key(self) -> str:
        meeting = self._at.meeting
        return broker_key(
            self._plane.endpoint.url if meeting is None else f"nats://{meeting.rendezvous}"
        )

    async def _enter(self, bus: Bus) -> Entry:
        """Wait until the membership service has opened a run for this node."""
        submission = Submission(
            bus,
            self._order,
            self._directory,
            self._claims,
            self._screen,
            broker=self._broker_key,
            hosts_broker=self._plane.ours,
        )
        async with Tasks() as tasks:
            entering = tasks.start(submission.enter())
            await asyncio.wait(
                {entering, tasks.start(self._stop_requested.wait())}, return_when="FIRST_COMPLETED"
            )
            if self._fatal:
                raise RunFailed(self._fatal)
        entry: Entry = entering.result()  # After a stop signal, this raises `CancelledError`.
        self._spec = entry.spec
        self._node = entry.node
        self._observer.take_part_in(entry.spec, entry.node, entry.event_log)
        return entry

    async def _take_part_in(self, bus: Bus, entry: Entry) -> bool:
        """Run this node's agent.

        Return False if the run never started, because another one had precedence.
        """
        # A joining node uses the run's transport.
        if self._spec.transport != self._order.spec.transport:
            await check_transport(self._spec.transport, self._node)
        is_first_run = not self._submitted
        self._submitted = True
        self._record_processes()
        await bus.serve(run_service(self._order.job), self._node, self._reply_with_run)
        await bus.serve(run_service(self._order.job), ACTIVE_RUN, self._reply_with_run)
        lease = self._lease = TermLease(
            self._order,
            self._node,
            self._broker_key,
            observe=lambda: (self._observer.spec, self._observer.event_log, self._lease_state(bus)),
            on_superseded=lambda: self._request_end(bus),
            notify=self._notify,
        )
        register = functools.partial(self._on_new_log, bus)
        bus.on_new_log.append(register)
        bus.on_disconnect.append(lease.renew_now)
        if bus.event_log_id != entry.event_log:
            register()
        # The launcher that runs the broker must know whether the workers of other nodes are still
        # leaving.
        areas = None if self._plane.ours else subscriptions.for_launcher(self._spec.mode)
        subscription = await bus.follow(
            self._on_event, job=self._order.job, areas=areas, abridged=True
        )
        self._observer.is_abridged = subscription.is_abridged
        self._observer.live = True
        await lease.wait_for_claim()
        if is_first_run:
            await self._start_helpers(bus)
        has_lost_claim = lease.is_superseded
        if has_lost_claim:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._observer.over.wait(), _FINISH_EVENT_TIMEOUT)
        else:
            await self._run_agent(bus)
        bus.on_new_log.remove(register)
        finished = self._observer.status.finished
        is_withdrawn = finished is not None and finished.withdrawn
        if self._stop_requested.is_set() or not (has_lost_claim or is_withdrawn):
            return True
        await subscription.stop()
        await lease.release()
        return False

    async def _start_helpers(self, bus: Bus) -> None:
        """Start the processes and tasks that accompany the agent."""
        workers = count_node_workers(self._spec, self._order.spec.nproc_per_node)
        if warning := oversubscription_warning(
            workers, usable_cores(), psutil.virtual_memory().available
        ):
            self._notify(warning, True)
        if warning := environment.configuration_warning(os.environ):
            self._notify(warning, True)
        await self._observer.subscribe_heartbeats(bus)
        await self._plane.serve()
        await self._start_reduction_servers()
        if self._hosts is not None:
            self._background.start(self._hosts.run(bus, self._observer, self._address))
        self._background.start(self._handle_preemption())
        self._background.start(self._end_run_without_storage(bus))

    def _on_event(self, received: Received) -> None:
        self._observer.on_event(received)
        event = received.event
        if isinstance(event, JobSubmitted):
            self._log_has_run.set()
        if isinstance(event, RunRefused) and event.run == self._spec.run:
            self._fatal = event.reason
            self._stop_requested.set()
        if self._observer.live and isinstance(
            event, JobSubmitted | JobFinished | JobStopRequested | CheckpointFailed
        ):
            self._renew_lease()

    def _renew_lease(self) -> None:
        if self._lease is not None:
            self._lease.renew_now()

    def _lease_state(self, bus: Bus) -> LeaseState:
        if (
            self._stop_requested.is_set()
            or self._observer.over.is_set()
            or self._observer.status.stopping
        ):
            return "stopping"
        return (
            "running"
            if bus.connected and bus.event_log_id == self._observer.event_log
            else "disconnected"
        )

    def _on_new_log(self, bus: Bus) -> None:
        bus.discard_unsent()
        self._log_has_run.clear()
        self._background.start(self._register_run(bus, self._observer.memory, bus.event_log_id))

    async def _register_run(self, bus: Bus, memory: RunRemembered, event_log: str) -> None:
        """Register this node's run with a new event log.

        A node that is leaving gives way to a resubmission.
        """
        spec = memory.spec
        decision = registration(await read_own_record(spec, self._order.job), spec)
        if decision == "defer" and not self._log_has_run.is_set():
            self._notify(
                f"waiting for a node with a more recent state of run {spec.run} to reconnect", False
            )
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._log_has_run.wait(), spec.join_timeout or JOIN_TIMEOUT)
        is_leaving = self._stop_requested.is_set() or self._observer.over.is_set()
        is_obsolete = bus.event_log_id != event_log or self._spec.run != spec.run
        if is_leaving or is_obsolete:
            return
        if decision != "completed":
            bus.post(self._order.job, memory)
        elif self._observer.event_log != event_log:  # Otherwise, the new log reports the end.
            self._fatal = (
                f"the other nodes completed run {spec.run} while this node was disconnected"
            )
            self._stop_requested.set()

    def _request_end(self, bus: Bus) -> None:
        """Request the end of a run whose term is over, from the event log that controlled it in that term."""
        if (
            bus.connected
            and bus.event_log_id == self._observer.event_log
            and not self._observer.over.is_set()
        ):
            request = RunEndRequested(
                run=self._spec.run, outcome="failed", reason=SUPERSEDED, superseded=True
            )
            bus.post(self._order.job, request, id=f"superseded/{request.run}")

    async def _connect(self) -> Bus:
        """Start or find the broker, and connect to it."""
        meeting = self._at.meeting
        source = f"{LAUNCHER}/{self._node}"
        if meeting is not None:
            bus = await rendezvous.connect(meeting, self._plane, source)
        else:
            if self._at.endpoint is not None:
                self._plane.use(self._at.endpoint)
            else:
                await self._plane.start_or_join("run", host=self._at.host, port=self._at.port)
            bus = await Bus.connect(
                self._plane.endpoint.acting_as("", self._order.job), source=source, timeout=5.0
            )
        if not self._plane.ours:
            self._directory.save_endpoint(self._plane.endpoint)
        return bus

    async def _start_reduction_servers(self) -> None:
        for number in range(self._order.here.reduction_servers):
            program = reduction_servers.server_program(
                f"{self._node}-rs{number}",
                self._directory,
                self._order.here,
                endpoint=self._plane.endpoint,
                host=self._address,
                secret=self._order.secret,
            )
            await self._supervisor.start(program, reduction_servers.has_drained)

    async def _report_finished_run(self, bus: Bus, end: JobFinished) -> None:
        """Print the outcome of a run that finished before this node joined it."""
        await bus.read(
            self._observer.on_event, job=self._order.job, areas=_SUMMARY_AREAS, abridged=True
        )
        how = "completed" if end.outcome == "completed" else "finished"
        message = (
            f"run {end.run} of job {self._order.job} {how} before this node joined, so there is "
            "nothing to do"
        )
        self._screen.note(f"{message}; add --resume never to train again from step 0", "")
        for text, color in final_summary(
            RunSummary(end.outcome, end.reason, 0.0, self._observer.status, self._observer.failures)
        ):
            self._screen.note(text, color)

    async def _reply_with_run(self, _request: bytes) -> bytes:
        abandons = bool(self._signals) and self._observer.status.mode != "ring"
        return (
            b""
            if abandons or self._observer.status.finished is not None
            else self._spec.run.encode()
        )

    @property
    def _address(self) -> str:
        """The address at which other nodes can reach this node."""
        if self._at.meeting is not None:
            return self._at.meeting.address
        return self._order.here.host or route_to(self._plane.endpoint.url)

    # ------------------------------------------------------------------------------------------------------- agent

    async def _run_agent(self, bus: Bus) -> None:
        """Start this node's agent, unless a stop was requested, and wait until it has exited for good."""
        if self._signals:
            return
        agent = agent_program(
            self._order,
            self._spec,
            node=self._node,
            endpoint=self._plane.endpoint,
            host=self._address,
            directory=self._directory,
        )
        await self._supervisor.start(agent, self._agent_is_done)
        self._record_processes()
        await self._until_agent_ends(bus)
        if error := self._rejection():
            raise error  # The job belongs to other nodes, so do not publish its end.

    async def _agent_is_done(self, code: int) -> bool:
        """Return True if the agent's exit with `code` is final, or False if the agent should be restarted."""
        if code == 0 or self._signals or self._fatal:
            return True
        if code in (UsageError.exit_code, Unauthorized.exit_code):
            self._rejection_code = code  # The node name is taken, or the credentials are wrong.
            return True
        if not self._plane.ours and not self._observer.has_joined and self._unreached.ended(code):
            return True
        # Only the agent knows whether a ring still trains without the broker.
        if code == MISSING_NODES_EXIT_CODE:
            if not self._observer.status.stopping:
                self._give_up_on_broker(self._spec.join_timeout)
            return True
        deadline = time.monotonic() + 1.0
        while code > 0 and time.monotonic() < deadline:
            if self._observer.agent_left is not None or self._observer.status.finished is not None:
                return True  # The agent has left the job, or the job has finished.
            await asyncio.sleep(0.02)
        return False

    def _rejection(self) -> ReknitError | None:
        """Return the error that explains why this node could not join the job, or None if there was no such error."""
        if self._rejection_code == Unauthorized.exit_code:
            return Unauthorized(
                f"the broker {self._plane.endpoint.url} rejected the credentials of node "
                f"{self._node!r}",
                hint="check the user name and password, or the credentials file, passed to --nats",
            )
        if self._rejection_code:
            message = f"job {self._order.job!r} rejected the agent of node {self._node!r}"
            return UsageError(message, hint="choose a different name for this node with --node")
        if self._unreached.gone:
            return ControlPlaneUnreachable(
                f"the broker {self._plane.endpoint.url} became unreachable before this node "
                f"joined job {self._order.job}",
                hint="the job has probably just finished; if not, run the command again",
            )
        return None

    async def _until_agent_ends(self, bus: Bus) -> None:
        end = asyncio.create_task(self._supervisor.wait(AGENT))
        stopping = self._background.start(self._stop_requested.wait())
        stop_requested_at = 0.0
        connected_at = time.monotonic()
        while not end.done():
            is_starting = time.monotonic() - self._started < _STARTUP_SECONDS
            if self._spec.mode == "ring" or is_starting or stopping.done() or not bus.connected:
                # Wake up in phase with the heartbeats.
                await asyncio.wait(
                    {end}, timeout=_POLL_INTERVAL - time.monotonic() % _POLL_INTERVAL
                )
            else:
                wakers: set[asyncio.Future[Any]] = {end, stopping}
                await asyncio.wait(
                    wakers, timeout=_QUIET_POLL_INTERVAL, return_when=asyncio.FIRST_COMPLETED
                )
            self._observer.show()
            await self._observer.subscribe_heartbeats(bus)
            if self._signals and not stop_requested_at:
                stop_requested_at = time.monotonic()
                await self._leave(bus)
            elif (
                stop_requested_at
                and time.monotonic() - stop_requested_at > 2 * self._order.here.grace + _MARGIN
            ):
                self._notify(
                    "the agent did not exit in time; killing all processes on this node", True
                )
                self._supervisor.kill()
            if bus.connected:
                connected_at = time.monotonic()
            needs_embedded_broker = self._at.endpoint is None and self._spec.mode != "ring"
            timeout = self._order.spec.join_timeout
            is_superseded = self._lease is not None and self._lease.is_superseded
            if (
                needs_embedded_broker or is_superseded
            ) and 0 < timeout < time.monotonic() - connected_at:
                self._give_up_on_broker(timeout)
            if self._fatal and not self._supervisor.stopping():
                self._supervisor.signal(AGENT, signal.SIGTERM)
                stop_requested_at = stop_requested_at or time.monotonic()

    def _give_up_on_broker(self, timeout: float) -> None:
        address = (
            self._plane.endpoint.url if self._at.meeting is None else self._at.meeting.rendezvous
        )
        self._fatal = f"the broker at {address} was unreachable for {timeout:g} s"
        self._has_lost_broker = True

    async def _end_run_without_storage(self, bus: Bus) -> None:
        """Stop this node if its broker cannot store events for a long time, and the job cannot train without them."""
        wait = StorageWait(time.monotonic())

        def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
            nonlocal wait
            wait = wait.after(heartbeat, time.monotonic())

        while not wait.has_expired(time.monotonic()):
            async with contextlib.AsyncExitStack() as sampling:
                if self._plane.storage_problem is not None and bus.connected:
                    listener = await bus.subscribe_heartbeats(on_heartbeat, job=self._order.job)
                    sampling.push_async_callback(listener.stop)
                await asyncio.sleep(_STORAGE_CHECK_INTERVAL)
            if self._plane.storage_problem is None:
                wait = StorageWait(time.monotonic())
        self._fatal = (
            f"{self._plane.storage_problem}, and the job has not trained for {STORAGE_TIMEOUT:g} s"
        )
        self._stop_requested.set()

    async def _handle_preemption(self) -> None:
        """Wait for a preemption notice, and handle it like SIGTERM."""
        notice = await self._notices.wait()
        if not self._signals:
            self._notice = notice
            self._notice_came_first = True
            self._signals.append(signal.SIGTERM)
            self._stop_requested.set()

    @property
    def _stop_reason(self) -> str:
        """The preemption notice or signal name that requested the stop; empty if there is none."""
        return self._notice or (signal.Signals(self._signals[0]).name if self._signals else "")

    async def _leave(self, bus: Bus) -> None:
        self._observer.is_leaving = True
        self._renew_lease()
        # An agent that is still starting has no ranks, and ignores some of the other signals.
        self._supervisor.signal(
            AGENT, self._signals[0] if self._observer.has_joined else signal.SIGTERM
        )
        self._notice = self._notice or await self._notices.poll()
        if self._notice and self._observer.has_joined:  # Record the reason for the other nodes.
            bus.post(self._order.job, DrainRequested(target=self._node, reason=self._notice))
        others = sorted(await self._others(bus))
        again = "" if self._notice_came_first else " again"
        within = f"up to {self._order.here.grace:g} s; press Ctrl-C{again} to stop immediately"
        if self._observer.status.mode != "ring":
            rest = (
                "; any nodes that remain restart their ranks when enough nodes are available"
                if others
                else ""
            )
            if others and self._plane.ours:
                rest += " and the broker, which runs on this node, is reachable"
            limit = (
                f"they have {self._order.here.grace:g} s to save and exit; pressing Ctrl-C now "
                "kills them"
            )
            self._notify(
                f"{self._stop_reason}: stopping the ranks on this node ({limit}){rest}", False
            )
        elif len(others) >= self._spec.min_nodes:
            if self._plane.ours:
                self._notify(
                    "this node runs the broker, so no other node can join until it is started "
                    "again",
                    True,
                )
            self._notify(
                f"{self._stop_reason}: draining this node; training continues on "
                f"{', '.join(others)} ({within})",
                False,
            )
        else:
            rest = (
                f"; training pauses on {', '.join(others)} until more nodes join" if others else ""
            )
            self._notify(
                f"{self._stop_reason}: saving a checkpoint and stopping{rest} ({within})", False
            )

    async def _others(self, bus: Bus) -> set[str]:
        # Only `worker.started` shows that a lost node has returned.
        sees_returns = self._plane.ours or self._spec.mode == "ring"
        known = (node for node in self._observer.status.nodes.values() if node.node != self._node)
        nodes = [node.node for node in known if node.up or (node.lost and not sees_returns)]
        return await responding_nodes(bus, self._order.job, nodes) if nodes else set()

    # --------------------------------------------------------------------------------------------------------- end

    async def _determine_outcome(self, bus: Bus) -> tuple[str, str]:
        """Return the run's outcome and the reason for it."""
        code = await self._supervisor.wait(AGENT) if self._supervisor.was_started(AGENT) else 0
        others = await self._others(bus)
        if self._supervisor.was_started(AGENT) and not self._fatal:
            timeout = 0.3 if self._signals else 1.0 if others else _FINISH_EVENT_TIMEOUT
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._observer.over.wait(), timeout)
        finished = self._observer.status.finished
        self._agent_code = code
        if finished is not None:
            if code == 1:
                await self._wait_for_agent_left()
            return finished.outcome, finished.reason
        if code == MISSING_NODES_EXIT_CODE:  # The other nodes give up too, but may still be saving.
            return "failed", self._fatal or self._observer.status.stopping
        if others and self._fatal:
            return "failed", f"{self._fatal}; the job may continue on {', '.join(sorted(others))}"
        if others and code == 0 and await self._are_all_stopping(bus, others):
            return (
                "stopped",
                self._stop_reason or self._observer.status.stopping or "all nodes have left",
            )
        if others:
            return (
                "drained" if code == 0 else "failed"
            ), f"the job continues on {', '.join(sorted(others))}"
        return self._outcome_of_last_node(code)

    def _outcome_of_last_node(self, code: int) -> tuple[str, str]:
        """Derive the outcome from this node's view of the run."""
        end = local_outcome(
            self._observer.status,
            self._observer.failures,
            node=self._node,
            code=code,
            stop_reason=self._stop_reason,
            fatal=self._fatal,
            agent_left=self._observer.agent_left,
        )
        if unresponsive := nodes_that_may_continue(self._observer.status, end, self._node):
            reason = (
                f"{end.reason}; the job may continue on {', '.join(unresponsive)}, which did not "
                "respond"
            )
            return ("failed" if end.outcome == "failed" else "drained"), reason
        return end.outcome, end.reason

    async def _are_all_stopping(self, bus: Bus, nodes: set[str]) -> bool:
        """Return whether the given nodes, which have just responded, are leaving the job too."""
        if self._observer.status.stopping:
            return True
        if self._observer.status.mode == "ring":
            return bool(self._signals) and self._observer.all_leaving(nodes)

        async def stays(node: str) -> bool:
            # The node has exited in the meantime.
            with contextlib.suppress(ControlPlaneUnreachable):
                return bool(await bus.request(run_service(self._order.job), node, timeout=1.0))
            return False

        return bool(self._signals) and not any(await asyncio.gather(*map(stays, nodes)))

    async def _wait_for_agent_left(self) -> None:
        """Wait for the agent's final event, which follows all failure reports of its workers."""
        deadline = time.monotonic() + _FINISH_EVENT_TIMEOUT
        while self._observer.agent_left is None and time.monotonic() < deadline:  # noqa: ASYNC110 - set by a bus callback
            await asyncio.sleep(0.02)

    async def _close(self, bus: Bus, outcome: str, reason: str) -> None:
        if self._plane.ours:
            await self._wait_for_other_nodes(bus, outcome)
        readable = outcome != "drained" and bus.connected
        proof = await verify_ledger(bus, self._order.job, self._notify) if readable else None
        await bus.flush(2.0)
        self._screen.status("")
        seen = self._observer
        seconds = time.monotonic() - self._started
        ending = RunSummary(
            outcome,
            reason,
            seconds,
            seen.status,
            seen.failures,
            proof,
            self._agent_code,
            self._fatal,
        )
        summary = [*final_summary(ending), *next_steps(seen.status, outcome)]
        summary += loss_spike_advice(seen.status, lambda flags: repeat_command(self._order, flags))
        summary += numerical_fault_advice(
            seen.status, lambda flags: repeat_command(self._order, flags)
        )
        goodput = goodput_line(await seen.complete_timeline(bus), seen.status)
        # People and schedulers look for the cause of a failure at the end of the output.
        for text, color in [*goodput, *summary] if outcome == "failed" else [*summary, *goodput]:
            self._screen.note(text, color)

    async def _wait_for_other_nodes(self, bus: Bus, outcome: str) -> None:
        """Keep the local broker running while other nodes are still exiting."""
        may_be_saving = outcome in {"drained", "stopped"}
        deadline = time.monotonic() + (
            max(self._order.here.grace, _LINGER) if may_be_saving else _LINGER
        )
        while time.monotonic() < deadline and (others := await self._others(bus)):
            if outcome == "drained" and not self._observer.all_leaving(others):
                return  # The other nodes wait for a replacement of this node.
            await asyncio.sleep(_POLL_INTERVAL)

    async def _shut_down(self) -> None:
        await self._background.stop()
        bus = self._bus
        if bus is not None:
            with contextlib.suppress(ReknitError):
                await bus.close()
        await self._supervisor.stop(0.0 if len(self._signals) > 1 else 5.0)
        if self._lease is not None:
            await self._lease.release()
        self._plane.stop()
        state_files.writer.submit(self._claims.close)
        if self._submitted:
            state_files.writer.submit(lambda: self._write_run_file(None, ended=self._ended))
        state_files.writer.flush(state_files.FLUSH_TIMEOUT)
        for pid in process_supervisor.sweep():
            self._notify(f"failed to kill process {pid}: it is blocked in the kernel", True)

    def _code(self, outcome: str) -> int:
        finished = self._observer.status.finished
        left = self._observer.agent_left
        end = NodeEnd(
            outcome,
            agent_code=self._agent_code,
            stop_signal=self._signals[0] if self._signals else None,
            has_timed_out=self._has_lost_broker
            or (finished is not None and finished.missing_nodes),
            is_dismissed=self._observer.was_removed or (left is not None and left.done),
        )
        return exit_code(end)

    # ---------------------------------------------------------------------------------------------------- callbacks

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGHUP and self._spec.mode == "ring":
            return
        if number not in self._order.ranks.stop_signals:
            if self._observer.has_joined:
                self._supervisor.signal(AGENT, number)
            return
        if self._signals and number not in (signal.SIGINT, signal.SIGTERM):
            # A closing terminal, for example, sends SIGHUP twice. That must not shorten the grace
            # period.
            return
        if self._notice_came_first and number == signal.SIGTERM:
            # The preemption notice announced this SIGTERM, so it must not shorten the grace period.
            return
        self._signals.append(number)
        self._stop_requested.set()
        if len(self._signals) > 1:
            self._notify("killing all processes on this node", True)
            self._supervisor.kill()
        if not self._submitted or len(self._signals) > 1:
            assert self._work is not None
            self._work.cancel()

    def _on_process_change(self, notice: process_supervisor.Notice) -> None:
        if notice.what in {"died", "given up"}:
            self._notify(str(notice), True)
        if notice.what == "given up" and notice.name in {AGENT, "membership"}:
            self._fatal = str(notice)
            self._stop_requested.set()
        if notice.what == "started" and self._observer.live:
            self._record_processes()

    def _on_agent_output(self, _name: str, error: bool, output_lines: list[str]) -> None:
        for text in output_lines:
            (self._screen.err if error else self._screen.out)(text)

    def _notify(self, text: str, warning: bool) -> None:
        color: Color = "yellow" if warning else ""
        self._screen.note(text, color)

    def _record_processes(self) -> None:
        """Record this node's processes in the job's run.json."""
        if not self._submitted:
            return
        marks = (*self._plane.marks, *self._supervisor.marks)
        run = NodeRun(
            node=self._node,
            run=self._spec.run,
            launcher=ProcessId.of(os.getpid(), LAUNCHER),
            children=marks,
            script=self._order.spec.script,
            since=self._since,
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
                f"{error}; `reknit status` may show outdated processes for this node", True
            )
