"""A worker process with its streams, from its birth until the last of its output was taken."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from reknit.worker.agent import procfs
from reknit.worker.agent.decision.inputs import Exited

from .exit_watcher import Deathwatch
from .forkserver import Hand
from .nonblocking_console import Display
from .output import Log, Output
from .traceback_dedup import Seen

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


_CONGESTION_PAUSE = 0.05


class Running:
    """A worker process with its streams."""

    def __init__(
        self,
        worker: str,
        hand: Hand,
        watch: Deathwatch,  # notices its death before it is reaped
        log: Log,
        *,
        display: Display,
        seen: Seen,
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
