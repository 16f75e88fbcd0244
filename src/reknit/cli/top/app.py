"""Runs `reknit top`: follows a job, reads keys from the terminal, and redraws the screen until the user quits."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
import termios
import time
import tty
from collections.abc import Iterator
from typing import Any

from rich.console import Console
from rich.live import Live

from reknit.bus.bus import Received
from reknit.cli import status_lines
from reknit.events import AnyPulse, DrainAsked, JobScaled, WorkerHeartbeat
from reknit.launcher.job_reader import JobReader, told_of
from reknit.runtime.errors import ReknitError
from reknit.status import requests
from reknit.status.reducer import hear, see
from reknit.status.status import Status

from .drawing import draw
from .screen import Asked, Drain, Quit, Scale, Screen, press

EVERY = 0.25  # seconds between two pictures
SILENT = 5.0  # seconds without any heartbeat after which nobody seems to run the job
_NAMES = {
    b"\x1b[A": "up",
    b"\x1bOA": "up",
    b"\x1b[B": "down",
    b"\x1bOB": "down",
    b"\x1b[5~": "page up",
    b"\x1b[6~": "page down",
    b"\x1b": "escape",
    b"\r": "enter",
    b"\n": "enter",
    b"\x7f": "backspace",
    b"\x08": "backspace",
}
_KEY = re.compile(rb"\x1b[\[O][0-9;]*[A-Za-z~]|\x1b|[^\x1b]")


def keys_in(data: bytes) -> list[str]:
    """Return the keys that some bytes stand for: a character, or a name such as `up`; unknown ones are left out."""
    found = [_NAMES.get(key) or key.decode("ascii", "ignore") for key in _KEY.findall(data)]
    return [key for key in found if key in _NAMES.values() or (len(key) == 1 and key.isprintable())]


@contextlib.contextmanager
def _unbuffered_keys() -> Iterator[int]:
    """Have stdin, a terminal, give each key at once and not show it; yields its file descriptor."""
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        yield fd
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)


class Top:
    """One screen over one job."""

    def __init__(self, look: JobReader) -> None:
        self._look = look
        self._status = Status(look.job)
        self._heard = time.monotonic()
        self._pulses: dict[str, AnyPulse] = {}  # the newest of each member since the last picture
        self._screen = Screen()
        self._wanted: asyncio.Queue[Asked] = asyncio.Queue()
        self._changed = asyncio.Event()

    async def run(self, console: Console) -> None:
        """Show the job until the person has seen enough."""
        await self._look.bus.follow(self._on_event, job=self._look.job)
        await self._look.bus.pulses(self._on_pulse, job=self._look.job)
        with self._keys() as keys, Live(console=console, screen=True, auto_refresh=False) as screen:
            while True:
                screen.update(draw(self._told(), self._screen, console.height, keys=keys), refresh=True)
                self._changed.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), EVERY)
                while not self._wanted.empty():
                    asked = self._wanted.get_nowait()
                    if isinstance(asked, Quit):
                        return
                    await self._ask(asked)

    def _on_event(self, received: Received) -> None:
        self._status = see(self._status, received.event, time.monotonic(), received.time, received.seq)

    def _on_pulse(self, _job: str, pulse: AnyPulse) -> None:
        self._heard = time.monotonic()
        self._pulses[pulse.worker if isinstance(pulse, WorkerHeartbeat) else f"node {pulse.node}"] = pulse

    def _told(self) -> dict[str, Any]:
        while self._pulses:
            self._status = hear(self._status, self._pulses.popitem()[1], self._heard)
        return told_of(self._status, live=time.monotonic() - self._heard < SILENT)

    @contextlib.contextmanager
    def _keys(self) -> Iterator[bool]:
        """Take keys while inside; False if nobody can press any."""
        if not sys.stdin.isatty():
            yield False
            return
        with _unbuffered_keys() as fd:
            loop = asyncio.get_running_loop()
            loop.add_reader(fd, self._on_keys, fd)
            try:
                yield True
            finally:
                loop.remove_reader(fd)

    def _on_keys(self, fd: int) -> None:
        data = os.read(fd, 1024)
        workers = [(str(row[0]), str(row[1])) for row in status_lines.workers(self._told())]
        for key in keys_in(data) if data else ["q"]:  # the terminal is gone
            self._screen, asked = press(self._screen, key, workers)
            if asked is not None:
                self._wanted.put_nowait(asked)
        self._changed.set()

    async def _ask(self, asked: Drain | Scale) -> None:
        try:
            event: DrainAsked | JobScaled
            match asked:
                case Drain(target):
                    event, said = requests.drain(self._status, target), f"{target} is asked to leave"
                case Scale(workers):
                    event, said = (
                        requests.scale(self._status, workers),
                        f"{workers} active workers are asked for",
                    )
            await self._look.bus.publish(self._look.job, event)
        except ReknitError as error:
            said = f"{error}" + (f"; {error.hint}" if error.hint else "")
        self._screen = Screen(chosen=self._screen.chosen, said=said)
