"""Runs `reknit run` on one node, from the submission of the job to the exit of the last process.

The launcher connects to a broker, requests or joins a run, starts the services and the agent, waits
for the agent to exit, and prints a summary.

The `stop_signals` module describes how the launcher reacts to signals.

No process outlives the launcher. The kernel kills its children when it exits, and as a subreaper it
adopts and kills orphaned descendants.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import enum
import functools
import os
import signal
import time
from collections.abc import Callable

import msgspec
import psutil

from reknit._utils import state_files
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import (
    ReknitError,
    RunFailed,
)
from reknit._utils.output import Color, Screen
from reknit.bus.bus import Bus, Received
from reknit.bus.follow import LogSubscription
from reknit.config.home import JobDirectory, NodeRun, ProcessId
from reknit.config.settings import usable_cores
from reknit.deploy import process_supervisor
from reknit.deploy.control_plane import ControlPlane, has_drained, server_program
from reknit.events import (
    DrainRequested,
    Event,
    JobSubmitted,
    RunRefused,
    subscriptions,
)
from reknit.job.run.exit_code import NodeEnd, NodeOutcome, exit_code
from reknit.job.status.model import Status
from reknit.telemetry import environment

from .agent_command import AGENT, agent_program, count_node_workers
from .agent_exit import AgentExitPolicy
from .agent_supervision import AgentSupervision, BrokerTimeout
from .broker_access import BrokerAccess
from .control_plane_location import ControlPlaneLocation
from .departure import FINISH_EVENT_TIMEOUT, Departure
from .final_report import print_summary, report_finished_run, update_status_from_storage
from .host_list_reporter import HostListReporter
from .log_recovery import LogRecovery
from .observer import RunObserver
from .outcome import verify_ledger
from .preemption import PreemptionWatcher
from .preflight import check_transport, oversubscription_warning
from .run_display import RunDisplay
from .run_file import RunFileWriter
from .run_presence import RunPresence
from .run_spec import LaunchSpec, new_run_id
from .stop_causes import StopCauses
from .stop_signals import SignalAction, action_for, handled_signals
from .storage_watchdog import stop_if_storage_stalls
from .submission import JoinedRun, Submission
from .summary import (
    RunSummary,
    summarize_outcome,
)

LAUNCHER = "launcher"
# Seconds that the remaining processes may take to exit after the agent.
_SERVICE_GRACE = 5.0
# Seconds for which unpublished events may delay the summary.
_BUS_FLUSH_TIMEOUT = 2.0


class _RunResult(enum.Enum):
    """How this node's participation in one run has ended."""

    ENDED = enum.auto()  # The launcher exits.
    DISPLACED = enum.auto()  # A competing run had precedence, so the launcher tries to join again.


