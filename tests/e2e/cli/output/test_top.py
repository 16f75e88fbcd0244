"""`reknit top`: what its keys do, how it looks, and both at a real terminal over a real job."""

from __future__ import annotations

import contextlib
import os
import pty
import re
import struct
import subprocess
import termios
import threading
from fcntl import ioctl
from typing import Any

import pytest
from rich.console import Console

from reknit.cli import status_lines
from reknit.cli.top.app import keys_in
from reknit.cli.top.drawing import draw
from reknit.cli.top.screen import Drain, Quit, Scale, Screen, press
from reknit.events import WorkerStuck
from reknit.status.json_report import report
from support.agents import until
from support.launchers import REKNIT, Command, Place
from support.services.watched import Watched

WORKERS = [("n-0", "n"), ("n-1", "n"), ("m-0", "m")]
SCRIPT = """
import time, torch, reknit
from torch.utils.data import TensorDataset

torch.manual_seed(0)
data = TensorDataset(torch.randn(80, 8), torch.randn(80, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(data, micro_batch=4, slots=4, epochs=100000, seed=0):
        for x, y in step:
            time.sleep(0.005)
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
"""


def pressed(*keys: str, screen: Screen | None = None) -> tuple[Screen, list[object]]:
    """The screen after some keys, and what they asked for."""
    screen, asked = screen or Screen(), []
    for key in keys:
        screen, one = press(screen, key, WORKERS)
        asked += [] if one is None else [one]
    return screen, asked


@pytest.mark.parametrize(
    ("keys", "asked"),
    [
        (["down", "d", "y"], [Drain("n-0")]),
        (["down", "down", "d", "n"], []),
        (["up", "D", "y"], [Drain("m")]),
        (["down", "page down", "page up", "down", "d", "y"], [Drain("n-1")]),
        (["d", "y"], []),
        (["s", "1", "2", "backspace", "x", "enter", "y"], [Scale(1)]),
        (["s", "enter", "s", "4", "escape", "y"], []),
        (["s", "4", "enter", "enter", "y"], []),
    ],
)
def test_nothing_is_asked_for_without_a_yes(keys: list[str], asked: list[object]) -> None:
    assert pressed(*keys)[1] == asked


def test_q_leaves_but_for_where_it_says_no() -> None:
    assert isinstance(pressed("q")[1][0], Quit)
    assert pressed("down", "d", "q")[1] == pressed("s", "q")[1] == []


def test_who_is_chosen_stays_chosen_when_others_go() -> None:
    screen, _ = pressed("down", "down")
    assert press(screen, "d", WORKERS[1:])[0].confirm == Drain("n-1")
    assert "choose a worker first" in press(screen, "d", WORKERS[:1])[0].prompt


def test_keys_are_told_apart_from_each_other_and_from_escape() -> None:
    assert keys_in(b"\x1b[Ad\x1b\x1b[6~\r\x7f\x1b[15~\x00") == ["up", "d", "escape", "page down", "enter", "backspace"]


def drawn(told: dict[str, Any], screen: Screen, height: int = 24, width: int = 110) -> list[str]:
    console = Console(width=width, height=height, force_terminal=False, color_system=None)
    with console.capture() as shown:
        console.print(draw(told, screen, height))
    return shown.get().splitlines()


def test_a_thousand_workers_fit_a_terminal_around_the_chosen_one() -> None:
    job = Watched(*(f"w{i:03}-0" for i in range(1000)))
    lines = drawn(report(job.state.status, job.now), Screen(chosen="w500-0"))
    assert len(lines) <= 24
    text = "\n".join(lines)
    assert "w500-0" in text
    assert "w000-0" not in text
    assert re.search(r"\d+ to \d+ of 1000 workers", text)


def test_alerts_of_a_kind_are_one_row() -> None:
    job = Watched(*(f"w{i}-0" for i in range(6)))
    job.publish(*(WorkerStuck(worker=w, incarnation=1, node="n", state="T stopped") for w in job.workers))
    (row,) = (row for row in status_lines.alerts(report(job.state.status)) if row[1] == "worker-stuck")
    assert row[:3] == ("warning", "worker-stuck", "w0-0, w1-0, w2-0 and 3 more")


class Terminal:
    """A command at a pseudo terminal of 100 x 30."""

    def __init__(self, *args: str, env: dict[str, str]) -> None:
        self._fd, inside = pty.openpty()
        ioctl(inside, termios.TIOCSWINSZ, struct.pack("HHHH", 30, 100, 0, 0))
        self.process = subprocess.Popen(
            [*REKNIT, *args], stdin=inside, stdout=inside, stderr=inside, env=env | {"TERM": "xterm"}, close_fds=True
        )
        self.mode = termios.tcgetattr(inside)
        self._inside = inside
        self._text = ""
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        while True:
            try:
                self._text += os.read(self._fd, 65536).decode(errors="replace")
            except OSError:
                return

    def press(self, keys: str) -> None:
        os.write(self._fd, keys.encode())

    def until(self, text: str) -> None:
        """Wait until this is shown from now on."""
        with contextlib.suppress(AssertionError):
            until(lambda: text in self.shown, text, 60.0)
        assert text in self.shown
        self._text = ""

    @property
    def shown(self) -> str:
        return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", self._text)

    def close(self) -> None:
        self.process.kill()
        self.process.wait(10)
        os.close(self._inside)
        self._thread.join(1.0)
        os.close(self._fd)


@pytest.mark.slow
def test_a_worker_is_drained_and_the_job_scaled_by_keys(place: Place) -> None:
    script = place.script("train.py", SCRIPT)
    run = place.start("run", "--job", "keys", "--nproc-per-node", "3", "--node", "n", str(script))
    run.until("page: http://")
    terminal = Terminal("top", "--job", "keys", env=place.env)
    try:
        terminal.until("3 workers")
        terminal.press("\x1b[B\x1b[Bd")
        terminal.until("take n-1 out of the job? y / n")
        terminal.press("y")
        until(lambda: members(place) == ["n-0", "n-2"], "the drain", 60.0)
        terminal.press("s9\r")
        terminal.until("scale the job to 9 active workers? y / n")
        terminal.press("y")
        terminal.until("more than job 'keys' has slots")
        terminal.press("q")
        assert terminal.process.wait(10) == 0
        assert termios.tcgetattr(terminal._inside) == terminal.mode, "the terminal is as it was"
    finally:
        terminal.close()
    piped = place.call("top", "--job", "keys")
    assert headings(piped) == headings(place.call("status", "--job", "keys"))
    assert run.process.poll() is None


def members(place: Place) -> list[str]:
    return sorted(place.json("status", "--job", "keys")["world"]["members"])


def headings(command: Command) -> list[str]:
    """The first word of each line."""
    return [line.split()[0] for line in command.out if line]
