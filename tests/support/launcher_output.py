"""Records what the launcher prints for a job's events."""

from __future__ import annotations

import copy

from reknit._utils.output import Color
from reknit.events import Event, JobSubmitted
from reknit.job.status.model import Status
from reknit.launcher.console import Console, mode_line
from reknit.launcher.summary import RunSummary

SPEC = JobSubmitted(run="r", script="t.py", max_nodes=2)


class RecordingConsole(Console):
    def __init__(self, grace: float = 30.0) -> None:
        super().__init__(grace)
        self.close()
        self.lines: list[str] = []

    def note(self, text: str, color: Color = "") -> None:
        self.lines.append(text)


def console_lines(*events: Event, spec: JobSubmitted = SPEC, grace: float = 30.0) -> list[str]:
    console, status = RecordingConsole(grace), Status("j")
    for event in (spec, *events):
        before = copy.copy(status)
        status.apply(event, 0.0)
        console.on_event(event, spec, before, status)
    assert console.lines.pop(0) == mode_line(spec)
    return console.lines


def summary_lines(status: Status, outcome: str, reason: str, seconds: float = 1.0) -> list[str]:
    return [text for text, _ in RunSummary(status, outcome, reason, seconds).lines()]
