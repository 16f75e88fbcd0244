"""The life of `reknit run` on one node.

`Launcher._participate` spawns the agent, connects to a broker, enters a run, releases and
supervises the agent, and prints the outcome.

The first stop signal is forwarded to the agent, and the node leaves gracefully. Only a later SIGINT
kills its processes. No process outlives the launcher: the kernel kills its children when it exits,
and as a subreaper it adopts and kills orphaned descendants.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import os
import signal
import time
from collections.abc import Callable
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM

import psutil
from msgspec.structs import replace

from reknit._utils import state_files
from reknit._utils.background_tasks import Tasks, wait_for_event, wait_for_first
from reknit._utils.errors import (
    MISSING_NODES_EXIT_CODE,
    ControlPlaneUnreachable,
    ReknitError,
    RunFailed,
    Unauthorized,
    UsageError,
)
from reknit._utils.kept_output import KeptOutput
from reknit._utils.processes import kill_descendants
from reknit.bus.bus import Bus
from reknit.checkpoint.storage import in_thread
from reknit.config.child_process_env import ROLE_OF_KEY, usable_cores
from reknit.config.home import NodeRun, ProcessId
from reknit.config.hosts import HostSource
from reknit.deploy import rendezvous
from reknit.deploy.control_plane import ControlPlane, has_drained, server_program
from reknit.deploy.failover import Failover
from reknit.deploy.local_addresses import broker_key, route_to
from reknit.deploy.process_supervisor import (
    USER_SIGNALS,
    Notice,
    ProcessSupervisor,
    become_supervisor,
)
from reknit.deploy.service_health import (
    ACTIVE_RUN,
    CHECK_SECONDS,
    LEAVING_REQUEST,
    SCRIPT_REQUEST,
    ping,
    run_service,
)
from reknit.events import AnyHeartbeat, DrainRequested, HostsListed, JobFinished, JobSubmitted
from reknit.job.run.failover import BrokerRecord
from reknit.job.run.retries import as_resumable
from reknit.job.run.stopping import STORAGE_TIMEOUT, NodeEnd, NodeOutcome, StorageWait, exit_code
from reknit.telemetry import configuration_warning

from . import summary
from .console import Console
from .host_list_watcher import HostListWatcher, read
from .monitor_exit import wait_for_monitor
from .outcome import (
    FINISH_TIMEOUT,
    SUCCESSION_REQUEST,
    await_main_script,
    determine_outcome,
    has_successor,
    outcome_without_main,
    responding_peers,
    serve_remaining_nodes,
    wait_for_peers,
    wait_until,
)
from .participation import Participation, StopCauses
from .preemption import PreemptionWatcher
from .preflight import check_transport, oversubscription_warning
from .run_spec import (
    AGENT,
    AgentCommand,
    LaunchSpec,
    agent_context,
    count_node_workers,
    new_run_id,
)
from .slurm.allocation import Allocation
from .submission import JoinedRun, Submission
from .term_lease import TermLease

_POLL_INTERVAL = 0.25
_QUIET_POLL_INTERVAL = 2.0  # Restart mode has no progress bar to update.
_STARTUP_SECONDS = 10.0  # Frequent polls during this time show the dashboard's URL promptly.
_EXIT_EVENT_TIMEOUT = 1.0
_AGENT_EXIT_MARGIN = 10.0
_MAX_BROKER_FAILURES = 3  # Consecutive exits of an agent that cannot reach the broker to join.
_SERVICE_GRACE = 5.0
_STORAGE_CHECK_INTERVAL = 5.0


class Launcher:
    """The processes of one node. Signal handlers and tasks end them only through `_stop`."""

    def __init__(self, launch: LaunchSpec, console: Console, slurm: Allocation | None) -> None:
        self.run: Participation | None = None
        self.has_entered_run = False  # Stays False if the run finished before this node joined.
        self.kept_output: KeptOutput | None = None  # See `Submission`.
        self._is_displaced = False  # The job has moved to another broker without this node.
        self._launch = launch
        self._node_settings = node = launch.settings.node
        self._grace = launch.settings.options.grace
        self._console = console
        self._slurm = slurm
        self._started_at = time.monotonic()
        self._stop = StopCauses()
        self._tasks = Tasks()
        self._supervisor = ProcessSupervisor(self._on_process_change, console.on_agent_output)
        self._plane = ControlPlane(
            launch.directory,
            self._supervisor,
            console.notify,
            restart_mode_only=launch.spec.mode != "ring",
        )
        self._plane.job_secret = launch.secret
        self._failover: Failover | None = None
        if launch.rendezvous and launch.rendezvous.checkpoint_dir:
            role = dataclasses.replace(launch.rendezvous, node=launch.node)
            self._failover = Failover(
                role, launch.spec, self._plane, console.notify, lambda: self._is_leaving
            )
            self._failover.run = launch.rejoined_run
        self._preemption = PreemptionWatcher(
            node.preempt_file, node.preempt_url, console.notify, self._grace
        )
        self._bus: Bus | None = None
        self._name_lock = contextlib.ExitStack()
        self._broker_failures = 0
        self._can_replace_main = False
        # An agent that has been spawned, and waits for the configuration of its run.
        self._waiting_agent: AgentCommand | None = None
        self._agent_code: int | None = None
        self._outcome_text = ""  # As `reknit status --all` shows it.

    async def main(self) -> int:
        """Take part in the job until this node's processes exit, and return the exit code."""
        handled = {*self._launch.ranks.stop_signals, *USER_SIGNALS, SIGHUP, SIGQUIT}
        if signal.getsignal(SIGHUP) == signal.SIG_IGN:
            handled.remove(SIGHUP)  # A handler would undo nohup.
        become_supervisor(self._on_signal)
        for number in handled:
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)

        self._main_task = asyncio.create_task(self._participate())
        try:
            outcome = await self._main_task
        except asyncio.CancelledError:
            outcome = "failed" if self._stop.fatal_error else "stopped"
        finally:
            await self._shut_down()

        has_timed_out, is_dismissed = self._stop.has_lost_broker, False
        has_bad_nodes = False
        if run := self.run:
            if finished := run.status.finished:
                has_timed_out |= finished.missing_nodes
                has_bad_nodes = bool(finished.bad_nodes)
            is_dismissed = run.was_removed or bool(run.agent_left and run.agent_left.done)
        return exit_code(
            NodeEnd(
                outcome,
                self._agent_code or 0,
                self._stop.signal,
                has_timed_out,
                is_dismissed,
                has_bad_nodes,
                was_refused=bool(run and run.refusal),
            )
        )

    async def _participate(self) -> NodeOutcome:
        launch, console = self._launch, self._console
        if launch.hosts:
            await read(launch.hosts)  # An invalid list must fail before any process starts.
        await check_transport(launch.spec.transport, launch.node)
        await self._spawn_agent()
        bus = await self._start_control_plane()
        if self._slurm:
            # A duplicate of this job may have completed while this node was waiting for it.
            await asyncio.to_thread(self._slurm.skip_if_completed)

        while True:
            joined = await self._enter_run(bus)
            run = self.run = Participation(
                bus, launch.job, joined, console, self._stop, hosts_broker=self._plane.hosts_broker
            )
            if joined.finished:
                return await self._conclude_late(run, joined.finished)
            fault = joined.spec.checkpoint_fault or joined.checkpoint_fault
            was_displaced = await self._train(run, replace(joined.spec, checkpoint_fault=fault))
            if not was_displaced or self._stop.requested.is_set():
                break
            await run.tasks.stop()
            await run.subscription.stop()
            await run.release_lease()
            launch.spec = replace(launch.spec, run=new_run_id())

        return await self._conclude(run)

    async def _conclude_late(self, run: Participation, end: JobFinished) -> NodeOutcome:
        """Print the outcome of a run that finished before this node joined, once it is certain."""
        areas = ("job", "node", "worker", "world", "checkpoint")
        await run.bus.read(run.on_event, job=run.job, areas=areas, abridged=True)
        if end.outcome == "completed" and end.main_node and not await run.has_recorded_completion():
            subscription = await run.bus.follow(run.on_event, job=run.job, areas=("node",))
            problem = await self._await_main_script(run)
            await subscription.stop()
            if problem:
                outcome, reason = problem
                self._console.warn(reason)
                return outcome
        await summary.report_finished_run(run, end, self._console)
        return end.outcome

    async def _await_main_script(self, run: Participation) -> tuple[NodeOutcome, str] | None:
        """Return an outcome and its reason, unless the code after a ring's loop succeeds."""
        end = await await_main_script(run, self._console)
        if end == "succeeded":
            return None
        is_saved = run.status.saving.saved_step == run.status.reached_step
        self._can_replace_main = end == "was lost" and is_saved
        return outcome_without_main(end)

    async def _conclude(self, run: Participation) -> NodeOutcome:
        """Wait for the run's outcome after this node's agent has exited, and print it."""
        console = self._console
        outcome, reason = await determine_outcome(run, self._agent_code)
        if run.hosts_broker and await serve_remaining_nodes(run, console):
            if run.status.finished and run.agent_left and run.agent_left.gave_up:
                # The agent's failure does not count, because the other nodes have finished the run.
                self._agent_code = 0
            outcome, reason = await determine_outcome(run, self._agent_code)
        if outcome == "completed" and (problem := await self._await_main_script(run)):
            outcome, reason = problem
        if outcome == "completed" and self._agent_code != RunFailed.exit_code:
            await run.record_completion()
        await summary.update_status_from_storage(run, console)
        result = summary.RunSummary(
            run.status, outcome, reason, code=self._agent_code, fatal_error=self._stop.fatal_error
        )
        self._outcome_text = result.brief()
        if run.hosts_broker:
            await wait_for_peers(run, outcome, self._grace)
        result.seconds = time.monotonic() - self._started_at
        if not console.is_quiet or self._stop.fatal_error:
            await summary.print_summary(run, result, self._launch.script, console)
        if outcome == "completed" and run.refusal:
            console.note(f"the job has rejected all workers of this node: {run.refusal}", "red")
        return outcome

    async def _spawn_agent(self) -> AgentCommand:
        agent = self._waiting_agent = AgentCommand(self._launch.directory)
        await self._supervisor.start(agent.program, self._is_final_exit)
        return agent

    async def _start_control_plane(self) -> Bus:
        """Start or find the broker and the membership service, which are needed to open a run."""
        launch, plane = self._launch, self._plane
        source = f"launcher/{launch.node}"
        if launch.rendezvous:
            timeout = launch.spec.join_timeout or math.inf
            if self._failover:
                bus = await self._failover.connect(source, timeout)
            else:
                await rendezvous.select_broker(launch.rendezvous, plane)
                bus = await rendezvous.log_in(plane.endpoint, source, timeout)
        else:
            if launch.external_broker:
                plane.use_external_broker(launch.external_broker)
            else:
                await plane.start_or_join(
                    host=self._node_settings.host, port=launch.settings.control.port
                )
            endpoint = plane.endpoint.acting_as(ROLE_OF_KEY, launch.job)
            bus = await Bus.connect(endpoint, source=source, timeout=5.0)
        self._bus = bus
        if not plane.hosts_broker:
            launch.directory.save_endpoint(plane.endpoint)
        if launch.external_broker:
            await plane.require_membership_service(bus, launch.spec.join_timeout or None)
        # The other services start later, so that they do not slow down the membership service.
        await plane.serve(("membership",))
        self._tasks.start(plane.watch(bus, self._record_processes))
        if self._failover:
            self._tasks.start(self._follow_broker(self._failover, bus))
        return bus

    async def _follow_broker(self, failover: Failover, bus: Bus) -> None:
        async def start_services(previous: BrokerRecord) -> None:
            self._console.notify(f"taking over the control plane from node {previous.node}")
            if self.run:
                self.run.hosts_broker = True
                self.run.replaced_host = previous.node
                self.run.precedes_rollbacks = failover.precedes_rollbacks
            # Training waits for these two, so the other services must not slow down their start.
            await self._plane.serve(("membership", "shards"))
            self._tasks.start(self._plane.watch(bus, self._record_processes))
            await ping(bus, "membership", CHECK_SECONDS)
            await self._plane.serve()

        if await failover.follow(bus, start_services) == "displaced":
            self._abandon_broker()
        else:
            self._stop.fail(failover.missed_end)

    def _abandon_broker(self) -> None:
        """Kill this node's processes before they write more files, because the job has moved."""
        if self._is_displaced:
            return
        self._is_displaced = True
        self._supervisor.kill()
        problem = "another node has taken over the control plane while this node was unreachable"
        self._console.warn(f"{problem}; rejoining the job" if self.must_rejoin else problem)
        self._stop.fail(problem)
        self._main_task.cancel()

    @property
    def must_rejoin(self) -> bool:
        """Whether the command must start again, as a new node of the job."""
        # Without a name, the command could not resume the job if it has ended in the meantime.
        return self._is_displaced and self._launch.auto_resume and not self._stop.signal

    @property
    def must_repeat(self) -> bool:
        """Whether the command must start again, because the main process's node was lost."""
        return self._can_replace_main and self._launch.auto_resume and not self._stop.signal

    async def _enter_run(self, bus: Bus) -> JoinedRun:
        submission = Submission(
            bus,
            self._launch,
            self._console.notify,
            self._name_lock,
            self._broker_key,
            self._plane.hosts_broker,
            displaced_run=self.run.spec.run if self.run else "",
        )
        async with Tasks() as tasks:
            entering: asyncio.Task[JoinedRun] = tasks.start(submission.enter())
            stopping = tasks.start(self._stop.requested.wait())
            await wait_for_first(entering, stopping)
            if self._stop.fatal_error:
                raise RunFailed(self._stop.fatal_error)
        joined: JoinedRun = entering.result()  # After a stop signal, this raises `CancelledError`.
        self.kept_output = submission.kept_output or self.kept_output
        if self._failover:
            self._failover.run = joined.spec.run
        return joined

    async def _train(self, run: Participation, spec: JobSubmitted) -> bool:
        """Claim the term, and run the agent. Return whether a competing run has displaced this one.

        That happens if the competing run already holds the term, or if it replaces this run before
        this run has started or before this node's agent has joined.
        """
        launch, bus = self._launch, run.bus
        if spec.transport != launch.spec.transport:
            await check_transport(spec.transport, run.node)
        is_first_run = not self.has_entered_run
        self.has_entered_run = True
        self._record_processes()
        await bus.serve(run_service(run.job), run.node, self._reply_to_ping)
        if is_first_run:
            await bus.serve(run_service(run.job), ACTIVE_RUN, self._reply_to_ping)
        is_submitter = spec.run == launch.spec.run
        await run.start(TermLease(run.job, run.node, self._broker_key, is_submitter=is_submitter))
        if is_first_run:
            await self._start_helpers(run)
        if self._slurm:
            run.tasks.start(self._slurm.watch_outages(run))
            run.tasks.start(self._slurm.finish_in_time(run, self._grace))

        has_lost_claim = run.is_superseded
        if has_lost_claim:
            # The failed renewal of the lease has already requested the end of this run.
            await wait_for_event(run.finished, FINISH_TIMEOUT)
        elif not self._stop.requested.is_set():
            context = agent_context(launch, spec, run.node, self._plane.endpoint, self._address)
            agent = self._waiting_agent or await self._spawn_agent()
            agent.release(context, self._console.printed_tracebacks)
            self._waiting_agent = None
            self._agent_code = await self._supervise_agent(run)
            self._raise_if_rejected(run)
        bus.remove_new_log_callback(run.on_new_log)
        if run.is_superseded and self._failover and await self._failover.is_displaced(bus):
            self._abandon_broker()
        return has_lost_claim or run.was_replaced_before_start

    async def _start_helpers(self, run: Participation) -> None:
        """Start the processes and tasks that accompany the agent. Only the first run calls this."""
        launch = self._launch
        workers = count_node_workers(run.spec, launch.spec.nproc_per_node)
        memory = psutil.virtual_memory().available
        if warning := oversubscription_warning(workers, usable_cores(), memory):
            self._console.warn(warning)
        if warning := configuration_warning(os.environ):
            self._console.warn(warning)
        await self._plane.serve()
        for number in range(self._node_settings.reduction_servers):
            program = server_program(
                f"{run.node}-rs{number}",
                launch.directory,
                launch.settings.options,
                endpoint=self._plane.endpoint,
                host=self._address,
                secret=launch.secret,
            )
            await self._supervisor.start(program, has_drained)
        if launch.hosts:
            self._tasks.start(self._publish_host_list(launch.hosts))
        if self._slurm:
            self._tasks.start(self._unlock_after_grace())
        self._tasks.start(self._stop_at_preemption())
        self._tasks.start(self._stop_if_storage_stalls(run))

    async def _supervise_agent(self, run: Participation) -> int:
        """Update the console and act on stop requests, and return the agent's final exit code."""
        stop, supervisor = self._stop, self._supervisor
        agent_exit = asyncio.create_task(supervisor.wait(AGENT))
        stop_requested = self._tasks.start(stop.requested.wait())
        is_ring = run.spec.mode == "ring"
        # An external broker may be restarted, and a ring can train without a broker.
        needs_broker = not (self._launch.external_broker or is_ring)
        connected_at = now = time.monotonic()
        kill_at = None
        while not agent_exit.done():
            is_steady = now > self._started_at + _STARTUP_SECONDS and run.bus.connected
            if is_steady and not is_ring and not stop_requested.done():
                await wait_for_first(agent_exit, stop_requested, timeout=_QUIET_POLL_INTERVAL)
            else:  # Wake up in phase with the heartbeats.
                await asyncio.wait({agent_exit}, timeout=-time.monotonic() % _POLL_INTERVAL)
            now = time.monotonic()
            self._console.refresh(run.status, self._plane, now)

            own = self._launch.spec
            if run.spec.known_to_resume:
                own = as_resumable(own)
            broker_timeout = own.join_timeout or math.inf
            if run.bus.connected:
                connected_at = now
            elif (needs_broker or run.is_superseded) and now > connected_at + broker_timeout:
                self._give_up_on_broker(broker_timeout)
            if kill_at and now > kill_at:
                self._console.warn(
                    "the agent did not exit in time; killing all processes on this node"
                )
                supervisor.kill()
            elif not kill_at and stop.requested.is_set():
                # The agent enforces the grace period. This deadline is for an agent that hangs.
                kill_at = now + 2 * self._grace + _AGENT_EXIT_MARGIN
                if stop.signal:
                    await self._forward_stop_signal(run, stop.signal)
            if stop.fatal_error:
                supervisor.signal(AGENT, SIGTERM)
        return agent_exit.result()

    async def _forward_stop_signal(self, run: Participation, number: int) -> None:
        stop = self._stop
        self._console.is_leaving = True
        run.renew_lease()
        # An agent that is still starting has no ranks, and ignores some of the other signals.
        self._supervisor.signal(AGENT, number if run.has_agent_joined else SIGTERM)
        key = "Ctrl-C again" if number == SIGINT else "Ctrl-C"
        stop.notice = stop.notice or await self._preemption.poll()
        if stop.notice and run.has_agent_joined:  # Record the reason for the other nodes.
            run.bus.post(run.job, DrainRequested(target=run.node, reason=stop.notice))
        peers = await responding_peers(run)
        role = self._launch.rendezvous
        can_move = role and not role.rendezvous  # Without an endpoint, any node starts a broker.
        ends_broker = run.hosts_broker and not (can_move or await has_successor(run, peers))
        self._console.announce_stop(
            run.status.spec or run.spec, stop.reason, peers, key, hosts_broker=ends_broker
        )

    async def _is_final_exit(self, code: int) -> bool:
        """Return False if the supervisor must restart the agent."""
        run = self.run
        if not run or self._waiting_agent:
            return self._stop.requested.is_set()
        if (
            code in (0, UsageError.exit_code, Unauthorized.exit_code)
            or self._stop.requested.is_set()
        ):
            return True
        if not run.hosts_broker and not run.has_agent_joined:
            # The agent waits so long for the broker that the supervisor considers each start
            # healthy, and would restart it forever. The launcher therefore counts these exits.
            is_unreachable = code == ControlPlaneUnreachable.exit_code
            self._broker_failures = self._broker_failures + 1 if is_unreachable else 0
            if self._broker_failures >= _MAX_BROKER_FAILURES:
                return True
        if code == MISSING_NODES_EXIT_CODE:
            # The agent exits with this code either after a stop request because of missing nodes,
            # or because its ring has stalled while the broker was unreachable.
            if not run.status.stop_reason:
                self._give_up_on_broker(run.spec.join_timeout)
            return True
        # Unlike a crash, a deliberate exit has an event, which may arrive after the exit.
        return code > 0 and await wait_until(
            lambda: run.agent_left or run.status.finished, _EXIT_EVENT_TIMEOUT
        )

    def _raise_if_rejected(self, run: Participation) -> None:
        """Raise the error that has kept the agent from joining the job, if there is one."""
        url = self._plane.endpoint.url
        if self._stop.requested.is_set():
            return
        if self._agent_code == Unauthorized.exit_code:
            raise Unauthorized(
                f"the broker {url} rejected the credentials of node {run.node!r}",
                hint="check the user name and password, or the credentials file, passed to --nats",
            )
        if self._agent_code == UsageError.exit_code:
            raise UsageError(
                f"job {run.job!r} rejected the agent of node {run.node!r}",
                hint="choose a different name for this node with --node",
            )
        if self._broker_failures >= _MAX_BROKER_FAILURES:
            raise ControlPlaneUnreachable(
                f"the broker {url} became unreachable before this node joined job {run.job}",
                hint="the job has probably just finished; if not, run the command again",
            )

    async def _shut_down(self) -> None:
        """Stop all processes and release the locks. Any earlier phase may have been skipped."""
        has_monitor = self._supervisor.was_started("monitor") and not self._is_displaced
        if self.run and has_monitor and not self._stop.is_forced:
            await wait_for_monitor(self.run.bus, self.run.status, self._console.warn)
        await self._tasks.stop()
        if run := self.run:
            await run.tasks.stop()
        if self._bus:
            with contextlib.suppress(ReknitError):
                await self._bus.close()
        await self._supervisor.stop(0.0 if self._stop.is_forced else _SERVICE_GRACE)
        if run:
            await run.release_lease()
        self._plane.stop()
        if self._failover:
            self._failover.release(run.spec.run if run and run.status.finished else "")
        state_files.writer.submit(self._name_lock.close)
        if run:
            self._update_run_file(
                lambda: self._launch.directory.remove_node(run.node, ended=self._outcome_text)
            )
        state_files.writer.flush(state_files.FLUSH_TIMEOUT)
        for pid in kill_descendants():
            self._console.warn(f"failed to kill process {pid}: it is blocked in the kernel")

    # --- The causes of a stop ---

    def _on_signal(self, number: int) -> None:
        run, stop = self.run, self._stop
        if number == SIGHUP and (run or self._launch).spec.mode == "ring":
            return
        if number not in self._launch.ranks.stop_signals:
            if run and run.has_agent_joined:
                self._supervisor.signal(AGENT, number)
            return
        stop.add_signal(number, time.monotonic())
        if stop.is_forced:
            self._console.warn("killing all processes on this node")
            self._supervisor.kill()
        if stop.is_forced or not self.has_entered_run:
            self._main_task.cancel()

    def _on_process_change(self, notice: Notice) -> None:
        if notice.kind == "started":
            self._record_processes()
            if notice.name == AGENT and self._stop.requested.is_set():
                self._supervisor.signal(AGENT, SIGTERM)  # The request arrived during its restart.
        elif notice.kind == "given up":
            self._console.warn(str(notice))
            if notice.name in (AGENT, "membership"):
                self._stop.fail(str(notice))
        # A scheduler may signal every process, in any order. A service then exits with code 0, and
        # is restarted because the final save needs it.
        elif notice.kind == "died" and notice.code:
            self._console.warn(str(notice))

    def _give_up_on_broker(self, seconds: float) -> None:
        address = self._plane.endpoint.url
        if self._launch.rendezvous:
            address = address.removeprefix("nats://")
        self._stop.has_lost_broker = True
        self._stop.fail(f"the broker at {address} was unreachable for {seconds:g} s")

    async def _stop_at_preemption(self) -> None:
        notice = await self._preemption.wait()
        if not self._stop.signal:
            self._stop.notice = notice
            self._stop.add_signal(SIGTERM, time.monotonic())

    async def _unlock_after_grace(self) -> None:
        """Release the locks that the next allocation needs, before Slurm kills this process.

        A killed process keeps its locks for as long as any of its threads waits for storage.
        """
        await self._stop.requested.wait()
        if self._stop.signal:
            await asyncio.sleep(self._grace)
            state_files.writer.submit(self._name_lock.close)
            state_files.writer.submit(self._plane.directory_lock.close)

    async def _stop_if_storage_stalls(self, run: Participation) -> None:
        """Stop if the broker cannot store events, and training has stalled because of that."""
        plane, wait = self._plane, StorageWait(time.monotonic())

        def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
            wait.observe(heartbeat, time.monotonic())

        while not wait.has_expired(time.monotonic()):
            listener = None  # Receive the whole job's heartbeats only while the storage is failing.
            if plane.storage_problem and run.bus.connected:
                listener = await run.bus.subscribe_heartbeats(on_heartbeat, job=run.job)
            await asyncio.sleep(_STORAGE_CHECK_INTERVAL)
            if listener:
                await listener.stop()
            if not plane.storage_problem:
                wait = StorageWait(time.monotonic())
        self._stop.fail(
            f"{plane.storage_problem}, and the job has not trained for {STORAGE_TIMEOUT:g} s"
        )

    # --- What other processes see of this node ---

    @property
    def _address(self) -> str:
        if role := self._launch.rendezvous:
            return role.address
        return self._node_settings.host or route_to(self._plane.endpoint.url)

    @property
    def _broker_key(self) -> str:
        role = self._launch.rendezvous
        return role.group if role else broker_key(self._plane.endpoint.url)

    @property
    def _is_leaving(self) -> bool:
        if run := self.run:
            return run.is_leaving or (self._agent_code is not None and bool(run.agent_left))
        return self._stop.requested.is_set()

    async def _reply_to_ping(self, request: bytes) -> bytes:
        """Reply with the run's ID, or with no data if this node will not continue the run."""
        run = self.run
        if request == SCRIPT_REQUEST:
            return (await in_thread(self._launch.script.digest)).encode()
        if request == LEAVING_REQUEST and self._is_leaving:
            return request
        if request == SUCCESSION_REQUEST and not (self._failover and self._failover.can_take_over):
            return b""
        # A signal stops the ranks of all nodes in restart mode, whereas a ring keeps training.
        if not run or run.status.finished or (self._stop.signal and run.spec.mode != "ring"):
            return b""
        return run.spec.run.encode()

    async def _publish_host_list(self, source: HostSource) -> None:
        assert self.run
        watcher = HostListWatcher(source, self._console.notify, self._address)
        async for hosts in watcher.changes(self.run.status.hosts):
            run = self.run
            event = HostsListed(run=run.spec.run, hosts=hosts, source=f"{source} on {run.node}")
            run.bus.post(run.job, event)

    def _record_processes(self) -> None:
        if run := self.run:
            entry = NodeRun(
                node=run.node,
                run=run.spec.run,
                launcher=ProcessId.of(os.getpid(), "launcher"),
                children=self._plane.process_ids + self._supervisor.process_ids,
                script=self._launch.spec.script,
            )
            self._update_run_file(
                lambda: self._launch.directory.record_node(entry, run.spec.checkpoint_dir)
            )

    def _update_run_file(self, update: Callable[[], object]) -> None:
        """Write run.json in the background. Training does not need it, so a failure only warns."""

        def write() -> None:
            try:
                update()
            except (UsageError, OSError) as error:
                self._console.warn(
                    f"{error}; `reknit status` may show outdated processes for this node"
                )

        if self.has_entered_run:
            state_files.writer.submit(write)
