"""The service runner: one loop for all services, which themselves are pure reducers.

Used like this, in a service's app.py: `run_process("shards", run_service(Service(name="shards", …)))`.

Principle: a service's state changes only by what is on the log. `decide` may ask for publications; the state that
follows from them comes when they come back from the log. So reading the log from its beginning gives the same state, a
service that was killed between hearing and publishing decides again at its next live input (a tick at the latest), and
two of a kind do no harm: equal ids are stored once, and the world log is compare-and-set.

During the replay at startup (`ReducerInput.live` is False), the reducer's outputs are discarded: they were published
earlier, or the first tick produces them again. An output that is repeated while it is in progress is published once.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.events import AnyPulse, JobFinished, JobSubmitted
from reknit.run import lifecycle
from reknit.runtime import log, telemetry
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import ReknitError
from reknit.runtime.formatting import counted

from .publish_queue import Publications
from .reducer_types import Decision, Disconnected, Publication, ReducerInput, Tick

__all__ = [
    "PING",
    "Decision",
    "Disconnected",
    "Publication",
    "ReducerInput",
    "Runner",
    "Service",
    "Tick",
    "run_process",
    "run_service",
]

PING = "ping"
INSTANCE = "REKNIT_INSTANCE"
JOB = "REKNIT_TRACE_JOB"
"""Set for services that were started for one job: their spans say so. Those of `reknit up` serve many."""
_CONNECT_TIMEOUT = 60.0
_GARBAGE = (20_000, 20, 50)
"""Thresholds of the garbage collector. What a reducer makes has no cycles, so counting references frees it; a full
collection takes 25 to 80 ms where a thousand workers are known, and came every few seconds."""
_LAST_WORDS = 2.0  # seconds for what is under way when the service is told to end
_MEASURE_EVERY = 30.0  # seconds between two looks at the broker's clock
_TICKS_AFTER_END = 30.0  # seconds that a finished job still gets ticks
_FAILING = 60.0  # seconds that a failed input is shown to `reknit status --services`
_REASON = 200  # characters of it

S = TypeVar("S")


@dataclass(slots=True)
class _Job(Generic[S]):
    state: S
    run: str = ""
    ended: float = 0.0  # when the newest event after job.finished was heard, 0: it runs
    said: str = ""
    actions: asyncio.Queue[Any] = field(default_factory=asyncio.Queue)
    pending: set[Any] = field(default_factory=set)
    worker: asyncio.Task[None] | None = None
    alarm: asyncio.TimerHandle | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Service(Generic[S]):
    """What one service is."""

    name: str  # also the source of its events
    about: str  # what it does, for people who ask the broker which services there are
    initial: Callable[[str], S]  # makes the state of a job that was not heard of before
    # the reducer; if it raises, that is logged with the job, the state stays, and the next input comes
    decide: Callable[[S, ReducerInput], Decision[S]]
    tick: float = 0.125  # seconds between ticks; every other one comes with the heartbeats
    pulses: bool = False  # hear heartbeats
    disconnects: bool = False  # hear ends of connections, where the broker tells them
    # does one action of `Decision.do`; if it raises, that is logged, and the reducer may ask again
    act: Callable[[Bus, str, Any], Awaitable[None]] | None = None
    span: str = "decide"  # each publication that belongs to a trace is a span `<name>.<span>` in it
    # what else it has (a page, more answers): entered once the bus is connected, left at the end
    beside: Callable[[Bus, Runner[S]], AbstractAsyncContextManager[object]] | None = None


async def run_service(service: Service[S]) -> None:
    """Run a service until SIGTERM or SIGINT; connects by the environment variable `REKNIT_ENDPOINT`.

    Answers `ping` with JSON: service, pid, ready (the log was read), seq, jobs, errors. With
    `REKNIT_INSTANCE` set, say to `standby`, it answers as `<name>-standby`: each of several is asked for itself.
    """
    name = service.name
    log.setup(name)
    telemetry.setup(f"reknit-{name}", instance=answers_as(name), job=os.environ.get(JOB, ""))
    gc.set_threshold(*_GARBAGE)
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        with contextlib.suppress(NotImplementedError, RuntimeError, ValueError):  # not on the main thread
            loop.add_signal_handler(number, ended.set)
    endpoint = from_env(ENDPOINT, Endpoint)
    bus = await Bus.connect(endpoint, source=name, timeout=_CONNECT_TIMEOUT)
    runner = Runner(service, bus)
    bus.micro.announce(name, service.about, lambda: runner.health, runner.about)
    try:
        async with service.beside(bus, runner) if service.beside is not None else contextlib.nullcontext():
            await runner.run(ended)
    finally:
        await bus.close()
        telemetry.flush()


def answers_as(name: str) -> str:
    """Return the name that this process of a service answers to: `<name>`, or `<name>-<REKNIT_INSTANCE>`."""
    instance = os.environ.get(INSTANCE, "")
    return f"{name}-{instance}" if instance else name


def run_process(name: str, service: Coroutine[Any, Any, None]) -> None:
    """Run a service as the whole process: what ends it is one sentence on stderr and an exit code, no traceback."""
    try:
        asyncio.run(service)
    except ReknitError as error:
        sys.stderr.write(f"{name}: {error}" + (f" ({error.hint})" if error.hint else "") + "\n")
        sys.exit(error.exit_code)


def told_of(received: Received, now: float, *, live: bool) -> ReducerInput:
    """Return an event of the log as reducers are told it."""
    return ReducerInput(
        job=received.job,
        event=received.event,
        now=now,
        seq=received.seq,
        live=live,
        trace=received.trace,
        id=received.id,
        source=received.source,
        wall=received.time,
        at=received.stored,
    )


class Runner(Generic[S]):
    """One running service over a bus that is connected; `run_service` is the usual way to it."""

    def __init__(self, service: Service[S], bus: Bus) -> None:
        self._service = service
        self._bus = bus
        self._publications = Publications(bus, f"{service.name}.{service.span}")
        self._log = log.get("service")
        self._jobs: dict[str, _Job[S]] = {}
        self._live = False
        self._seq = 0
        self._tasks = Tasks()
        self.about: dict[str, Any] = {}  # what the service adds to its answer to a ping
        self._errors: Counter[str] = Counter()
        self._failed_at = -math.inf
        self._failure = ""

    @property
    def ready(self) -> bool:
        """True once the log was read."""
        return self._live

    @property
    def states(self) -> dict[str, S]:
        """The present state of each job."""
        return {name: job.state for name, job in self._jobs.items()}

    @property
    def health(self) -> tuple[str, str]:
        """How well it is (`passing` or `warning`), and why in words."""
        if not self._live:
            return "warning", "the log is being read"
        if time.monotonic() - self._failed_at < _FAILING:
            return "warning", f"an input failed, the state stays as it was: {self._failure}"[:_REASON]
        jobs = sum(not job.ended for job in self._jobs.values())
        return "passing", f"{counted(jobs, 'job')} at work"

    async def run(self, ended: asyncio.Event) -> None:
        """Serve until `ended` is set; what is under way then gets a moment to end."""
        await self._bus.serve(answers_as(self._service.name), PING, self._answer_ping)
        async with self._tasks:
            self._tasks.start(self._publications.run())
            starting, ending = self._tasks.start(self._begin()), self._tasks.start(ended.wait())
            await asyncio.wait({starting, ending}, return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                starting.result()
                self._tasks.start(self._tick_on(self._service.tick))
                self._tasks.start(self._measure_on())
                self._log.info("ready", jobs=len(self._jobs), seq=self._seq)
            await ending
            starting.cancel()
            self._live = False
            await self._last_words()

    async def _begin(self) -> None:
        await self._bus.follow(self._on_event)
        self._live = True
        if self._service.pulses:
            await self._bus.pulses(lambda job, pulse: self._tell(self._now(job, pulse)))
        if self._service.disconnects and not await self._bus.disconnects(self._on_disconnect):
            self._log.warning("the broker tells us no disconnects: that evidence is missing")

    # ------------------------------------------------------------------------------------------------------ inputs

    def _on_event(self, received: Received) -> None:
        self._seq = received.seq
        told = told_of(received, time.monotonic(), live=self._live)
        self._tell(told)
        job = self._jobs.get(received.job)
        if job is not None:
            event, over = received.event, bool(job.ended)
            if isinstance(event, JobSubmitted) and lifecycle.begins(event, job.run, over=over):
                job.run, job.ended = event.run, 0.0
            elif over or (isinstance(event, JobFinished) and lifecycle.ends(event, job.run, over=over)):
                job.ended = told.now

    def _on_disconnect(self, client_id: int, name: str) -> None:
        for job in list(self._jobs):
            self._tell(self._now(job, Disconnected(client_id, name)))

    def _now(self, job: str, what: AnyPulse | Tick | Disconnected) -> ReducerInput:
        """An input that is not on the log."""
        now = time.monotonic()
        return ReducerInput(job, what, now, at=now + self._bus.ahead)

    async def _tick_on(self, seconds: float) -> None:
        while True:
            now = time.monotonic()
            for name, job in list(self._jobs.items()):
                if not job.ended or now - job.ended < _TICKS_AFTER_END:
                    self._tell(self._now(name, Tick()))
            await asyncio.sleep(seconds)

    async def _measure_on(self) -> None:
        while True:
            await asyncio.sleep(_MEASURE_EVERY)
            with contextlib.suppress(ReknitError):  # away: measured when it is back
                await self._bus.measure()

    def _tell(self, told: ReducerInput) -> None:
        job = self._jobs.get(told.job)
        try:
            if job is None:
                job = self._jobs[told.job] = _Job(self._service.initial(told.job))
            decision = self._service.decide(job.state, told)
        except Exception as error:  # noqa: BLE001 - one bad job must not end the service of all others
            self._count_error(told, error)
            return
        job.state = decision.state
        if not told.live or not self._live:
            return
        if decision.wake is not None:
            self._wake(told.job, job, decision.wake)
        asked = [self._ask(told, out, decision.reason) for out in decision.out]
        asked += [self._ask_action(told.job, job, action) for action in decision.do]
        if decision.reason and (any(asked) or decision.reason != job.said):
            job.said = decision.reason
            self._log.info(decision.reason, job=told.job)

    def _wake(self, name: str, job: _Job[S], seconds: float) -> None:
        """Set the job's alarm, unless an earlier one is set."""
        loop = asyncio.get_running_loop()
        if job.alarm is not None:
            if job.alarm.when() <= loop.time() + seconds:
                return
            job.alarm.cancel()
        job.alarm = loop.call_later(seconds, self._on_alarm, name, job)

    def _on_alarm(self, name: str, job: _Job[S]) -> None:
        job.alarm = None
        if self._live:
            self._tell(self._now(name, Tick()))

    def _count_error(self, told: ReducerInput, error: Exception) -> None:
        what = f"{told.job}: {type(error).__name__}: {error}"
        self._failed_at, self._failure = time.monotonic(), what
        self._errors[what] += 1
        count = self._errors[what]
        if count == 1 or count % 1000 == 0:
            self._log.error(
                "input failed, the state stays as it was",
                job=told.job,
                input=type(told.event).__name__,
                seq=told.seq,
                count=count,
                exc_info=error,
            )

    # ----------------------------------------------------------------------------------------------------- outputs

    def _ask(self, told: ReducerInput, out: Publication, reason: str) -> bool:
        return self._publications.ask(told.job, out, out.trace or ("" if out.opens else told.trace), reason)

    def _ask_action(self, name: str, job: _Job[S], action: Any) -> bool:
        if self._service.act is None or action in job.pending:
            return False
        job.pending.add(action)
        job.actions.put_nowait(action)
        if job.worker is None:
            job.worker = self._tasks.start(self._act_on(name, job))
        return True

    async def _act_on(self, name: str, job: _Job[S]) -> None:
        assert self._service.act is not None
        while True:
            action = await job.actions.get()
            try:
                await self._service.act(self._bus, name, action)
            except Exception as error:  # noqa: BLE001 - it may be asked for again; other actions go on
                self._log.error("action failed", job=name, action=type(action).__name__, exc_info=error)
            finally:
                job.pending.discard(action)
                job.actions.task_done()

    async def _last_words(self) -> None:
        under_way = [self._publications.all_done(), *(job.actions.join() for job in self._jobs.values())]
        try:
            async with asyncio.timeout(_LAST_WORDS):
                await asyncio.gather(*under_way)
                await self._bus.flush(_LAST_WORDS)
        except (TimeoutError, ReknitError):
            self._log.warning("ended before all was published", left=self._publications.waiting)

    async def _answer_ping(self, _question: bytes) -> bytes:
        return json.dumps(
            {
                "service": self._service.name,
                "pid": os.getpid(),
                "ready": self._live,
                "seq": self._seq,
                "jobs": sorted(self._jobs),
                "errors": sum(self._errors.values()),
                **self.about,
            }
        ).encode()
