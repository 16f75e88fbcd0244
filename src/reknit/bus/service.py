"""The life of a service's process, which runs a reducer for each job and performs its I/O.

The events that a service publishes affect its state only when they are read back from the event
log. Replaying the log therefore restores the state. The outputs of a replay are discarded, because
they have either been published already or are produced again on the first tick. Several instances
can run concurrently, because of the deduplication by ID and compare-and-set.

The replay at startup is *abridged*, which means that it omits old events. A service with
`HistoryHooks` then *loads the history*: it reads the whole log in the background while it is
already live.

A reducer that raises may have changed half of its state. The runner then *rebuilds* that job from
the log, and from then on keeps a *backup*: a second state that receives each input after the first
has accepted it. A copy of the backup undoes any further input that raises, during the rebuild or
later. A job whose reducer never raises needs neither a rebuild nor a backup.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import os
import secrets
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from reknit import telemetry
from reknit._utils import log
from reknit._utils.background_tasks import Tasks, until_next_period, wait_for_event, wait_for_first
from reknit._utils.errors import ReknitError, describe_error
from reknit._utils.formatting import format_count
from reknit._utils.procfs import resident_bytes
from reknit._utils.version import VERSION
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.events import AnyHeartbeat, JobExpired, JobFinished, JobSubmitted, StepsCommitted
from reknit.events.subjects import service_subject
from reknit.job.run import lifecycle

from .bus import Bus, Received, sender_of
from .connection import Forbidden, is_worth_logging
from .reducer_types import Decision, Disconnected, ReducerInput, Tick
from .service_outputs import OutputQueue, publish

PING = "ping"
CONNECT_TIMEOUT = 60.0  # A service may start before its broker.
JOB = "REKNIT_TRACE_JOB"  # The variable with the job's name for tracing, if there is only one job.

_SHUTDOWN_TIMEOUT = 2.0
_CLOCK_SYNC_INTERVAL = 30.0
_TICK_SECONDS_AFTER_END = 30.0
# The part of the quiet interval after which any input triggers the tick, which saves a wakeup.
_EARLY_TICK_FRACTION = 0.75
_UNHEALTHY_SECONDS = 60.0  # For how long an error appears in the health status.
_REREAD_PAUSE = 30.0  # Seconds after a failure to read a job's events.
# For this many seconds after a rebuild, errors are only undone. A later error causes another
# rebuild, because a heartbeat or tick may have damaged both the state and its backup without
# raising. The interval doubles each time, because a rebuild restarts the reducer's timeouts.
_REBUILD_INTERVAL = 10.0
# Undoing the failed inputs of one job may take at most `_UNDO_SHARE` of the service's time,
# averaged over `_UNDO_WINDOW` seconds.
_UNDO_SHARE = 0.1
_UNDO_WINDOW = 5.0
_TURN_SECONDS = 0.02

_log = log.get("service")
S = TypeVar("S")


@dataclass(kw_only=True)
class HistoryHooks(Generic[S]):
    """Updates a job's state before and after the history is loaded."""

    mark_abridged: Callable[[S], S]
    merge: Callable[[S, S], S]  # Receives the current state, and the state from the whole log.


@dataclass(kw_only=True)
class Service(Generic[S]):
    """A control plane service: its reducer, its inputs and its actions."""

    name: str
    about: str  # A one-line description for service discovery.
    initial: Callable[[str], S]  # Creates the state for a job's name.
    decide: Callable[[S, ReducerInput], Decision[S]]
    areas: tuple[str, ...] | None = None  # The events that it needs, including the area `job`.
    history: HistoryHooks[S] | None = None
    tick: float = 0.125  # Seconds between ticks. The default is half the heartbeat interval.
    # While all jobs are quiet, `quiet_tick` replaces `tick`. None stops the ticks during that time,
    # and also delays the subscription to heartbeats until a job first becomes busy.
    is_quiet: Callable[[S], bool] = lambda _state: False
    quiet_tick: float | None = None
    heartbeats: bool = False
    disconnects: bool = False
    act: Callable[[Bus, str, Any], Awaitable[None]] | None = None  # Performs an action for a job.
    # Creates a context for extra resources, such as an HTTP server, once the bus is connected.
    resources: Callable[[Bus, Runner[S]], AbstractAsyncContextManager[object]] | None = None


