"""The agent's handle of one worker process: its arguments, the early detection of its death, and its pipes."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from reknit.config.child_process_env import AgentContext, RunContext, WorkerContext, matching_fields, to_env
from reknit.worker.process.liveness_lock import Lifeline
from reknit.worker.process.script_runner import WorkerSpec

from . import procfs
from .decision.state import Exited, Fork
from .forkserver import ProcessHandle
from .output import Console, Log, Output, SeenTracebacks

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


def worker_spec(
    mine: AgentContext,
    action: Fork,
    incarnation: int,
    *,
    threads: int,
    line: Lifeline | None,
    sources: str = "",  # where the script is kept as it was when the run began
    trace: str = "",  # traceparent of its coming
    memory: tuple[str, ...] = (),  # files for copies of the state
) -> WorkerSpec:
    """Return the order for a worker."""
    context = WorkerContext(
        **matching_fields(RunContext, mine, without=("endpoint",)),
        endpoint=mine.endpoint.acting_as("worker", mine.job, action.worker),
        worker=action.worker,
        incarnation=incarnation,
        attempt=action.attempt,
        sources=sources,
        trace=trace,
        asked_at=time.time_ns(),
        memory=memory,
    )
    return WorkerSpec(
        action.worker,
        to_env(context),
        mine.script,
        mine.args,
        mine.module,
        threads,
        line,
        behind=action.behind,
    )


# ------------------------------------------------------------------------------------------- Early detection of a death
# Used like this: `watch = ExitWatcher(line, pid)`; once the worker is known to run, `watch.begin(tell)`; `tell` is
# called from the thread, at most once, as soon as the kernel ends the process; `watch.end()` when it was reaped, in any
# case.


_LOOK_UP = 10.0
"""Seconds after which the thread looks whether it is still needed; it is woken long before that."""


class Lifelines:
    """Makes the lifelines of a node's workers; where there can be none, `say` is told so once."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._possible = True

    def make(self) -> Lifeline | None:
        """Return one for a worker that is about to be forked."""
        if self._possible:
            try:
                return Lifeline.make()
            except OSError as error:
                self.missing(str(error))
        return None

    def missing(self, why: str) -> None:
        """From now on deaths are noticed later."""
        if self._possible:
            self._possible = False
            self._say(f"deaths of workers are noticed when they are reaped, not before: {why}")


class ExitWatcher:
    """The watch over one process; owns the agent's end of its lifeline."""

    def __init__(self, line: Lifeline | None, pid: int) -> None:
        self._line, self._pid = line, pid
        self._over = False
        self._thread: threading.Thread | None = None

    def begin(self, tell: Callable[[], None]) -> bool:
        """Watch from now on; again and again is once. False if the process holds no lifeline."""
        if self._over or self._line is None:
            return False
        if self._thread is None and self._line.holder == self._pid:
            self._thread = threading.Thread(
                target=self._watch, args=(self._line, tell), name=f"deathwatch-{self._pid}", daemon=True
            )
            self._thread.start()
        return self._thread is not None

    def end(self) -> None:
        """The process is gone: so is its lifeline, and the thread with it."""
        self._over = True
        if self._thread is None and self._line is not None:
            self._line.close()
        self._line = None

    def _watch(self, line: Lifeline, tell: Callable[[], None]) -> None:
        try:
            while not line.broken(_LOOK_UP):
                if self._over:
                    return
            # an exec breaks the line too, and the process lives on; then nobody watches it any more
            if not self._over and procfs.is_ending(self._pid):
                tell()
        except OSError:
            return  # its exit will be noticed in any case
        finally:
            line.close()


# ---------------------------------------------------------------------------------------------------------- The process


_CONGESTION_PAUSE = 0.05


class WorkerProcess:
    """A worker process with its streams."""

    def __init__(
        self,
        worker: str,
        hand: ProcessHandle,
        watch: ExitWatcher,  # notices its death before it is reaped
        log: Log,
        *,
        display: Console,
        seen: SeenTracebacks,
    ) -> None:
        self.hand, self.watch, self.log = hand, watch, log
        self.out = Output(hand.stdout.fileno(), worker, log, display, error=False, seen=seen)
        self.err = Output(hand.stderr.fileno(), worker, log, display, error=True, seen=seen)
        self.step = -1  # that it was heard to be at last, -1 before
        self.oom_kills = 0, 0  # counters of the kernel when it was born: of our control group, of the machine
        self.ended = False  # it was reaped
        self.is_congested: Callable[[], bool] = lambda: False  # While true, the output is left in the pipes.
        self._loop: AbstractEventLoop | None = None

    def hook(self, loop: AbstractEventLoop, exited: Callable[[], object], say: Callable[[str], object]) -> None:
        """Have its output read, and its end noticed, by a loop."""
        self._loop = loop

        def resume(stream: Output) -> None:
            if not self.ended:
                loop.add_reader(stream.fd, read, stream)

        def read(stream: Output) -> None:
            if self.is_congested():
                loop.remove_reader(stream.fd)
                loop.call_later(_CONGESTION_PAUSE, resume, stream)
                return
            stream.read()
            if trouble := self.log.trouble():
                say(trouble)
            if stream.ended:
                loop.remove_reader(stream.fd)

        for stream in (self.out, self.err):
            loop.add_reader(stream.fd, read, stream)
        loop.add_reader(self.hand.process.sentinel, exited)

    def unhook(self) -> None:
        """It was reaped: all it wrote is in the pipes; a child may still hold their other ends, so there is no EOF."""
        self.ended = True
        self.watch.end()
        if self._loop is not None:
            for fd in (self.hand.process.sentinel, self.out.fd, self.err.fd):
                self._loop.remove_reader(fd)
        self.finish()

    def exited(self, worker: str, code: int, now: float, *, orphaned: bool) -> Exited:
        """Tell how it ended; its last output was taken."""
        killed = code == -signal.SIGKILL
        return Exited(
            worker=worker,
            pid=self.hand.pid,
            code=code,
            now=now,
            out_of_memory=killed and procfs.oom_kills() > self.oom_kills[0],
            machine_short=killed and procfs.machine_oom_kills() > self.oom_kills[1],
            orphaned=orphaned,
            stderr_tail=self.err.tail,
            step=self.step,
            log=self.log.path,
        )

    def signal(self, number: int) -> None:
        """Send it a signal."""
        with suppress(ProcessLookupError):
            os.kill(self.hand.pid, number)

    def kill(self) -> None:
        """Kill it and what it has started."""
        with suppress(ProcessLookupError):
            # its group is its own: made by setsid before the script's first line
            os.killpg(self.hand.pid, signal.SIGKILL)
        self.signal(signal.SIGKILL)

    def finish(self) -> None:
        """Take what is left in its pipes."""
        for stream in (self.out, self.err):
            stream.finish()

    def close(self) -> None:
        """Take what is left in its pipes and free all that is held of it."""
        self.finish()
        self.hand.stdout.close()
        self.hand.stderr.close()
        self.log.close()
        self.hand.process.close()
