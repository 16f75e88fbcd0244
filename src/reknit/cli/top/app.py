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
from reknit.events import AnyHeartbeat, DrainRequested, JobScaled, ServerHeartbeat
from reknit.launcher.job_reader import JobReader, sender_of, status_report
from reknit.runtime.errors import ReknitError
from reknit.status import requests
from reknit.status.liveness import RUNNING
from reknit.status.reducer import apply_event, apply_heartbeats
from reknit.status.status import Status

from .drawing import draw
from .screen import Action, Drain, Quit, Scale, Screen, press

REDRAW_INTERVAL = 0.25  # Seconds between redraws.
HEARTBEAT_TIMEOUT = 5.0  # Seconds without a heartbeat after which the job is no longer shown as running.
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


def decode_keys(data: bytes) -> list[str]:
    """Decode terminal input into characters and key names such as `up`. Unknown sequences are dropped."""
    found = [_NAMES.get(key) or key.decode("ascii", "ignore") for key in _KEY.findall(data)]
    return [key for key in found if key in _NAMES.values() or (len(key) == 1 and key.isprintable())]


@contextlib.contextmanager
def _unbuffered_keys() -> Iterator[int]:
    """Put the terminal on stdin into cbreak mode (unbuffered, no echo), and yield its file descriptor."""
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        yield fd
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)


class Top:
    """The interactive, full-screen view of a job that `reknit top` displays."""

    def __init__(self, reader: JobReader) -> None:
        self._reader = reader
        self._status = Status(reader.job)
        self._last_heartbeat = time.monotonic()  # Reduction servers do not count, because they can outlive the nodes.
        # The latest heartbeat of each sender since the last redraw, with its time of receipt.
        self._heartbeats: dict[str, tuple[AnyHeartbeat, float]] = {}
        self._screen = Screen()
        self._actions: asyncio.Queue[Action] = asyncio.Queue()
        self._changed = asyncio.Event()

    async def run(self, console: Console) -> None:
        """Display the job's live status in the terminal until the user quits."""
        await self._reader.bus.follow(self._on_event, job=self._reader.job)
        await self._reader.bus.subscribe_heartbeats(self._on_heartbeat, job=self._reader.job)
        with self._keys() as keys, Live(console=console, screen=True, auto_refresh=False) as screen:
            while True:
                screen.update(draw(self._report(), self._screen, console.height, keys=keys), refresh=True)
                self._changed.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), REDRAW_INTERVAL)
                while not self._actions.empty():
                    action = self._actions.get_nowait()
                    if isinstance(action, Quit):
                        return
                    await self._perform(action)

    def _on_event(self, received: Received) -> None:
        self._status = apply_event(self._status, received.event, time.monotonic(), received.time, received.seq)

    def _on_heartbeat(self, _job: str, heartbeat: AnyHeartbeat) -> None:
        now = time.monotonic()
        self._heartbeats[sender_of(heartbeat)] = heartbeat, now
        if not isinstance(heartbeat, ServerHeartbeat):
            self._last_heartbeat = now

    def _report(self) -> dict[str, Any]:
        self._status = apply_heartbeats(self._status, self._heartbeats.values())
        self._heartbeats.clear()
        if time.monotonic() - self._last_heartbeat < HEARTBEAT_TIMEOUT:
            return status_report(self._status, RUNNING)
        return status_report(self._status, self._reader.liveness_without_heartbeats(self._status))

    @contextlib.contextmanager
    def _keys(self) -> Iterator[bool]:
        """Handle key presses while the context is active. Yields False if stdin is not a terminal."""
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
        workers = [(str(row[0]), str(row[1])) for row in status_lines.workers(self._report())]
        for key in decode_keys(data) if data else ["q"]:  # End of input means that the terminal was closed.
            self._screen, action = press(self._screen, key, workers)
            if action is not None:
                self._actions.put_nowait(action)
        self._changed.set()

    async def _perform(self, action: Drain | Scale) -> None:
        try:
            event: DrainRequested | JobScaled
            match action:
                case Drain(target):
                    event, message = requests.drain(self._status, target), f"requested that {target} leave"
                case Scale(workers):
                    event, message = (
                        requests.scale(self._status, workers),
                        f"requested {workers} active workers",
                    )
            await self._reader.bus.publish(self._reader.job, event)
        except ReknitError as error:
            message = f"{error}" + (f"; {error.hint}" if error.hint else "")
        self._screen = Screen(selected=self._screen.selected, message=message)