class Launcher:
    """The lifecycle of one `reknit run` command.

    `run` is called once, on the main thread, and passes through these phases:

    1. `_start_control_plane` starts or finds the broker and the membership service.
    2. `_request_or_join_run` determines `_joined_spec` and `_node`.
    3. `_execute_run` claims the run's term (its right to write checkpoints; see
       docs/design/runs.md), and supervises the agent until its final exit. If a competing run
       displaces this one before it has started, the launcher returns to phase 2 with a new run ID.
    4. `_conclude` determines this node's outcome and prints the summary.
    5. `_shut_down` stops the remaining processes. It also runs after an error in any other phase.

    `_launch.spec` is the run that the command line requests. `_joined_spec` is the run that this
    node takes part in, which another node may have submitted with different settings. They are
    equal until phase 2.

    Signal handlers and background tasks request a stop by updating `_stop_causes`, and
    `AgentSupervision` then stops the agent. A signal before phase 3, or a second Ctrl-C, cancels
    the main task instead. Only the event loop changes the launcher's fields.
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
        self._screen = screen
        self._started_at = time.monotonic()

        self._supervisor = process_supervisor.ProcessSupervisor(
            self._on_process_change, self._on_agent_output
        )
        self._plane = ControlPlane(
            directory,
            self._supervisor,
            self._notify,
            restart_mode_only=launch.spec.mode != "ring",
        )
        self._broker = BrokerAccess(location, self._plane, launch.node_settings.host)
        self._host_reporter: HostListReporter | None = None
        if launch.hosts is not None:
            self._host_reporter = HostListReporter(launch.hosts, notify=self._notify)
        self._observer = RunObserver(launch.job, self._notify, self._display_event)
        self._display = RunDisplay(self._observer, screen, self._plane, launch.node_settings.grace)
        self._run_file = RunFileWriter(directory, self._warn)
        self._preemption = PreemptionWatcher(
            launch.node_settings.preempt_file, launch.node_settings.preempt_url, self._notify
        )
        self._bus: Bus | None = None
        self._main_task: asyncio.Task[NodeOutcome] | None = None
        self._background = Tasks()

        # This node's place in the run. Joining an existing run replaces the name and the spec.
        self._node = launch.node
        self._joined_spec = launch.spec
        # Whether this launcher has submitted or joined a run. Its agent joins later, which sets
        # `_observer.has_joined`.
        self.has_entered_run = False
        # Holds the file lock that reserves the node's name.
        self._node_name_lock = contextlib.ExitStack()

        # Why and how this node exits.
        self._stop_causes = StopCauses()
        self._agent_exit_code = 0
        # The outcome as `reknit status --all` shows it.
        self._outcome_text = ""

        self._exit_policy = AgentExitPolicy(
            self._observer,
            self._plane,
            self._stop_causes,
            # The agent takes its timeout from the joined run.
            on_broker_timeout=lambda: self._give_up_on_broker(self._joined_spec.join_timeout),
        )
        self._presence = RunPresence(
            launch.job,
            self._observer,
            self._stop_causes,
            current_run=lambda: self._joined_spec.run,
            is_leaving=lambda: self._is_leaving,
            notify=self._notify,
        )
        self._log_recovery = LogRecovery(
            launch.job,
            self._observer,
            self._stop_causes,
            self._background,
            current_run=lambda: self._joined_spec.run,
            is_leaving=lambda: self._is_leaving,
            notify=self._notify,
        )

    async def run(self) -> int:
        """Take part in the job until this node's processes exit, and return the exit code."""
        handled = handled_signals(self._launch.ranks.stop_signals)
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

    async def _participate(self) -> NodeOutcome:
        """Run all phases before the shutdown, and return this node's outcome."""
        self._preemption.check()
        if self._host_reporter is not None:
            await self._host_reporter.check()
        await check_transport(self._launch.spec.transport, self._node)

        bus = await self._start_control_plane()
        while True:
            joined_run = await self._request_or_join_run(bus)
            if joined_run.finished is not None:
                await report_finished_run(
                    bus, joined_run.finished, self._launch, self._observer, self._screen
                )
                return joined_run.finished.outcome
            if await self._execute_run(bus, joined_run) is _RunResult.ENDED:
                break
            spec = msgspec.structs.replace(self._launch.spec, run=new_run_id())
            self._launch = dataclasses.replace(self._launch, spec=spec)
        return await self._conclude(bus)

    async def _start_control_plane(self) -> Bus:
        """Connect to the broker, and start or find the membership service."""
        bus = await self._broker.connect(self._launch.job, f"{LAUNCHER}/{self._node}")
        if not self._plane.hosts_broker:
            self._directory.save_endpoint(self._plane.endpoint)
        self._bus = bus
        if self._broker.is_external:
            await self._plane.require_membership_service(
                bus, self._joined_spec.join_timeout or None
            )
        # Opening a run needs only this service. The other services start later, so that they do
        # not compete with it for the CPU.
        await self._plane.serve(("membership",))
        self._background.start(self._plane.watch(bus, self._record_processes))
        return bus

    @property
    def left_loop_early(self) -> bool:
        """Whether the run has completed with a training that may be unfinished."""
        finished = self._observer.status.finished
        return finished is not None and finished.left_loop_early

    @property
    def _is_leaving(self) -> bool:
        return self._stop_causes.requested.is_set() or self._observer.run_finished.is_set()

    async def _request_or_join_run(self, bus: Bus) -> JoinedRun:
        """Wait until the membership service has opened a run for this node."""
        submission = Submission(
            bus,
            self._launch,
            self._directory,
            self._node_name_lock,
            self._screen,
            broker=self._broker.key,
            hosts_broker=self._plane.hosts_broker,
        )
        async with Tasks() as tasks:
            entering = tasks.start(submission.enter())
            stopping = tasks.start(self._stop_causes.requested.wait())
            await asyncio.wait({entering, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if self._stop_causes.fatal_error:
                raise RunFailed(self._stop_causes.fatal_error)
        # After a stop signal, this raises `CancelledError`.
        joined_run: JoinedRun = entering.result()
        self._joined_spec = joined_run.spec
        self._node = joined_run.node
        self._observer.take_part_in(joined_run.spec, joined_run.node, joined_run.event_log)
        return joined_run

    async def _execute_run(self, bus: Bus, joined_run: JoinedRun) -> _RunResult:
        """Claim the run's term, follow its events, and run the agent until its final exit.

        The claim precedes the agent, so that a run that has lost its term starts no workers. The
        helpers start only once, and also serve any later run. A run is *displaced* in two cases:

        * Its lease is already *superseded* at the claim, because a competing run holds the term.
        * The membership service *withdraws* it in favor of a competing run, before it has trained.
        """
        # A joining node uses the run's transport.
        if self._joined_spec.transport != self._launch.spec.transport:
            await check_transport(self._joined_spec.transport, self._node)
        is_first_run = not self.has_entered_run
        self.has_entered_run = True
        self._record_processes()
        await self._presence.register_handlers(bus, self._node)

        lease = self._presence.start_lease(bus, self._launch, self._node, self._broker.key)
        recover_log = self._watch_for_new_log(bus, joined_run)
        subscription = await self._follow_events(bus)
        await lease.wait_for_claim()
        if is_first_run:
            await self._start_helpers(bus)
        has_lost_claim = lease.is_superseded
        if has_lost_claim:
            # `RunPresence` requests the end of a superseded run.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._observer.run_finished.wait(), FINISH_EVENT_TIMEOUT)
        else:
            await self._run_agent(bus)
        bus.remove_new_log_callback(recover_log)

        finished = self._observer.status.finished
        is_withdrawn = finished is not None and finished.withdrawn
        was_displaced = has_lost_claim or is_withdrawn
        if self._stop_causes.requested.is_set() or not was_displaced:
            return _RunResult.ENDED  # `_conclude` still needs the events and the lease.
        await subscription.stop()
        await lease.release()
        return _RunResult.DISPLACED

    def _watch_for_new_log(self, bus: Bus, joined_run: JoinedRun) -> Callable[[], None]:
        """Recover the run whenever its event log is replaced, and return the installed callback."""
        recover_log = functools.partial(self._log_recovery.on_new_log, bus)
        bus.add_new_log_callback(recover_log)
        if bus.event_log_id != joined_run.event_log:
            # The event log was replaced before the callback above was installed.
            recover_log()
        return recover_log

    async def _follow_events(self, bus: Bus) -> LogSubscription:
        """Replay the job's stored events, and subscribe to the later ones."""
        # The launcher that runs the broker must know whether the workers of other nodes are still
        # leaving.
        areas = (
            None if self._plane.hosts_broker else subscriptions.for_launcher(self._joined_spec.mode)
        )
        subscription = await bus.follow(
            self._on_event, job=self._launch.job, areas=areas, abridged=True
        )
        self._observer.finish_replay(is_abridged=subscription.is_abridged)
        return subscription

    async def _start_helpers(self, bus: Bus) -> None:
        """Start the processes and tasks that accompany the agent."""
        workers = count_node_workers(self._joined_spec, self._launch.spec.nproc_per_node)
        available_memory = psutil.virtual_memory().available
        if warning := oversubscription_warning(workers, usable_cores(), available_memory):
            self._warn(warning)
        if warning := environment.configuration_warning(os.environ):
            self._warn(warning)

        await self._display.subscribe_heartbeats(bus)
        await self._plane.serve()
        await self._start_reduction_servers()
        if self._host_reporter is not None:
            self._background.start(
                self._host_reporter.run(bus, self._observer, self._broker.node_address)
            )
        self._background.start(self._handle_preemption())
        self._background.start(
            stop_if_storage_stalls(bus, self._launch.job, self._plane, self._stop_causes)
        )

    def _on_event(self, received: Received) -> None:
        self._observer.on_event(received)
        event = received.event
        if isinstance(event, JobSubmitted):
            self._log_recovery.on_run_opened()
        if isinstance(event, RunRefused) and event.run == self._joined_spec.run:
            self._stop_causes.fail(event.reason)

        self._presence.on_event(event)

    def _display_event(self, event: Event, before: Status) -> None:
        self._display.on_event(event, before)

    async def _start_reduction_servers(self) -> None:
        for number in range(self._launch.node_settings.reduction_servers):
            program = server_program(
                f"{self._node}-rs{number}",
                self._directory,
                self._launch.node_settings,
                endpoint=self._plane.endpoint,
                host=self._broker.node_address,
                secret=self._launch.secret,
            )
            await self._supervisor.start(program, has_drained)

    async def _run_agent(self, bus: Bus) -> None:
        """Start this node's agent, unless a stop was requested, and wait for its final exit."""
        if self._stop_causes.requested.is_set():
            return
        agent = agent_program(
            self._launch,
            self._joined_spec,
            node=self._node,
            endpoint=self._plane.endpoint,
            host=self._broker.node_address,
            directory=self._directory,
        )
        await self._supervisor.start(agent, self._exit_policy.handle_exit)
        self._record_processes()
        await self._supervise_agent(bus)
        if error := self._exit_policy.rejection_error(self._launch.job, self._node):
            raise error  # The job belongs to other nodes, so do not publish its end.

    async def _supervise_agent(self, bus: Bus) -> None:
        # The launcher's wait for the broker is limited by this node's command line.
        timeout = BrokerTimeout(self._launch.spec.join_timeout)
        supervision = AgentSupervision(
            bus=bus,
            supervisor=self._supervisor,
            display=self._display,
            stop_causes=self._stop_causes,
            has_progress_bar=self._joined_spec.mode == "ring",
            grace=self._launch.node_settings.grace,
            launched_at=self._started_at,
            forward_stop_signal=lambda: self._leave(bus),
            check_broker=lambda: self._check_broker(bus, timeout),
            warn=self._warn,
        )
        await supervision.run(self._background)

    def _check_broker(self, bus: Bus, timeout: BrokerTimeout) -> None:
        if bus.connected:
            timeout.reset()
        elif self._needs_broker() and timeout.has_expired():
            self._give_up_on_broker(timeout.seconds)

    def _needs_broker(self) -> bool:
        """Return whether this node must exit if the broker stays unreachable."""
        if self._presence.lease is not None and self._presence.lease.is_superseded:
            return True
        # An external broker may be restarted, and a ring can train without a broker.
        can_outlast_outage = self._broker.is_external or self._joined_spec.mode == "ring"
        return not can_outlast_outage

    def _give_up_on_broker(self, timeout: float) -> None:
        self._stop_causes.record_broker_loss(
            f"the broker at {self._broker.address} was unreachable for {timeout:g} s"
        )

    async def _handle_preemption(self) -> None:
        """Wait for a preemption notice, and handle it like SIGTERM."""
        notice = await self._preemption.wait()
        if not self._stop_causes.signals:
            self._stop_causes.add_preemption_notice(notice)

    def _departure(self, bus: Bus) -> Departure:
        return Departure(
            bus,
            self._observer,
            self._stop_causes,
            grace=self._launch.node_settings.grace,
            hosts_broker=self._plane.hosts_broker,
        )

    async def _leave(self, bus: Bus) -> None:
        """Forward the first stop signal to the agent."""
        self._display.mark_leaving()
        self._presence.renew_lease()
        # An agent that is still starting has no ranks, and ignores some of the other signals.
        number = self._stop_causes.signals[0] if self._observer.has_joined else signal.SIGTERM
        self._supervisor.signal(AGENT, number)

        if self._stop_causes.notice is None:
            self._stop_causes.explain_signal(await self._preemption.poll())
        if self._stop_causes.notice and self._observer.has_joined:
            # Record the reason for the other nodes.
            bus.post(
                self._launch.job, DrainRequested(target=self._node, reason=self._stop_causes.notice)
            )
        await self._departure(bus).announce(self._notify)

    async def _conclude(self, bus: Bus) -> NodeOutcome:
        """Determine, record and print this node's outcome, and return it."""
        departure = self._departure(bus)
        has_run_agent = self._supervisor.was_started(AGENT)
        code = await self._supervisor.wait(AGENT) if has_run_agent else 0
        outcome, reason = await departure.determine_outcome(code, has_run_agent=has_run_agent)
        self._agent_exit_code = code

        assert self._presence.lease is not None
        if outcome == "completed":
            await self._presence.lease.record_completion(left_loop_early=self.left_loop_early)
        await update_status_from_storage(self._observer, self._screen)
        status = self._observer.status
        if outcome == "failed" and self._stop_causes.fatal_error and status.finished is None:
            # This node has failed, but the run has not finished, so it is listed as stopped.
            self._outcome_text = summarize_outcome(status, "stopped")
        else:
            self._outcome_text = summarize_outcome(status, outcome)

        if self._plane.hosts_broker:
            await departure.wait_for_peers(outcome)
        summary = await self._verify_and_summarize(bus, outcome, reason)
        await print_summary(
            bus,
            summary,
            self._launch,
            self._observer,
            self._screen,
            hosts_broker=self._plane.hosts_broker,
        )
        return outcome

    async def _verify_and_summarize(
        self, bus: Bus, outcome: NodeOutcome, reason: str
    ) -> RunSummary:
        proof = None
        if outcome != "drained" and bus.connected:
            proof = await verify_ledger(bus, self._launch.job, self._notify)
        await bus.flush(_BUS_FLUSH_TIMEOUT)
        return RunSummary(
            outcome=outcome,
            reason=reason,
            seconds=time.monotonic() - self._started_at,
            status=self._observer.status,
            failures=self._observer.failures,
            proof=proof,
            code=self._agent_exit_code,
            fatal_error=self._stop_causes.fatal_error,
        )

    async def _shut_down(self) -> None:
        """Stop all processes and release the locks. Any earlier phase may have been skipped."""
        await self._background.stop()
        bus = self._bus
        if bus is not None:
            with contextlib.suppress(ReknitError):
                await bus.close()
        grace = 0.0 if self._stop_causes.is_forced else _SERVICE_GRACE
        await self._supervisor.stop(grace)
        if self._presence.lease is not None:
            await self._presence.lease.release()
        self._plane.stop()

        state_files.writer.submit(self._node_name_lock.close)
        if self.has_entered_run:
            self._run_file.remove(self._node, self._outcome_text)
        state_files.writer.flush(state_files.FLUSH_TIMEOUT)
        for pid in process_supervisor.kill_descendants():
            self._warn(f"failed to kill process {pid}: it is blocked in the kernel")

    def _exit_code(self, outcome: NodeOutcome) -> int:
        finished = self._observer.status.finished
        left = self._observer.agent_left
        lacked_nodes = finished is not None and finished.missing_nodes
        is_agent_done = left is not None and left.done
        end = NodeEnd(
            outcome,
            agent_code=self._agent_exit_code,
            stop_signal=self._stop_causes.first_signal,
            has_timed_out=self._stop_causes.has_lost_broker or lacked_nodes,
            is_dismissed=self._observer.was_removed or is_agent_done,
        )
        return exit_code(end)

    def _on_signal(self, number: int) -> None:
        action = action_for(
            number, self._joined_spec.mode, self._launch.ranks.stop_signals, self._stop_causes
        )
        if action is SignalAction.STOP:
            self._request_stop(number)
        elif action is SignalAction.FORWARD and self._observer.has_joined:
            self._supervisor.signal(AGENT, number)

    def _request_stop(self, number: int) -> None:
        self._stop_causes.add_signal(number)
        if self._stop_causes.is_forced:
            self._warn("killing all processes on this node")
            self._supervisor.kill()
        if not self.has_entered_run or self._stop_causes.is_forced:
            assert self._main_task is not None
            self._main_task.cancel()

    def _on_process_change(self, notice: process_supervisor.Notice) -> None:
        # A scheduler may signal every process, in any order. A service then exits with code 0, and
        # is restarted because the final save needs it.
        was_signaled = notice.name != AGENT and notice.code == 0
        if notice.kind == "given up" or (notice.kind == "died" and not was_signaled):
            self._warn(str(notice))
        if notice.kind == "given up" and notice.name in {AGENT, "membership"}:
            self._stop_causes.fail(str(notice))
        if notice.kind == "started" and self._observer.is_live:
            self._record_processes()

    def _on_agent_output(self, _name: str, is_stderr: bool, lines: list[str]) -> None:
        write = self._screen.err if is_stderr else self._screen.out
        for line in lines:
            write(line)

    def _notify(self, text: str, *, warning: bool = False) -> None:
        color: Color = "yellow" if warning else ""
        self._screen.note(text, color)

    def _warn(self, text: str) -> None:
        self._notify(text, warning=True)

    def _record_processes(self) -> None:
        """Record this node's processes in the job's run.json."""
        if not self.has_entered_run:
            return
        run = NodeRun(
            node=self._node,
            run=self._joined_spec.run,
            launcher=ProcessId.of(os.getpid(), LAUNCHER),
            children=(*self._plane.process_ids, *self._supervisor.process_ids),
            script=self._launch.spec.script,
        )
        self._run_file.record(run, self._joined_spec.checkpoint_dir)
