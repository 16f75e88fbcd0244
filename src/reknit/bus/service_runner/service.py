"""The event loop that runs a service's decision function (its reducer) and performs all I/O for it.

Start a service with `run_process("shards", run_service(Service(name="shards", ...)))`.

The events that a service publishes affect its state only when they are read back from the event
log. Replaying the log therefore restores the state, and a service that was killed before publishing
an event repeats the decision after a restart. Several instances can run concurrently, because
events are deduplicated by ID and conflicts are resolved with compare-and-set.

While the log is replayed at startup (`ReducerInput.live` is False), the reducer's outputs are
discarded. They have either been published already or are produced again on the first timer tick.
Duplicates of a pending output are ignored.

To start quickly, the replay reads an *abridged* log, which omits some old events (see
`bus.backlog`). A service with `HistoryHooks` then *loads the history*: it reads the unabridged log
in the background while it is already live.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import gc
import json
import math
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from reknit import telemetry
from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError
from reknit._utils.formatting import format_count
from reknit.bus.bus import Bus, Received
from reknit.bus.follow import LogSubscription
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.events import AnyHeartbeat, JobExpired, JobFinished, JobSubmitted, StepsCommitted
from reknit.job.run import lifecycle

from .action_queue import ActionQueue
from .publish_queue import PublishQueue
from .reducer_types import Decision, Disconnected, Publication, ReducerInput, Tick
from .tick_scheduler import TickScheduler

__all__ = [
    "PING",
    "Decision",
    "Disconnected",
    "HistoryHooks",
    "Publication",
    "ReducerInput",
    "Runner",
    "Service",
    "Tick",
    "run_process",
    "run_service",
]

PING = "ping"
# Name of the environment variable that holds the job name for tracing, if a service serves only one
# job.
JOB = "REKNIT_TRACE_JOB"
_CONNECT_TIMEOUT = 60.0
# Garbage collector thresholds for service processes, raised because their state has no reference
# cycles. In a large job, the defaults cause frequent full collections, each of which pauses the
# service.
_GC_THRESHOLDS = (20_000, 20, 50)
# Seconds to finish pending publications and actions at shutdown.
_SHUTDOWN_TIMEOUT = 2.0
# Seconds between two measurements of the broker's clock offset.
_CLOCK_SYNC_INTERVAL = 30.0
# Seconds between two attempts to load the history.
_HISTORY_RETRY_PAUSE = 30.0
# Seconds for which a finished job still receives ticks.
_TICK_SECONDS_AFTER_END = 30.0
# Seconds for which a reducer error appears in the service's health status.
_UNHEALTHY_SECONDS = 60.0
# Maximum length of the health status message.
_MAX_REASON_LENGTH = 200
# Maximum number of distinct error messages whose repetitions are counted.
_MAX_DISTINCT_ERRORS = 1000
# A recurring error is logged once per this many occurrences.
_ERROR_LOG_PERIOD = 1000

S = TypeVar("S")


class _Phase(enum.Enum):
    """The phases of a `Runner`, in order."""

    # The stored events rebuild each job's state, and the reducer's outputs are discarded. The
    # runner forgets all jobs and returns to this phase if the broker loses its event log.
    REPLAY = enum.auto()
    # Ticks are sent, and the reducer's outputs are queued.
    LIVE = enum.auto()
    # Ticks have stopped, and the queued outputs get `_SHUTDOWN_TIMEOUT` to finish. This is final.
    SHUTDOWN = enum.auto()


class _ReducerErrors:
    """Counts the exceptions of a reducer, for the health status and to limit repeated logging."""

    def __init__(self) -> None:
        self.total = 0
        self._counts: Counter[str] = Counter()
        self._latest: str | None = None
        self._latest_at = -math.inf

    def record(self, message: str) -> int:
        """Count an error, and return how often it has occurred."""
        if len(self._counts) >= _MAX_DISTINCT_ERRORS:
            self._counts.clear()
        self.total += 1
        self._counts[message] += 1
        self._latest = message
        self._latest_at = time.monotonic()
        return self._counts[message]

    def recent(self) -> str | None:
        """Return the latest error, if it occurred within `_UNHEALTHY_SECONDS`."""
        return self._latest if time.monotonic() - self._latest_at < _UNHEALTHY_SECONDS else None


@dataclass(slots=True)
class _Position:
    """The latest delivered sequence numbers of the event log and of the sample ledger."""

    event_seq: int = 0
    record_seq: int = 0

    def advance_to(self, received: Received) -> None:
        if isinstance(received.event, StepsCommitted):
            self.record_seq = received.seq
        else:
            self.event_seq = received.seq

    def includes(self, received: Received) -> bool:
        last = self.record_seq if isinstance(received.event, StepsCommitted) else self.event_seq
        return received.seq <= last


@dataclass(slots=True)
class _Job(Generic[S]):
    """The reducer's state for one job, and the runner's queues and timers for it."""

    state: S
    # The ID of the latest run, which is empty before the first submission.
    run: str = ""
    # Monotonic time of the latest event since `job.finished`, or None if the run has not ended.
    inactive_since: float | None = None
    # The latest `Decision.reason` that was logged, so that ticks do not repeat it.
    last_reason: str = ""
    # The queue is created with the first action.
    actions: ActionQueue | None = None
    # The timer of the extra tick that `Decision.wake` has requested.
    wake_timer: asyncio.TimerHandle | None = None

    @property
    def has_ended(self) -> bool:
        return self.inactive_since is not None

    def needs_ticks(self, now: float) -> bool:
        return self.inactive_since is None or now - self.inactive_since < _TICK_SECONDS_AFTER_END

    def track_lifecycle(self, input_: ReducerInput) -> None:
        """Record whether an event starts or ends a run."""
        event = input_.event
        match event:
            case JobSubmitted() if lifecycle.is_run_start(event, self.run, over=self.has_ended):
                self.run = event.run
                self.inactive_since = None
            case _ if self.has_ended:  # A late event extends the period of ticks.
                self.inactive_since = input_.now
            case JobFinished() if lifecycle.is_run_end(event, self.run, over=False):
                self.inactive_since = input_.now


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryHooks(Generic[S]):
    """Updates a job's state before and after the history is loaded."""

    # Returns the state to use while the history is loading.
    mark_abridged: Callable[[S], S]
    # Combines the current state (the first argument) with the state from the unabridged log.
    merge: Callable[[S, S], S]