def run_process(name: str, service: Coroutine[Any, Any, None]) -> None:
    """Run the main coroutine. On a `ReknitError`, print one line and exit with its code."""
    try:
        with log.non_blocking():
            asyncio.run(service)
    except ReknitError as error:
        hint = f" ({error.hint})" if error.hint else ""
        sys.stderr.write(f"{name}: {error}{hint}\n")
        sys.exit(error.exit_code)


async def run_service(service: Service[S]) -> None:
    """Connect to the broker in `REKNIT_ENDPOINT`, and run a service until SIGTERM or SIGINT."""
    name = service.name
    log.setup(name)
    telemetry.setup(f"reknit-{name}", instance=name, job=os.environ.get(JOB, ""))
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)

    bus = await Bus.connect(from_env(ENDPOINT, Endpoint), source=name, timeout=CONNECT_TIMEOUT)
    runner = Runner(service, bus)
    try:
        async with service.resources(bus, runner) if service.resources else nullcontext():
            await runner.run(ended)
    finally:
        await bus.close()
        telemetry.flush()


def to_reducer_input(received: Received, now: float, *, live: bool) -> ReducerInput:
    """Convert a stored event to the input of a reducer."""
    return ReducerInput(
        received.job,
        received.event,
        now,
        received.seq,
        live,
        received.trace,
        received.id,
        publisher_time=received.time,
        broker_time=received.stored,
    )


class _Reducer(Generic[S]):
    """A job's state, and optionally its backup. After an error, call `undo` or discard it."""

    def __init__(self, service: Service[S], job: str, *, with_backup: bool) -> None:
        self._decide = service.decide
        self.has_backup = with_backup
        self.set(service.initial(job))

    def set(self, state: S) -> None:
        self.state = state
        if self.has_backup:
            self._backup = deepcopy(state)

    def apply(self, input_: ReducerInput) -> Decision[S]:
        decision = self._decide(self.state, input_)
        self.state = decision.state
        if self.has_backup:
            # If the reducer raises only for the backup, the damaged backup must not be used.
            self.has_backup = False
            self._backup = self._decide(self._backup, input_).state
            self.has_backup = True
        return decision

    def undo(self) -> None:
        self.state = deepcopy(self._backup)


