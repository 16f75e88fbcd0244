"""The agent process: its entry point and its event loop.

`Agent` turns events, signals and process exits into inputs of `decision.decide`, and carries out the resulting
actions.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from multiprocessing import process
from multiprocessing.context import ForkServerProcess
from typing import Any

import psutil

from reknit.bus.bus import Bus, Received
from reknit.config import socket_folder
from reknit.config.address import split
from reknit.config.child_process_env import AGENT, AgentContext, from_env
from reknit.events import AgentJoined, AnyPulse, ImportsRecorded, JobSubmitted, NodeHeartbeat, WorkerHeartbeat
from reknit.gossip.config import PRESETS
from reknit.gossip.dissemination import Happening
from reknit.runtime import log, telemetry
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import ReknitError
from reknit.runtime.formatting import some
from reknit.runtime.prctl import adopt_orphans
from reknit.worker.process import liveness_lock, packages_to_preload
from reknit.worker.process.environment import choose_threads, foreign_variables
from reknit.worker.process.memory import NodeMemory

from . import endpoints, procfs
from .bandwidth import Bandwidth
from .broker_outage import DeathNotices, restore_event_log
from .decision.broker_outage import EventCache, OutageReporter, remember
from .decision.decide import decide
from .decision.state import (
    Action,
    AskToLeave,
    Began,
    Dying,
    End,
    Fork,
    Forked,
    ForkFailed,
    Heard,
    Input,
    Kill,
    Post,
    Preloaded,
    Say,
    Signalled,
    StartRanks,
    Ticked,
    Watch,
    fresh,
    next_incarnation,
)
from .forkserver import Forkserver
from .gossip_transport import GossipTransport
from .last_will import LastWill
from .node_resources import Disk, figures, room
from .orphans import OrphanKiller
from .output import Console, Log, SeenTracebacks
from .ranks import Ranks
from .tracing import TracingPublisher
from .worker_process import ExitWatcher, Lifelines, WorkerProcess, worker_spec

# ------------------------------------------------------------------------------------------------------- The event loop


_TICK = 0.25
_OBSERVE_EVERY = 4
"""Ticks between two looks at the whole process table, and at what the node has left."""
_FLUSH_SECONDS = 5.0
_SLOW_LOADING = 30.0


class Agent:
    """The supervisor of a node."""

    def __init__(self, context: AgentContext, forkserver: Forkserver, display: Console, threads: int) -> None:
        self._context, self._forkserver, self._display = context, forkserver, display
        self._process = psutil.Process()
        self._seen = SeenTracebacks()
        self._threads = threads
        self._bus: Bus | None = None
        self._running: dict[str, WorkerProcess] = {}
        self._felt: set[str] = set()
        self._remains = OrphanKiller()
        self._disk = Disk(context.log_dir)
        self._figures = figures((), self._disk, context.memory_bytes)
        self._memory = NodeMemory()
        self._lifelines = Lifelines(self._say)
        self._telling = TracingPublisher(context.node, context.run)
        self._deaths, self._bandwidth = DeathNotices(context), Bandwidth(context)
        self._letters: dict[str, str] = {}
        preset = PRESETS.get(context.gossip)  # none: it is off
        self._gossip = GossipTransport(context.node, preset, secret=context.secret, changed=self._on_gossip)
        self._gossip.use_key(context.endpoint.key, context.job)
        self._tasks = Tasks()
        self._forking = asyncio.Lock()
        self._ended: asyncio.Future[End] = asyncio.get_running_loop().create_future()
        self._remembered = EventCache(context.run)
        self._ranks = Ranks(context, self._running, self._feed, self._post)
        self._store: ForkServerProcess | None = None
        self._imports_file = packages_to_preload.beside(forkserver.sources)
        self._recorded_imports = self._imports_file.with_suffix(".recorded")
        spares = context.spares if context.mode != "ring" else 0
        state = fresh(
            context.node,
            context.job,
            context.run,
            context.nproc - spares,
            grace=context.grace,
            evict_grace=context.evict_grace,
            host=context.host,
            pid=os.getpid(),
        )
        self._state = replace(
            state,
            training_mode=context.mode,
            spares=spares,
            node_rank=context.ranks.node_rank,
            allow_remote=context.ranks.allow_remote_ranks,
        )

    async def run(self) -> int:
        """Supervise until the node's work is done; return the exit code."""
        loop = asyncio.get_running_loop()
        for forwarded in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGQUIT):
            loop.add_signal_handler(forwarded, self._forward_signal, forwarded)
        for number in {signal.SIGTERM, signal.SIGINT, *self._context.ranks.stop_signals}:
            loop.add_signal_handler(number, self._on_signal, number)
        beginning = asyncio.create_task(self._begin())
        beating: asyncio.Task[None] | None = None
        try:
            # a signal may end it before anything has begun
            first: set[asyncio.Future[Any]] = {beginning, self._ended}
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            if beginning.done():
                beating = asyncio.create_task(self._tick(beginning.result()))
            end = await self._ended
            if self._bus is not None and not await self._bus.flush(_FLUSH_SECONDS):
                self._say(f"the broker is away: {self._bus.unsent} events of this node were not told")
        finally:
            for part in (self._gossip, self._deaths, self._bandwidth):
                part.close()
            beginning.cancel()
            if beating is not None:
                beating.cancel()
            await self._clean_up()
            if self._bus is not None:
                await self._bus.close()
        if end.last_words:
            self._display.say(self._context.node, end.last_words)
        return end.code

    async def _begin(self) -> Bus:
        """Connect, announce the node, and read the log up to there and beyond."""
        context = self._context
        if context.health_port:
            self._tasks.start(endpoints.serve_probes(context.host, context.health_port, lambda: self._state, self._say))
        bus = await Bus.connect(context.endpoint, source=f"agent/{context.node}")
        self._bus = bus
        await endpoints.check_name_is_free(bus, context.job, context.node, self._say)
        await endpoints.serve_name(bus, context.job, context.node, context.host, self._is_leaving)
        await endpoints.serve_output(bus, context.job, context.node, context.log_dir)
        if trouble := liveness_lock.why_not():
            self._lifelines.missing(trouble)
        if trouble := await self._gossip.open(context.host):
            self._say(trouble)
        seq = await self._announce(bus)
        self._gossip.begin(seq)
        bus.on_loss.append(lambda: self._tasks.start(self._put_back(bus)))
        await bus.follow(self._on_event, job=context.job, areas=("job", "node", "worker", "world"))
        self._feed(Began(time.monotonic()))
        return bus

    async def _announce(self, bus: Bus) -> int:
        """Say that the node is there; from now on its place in the log is this one."""
        context = self._context
        joined = AgentJoined(
            node=context.node,
            run=context.run,
            host=context.host,
            pid=os.getpid(),
            nproc=context.nproc,
            client_id=bus.client_id,
            labels=context.labels,
            gossip=self._gossip.address,
            probe=self._bandwidth.open(),
            identity=context.identity,
            room=room(self._threads),
            again=self._state.joined,
        )
        seq = await bus.publish(context.job, joined)
        self._state = replace(self._state, joined=seq)
        if self._forkserver.will is not None:
            self._forkserver.will.arrived(seq)
        return seq

    async def _put_back(self, bus: Bus) -> None:
        """The broker has lost the log, or some of it: put the run on the one that it has now."""
        self._say("the broker came back without the job's log: the run is put on a new one, and goes on")
        try:
            count = await restore_event_log(bus, self._context.job, self._remembered)
            if not self._remembered.over:
                await self._announce(bus)
                if not self._state.attempt:
                    self._state = replace(self._state, announced=())  # Publish `node.ready` again.
        except ReknitError as error:
            self._say(f"the run could not be put on the new log: {error}")
        else:
            self._say(f"the run is on the new log ({count} events told again); what was on the old one is lost")

    def _is_leaving(self) -> bool:
        return self._state.mode not in ("starting", "running")

    # ------------------------------------------------------------------------------------------------------ inputs

    def _feed(self, told: Input) -> None:
        decision = decide(self._state, told)
        self._state = decision.state
        for action in decision.do:
            self._do(action)
        if not self._state.healthy:
            self._ranks.stop_waiting()
        if self._state.training_mode == "ring":
            for place in self._state.places:
                if place.phase == "alive":
                    self._ranks.confirm_ring(place.worker)

    def _on_event(self, received: Received) -> None:
        event = received.event
        self._remembered = remember(self._remembered, event)
        if isinstance(event, AgentJoined) and event.run == self._context.run and event.gossip:
            self._gossip.meet([split(event.gossip)])
        if isinstance(event, ImportsRecorded) and event.run == self._context.run and not self._imports_file.exists():
            with suppress(OSError):  # Without the file, restarts are slower.
                self._imports_file.write_bytes(event.imports)
        self._bandwidth.heard(event)
        self._telling.heard(event, received.trace)
        ahead = self._bus.ahead if self._bus is not None else 0.0
        self._feed(Heard(received.event, received.seq, time.monotonic(), ahead))

    async def _feel(self, worker: str) -> None:
        """Hear a worker's heartbeats, and nobody else's: else each node would hear all of a job's."""
        if worker not in self._felt and self._bus is not None:
            self._felt.add(worker)
            await self._bus.pulses(self._on_pulse, job=self._context.job, member=worker)

    def _on_pulse(self, _job: str, pulse: AnyPulse) -> None:
        if isinstance(pulse, WorkerHeartbeat) and (running := self._running.get(pulse.worker)) is not None:
            running.step = max(running.step, pulse.step)

    def _forward_signal(self, number: int) -> None:
        """Send a signal to the scripts that handle it. It would terminate the others."""
        pids = self._pids()
        unhandled = [worker for worker, pid in pids.items() if not procfs.handles_signal(pid, number)]
        for worker in pids.keys() - unhandled:
            self._running[worker].signal(number)
        if unhandled:
            name = signal.Signals(number).name
            self._say(f"{name} was not forwarded to {', '.join(unhandled)}, because the script has no handler for it")

    def _on_signal(self, number: int) -> None:
        if self._state.joined == 0:
            # nobody knows of us yet
            if not self._ended.done():
                self._ended.set_result(End(128 + number))
            return
        self._feed(Signalled(number, time.monotonic()))

    async def _tick(self, bus: Bus) -> None:
        count, contact = 0, OutageReporter()
        while True:
            await asyncio.sleep(_TICK)
            count += 1
            looks = {w: look for w, r in self._running.items() if (look := procfs.look(r.hand.pid)) is not None}
            self._feed(Ticked(time.monotonic(), looks))
            if count % _OBSERVE_EVERY == 1:
                self._remains.observe(self._pids(), self._forkserver.guard)
                self._disk.look()
                self._figures = figures(self._pids().values(), self._disk, self._context.memory_bytes)
            self._gossip.use_key(self._context.endpoint.key, self._context.job)
            self._letters = {worker: look.letter for worker, look in looks.items()}
            if told := contact.look(bus.connected, time.monotonic()):
                self._say(told)
            if not self._remembered.over and (told := self._deaths.look(self._remembered.world)):
                self._say(told)
            await self._load_ahead()
            await self._beat(bus)

    async def _load_ahead(self) -> None:
        """Have what the script imports loaded for the next worker."""
        ahead = self._forkserver.ahead
        if self._recorded_imports.exists() and self._bus is not None:
            recorded = ImportsRecorded(run=self._context.run, imports=self._recorded_imports.read_bytes())
            self._recorded_imports.unlink()
            if self._state.training_mode != "ring":
                self._bus.post(self._context.job, recorded, id=f"imports/{self._context.run}")
        if told := ahead.look():
            self._say(told)
        if ahead.address and not self._forkserver.takes_over:
            async with self._forking:
                self._forkserver.take_over()
            self._feed(Preloaded(time.monotonic()))
        elif ahead.wanted and not self._forking.locked():
            async with self._forking:
                with suppress(OSError, EOFError):  # who forks a worker next finds out why, and says it
                    await asyncio.to_thread(ahead.begin)

    async def _beat(self, bus: Bus) -> None:
        pulse = NodeHeartbeat(
            node=self._context.node,
            workers=self._letters,
            rss=self._process.memory_info().rss,
            cpu_seconds=time.process_time(),
            **self._figures,
            bandwidth=self._bandwidth.measured,
            **self._gossip.report(),
            **self._memory.figures(),
            ranks=self._ranks.heartbeats(),
        )
        self._bandwidth.measure(pulse.rtt)
        await bus.beat(self._context.job, pulse)

    def _on_gossip(self, happening: Happening) -> None:
        if self._bus is None:
            return
        if happening.what == "report":
            # out of turn: every heartbeat's delay would be added to the silence
            self._tasks.start(self._beat(self._bus))
        elif happening.what == "superseded":
            self._say(f"a later agent at {happening.detail} has the name {happening.name}")
        elif not self._bus.connected and happening.words:
            # what is known while nobody can decide anything: the log tells it at other times
            self._say(f"the broker is away; the neighbours say: {happening.words}")

    def _on_exit(self, worker: str, running: WorkerProcess) -> None:
        code = self._forkserver.exit_code(running.hand)
        if code is None or running.ended:
            return
        running.unhook()
        self._deaths.reaped(running.hand.pid, code)
        exited = running.exited(worker, code, time.monotonic(), orphaned=self._forkserver.lost)
        if worker in self._ranks:
            exited = self._ranks.exited(exited)
        self._running.pop(worker, None)
        self._feed(exited)
        # after the notice, and before its successor is forked, which is a task of its own
        self._remains.begin(worker, running.hand.pid, self._pids(), self._forkserver.guard)
        self._tasks.start(self._bury(worker, running))

    # ----------------------------------------------------------------------------------------------------- actions

    def _do(self, action: Action) -> None:
        match action:
            case Post():
                self._post(action)
            case Fork():
                self._tasks.start(self._fork(action))
            case StartRanks():
                self._start_ranks(action)
            case AskToLeave(worker=worker) if worker in self._ranks:
                state = self._state
                self._ranks.stop(worker, state.stop_signal, graceful=state.healthy, leaving=state.mode != "running")
            case AskToLeave(worker=worker) if worker in self._running:
                self._running[worker].signal(signal.SIGTERM)
            case Kill(worker=worker) if worker in self._running:
                self._running[worker].kill()
            case Watch(worker=worker) if worker in self._running:
                self._watch(worker, self._running[worker])
            case Say(text=text):
                self._say(text)
            case End():
                if not self._ended.done():
                    self._ended.set_result(action)

    def _post(self, action: Post) -> None:
        assert self._bus is not None
        self._remembered = remember(self._remembered, action.event)  # it may get no further than to a lost log
        self._telling.post(self._bus, self._context.job, action)

    def _start_ranks(self, action: StartRanks) -> None:
        spec = self._remembered.spec or JobSubmitted(run="", script="")
        if action.serve_store and (listener := self._ranks.store_socket(action.world)) is not None:
            self._tasks.start(self._fork_store(listener))
        record_imports = self._context.preload and not self._imports_file.exists()
        try:
            self._ranks.start(
                action.world,
                spec,
                imports_file=str(self._recorded_imports) if record_imports else "",
                keep_ports=not action.serve_store,
            )
        except (ReknitError, OSError) as error:
            self._do(End(1, f"failed to start the ranks: {error}"))

    async def _fork_store(self, listener: socket.socket) -> None:
        with listener:
            async with self._forking:
                try:
                    self._store = await asyncio.to_thread(self._forkserver.fork_store, listener)
                except (OSError, EOFError) as error:  # The ranks fail to connect, and are restarted.
                    self._say(f"failed to start torch's store: {error}")

    async def _stop_store(self) -> None:
        """Kill the store of the previous attempt, so that the next one starts empty."""
        store, self._store = self._store, None
        if store is not None:
            store.kill()
            await asyncio.to_thread(store.join, _FLUSH_SECONDS)

    def _watch(self, worker: str, running: WorkerProcess) -> None:
        loop = asyncio.get_running_loop()

        def tell() -> None:
            with suppress(RuntimeError):  # the loop is closed: this agent ends too
                loop.call_soon_threadsafe(self._on_dying, worker, running)

        if not running.watch.begin(tell):
            self._lifelines.missing(f"{worker} holds no lifeline")

    def _on_dying(self, worker: str, running: WorkerProcess) -> None:
        if not running.ended:
            rest = {w: r.hand.pid for w, r in self._running.items() if w != worker and not r.ended}
            others = tuple(w for w, pid in rest.items() if procfs.is_doomed(pid))
            self._feed(Dying(worker, running.hand.pid, time.monotonic(), others))

    async def _fork(self, action: Fork) -> None:
        worker = action.worker
        await self._remains.gone(worker)
        async with self._forking:
            if self._forkserver.lost and not self._forkserver.fall_back():
                await asyncio.to_thread(self._forkserver.ended, 10.0)
                self._forkserver.recover()
            is_rank = self._state.training_mode != "ring"
            if not self._state.attempt or not is_rank:
                await self._stop_store()
            incarnation = next_incarnation(time.time_ns() // 1_000_000, action.attempt, action.last_incarnation)
            oom_kills = procfs.oom_kills(), procfs.machine_oom_kills()
            waiting = asyncio.get_running_loop().call_later(_SLOW_LOADING, self._say, "still loading torch …")
            line = self._lifelines.make()
            order = worker_spec(
                self._context,
                action,
                incarnation,
                threads=self._threads,
                line=line,
                sources=self._forkserver.sources,
                trace=self._telling.comes(worker),
                memory=self._memory.paths,
            )
            rank = channel = None
            try:
                if is_rank:
                    rank, channel = self._ranks.prepare(worker, incarnation)
                no_python = self._context.ranks.no_python
                hand = await asyncio.to_thread(self._forkserver.fork, order, channel, no_python=no_python)
            except (OSError, EOFError) as error:
                if rank is not None:
                    rank.close()
                self._forkserver.lost = isinstance(error, EOFError | ConnectionError)
                if line is not None:
                    line.close()
                self._feed(ForkFailed(worker, f"{type(error).__name__}: {error}", time.monotonic()))
                return
            finally:
                waiting.cancel()
                if channel is not None:
                    channel.close()
                if line is not None:
                    line.sent()
        log = Log(self._context.log_dir, worker, self._context.log_bytes)
        log.write(f"--- {worker}, incarnation {incarnation}, pid {hand.pid} ---\n".encode())
        running = WorkerProcess(worker, hand, ExitWatcher(line, hand.pid), log, display=self._display, seen=self._seen)
        running.oom_kills = oom_kills
        self._running[worker] = running
        self._deaths.forked(worker, hand.pid, line)
        self._tasks.start(self._feel(worker))
        running.hook(asyncio.get_running_loop(), lambda: self._on_exit(worker, running), self._say)
        if rank is not None:
            self._ranks.add(worker, rank)
        self._feed(Forked(worker, incarnation, hand.pid, time.monotonic(), rank.address if rank is not None else ""))

    def _say(self, text: str) -> None:
        self._display.say(self._context.node, text)

    # --------------------------------------------------------------------------------------------------------- end

    def _pids(self) -> dict[str, int]:
        return {worker: running.hand.pid for worker, running in self._running.items()}

    async def _bury(self, worker: str, running: WorkerProcess) -> None:
        """Wait until what the worker left behind is gone, then take the last of its output."""
        left = await self._remains.gone(worker)
        if left:
            self._say(
                f"{worker}: PID {', '.join(map(str, sorted(left)))} not reaped: left by it, SIGKILL did not end it"
            )
        running.close()

    async def _clean_up(self) -> None:
        for running in list(self._running.values()):
            running.kill()
        self._tasks.cancel()
        if not await asyncio.to_thread(self._forkserver.stop, 2.0):
            self._say(f"PID {self._forkserver.guard} not reaped: it still waits for processes of this node")
        for running in self._running.values():
            running.finish()
        await self._ranks.close()


# ------------------------------------------------------------------------------------------------------ The entry point


def main() -> None:
    """Run an agent as this process; does not return."""
    try:
        context = from_env(AGENT, AgentContext)
        code = _run_agent(context)
    except ReknitError as error:
        print(f"reknit agent: {error}" + (f"\n  {error.hint}" if error.hint else ""), file=sys.stderr)  # noqa: T201
        code = error.exit_code
    sys.stdout.flush()
    sys.stderr.flush()
    # multiprocessing would wait for ever, at the interpreter's exit, for a worker that the kernel does not let go
    os._exit(code)


def _run_agent(context: AgentContext) -> int:
    os.environ.pop(AGENT, None)
    log.setup("agent", node=context.node)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    display = Console()
    threads = _prepare_environment(context, display)
    adopt_orphans()
    # multiprocessing's folder, here and in all that is forked from here on
    vars(process.current_process())["_config"]["tempdir"] = socket_folder.make()
    forkserver = Forkserver(
        LastWill.write(context.endpoint, context.job, context.node), preload_torch=context.mode == "ring"
    )
    # from here on it loads torch, while we connect
    forkserver.ensure_running()
    telemetry.setup("reknit-agent", instance=context.node, job=context.job, run=context.run, node=context.node)
    try:
        return asyncio.run(_supervise(context, forkserver, display, threads))
    finally:
        forkserver.stop(2.0)
        telemetry.flush()
        display.close(2.0)


def _prepare_environment(context: AgentContext, display: Console) -> int:
    """Make the environment that all workers inherit; return their number of threads."""
    if context.mode != "ring":
        return _prepare_rank_environment(context)
    found = foreign_variables(os.environ)
    for name in found:
        del os.environ[name]
    if found:
        display.say(context.node, f"removed from the workers' environment, set by another launcher: {some(found, 8)}")
    threads = choose_threads(context.threads, os.environ)
    # read once by the libraries when the forkserver loads them
    os.environ["OMP_NUM_THREADS"] = str(threads.number)
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # huge pages where the kernel gives them only on request: weights and gradients are gone through in each step
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    display.say(context.node, f"{threads.number} intra-op thread{'s' * (threads.number > 1)} a worker ({threads.why})")
    return threads.number


def _prepare_rank_environment(context: AgentContext) -> int:
    """Set the thread count as torchrun does, and return the count for workers that select ring mode."""
    threads = choose_threads(context.threads, os.environ).number
    if context.threads:
        os.environ["OMP_NUM_THREADS"] = str(threads)
    elif context.nproc - context.spares > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"] = ",".join(signal.Signals(n).name for n in context.ranks.stop_signals)
    return threads


async def _supervise(context: AgentContext, forkserver: Forkserver, display: Console, threads: int) -> int:
    """Run an agent until its node's work is done; return its exit code.

    Raises:
        ControlPlaneUnreachable: the broker could not be reached at the start.
        UsageError: another agent of the node's name lives.
    """
    return await Agent(context, forkserver, display, threads).run()
