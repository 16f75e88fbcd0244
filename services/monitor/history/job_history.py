"""All that the page can tell of a job's past: the present run in full, those before it in short."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping

from reknit.events import (
    CheckpointCommitted,
    CheckpointDeleted,
    EvaluationFinished,
    Event,
    StepsCommitted,
    WorldChanged,
)
from reknit.status.status import Status

from .downsampled_series import Point, Series, add, along_steps, between
from .world_changes import Changes

MOST_RUNS = 20
MOST_CURVES = 64  # names that a script logs, or evaluations measure
MOST_CHECKPOINTS = 100
KEPT_AFTER = 400  # points of each curve once the run is over
IN_SHORT = 300  # points of the loss of a run that is over


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """A run in short, to compare it with others."""

    run: str
    began: float  # seconds since the epoch; 0: not known
    ended: float  # of its newest event
    outcome: str
    steps: int
    samples: int
    changes: int  # of the world, its first one not counted
    workers: int  # most at one time
    loss: tuple[Point, ...]  # along its steps


@dataclasses.dataclass(frozen=True, slots=True)
class History:
    """One job. Times are the broker's, in seconds since the epoch."""

    began: float = 0.0
    trains: float = 0.0  # when its first ring was linked; 0: not yet
    newest: float = 0.0  # time of the newest event
    samples: Series = ()  # committed so far; grows, also where a run falls back
    workers: Series = ()
    loss: Series = ()
    logged: Mapping[str, Series] = dataclasses.field(default_factory=dict)  # what the script logs
    measured: Mapping[str, Series] = dataclasses.field(default_factory=dict)  # evaluations: `name metric`
    compared: int = 0  # slots that two workers computed alike
    changes: Changes = dataclasses.field(default_factory=Changes)
    checkpoints: tuple[tuple[float, CheckpointCommitted], ...] = ()
    earlier: tuple[Run, ...] = ()

    def see(  # noqa: PLR0911 - One case per event type.
        self, event: Event, before: Status, after: Status, *, time: float, trace: str = "", source: str = ""
    ) -> History:
        """Take in one event of the log; `before` and `after`: the job's status without it and with it."""
        history = self
        if after.run != before.run:
            earlier = (*self.earlier, self.in_short(before))[-MOST_RUNS:] if before.run else self.earlier
            history = History(began=time, earlier=earlier, checkpoints=self.checkpoints)
        if before.mode != after.mode == "ring":  # The ranks that were started before never trained.
            history = History(began=history.began, earlier=history.earlier, checkpoints=history.checkpoints)
        if isinstance(event, WorldChanged) and event.mode == "restart" and after.mode == "ring":
            return history
        changes = history.changes.see(event, time, trace, source, after.committed)
        history = dataclasses.replace(history, newest=max(history.newest, time), changes=changes)
        match event:
            case StepsCommitted() if after.committed > before.committed:
                return _committed(history, event, after, after.committed - before.committed, time)
            case WorldChanged():
                size = len(event.members) if event.status == "running" else 0
                trains = history.trains or (time if size else 0.0)
                workers = add(history.workers, time, after.committed, size, burst=0.0)
                return dataclasses.replace(history, trains=trains, workers=workers)
            case EvaluationFinished() if event.run == after.run:
                means = {f"{event.name} {name}".strip(): value for name, value in event.means.items()}
                return dataclasses.replace(history, measured=_more(history.measured, means, time, event.step))
            case CheckpointCommitted():
                kept = tuple(c for c in history.checkpoints if c[1].checkpoint != event.checkpoint)
                return dataclasses.replace(history, checkpoints=(*kept, (time, event))[-MOST_CHECKPOINTS:])
            case CheckpointDeleted():
                kept = tuple(c for c in history.checkpoints if c[1].checkpoint != event.checkpoint)
                return dataclasses.replace(history, checkpoints=kept)
        return history

    def thinned(self) -> History:
        """Return what a monitor keeps of a run that is over: it may know a thousand of them."""

        def thin(series: Series) -> Series:
            return (tuple(between(series, 0.0, math.inf, KEPT_AFTER)),) if series else ()

        return dataclasses.replace(
            self,
            samples=thin(self.samples),
            workers=thin(self.workers),
            loss=thin(self.loss),
            logged={name: thin(series) for name, series in self.logged.items()},
            measured={name: thin(series) for name, series in self.measured.items()},
        )

    def in_short(self, status: Status) -> Run:
        """Return the present run as those before it are kept."""
        points = between(self.loss, 0.0, math.inf, IN_SHORT)
        return Run(
            run=status.run,
            began=self.began,
            ended=self.newest,
            outcome=status.finished.outcome if status.finished else "interrupted",
            steps=status.committed,
            samples=int(self.samples[0][-1].high) if self.samples else 0,
            changes=max(len(self.changes.known) + self.changes.forgotten - 1, 0),
            workers=int(max((p.high for level in self.workers for p in level), default=0)),
            loss=tuple(along_steps(points)),
        )


def _committed(history: History, event: StepsCommitted, status: Status, steps: int, time: float) -> History:
    each = status.slots * (status.terms.micro_batch if status.terms else 0) or status.slots
    so_far = (history.samples[0][-1].high if history.samples else 0.0) + steps * each
    loss = history.loss
    if event.loss is not None and math.isfinite(event.loss):
        loss = add(loss, time, status.committed, event.loss)
    return dataclasses.replace(
        history,
        samples=add(history.samples, time, status.committed, so_far),
        loss=loss,
        logged=_more(history.logged, event.metrics, time, status.committed) if event.metrics else history.logged,
        compared=history.compared + event.compared,
    )


def _more(curves: Mapping[str, Series], values: Mapping[str, float], time: float, step: int) -> Mapping[str, Series]:
    """Return the curves with one more point each; names beyond the limit are left out."""
    more = dict(curves)
    for name, value in values.items():
        if math.isfinite(value) and (name in more or len(more) < MOST_CURVES):
            more[name] = add(more.get(name, ()), time, step, value)
    return more
