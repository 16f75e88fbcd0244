"""The agent's I/O in restart mode: starts and stops ranks, and handles their control messages.

``decision/ranks.py`` decides when ranks start and stop.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from reknit.checkpoint.naming import generation_of, run_of
from reknit.config.child_process_env import AgentContext
from reknit.events import (
    CheckpointCommitted,
    CheckpointRequested,
    Event,
    JobSubmitted,
    NodeProgress,
    NumericalChecks,
    NumericalFaultReported,
    ReductionServerJoined,
    ReductionServerLeft,
    SizeLimited,
    UsableSizesReported,
    Waits,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.worker.process import agent_channel, step_counter
from reknit.worker.restart import numa_binding
from reknit.worker.restart.environment import (
    lasting_environment,
    rank_environment,
    uses_agent_store,
)

from .decision.actions import Post
from .decision.inputs import (
    Blocked,
    Exited,
    Input,
    RankConnecting,
    RestartRequested,
    SnapshotsChanged,
)
from .import_records import StandbyRole
from .progress import node_progress
from .rank_events import RankEvents
from .rank_handle import RankProcess, StopPhase
from .rank_output import STDIN, RankOutput
from .rank_ports import RankPorts
from .run_progress import RunProgress
from .snapshot_store import SnapshotStore
from .worker_process import WorkerProcess

# The rank that waits least in collectives is the likeliest straggler. But rank 0 also waits least
# while it evaluates alone, so a heartbeat includes the stack of the next candidate too.
_STACKS_PER_HEARTBEAT = 2


@dataclasses.dataclass(slots=True)
class _Attempt:
    """The latest attempt that this node has started. The defaults apply before the first one."""

    events: RankEvents
    spec: JobSubmitted
    generation: int = 0
    node_of_rank: Sequence[str] = ()
    local_workers: Sequence[str] = ()  # In rank order.
    numerical_checks: NumericalChecks = dataclasses.field(default_factory=NumericalChecks)
    snapshot_spares: tuple[tuple[str, str], ...] = ()
    is_resize_deferred: bool = False


class Ranks:
    """Manages the rank processes of one node in restart mode.

    A process passes through `ports.reserve`, `add` (idle), `start` (running the script), optionally
    `stop`, and `on_exit`. Its control messages update its `RankProcess`, and may become reducer
    inputs or events. A rank is *attached* once its script uses ``reknit.State``.

    This object outlives the ranks, and passes what it knows about the run to each new attempt in
    `attachment`. All methods run on the agent's event loop.

    Args:
        context: The agent's configuration.
        snapshots: Keeps the snapshots of ``reknit.State``.
        running: The agent's processes by worker name.
        dispatch: Passes an input to the agent's reducer.
        post: Publishes an event.
    """

    def __init__(
        self,
        context: AgentContext,
        snapshots: SnapshotStore,
        running: Mapping[str, WorkerProcess],
        dispatch: Callable[[Input], None],
        post: Callable[[Post], None],
    ) -> None:
        self.output = RankOutput(context.ranks)
        self._context = context
        self._options = context.ranks
        self._running = running
        self._dispatch = dispatch
        self._post = post
        self._snapshots = snapshots

        # This node's processes and resources.
        self._processes: dict[str, RankProcess] = {}
        self.ports = RankPorts(context)
        self._cpus_by_gpu: list[tuple[int, ...]] = []

        # What the ranks of later attempts must know about the run.
        self._run_progress = RunProgress(context.run)
        self._event_log = ""
        self._servers: dict[str, ReductionServerJoined] = {}
        self._resume_tests: dict[str, agent_channel.ResumeTestProgress] = {}  # By worker.

        self._attempt = _Attempt(RankEvents(context.run, 0, post), JobSubmitted(run="", script=""))

    def __contains__(self, worker: str) -> bool:
        return worker in self._processes

    async def find_cpus(self) -> None:
        """Determine the CPUs of each local rank, if ``--numa-binding`` is set.

        Raises ``UsageError`` on failure.
        """
        if self._options.numa_binding != "off":
            self._cpus_by_gpu = await numa_binding.find_cpus(self._options.numa_binding)

    def roles(self, nodes: Sequence[str], workers: Sequence[str]) -> dict[str, StandbyRole]:
        """Return the settings of the local ``workers`` that do not depend on the attempt.

        ``nodes`` has the node of each rank.
        """
        ranks = (rank for rank, node in enumerate(nodes) if node == self._context.node)
        limit = self._context.max_restarts
        roles = {}
        for local_rank, (worker, rank) in enumerate(zip(workers, ranks, strict=False)):
            environment = lasting_environment(
                nodes, rank, self._options, max_restarts=limit, inherited=os.environ
            )
            roles[worker] = StandbyRole(
                environment, cpus=numa_binding.cpus_of(self._cpus_by_gpu, local_rank)
            )
        return roles

    def add(self, worker: str, process: RankProcess) -> None:
        """Start receiving control messages from a newly forked rank process."""
        self._processes[worker] = process
        process.channel.setblocking(False)
        asyncio.get_running_loop().add_reader(process.channel, self._receive, worker)

    # --- Events of the job ---

    def on_event(self, event: Event) -> None:
        """Track the progress of the run, and forward the events that concern the ranks."""
        self._run_progress.on_event(event)
        run = self._context.run
        match event:
            case CheckpointCommitted() if run_of(event.checkpoint) == run:
                self._release_superseded(generation_of(event.checkpoint))
            case CheckpointRequested():
                self._send_to_attached(agent_channel.SaveRequested(event.at_step))
            case NumericalFaultReported() if event.run == run:
                self._prepare_rollback(event)
            case UsableSizesReported() | SizeLimited() if event.run == run:
                self._on_size_event(event)
            case ReductionServerJoined() | ReductionServerLeft() if event.run == run:
                self._on_server_event(event)

    def _release_superseded(self, checkpoint_generation: int) -> None:
        """On a spare node, free the snapshots once a later attempt has committed a checkpoint."""
        if self._context.mode == "restart" and checkpoint_generation > self._attempt.generation:
            for name in self._snapshots.paths():
                self._snapshots.release(name)

    def _on_size_event(self, event: UsableSizesReported | SizeLimited) -> None:
        if event.generation != self._attempt.generation:
            return
        if isinstance(event, UsableSizesReported):
            if event.excludes(len(self._attempt.node_of_rank)):
                self._use_sigkill_for_stop()
        elif event.is_deferred != self._attempt.is_resize_deferred:
            self._attempt.is_resize_deferred = event.is_deferred
            self._send_to_attached(agent_channel.ResizeDeferred(event.is_deferred))

    def _on_server_event(self, event: ReductionServerJoined | ReductionServerLeft) -> None:
        if isinstance(event, ReductionServerJoined):
            self._servers[event.server] = event
        elif event.server in self._servers and self._servers[event.server].address == event.address:
            del self._servers[event.server]
        self._send_to_attached(agent_channel.ServerChanged(event))

    @property
    def generation(self) -> int:
        """The generation of the latest attempt that this node has started."""
        return self._attempt.generation

    def use_event_log(self, event_log: str) -> None:
        """Set the event log on whose behalf the ranks commit checkpoints."""
        self._event_log = event_log
        self._send_to_attached(agent_channel.EventLogReplaced(event_log))

    def announce_saver(self, status: agent_channel.SaverStatus) -> None:
        """Notify the ranks that a saver has started or ended. The agent outlives the saver."""
        self._send_to_attached(agent_channel.SaverChanged(status))
        if status == "running":
            self._report_snapshots()

    def _report_snapshots(self) -> None:
        are_saving = any(process.is_saving for process in self._processes.values())
        self._dispatch_soon(SnapshotsChanged(time.monotonic(), are_saving))

    def _send_to_attached(self, message: agent_channel.Message) -> None:
        for process in self._processes.values():
            if process.attached:
                # The rank has died, or no longer reads messages because its loop has ended.
                with suppress(OSError):
                    agent_channel.send(process.channel, message)

    # --- Starting and stopping ---

    def store_socket(self, world: WorldChanged) -> socket.socket | None:
        """Return a duplicate of the TCPStore's listening socket, if this node hosts the store."""
        if self._options.tf_config or not uses_agent_store(world):
            return None
        master = self._processes.get(world.members[0].worker)
        if master is None:
            return None
        return master.reserved_socket.dup()

    def start(self, world: WorldChanged, spec: JobSubmitted, *, keep_ports: bool) -> None:
        """Start the training script in this node's idle rank processes.

        Args:
            world: The membership change that assigns the ranks.
            spec: The event with which the job was submitted.
            keep_ports: Whether to keep the reserved ports bound, so that no TCPStore can listen on
                them.

        Raises:
            UsageError: If the launch options cannot be applied to a rank.
            OSError: If the log directory could not be created.
        """
        node_of_rank = [member.node for member in world.members]
        ranks = [rank for rank, node in enumerate(node_of_rank) if node == self._context.node]
        self._attempt = _Attempt(
            events=RankEvents(self._context.run, world.generation, self._post),
            spec=spec,
            generation=world.generation,
            node_of_rank=node_of_rank,
            local_workers=[world.members[rank].worker for rank in ranks],
            numerical_checks=world.numerical_checks,
            snapshot_spares=world.snapshot_spares,
        )
        if not keep_ports:
            for worker in self._attempt.local_workers:
                self._processes[worker].reserved_socket.close()
            if not uses_agent_store(world):
                self.ports.release_master_port()
        for local_rank, rank in enumerate(ranks):
            self._start_rank(world, rank, local_rank)

    def _start_rank(self, world: WorldChanged, rank: int, local_rank: int) -> None:
        worker = world.members[rank].worker
        directory = self.output.directory_of(world.restarts, local_rank)
        environment = rank_environment(
            world,
            rank,
            self._options,
            max_restarts=self._context.max_restarts,
            inherited=os.environ,
        )
        environment["TORCHELASTIC_ERROR_FILE"] = str(directory / "error.json") if directory else ""
        streams = (STDIN, *self.output.route(self._running[worker], rank, local_rank, directory))
        start = agent_channel.Start(
            environment=environment,
            local_rank=local_rank,
            streams=streams,
            stall_after=self._stall_after,
            require_hang_detection=self._attempt.spec.require_hang_detection,
            cpus=numa_binding.cpus_of(self._cpus_by_gpu, local_rank),
        )

        process = self._processes[worker]
        process.started_at = time.monotonic()
        descriptors = [self.output.console[stream] for stream in streams]
        with suppress(ConnectionError):  # The process has died, and its exit will be reported.
            agent_channel.send(process.channel, start, descriptors)

    @property
    def _stall_after(self) -> float:
        # Reporting a stall is slow, so a rank waits for half of the shortest hang timeout before it
        # reports one.
        timeout = self._attempt.spec.hang_alert_after
        if self._attempt.spec.stuck_after:
            timeout = min(timeout, self._attempt.spec.stuck_after)
        return timeout / 2

    def stop(
        self, worker: str, number: int, request: agent_channel.StopRequested, *, graceful: bool
    ) -> None:
        """Send a stop signal to a rank and its process group, as torchrun does.

        Args:
            worker: The worker ID of the rank.
            number: The signal number.
            request: The message that asks the rank to save.
            graceful: Whether all ranks are healthy. If so, a script that uses ``State`` saves
                before it gets the signal.
        """
        self._receive_all(worker)
        process = self._processes[worker]
        process.final_stall.freeze(time.monotonic())
        process.stop.request(self._running[worker], number, request, graceful=graceful)

    def send_deferred_signals(self) -> None:
        """Send the stop signals that were deferred to let the ranks save their state.

        Called after a rank has failed.
        """
        for worker in self._processes:
            self._send_deferred_signal(worker)

    def _send_deferred_signal(self, worker: str) -> None:
        self._processes[worker].stop.send_deferred_signal(self._running[worker])

    def on_exit(self, exited: Exited) -> Exited:
        """Remove a rank process that has exited, and add its error and last step to ``exited``."""
        self._receive_all(exited.worker)
        counter = step_counter.read(self._processes[exited.worker].step_counter_fd)
        process = self._remove(exited.worker)
        has_completed = exited.code == 0 and process.started_at is not None
        if has_completed and not process.attached:
            for flag in _flags_that_need_state(self._attempt.spec):
                self.output.warn_once(
                    f"{flag} had no effect, because the script has not run a loop of reknit.State"
                )

        stall = process.final_stall.freeze(exited.now)
        idle_seconds = process.final_stall.waited_seconds(exited.now)
        step = None
        if counter.step != step_counter.UNKNOWN:
            step = counter.step
            idle_seconds = exited.now - counter.step_at
        if process.started_at is not None:
            self._attempt.events.publish_last_step(step, idle_seconds, counter)
        process.training.observe_counter(counter)
        lifetime = 0.0 if process.started_at is None else exited.now - process.started_at
        return dataclasses.replace(
            exited,
            worked_seconds=process.training.worked_seconds(lifetime),
            error=process.error,
            unsaved_result=process.unsaved_result,
            stack=process.stack,
            stall=stall,
            step=counter.step,
            in_first_accumulation=bool(counter.in_first_accumulation),
            queued_steps=max(0, counter.launched_step - counter.step),
            idle_seconds=idle_seconds,
        )

    def _remove(self, worker: str) -> RankProcess:
        process = self._processes.pop(worker)
        asyncio.get_running_loop().remove_reader(process.channel)
        process.close()
        return process

    async def close(self) -> None:
        """Stop serving snapshots to other nodes, and wait until the ranks' output is written."""
        await asyncio.to_thread(self._snapshots.close)
        await self.output.flush()

    # --- Heartbeats ---

    def heartbeats(self) -> tuple[WorkerHeartbeat, ...]:
        """Return a heartbeat for each rank that is running."""
        heartbeats = []
        waits = self._waits()
        for worker, process in self._processes.items():
            if process.started_at is None:
                continue
            pid = self._running[worker].handle.pid
            heartbeats.append(process.heartbeat(worker, pid, waits.get(worker), self._stall_after))
        return tuple(heartbeats)

    def progress(self) -> NodeProgress | None:
        """Return the step and the metrics of the running ranks, or None if no rank is running."""
        running = []
        for worker in self._attempt.local_workers:
            process = self._processes.get(worker)
            if process is not None and process.started_at is not None:
                running.append(process)
        if running:
            running[0].training.observe_counter(step_counter.read(running[0].step_counter_fd))
        return node_progress([process.training for process in running])

    def _waits(self) -> dict[str, Waits]:
        """Return each worker's time in collectives.

        Stacks are large, so only the likeliest stragglers keep theirs.
        """
        waits: dict[str, Waits] = {}
        for worker, process in self._processes.items():
            if process.progress is not None and process.progress.waits is not None:
                waits[worker] = process.progress.waits

        def total_wait(worker: str) -> float:
            return sum(window.waiting for window in waits[worker].windows)

        for worker in sorted(waits, key=total_wait)[_STACKS_PER_HEARTBEAT:]:
            waits[worker] = Waits(waits[worker].windows)
        return waits

    # --- Control messages ---

    def _receive_all(self, worker: str) -> None:
        while self._receive(worker):
            pass

    def _receive(self, worker: str) -> bool:
        """Handle one control message from a rank process.

        Returns False if no message was available.
        """
        process = self._processes[worker]
        try:
            message, descriptors = agent_channel.receive(process.channel)
        except BlockingIOError:
            return False
        except EOFError:
            asyncio.get_running_loop().remove_reader(process.channel)
            return False
        self._handle(worker, message, descriptors)
        return True

    def _handle(self, worker: str, message: agent_channel.Message, descriptors: list[int]) -> None:  # noqa: C901, PLR0912 - There is one case for each message.
        process = self._processes[worker]
        match message:
            case agent_channel.Progress():
                process.observe_progress(message, time.monotonic())
                # Only a report after the signal counts, because the rank may have left the
                # collective since its previous report.
                if message.blocked and process.stop.phase is StopPhase.SIGNALED:
                    self._dispatch_soon(Blocked(worker, time.monotonic()))
            case agent_channel.FeatureDisabled(warning=warning):
                self.output.warn_once(warning)
            case agent_channel.Raised() if process.stop.phase is StopPhase.NOT_REQUESTED:
                process.error = message.error
                process.final_stall.freeze(time.monotonic())
            case agent_channel.Connecting():
                self._dispatch_soon(RankConnecting(worker, time.monotonic()))
            case agent_channel.Attach():
                process.step_counter_fd = descriptors[0]
                self._attach(worker)
            case agent_channel.HoldFile(name=name):
                self._snapshots.hold(name, descriptors[0])
            case agent_channel.Peers():
                self._snapshots.peers = message
                self._report_snapshots()
            case agent_channel.FinalSaveStarted():
                process.is_saving = True
                self._report_snapshots()
            case agent_channel.FinalSaveEnded(saved=saved):
                process.is_saving = False
                self._snapshots.mark_saved(saved)
                self._report_snapshots()
            case agent_channel.ReleaseFile(name=name):
                self._snapshots.release(name)
            case agent_channel.ReplicationChanged():
                process.replication_error = message.error
            case agent_channel.ResultChanged():
                process.unsaved_result = message.error
            case agent_channel.ResizeAllowed():
                self._dispatch_soon(
                    RestartRequested("the world size can now change", time.monotonic())
                )
            case _:
                self._handle_stop_message(worker, message)

    def _handle_stop_message(self, worker: str, message: agent_channel.Message) -> None:
        """Handle the messages that can cause a stop signal. Any other one may carry an event."""
        process = self._processes[worker]
        events = self._attempt.events
        match message:
            case agent_channel.Looping():
                process.observe_loop(message)
                if not message.looping:
                    self._send_deferred_signal(worker)
            case agent_channel.ReadyToStop():
                process.stop.mark_saved()
                process.end_loop()
                self._send_deferred_signal(worker)
            case agent_channel.ResumeTestProgress():
                self._resume_tests[worker] = message
                if message.running is not None:
                    process.stop.use_sigkill()
                    process.end_loop()
                    self._send_deferred_signal(worker)
                    self._dispatch_soon(
                        RestartRequested("--test-resume repeats some steps", time.monotonic())
                    )
            case agent_channel.SizesRestricted():
                events.publish_sizes(message, is_rank_zero=self._is_rank_zero(worker))
                if message.ends_attempt:
                    self._use_sigkill_for_stop()
            case agent_channel.FaultFound():
                if (
                    report := events.publish_fault(message, self._attempt.node_of_rank)
                ) is not None:
                    self._prepare_rollback(report)
            case _:
                events.forward(message)

    def _is_rank_zero(self, worker: str) -> bool:
        return (
            self._attempt.node_of_rank[0] == self._context.node
            and worker == self._attempt.local_workers[0]
        )

    def _prepare_rollback(self, report: NumericalFaultReported) -> None:
        """Stop ranks that have a suspect state with SIGKILL, so that they cannot save it."""
        if report.ends_attempt and report.generation == self._attempt.generation:
            self._use_sigkill_for_stop()

    def _use_sigkill_for_stop(self) -> None:
        """Replace the stop signal of all started ranks with SIGKILL, and send it if pending."""
        for worker, process in self._processes.items():
            if process.started_at is not None:
                process.stop.use_sigkill()
                self._send_deferred_signal(worker)

    def _dispatch_soon(self, trigger: Input) -> None:
        # The reducer may be running now, because it asked to stop this process.
        asyncio.get_running_loop().call_soon(self._dispatch, trigger)

    def attachment(self) -> agent_channel.Attached:
        """Return this node's snapshot files and checkpoint settings, for a rank or a saver."""
        return agent_channel.Attached(
            generation=self._attempt.generation,
            files=self._snapshots.paths(),
            address=self._snapshots.listen(),
            checkpoint_steps=self._attempt.spec.checkpoint_every_steps,
            checkpoint_seconds=self._attempt.spec.checkpoint_every_seconds,
            servers=tuple(self._servers.values()),
            on_resume_mismatch=self._attempt.spec.on_resume_mismatch,
            test_resume=self._attempt.spec.test_resume,
            reached_step=self._run_progress.reached_step,
            event_log=self._event_log,
            latest_checkpoint=self._run_progress.latest_checkpoint,
            history=self._run_progress.history,
            test_resume_at=self._attempt.spec.test_resume_at or None,
            allow_dataset_change=self._attempt.spec.allow_dataset_change,
            on_numerical_fault=self._attempt.spec.on_numerical_fault,
            numerical_checks=self._attempt.numerical_checks,
        )

    def _attach(self, worker: str) -> None:
        progress = self._resume_tests.get(worker, agent_channel.ResumeTestProgress())
        attached = msgspec.structs.replace(
            self.attachment(), resume_tests=progress, snapshot_spares=self._attempt.snapshot_spares
        )
        self._processes[worker].attached = True
        with suppress(ConnectionError):
            agent_channel.send(self._processes[worker].channel, attached)
            if self._attempt.is_resize_deferred:
                agent_channel.send(
                    self._processes[worker].channel, agent_channel.ResizeDeferred(is_deferred=True)
                )


def _flags_that_need_state(spec: JobSubmitted) -> list[str]:
    """Return the flags of a run that have an effect only in a loop of `reknit.State`."""
    values = {
        "--init-from": spec.init_from,
        "--rollback-to or --skip-steps": spec.history.pending,
        "--autoscale": spec.autoscale,
        "--predict-failures act": spec.predict_failures == "act",
        "--keep-best": spec.keep_best,
        "--keep-every": spec.keep_every,
        "--checkpoint-every-steps": spec.checkpoint_every_steps,
        "--checkpoint-every-seconds": spec.checkpoint_every_seconds,
        "--on-resume-mismatch": spec.on_resume_mismatch == "stop",
        "--on-numerical-fault": spec.on_numerical_fault == "alert",
        "--gradient-dtype": spec.gradient_dtype == "bf16",
        "--reduction": spec.reduction == "servers",
    }
    return [flag for flag, value in values.items() if value]