class _Job(Generic[S]):
    """The runner's records, queues and timers for one job."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.reducer: _Reducer[S] | None = None  # None during a rebuild.
        self.run = ""
        self.ticks_until = math.inf  # When the ticks stop. It is finite once the run has ended.
        self.last_reason = ""  # The latest logged reason, which later ticks must not log again.
        self.publications = OutputQueue(name)
        self.actions = OutputQueue(name)
        self.wake_timer: asyncio.TimerHandle | None = None
        self.loading: asyncio.Task[None] | None = None  # Rebuilds the job, or loads its history.
        self.new_events: list[Received] | None = None  # Those that arrive while `loading` reads.
        self.rebuilds = 0
        self.next_rebuild_at = 0.0
        # Until when the inputs of a type are ignored, from one sender or from all (None).
        self.ignored_until: dict[tuple[type, str | None], float] = {}

    @property
    def has_ended(self) -> bool:
        return self.ticks_until < math.inf

    def track_run(self, event: object, now: float) -> None:
        over = self.has_ended
        if isinstance(event, JobSubmitted) and lifecycle.is_run_start(event, self.run, over=over):
            self.run = event.run
            self.ticks_until = math.inf
        elif over or (
            isinstance(event, JobFinished) and lifecycle.is_run_end(event, self.run, over=False)
        ):
            self.ticks_until = now + _TICK_SECONDS_AFTER_END  # A late event extends the period.

    def throttle(self, failed: ReducerInput) -> None:
        """Ignore inputs like the failed one for a while, so that undos do not starve other jobs."""
        now = time.monotonic()
        until = max([now, *self.ignored_until.values()]) + (now - failed.now) / _UNDO_SHARE
        kind = type(failed.event)
        self.ignored_until[kind, sender_of(failed.event)] = until
        self.ignored_until[kind, None] = until - _UNDO_WINDOW

    def is_throttled(self, event: object, now: float, sender: str | None = None) -> bool:
        return now < self.ignored_until.get((type(event), sender), 0)


class Runner(Generic[S]):
    """Runs a service on an existing connection."""

    def __init__(self, service: Service[S], bus: Bus) -> None:
        self.ready = False  # Whether it has replayed the event log, and is not shutting down.
        self.ping_fields: dict[str, Any] = {}  # Extra fields for the reply to a ping.
        self._service = service
        self._bus = bus
        self._jobs: dict[str, _Job[S]] = {}
        self._position: Counter[str] = Counter()  # The latest delivered number of each stream.
        self._expirations: set[int] = set()  # The numbers of the events that made it forget a job.
        self._tasks = Tasks()
        self._has_new_log = asyncio.Event()
        self._history_lock = asyncio.Lock()
        self._tick_timer: asyncio.TimerHandle | None = None
        self._quiet_since: float | None = None  # The latest tick, if all jobs are quiet since then.
        self._has_been_busy = asyncio.Event()
        self._errors: Counter[tuple[str, type, type]] = Counter()
        self._latest_error = ""
        self._unhealthy_until = 0.0

    @property
    def states(self) -> dict[str, S]:
        """The state of each job, except for those that are being rebuilt."""
        return {name: job.reducer.state for name, job in self._jobs.items() if job.reducer}

    async def run(self, ended: asyncio.Event) -> None:
        """Run the service until `ended` is set, then wait briefly for its queued outputs."""
        await self._bus.serve(self._service.name, PING, self._reply_to_ping)
        async with self._tasks as tasks:
            serving = tasks.start(self._serve())
            tasks.start(self._announce())
            await wait_for_first(serving, tasks.start(ended.wait()))
            if serving.done():
                serving.result()
        self.ready = False

        queues = [queue for job in self._jobs.values() for queue in (job.publications, job.actions)]
        try:
            async with asyncio.timeout(_SHUTDOWN_TIMEOUT):
                outputs = (queue.task for queue in queues if queue.task)
                await asyncio.gather(*outputs, return_exceptions=True)
                await self._bus.flush(_SHUTDOWN_TIMEOUT)
        except TimeoutError:
            _log.warning("shut down before all events were published")

    async def _serve(self) -> None:
        service, bus = self._service, self._bus
        # This precedes `follow`, because the broker can lose its log during the first replay.
        bus.add_new_log_callback(self._forget_log)
        subscription = await bus.follow(self._on_event, areas=service.areas, abridged=True)
        if subscription.is_abridged and service.history:
            for job in self._jobs.values():
                job.loading = job.loading or self._tasks.start(self._load_history(job))
        self.ready = subscription.caught_up.is_set()
        if service.heartbeats and service.quiet_tick is None:
            self._tasks.start(self._subscribe_heartbeats_when_busy())
        elif service.heartbeats:
            await bus.subscribe_heartbeats(self._on_signal)
        if service.disconnects and not await bus.subscribe_disconnects(self._on_disconnect):
            _log.warning(
                "NATS disconnect advisories are unavailable; failure detection will not use them"
            )

        while True:  # Once for each incarnation of the event log.
            self._has_new_log.clear()
            await subscription.caught_up.wait()
            self.ready = subscription.caught_up.is_set()
            self._tick()
            _log.info("ready", jobs=len(self._jobs), seq=self._position["events"])
            while not await wait_for_event(self._has_new_log, _CLOCK_SYNC_INTERVAL):
                with suppress(ReknitError):
                    await bus.measure_clock_offset()

    async def _subscribe_heartbeats_when_busy(self) -> None:
        await self._has_been_busy.wait()
        await self._bus.subscribe_heartbeats(self._on_signal)

    def _forget_log(self) -> None:
        _log.info("the broker has a new event log; reading it from the start")
        self.ready = False
        self._has_new_log.set()
        self._position.clear()
        self._expirations.clear()
        for name in list(self._jobs):
            self._forget(name)

    def _forget(self, name: str) -> None:
        job = self._jobs.pop(name)
        _cancel(job.publications, job.actions, job.wake_timer, job.loading)

    def _job(self, name: str) -> _Job[S]:
        if name not in self._jobs:
            job: _Job[S] = _Job(name)
            job.reducer = _Reducer(self._service, name, with_backup=False)
            self._jobs[name] = job
        return self._jobs[name]

    # Inputs and outputs

    def _on_event(self, received: Received) -> None:
        stream = _stream_of(received)
        self._position[stream] = max(self._position[stream], received.seq)
        job = self._job(received.job)
        if not isinstance(received.event, JobExpired):
            now = time.monotonic()
            job.track_run(received.event, now)
            if job.new_events is not None:
                job.new_events.append(received)
            self._decide(job, to_reducer_input(received, now, live=self.ready))
        elif not lifecycle.is_open(job.run, over=job.has_ended):
            self._expirations.add(received.seq)
            self._forget(job.name)

    def _on_signal(self, name: str, event: AnyHeartbeat | Tick | Disconnected) -> None:
        """Process an input that is not in the event log."""
        job = self._job(name)
        now = time.monotonic()
        if job.rebuilds and (
            job.is_throttled(event, now) or job.is_throttled(event, now, sender_of(event))
        ):
            return
        self._decide(job, ReducerInput(name, event, now, broker_time=now + self._bus.clock_offset))

    def _on_disconnect(self, client_id: int, client: str) -> None:
        for name in self._jobs:
            self._on_signal(name, Disconnected(client_id, client))

    def _decide(self, job: _Job[S], input_: ReducerInput) -> None:
        if job.reducer is None:
            return
        try:
            decision = job.reducer.apply(input_)
            if self.ready:
                self._queue_outputs(job, input_, decision)
                self._adapt_ticks(decision.state, input_.now)
        except Exception as error:  # noqa: BLE001 - must not affect the other jobs
            self._count_error(job, error, input_.event)
            if input_.seq and job.is_throttled(input_.event, input_.now):
                # Unlike a heartbeat, a stored event cannot be ignored to save time. Force a rebuild
                # instead of an undo, because a rebuild pauses regularly for the other jobs.
                job.next_rebuild_at = 0.0
            self._recover(job)
            if job.reducer is not None:
                job.throttle(input_)

    def _queue_outputs(self, job: _Job[S], cause: ReducerInput, decision: Decision[S]) -> None:
        service, reason = self._service, decision.reason
        if decision.wake is not None:
            self._schedule_wake(job, decision.wake)
        is_new = reason != job.last_reason
        for publication in decision.publications:
            send = partial(publish, self._bus, publication, cause, reason)
            is_new |= job.publications.add((type(publication.event), publication.id), send)
        if service.act:
            for action in decision.actions:
                is_new |= job.actions.add(action, partial(service.act, self._bus, job.name, action))
        if reason and is_new:
            job.last_reason = reason
            _log.info(reason, job=job.name)

    # Ticks

    def _tick(self) -> None:
        """Send a tick to each job, and schedule the next ticks after `quiet_tick`.

        If any job turns out to be busy, `_adapt_ticks` schedules them after `tick` instead.
        """
        if not self.ready:
            return
        now = time.monotonic()
        self._schedule_tick(self._service.quiet_tick)
        self._quiet_since = now
        for name, job in self._jobs.items():
            if now < job.ticks_until:
                self._on_signal(name, Tick())
                if job.rebuilds:  # The tick may have failed, so the job counts as busy.
                    self._schedule_busy_tick()

    def _adapt_ticks(self, state: S, now: float) -> None:
        if self._quiet_since is None:
            return
        interval = self._service.quiet_tick
        if not self._service.is_quiet(state):
            self._schedule_busy_tick()
        elif interval and now - self._quiet_since > _EARLY_TICK_FRACTION * interval:
            self._schedule_tick(0.0)

    def _schedule_busy_tick(self) -> None:
        self._has_been_busy.set()
        self._schedule_tick(until_next_period(time.monotonic(), self._service.tick))

    def _schedule_tick(self, delay: float | None) -> None:
        self._quiet_since = None
        _cancel(self._tick_timer)
        if delay is not None:
            self._tick_timer = asyncio.get_running_loop().call_later(delay, self._tick)

    def _schedule_wake(self, job: _Job[S], seconds: float) -> None:
        """Schedule an extra tick for a job, unless an earlier one is scheduled."""

        def wake() -> None:
            job.wake_timer = None
            if self.ready:
                self._on_signal(job.name, Tick())

        loop = asyncio.get_running_loop()
        if job.wake_timer is None or loop.time() + seconds < job.wake_timer.when():
            _cancel(job.wake_timer)
            job.wake_timer = loop.call_later(seconds, wake)

    # Errors and the history

    def _count_error(self, job: _Job[S], error: Exception, event: object = None) -> None:
        self._latest_error = f"{job.name}: {describe_error(error)}"
        self._unhealthy_until = time.monotonic() + _UNHEALTHY_SECONDS
        key = (job.name, type(event), type(error))
        self._errors[key] += 1
        if is_worth_logging(self._errors[key]):
            _log.error(
                "failed to process an input; continuing without it",
                job=job.name,
                input=type(event).__name__,
                count=self._errors[key],
                exc_info=error,
            )

    def _recover(self, job: _Job[S]) -> None:
        """Replace a state that an error may have left half changed."""
        if job.reducer and job.reducer.has_backup and time.monotonic() < job.next_rebuild_at:
            with suppress(Exception):  # If the backup cannot be copied, the job is rebuilt.
                job.reducer.undo()
                return
        job.reducer = None
        _cancel(job.loading)
        job.loading = self._tasks.start(self._rebuild(job))

    async def _rebuild(self, job: _Job[S]) -> None:
        job.reducer, is_abridged = await self._reread(job, abridged=True, with_backup=True)
        job.next_rebuild_at = time.monotonic() + _REBUILD_INTERVAL * 2**job.rebuilds
        job.rebuilds += 1
        self._schedule_busy_tick()
        if is_abridged:
            await self._load_history(job)

    async def _load_history(self, job: _Job[S]) -> None:
        hooks, reducer = self._service.history, job.reducer
        if not (hooks and reducer):
            return
        try:
            reducer.set(hooks.mark_abridged(reducer.state))
            # Only one job loads its history at a time, so that live inputs are not delayed.
            async with self._history_lock:
                complete, _ = await self._reread(job, abridged=False, with_backup=False)
            reducer.set(hooks.merge(reducer.state, complete.state))
        except Exception as error:  # noqa: BLE001 - a half-merged state must not remain
            self._count_error(job, error)
            self._recover(job)

    async def _reread(
        self, job: _Job[S], *, abridged: bool, with_backup: bool
    ) -> tuple[_Reducer[S], bool]:
        """Return a new state with the job's delivered events, and whether any were omitted."""
        while True:
            try:
                return await self._try_reread(job, abridged=abridged, with_backup=with_backup)
            except Exception as error:  # noqa: BLE001 - the job must not be abandoned
                if with_backup:
                    _log.warning(
                        "failed to read the history of a job; will retry",
                        job=job.name,
                        exc_info=error,
                    )
                    await asyncio.sleep(_REREAD_PAUSE)
                with_backup = True

    async def _try_reread(
        self, job: _Job[S], *, abridged: bool, with_backup: bool
    ) -> tuple[_Reducer[S], bool]:
        service = self._service
        reducer = _Reducer(service, job.name, with_backup=with_backup)
        end = self._position.copy()

        def apply(received: Received) -> None:
            input_ = to_reducer_input(received, time.monotonic(), live=False)
            try:
                if not isinstance(received.event, JobExpired):
                    reducer.apply(input_)
                elif received.seq in self._expirations:
                    reducer.set(service.initial(job.name))
            except Exception as error:
                if not reducer.has_backup:
                    raise
                self._count_error(job, error, received.event)
                reducer.undo()
                if not abridged:
                    job.throttle(input_)

        def on_stored(received: Received) -> None:
            if received.seq > end[_stream_of(received)]:
                return
            if abridged:
                stored.append(received)
            # The whole history would not fit into memory, so its events are applied as they arrive.
            # Throttled events may be skipped here, because no decision depends on the history.
            elif not (with_backup and job.is_throttled(received.event, time.monotonic())):
                apply(received)

        stored: list[Received] = []
        new_events: list[Received] = []
        job.new_events = new_events
        try:
            is_abridged = await self._bus.read(
                on_stored, job=job.name, areas=service.areas, abridged=abridged, timeout=math.inf
            )
            await _take_turns(apply, itertools.chain(stored, new_events))
        finally:
            if job.new_events is new_events:  # A rebuild may have superseded this read.
                job.new_events = None
        return reducer, is_abridged

    # Health and discovery

    @property
    def health(self) -> tuple[str, str]:
        """The service's health status (`passing` or `warning`) and an explanation."""
        if not self.ready:
            return "warning", "replaying the event log"
        if time.monotonic() < self._unhealthy_until or len(self.states) < len(self._jobs):
            return "warning", f"failed to process an input: {self._latest_error}"[:200]
        active = sum(not job.has_ended for job in self._jobs.values())
        return "passing", f"{format_count(active, 'job')} active"

    async def _reply_to_ping(self, _request: bytes) -> bytes:
        is_loading = any(job.loading and not job.loading.done() for job in self._jobs.values())
        reply = {
            "service": self._service.name,
            "version": VERSION,
            "pid": os.getpid(),
            "ready": self.ready,
            "loading_history": is_loading,
            "seq": self._position["events"],
            "jobs": sorted(self._jobs),
            "errors": self._errors.total(),
        }
        return json.dumps(reply | self.ping_fields).encode()

    async def _announce(self) -> None:
        """Serve the NATS services API, for `reknit status --services` and `nats micro ls`.

        `nats.micro` binds to one nats-py client, and stops responding when that is replaced.
        """
        service = self._service
        name = f"reknit-{service.name}"
        instance = secrets.token_hex(5)

        async def describe(operation: str, _request: bytes) -> bytes:
            status, reason = self.health
            usage = {"rss": resident_bytes(os.getpid()), "cpu_seconds": time.process_time()}
            endpoint = {
                "name": PING,
                "subject": service_subject(service.name, PING),
                "queue_group": service.name,
                "metadata": {},
                "data": usage,
            }
            reply = {
                "type": f"io.nats.micro.v1.{operation.lower()}_response",
                "name": name,
                "id": instance,
                "version": VERSION,
                "description": service.about,
                "metadata": {
                    "node": socket.gethostname(),
                    "pid": str(os.getpid()),
                    "health": status,
                    "reason": reason,
                    "address": self.ping_fields.get("http", ""),
                },
                "endpoints": [endpoint],
            }
            return json.dumps(reply).encode()

        with suppress(Forbidden):  # The connection has logged it.
            for operation in ("PING", "INFO", "STATS"):
                for suffix in ("", f".{name}", f".{name}.{instance}"):
                    handler = partial(describe, operation)
                    await self._bus.serve_subject(f"$SRV.{operation}{suffix}", handler)


async def _take_turns(apply: Callable[[Received], None], events: Iterable[Received]) -> None:
    """Apply events, and sleep for half of the time, so that the other jobs can run."""
    started = time.monotonic()
    for received in events:
        apply(received)
        if (elapsed := time.monotonic() - started) > _TURN_SECONDS:
            await asyncio.sleep(elapsed)
            started = time.monotonic()


def _stream_of(received: Received) -> str:
    return "records" if isinstance(received.event, StepsCommitted) else "events"


def _cancel(*pending: OutputQueue | asyncio.Task[None] | asyncio.TimerHandle | None) -> None:
    for work in pending:
        if work:
            work.cancel()