@dataclass(frozen=True, slots=True, kw_only=True)
class Service(Generic[S]):
    """A control plane service: its decision function, its inputs and its actions."""

    # The service's name, which is also the source of its events.
    name: str
    # A one-line description for service discovery.
    about: str
    # Creates the initial state for a job name.
    initial: Callable[[str], S]
    # The reducer. If it raises an exception, the error is logged and the state is left unchanged.
    decide: Callable[[S, ReducerInput], Decision[S]]
    # The events that the reducer needs, which must include the area `job`.
    areas: tuple[str, ...] | None = None
    # If set, the history is loaded after startup.
    history: HistoryHooks[S] | None = None
    # Seconds between ticks. The default is half the heartbeat interval.
    tick: float = 0.125
    # Whether a job's state needs no prompt ticks. While that holds for all jobs, `quiet_tick`
    # replaces `tick`.
    is_quiet: Callable[[S], bool] = lambda _state: False
    # Seconds between ticks while all jobs are quiet. None stops the ticks during that time, and
    # also delays the subscription to heartbeats until a job first becomes busy.
    quiet_tick: float | None = None
    # Whether to subscribe to heartbeats.
    heartbeats: bool = False
    # Whether to subscribe to disconnect advisories, if the broker provides them.
    disconnects: bool = False
    # Performs one action from `Decision.actions`. If it raises, the error is logged and the reducer
    # may request it again.
    act: Callable[[Bus, str, Any], Awaitable[None]] | None = None
    # Each traced publication creates a span named `<name>.<span>`.
    span: str = "decide"
    # Creates a context for extra resources, such as an HTTP server. It is entered once the bus is
    # connected.
    resources: Callable[[Bus, Runner[S]], AbstractAsyncContextManager[object]] | None = None

    @property
    def sleeps_when_quiet(self) -> bool:
        """Whether the service needs neither ticks nor heartbeats while all jobs are quiet."""
        return self.quiet_tick is None


async def run_service(service: Service[S]) -> None:
    """Connect to the broker in `REKNIT_ENDPOINT`, and run a service until SIGTERM or SIGINT.

    The service replies to `ping` requests with a JSON object that has the keys service, pid, ready,
    loading_history, seq, jobs and errors.
    """
    name = service.name
    log.setup(name)
    telemetry.setup(f"reknit-{name}", instance=name, job=os.environ.get(JOB, ""))
    gc.set_threshold(*_GC_THRESHOLDS)

    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        # Signal handlers need the main thread.
        with contextlib.suppress(NotImplementedError, RuntimeError, ValueError):
            loop.add_signal_handler(number, ended.set)

    endpoint = from_env(ENDPOINT, Endpoint)
    bus = await Bus.connect(endpoint, source=name, timeout=_CONNECT_TIMEOUT)
    runner = Runner(service, bus)
    bus.micro.announce(name, service.about, lambda: runner.health, runner.ping_fields)
    try:
        async with contextlib.AsyncExitStack() as stack:
            if service.resources is not None:
                await stack.enter_async_context(service.resources(bus, runner))
            await runner.run(ended)
    finally:
        await bus.close()
        telemetry.flush()


