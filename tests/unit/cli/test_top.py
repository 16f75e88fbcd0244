"""The key bindings and the layout of ``reknit top``."""

from __future__ import annotations

import re
from typing import Any

import pytest
from rich.console import Console

from reknit.cli import status_lines
from reknit.cli.top.app import decode_keys
from reknit.cli.top.drawing import draw
from reknit.cli.top.screen import Drain, Quit, Scale, Screen, press
from reknit.events import WorkerStuck
from reknit.status.json_report import report
from support.services.watched import MonitoredJob

WORKERS = [("n-0", "n"), ("n-1", "n"), ("m-0", "m")]


def pressed(*keys: str, screen: Screen | None = None) -> tuple[Screen, list[object]]:
    """Return the screen after these keys, and the actions that they requested."""
    screen, actions = screen or Screen(), []
    for key in keys:
        screen, one = press(screen, key, WORKERS)
        actions += [] if one is None else [one]
    return screen, actions


@pytest.mark.parametrize(
    ("keys", "actions"),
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
def test_actions_need_confirmation(keys: list[str], actions: list[object]) -> None:
    assert pressed(*keys)[1] == actions


def test_q_quits_unless_a_prompt_is_open() -> None:
    assert isinstance(pressed("q")[1][0], Quit)
    assert pressed("down", "d", "q")[1] == pressed("s", "q")[1] == []


def test_selection_is_kept_when_other_workers_leave() -> None:
    screen, _ = pressed("down", "down")
    assert press(screen, "d", WORKERS[1:])[0].confirm == Drain("n-1")
    assert press(screen, "d", WORKERS[:1])[0].confirm is None


def test_decode_keys_separates_escape_sequences() -> None:
    keys = decode_keys(b"\x1b[Ad\x1b\x1b[6~\r\x7f\x1b[15~\x00")
    assert keys == ["up", "d", "escape", "page down", "enter", "backspace"]


def drawn(status: dict[str, Any], screen: Screen, height: int = 24, width: int = 110) -> list[str]:
    console = Console(width=width, height=height, force_terminal=False, color_system=None)
    with console.capture() as shown:
        console.print(draw(status, screen, height))
    return shown.get().splitlines()


def test_table_scrolls_to_the_selected_worker() -> None:
    job = MonitoredJob(*(f"w{i:03}-0" for i in range(1000)))
    lines = drawn(report(job.state.status, job.now), Screen(selected="w500-0"))
    assert len(lines) <= 24
    text = "\n".join(lines)
    assert "w500-0" in text
    assert "w000-0" not in text
    assert re.search(r"\d+ to \d+ of 1000 workers", text)


def test_alerts_of_one_kind_share_a_row() -> None:
    job = MonitoredJob(*(f"w{i}-0" for i in range(6)))
    job.publish(*(WorkerStuck(worker=w, incarnation=1, node="n", state="T stopped") for w in job.workers))
    (row,) = (row for row in status_lines.alerts(report(job.state.status)) if row[1] == "worker-stuck")
    assert row[:3] == ("warning", "worker-stuck", "w0-0, w1-0, w2-0 and 3 more")