def run_process(name: str, service: Coroutine[Any, Any, None]) -> None:
    """Run a service as the main coroutine.

    On a `ReknitError`, print one line to stderr and exit with its code.
    """
    try:
        with log.non_blocking():
            asyncio.run(service)
    except ReknitError as error:
        message = f"{name}: {error}"
        if error.hint:
            message += f" ({error.hint})"
        sys.stderr.write(f"{message}\n")
        sys.exit(error.exit_code)


def to_reducer_input(received: Received, now: float, *, live: bool) -> ReducerInput:
    """Convert an event from the event log to the input of a service's decision function."""
    return ReducerInput(
        job=received.job,
        event=received.event,
        now=now,
        seq=received.seq,
        live=live,
        trace=received.trace,
        id=received.id,
        source=received.source,
        publisher_time=received.time,
        broker_time=received.stored,
    )


class Runner(Generic[S]):
    """Runs a control plane service on an existing broker connection.

    Most callers should use `run_service` instead.

    Everything runs on the event loop of the bus, and `run` passes through each `_Phase`.
    Publications share one queue, and each job has a separate queue for actions.
    """

    def __init__(self, service: Service[S], bus: Bus) -> None:
        self._service = service
        self._bus = bus
        self._publications = PublishQueue(bus, f"{service.name}.{service.span}")
        self._log = log.get("service")
        self._jobs: dict[str, _Job[S]] = {}
        self._phase = _Phase.REPLAY
        self._position = _Position()
        self._history_task: asyncio.Task[None] | None = None
        # The events that arrive during `_reduce_history`, or None at other times.
        self._events_during_history_load: list[Received] | None = None
        self._tasks = Tasks()
        # Extra fields for the service's reply to a ping.
        self.ping_fields: dict[str, Any] = {}
        self._errors = _ReducerErrors()
        self._ticks = TickScheduler(self._tick, service.tick, service.quiet_tick)

    @property
    def ready(self) -> bool:
        """Whether the service has replayed the event log and is processing live events."""
        return self._phase is _Phase.LIVE

    @property
    def states(self) -> dict[str, S]:
        """The service's current state for each job, by job name."""
        return {name: job.state for name, job in self._jobs.items()}

    @property
    def health(self) -> tuple[str, str]:
        """The service's health status (`passing` or `warning`) and an explanation."""
        if not self.ready:
            return "warning", "replaying the event log"
        if error := self._errors.recent():
            return "warning", f"failed to process an input: {error}"[:_MAX_REASON_LENGTH]
        active = [job for job in self._jobs.values() if not job.has_ended]
        return "passing", f"{format_count(len(active), 'job')} active"

    async def run(self, ended: asyncio.Event) -> None:
        """Run the service until `ended` is set, then wait briefly for its queued outputs."""
        await self._bus.serve(self._service.name, PING, self._reply_to_ping)
        async with self._tasks:
            self._tasks.start(self._publications.run())
            starting = self._tasks.start(self._subscribe())
            ending = self._tasks.start(ended.wait())
            await asyncio.wait({starting, ending}, return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                starting.result()
                self._tick()
                self._tasks.start(self._clock_sync_loop())
                self._log.info("ready", jobs=len(self._jobs), seq=self._position.event_seq)
            await ending
            starting.cancel()
            self._enter(_Phase.SHUTDOWN)
            await self._drain()

    def _enter(self, phase: _Phase) -> None:
        """Change the phase, unless the runner is shutting down."""
        if self._phase is not _Phase.SHUTDOWN:
            self._phase = phase
        if not self.ready:
            self._ticks.cancel()

    async def _subscribe(self) -> None:
        """Replay the abridged event log, enter the live phase, and subscribe to other inputs."""
        # This precedes `follow`, because the broker can lose its log during the first replay.
        self._bus.add_new_log_callback(self._forget_jobs)
        subscription = await self._bus.follow(
            self._on_event, areas=self._service.areas, abridged=True
        )
        if subscription.is_abridged and self._service.history is not None:
            self._history_task = self._tasks.start(self._load_history(self._service.history))
        # After a later loss, `_forget_jobs` enters the replay phase, and this callback ends it.
        self._bus.add_new_log_callback(
            lambda: self._tasks.start(self._resume_after_replay(subscription))
        )
        self._enter(_Phase.LIVE)

        if self._service.heartbeats:
            if self._service.sleeps_when_quiet:
                self._tasks.start(self._subscribe_heartbeats_when_busy())
            else:
                await self._subscribe_heartbeats()
        if self._service.disconnects and not await self._bus.subscribe_disconnects(
            self._on_disconnect
        ):
            self._log.warning(
                "NATS disconnect advisories are unavailable; failure detection will not use them"
            )

    async def _load_history(self, hooks: HistoryHooks[S]) -> None:
        """Read the unabridged log, and merge the result into the state of each job."""
        for job in self._jobs.values():
            job.state = hooks.mark_abridged(job.state)
        complete = None
        while complete is None:
            try:
                complete = await self._reduce_history()
            except ReknitError as error:
                self._log.warning(
                    "failed to read the history of the jobs; will retry", reason=str(error)
                )
                await asyncio.sleep(_HISTORY_RETRY_PAUSE)
        for name, job in self._jobs.items():
            job.state = hooks.merge(job.state, complete.get(name, job.state))
        self._log.info("loaded the history of the jobs")

    async def _reduce_history(self) -> dict[str, S]:
        """Return the states that result from the unabridged log, up to the last delivery.

        A second runner reduces the events. It never becomes live, so it publishes nothing. If this
        runner is at event 900, the second runner reads up to event 900. It then applies the events
        that this runner has received meanwhile, so that both states cover the same period.
        """
        history_runner = Runner(self._service, self._bus)
        end = replace(self._position)
        new_events: list[Received] = []

        def replay(received: Received) -> None:
            if end.includes(received):
                history_runner._on_event(received)

        self._events_during_history_load = new_events
        try:
            await self._bus.read(replay, areas=self._service.areas, timeout=math.inf)
        finally:
            self._events_during_history_load = None
        for received in new_events:
            history_runner._on_event(received)
        return history_runner.states

    def _expire(self, name: str) -> None:
        """Forget an expired job, unless it has an open run."""
        job = self._jobs.get(name)
        if job is not None and not lifecycle.is_open(job.run, over=job.has_ended):
            self._forget(name)

    def _forget(self, name: str) -> None:
        job = self._jobs.pop(name)
        for pending in (job.actions, job.wake_timer):
            if pending is not None:
                pending.cancel()

    def _forget_jobs(self) -> None:
        """Discard everything that was derived from an earlier event log."""
        self._log.info("the broker has a new event log; reading it from the start")
        self._enter(_Phase.REPLAY)
        self._position = _Position()
        self._publications.clear()
        if self._history_task is not None:
            self._history_task.cancel()
        for name in list(self._jobs):
            self._forget(name)

    async def _resume_after_replay(self, subscription: LogSubscription) -> None:
        await subscription.caught_up.wait()
        self._enter(_Phase.LIVE)
        if self.ready:
            self._tick()

    async def _subscribe_heartbeats(self) -> None:
        await self._bus.subscribe_heartbeats(
            lambda job, heartbeat: self._dispatch(self._local_input(job, heartbeat))
        )

    async def _subscribe_heartbeats_when_busy(self) -> None:
        await self._ticks.has_been_busy.wait()
        await self._subscribe_heartbeats()

    # Inputs

    def _on_event(self, received: Received) -> None:
        if self._events_during_history_load is not None:
            self._events_during_history_load.append(received)
        self._position.advance_to(received)
        if isinstance(received.event, JobExpired):
            self._expire(received.job)
            return

        input_ = to_reducer_input(received, time.monotonic(), live=self.ready)
        self._dispatch(input_)
        job = self._jobs.get(received.job)
        if job is not None:
            job.track_lifecycle(input_)

    def _on_disconnect(self, client_id: int, name: str) -> None:
        for job in list(self._jobs):
            self._dispatch(self._local_input(job, Disconnected(client_id, name)))

    def _local_input(self, job: str, event: AnyHeartbeat | Tick | Disconnected) -> ReducerInput:
        """Wrap a heartbeat, tick or disconnect as an input of the decision function."""
        now = time.monotonic()
        return ReducerInput(job, event, now, broker_time=now + self._bus.clock_offset)

    def _tick(self) -> None:
        """Send a tick to each job that needs one, and schedule the next tick."""
        now = time.monotonic()
        self._ticks.cancel()
        active = {name: job for name, job in self._jobs.items() if job.needs_ticks(now)}
        for name in active:
            self._dispatch(self._local_input(name, Tick()))

        if all(self._service.is_quiet(job.state) for job in active.values()):
            self._ticks.schedule_quiet(now)
        else:
            self._ticks.schedule_busy()

    async def _clock_sync_loop(self) -> None:
        while True:
            await asyncio.sleep(_CLOCK_SYNC_INTERVAL)
            # If the broker is down, the next iteration retries.
            with contextlib.suppress(ReknitError):
                await self._bus.measure_clock_offset()

    def _dispatch(self, input_: ReducerInput) -> None:
        """Run the reducer on an input, store the new state, and queue the outputs if live."""
        job = self._jobs.get(input_.job)
        try:
            if job is None:
                job = _Job(self._service.initial(input_.job))
                self._jobs[input_.job] = job
            decision = self._service.decide(job.state, input_)
        except Exception as error:  # noqa: BLE001 - an error in one job must not affect the other jobs
            self._count_error(input_, error)
            return

        job.state = decision.state
        if input_.live and self.ready:
            self._advance_quiet_tick(job, input_.now)
            self._queue_outputs(input_, job, decision)

    def _advance_quiet_tick(self, job: _Job[S], now: float) -> None:
        """Tick earlier if a job has become busy, or if the quiet tick is almost due."""
        if not self._ticks.is_quiet:
            return
        if self._service.is_quiet(job.state):
            self._ticks.advance_if_almost_due(now)
        else:
            self._ticks.schedule_busy()

    def _queue_outputs(self, input_: ReducerInput, job: _Job[S], decision: Decision[S]) -> None:
        if decision.wake is not None:
            self._schedule_wake(input_.job, job, decision.wake)
        queued = [
            self._queue_publication(input_, publication, decision.reason)
            for publication in decision.publications
        ]
        queued += [self._queue_action(input_.job, job, action) for action in decision.actions]

        is_new = any(queued) or decision.reason != job.last_reason
        if decision.reason and is_new:
            job.last_reason = decision.reason
            self._log.info(decision.reason, job=input_.job)

    def _schedule_wake(self, name: str, job: _Job[S], seconds: float) -> None:
        """Schedule an extra tick for a job, unless an earlier one is scheduled."""
        loop = asyncio.get_running_loop()
        if job.wake_timer is not None:
            if job.wake_timer.when() <= loop.time() + seconds:
                return
            job.wake_timer.cancel()
        job.wake_timer = loop.call_later(seconds, self._on_wake_timer, name, job)

    def _on_wake_timer(self, name: str, job: _Job[S]) -> None:
        job.wake_timer = None
        if self.ready:
            self._dispatch(self._local_input(name, Tick()))

    def _count_error(self, input_: ReducerInput, error: Exception) -> None:
        count = self._errors.record(f"{input_.job}: {type(error).__name__}: {error}")
        if count == 1 or count % _ERROR_LOG_PERIOD == 0:
            self._log.error(
                "failed to process an input; the state is unchanged",
                job=input_.job,
                input=type(input_.event).__name__,
                seq=input_.seq,
                count=count,
                exc_info=error,
            )

    # Outputs

    def _queue_publication(
        self, input_: ReducerInput, publication: Publication, reason: str
    ) -> bool:
        trace = publication.trace
        if not trace and publication.new_trace is None:
            trace = input_.trace
        return self._publications.enqueue(input_.job, publication, trace, reason)

    def _queue_action(self, name: str, job: _Job[S], action: Any) -> bool:
        """Queue an action unless an equal one is pending, and return whether it was queued."""
        if self._service.act is None:
            return False
        if job.actions is None:
            perform = functools.partial(self._service.act, self._bus, name)
            job.actions = ActionQueue(name, perform, self._tasks)
        return job.actions.enqueue(action)

    async def _drain(self) -> None:
        pending = [
            self._publications.all_done(),
            *(job.actions.all_done() for job in self._jobs.values() if job.actions is not None),
        ]
        try:
            async with asyncio.timeout(_SHUTDOWN_TIMEOUT):
                await asyncio.gather(*pending)
                await self._bus.flush(_SHUTDOWN_TIMEOUT)
        except (TimeoutError, ReknitError):
            self._log.warning(
                "shut down before all events were published", left=self._publications.waiting
            )

    async def _reply_to_ping(self, _request: bytes) -> bytes:
        return json.dumps(
            {
                "service": self._service.name,
                "pid": os.getpid(),
                "ready": self.ready,
                "loading_history": self._history_task is not None and not self._history_task.done(),
                "seq": self._position.event_seq,
                "jobs": sorted(self._jobs),
                "errors": self._errors.total,
                **self.ping_fields,
            }
        ).encode()
