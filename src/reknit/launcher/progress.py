"""What a run shows while it goes on: one live line, and a line for each thing that changes. Pure."""

from __future__ import annotations

from reknit.checkpoint import manifest
from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    CheckpointWritten,
    Event,
    JobScaled,
    RingRepaired,
    WorkerFailed,
    WorldChanged,
)
from reknit.leases.progress import in_short, progress_of
from reknit.status.status import GONE, Status, Worker
from reknit.status.worker_counts import TO_GET_ONE, headcount, in_words

from .output import Colour

_TOLD_ELSEWHERE = frozenset({"job-failed", "worker-failed", "insufficient-workers", "checkpoint-failed"})
"""Alerts that say again what a world's or a checkpoint's line, the worker's own traceback or the summary says."""

MODE_LINES = {
    "restart": "restart mode: after a failure, all ranks restart from the last checkpoint or State snapshot",
    "ring": "ring mode: after a failure, the other workers finish the current step, and no step is lost",
}

_ADVICE = frozenset({"load-imbalance"})  # alerts that are worth a line though nothing is wrong


def underway(status: Status) -> bool:
    """True if a member of the present world is heard, and has the steps if there are any.

    The next life of a member is none, and who has yet to restore may find that it begins anew.
    """
    lives = {(m.worker, m.incarnation) for m in status.world.members} if status.world else set()
    heard = [w.pulse for w in status.members if w.pulse is not None and (w.worker, w.incarnation) in lives]
    return any(pulse.committed > 0 or not status.committed for pulse in heard)


def live_line(status: Status, *, moves: bool = True) -> str:
    """One line: where the run is.

    Without `moves` nobody is known to have begun yet: the world may be that of a launcher before this one.
    """
    world = status.world
    if status.ringless:
        there = sum(w.state not in GONE for w in status.workers.values())
        return "  ".join([*in_short(progress_of(status.leases)), in_words(there)])
    if world is None:
        ready = sum(w.state in {"ready", "active"} for w in status.workers.values())
        there = sum(w.state not in GONE for w in status.workers.values())
        return f"{status.state}: {in_words(there)}, {ready} ready" if there else status.state
    starting = world.status == "running" or any(w.state == "starting" for w in status.workers.values())
    if starting and not moves and status.finished is None:
        return _starting(status)
    if not world.members and not status.committed:
        return f"waiting for {world.awaiting or 'workers'}{_advice(status)}"
    ahead = max((w.pulse for w in status.members if w.pulse), key=lambda p: p.committed, default=None)
    committed = max(status.committed, ahead.committed if ahead else 0)
    parts = [f"step {committed}/{status.steps}" if status.steps else f"step {committed}"]
    if ahead is not None and status.terms is not None and status.terms.epochs > 1 and status.steps_an_epoch:
        epoch = max(committed - 1, 0) // status.steps_an_epoch + 1  # of the last step that is done
        parts.append(f"epoch {min(epoch, status.terms.epochs)}" + (f"/{status.terms.epochs}" if status.steps else ""))
    loss = ahead.loss if ahead is not None and ahead.loss is not None else status.loss
    if loss is not None:
        parts.append(f"loss {loss:.4g}")
    if ahead is not None and ahead.rate > 0:
        parts.append(f"{ahead.rate:,.0f} samples/s")
    learning = sum(w.state == "learning" for w in status.workers.values())
    parts.append(headcount(world.members, status.slots) + (f", {learning} learning" if learning else ""))
    parts.append(f"generation {world.generation}")
    if status.state not in {"running", "starting"}:
        why = f"waiting for {world.awaiting}{_advice(status)}" if status.state == "paused" else status.trouble
        parts.append(f"{status.state}: {why}" if why and status.state in {"paused", "degraded"} else status.state)
    return "  ".join(parts)


def _coming(status: Status) -> list[Worker]:
    """Workers that have come and are in no ring yet."""
    return [w for w in status.workers.values() if w.state in {"starting", "ready", "learning"}]


def _advice(status: Status) -> str:
    """How to get a worker, where none is on its way."""
    return "" if _coming(status) or not status.workers else f" ({TO_GET_ONE})"


def _starting(status: Status) -> str:
    """Nobody of the world is heard: who comes, and what is there to go on from."""
    new = _coming(status)
    ready = sum(w.state != "starting" for w in new)
    came = f": {in_words(len(new))}, {ready} ready" if new else ""
    of = f" of {status.steps}" if status.steps else ""  # a script for torchrun does not say how many there will be
    before = f"; {status.committed}{of} steps were committed before" if status.committed else ""
    return f"starting{came}{before}"


def missing(status: Status) -> str:
    """What a paused run waits for; empty if it does not."""
    world = status.world
    paused = status.finished is None and not status.ringless and world is not None and world.status == "paused"
    return world.awaiting if paused and world is not None else ""


def mark(status: Status, *, moves: bool = True) -> tuple[object, ...]:
    """What must differ for another progress line to be worth it where there is no live line."""
    steps = max((w.pulse.committed for w in status.members if w.pulse), default=0)
    known = sum(w.state != "starting" for w in status.workers.values())
    started = (len(status.workers), known) if not status.members or not moves else ()
    generation = status.world.generation if status.world else 0
    tenths = tuple(10 * one["done"] // one["shards"] for one in progress_of(status.leases))
    return status.state, generation, max(steps, status.committed), started, moves, tenths


def line_of(  # noqa: PLR0911  (one a kind)
    event: Event, *, slots: int = 0, awaited: bool = True, committed: int = 0
) -> tuple[str, Colour] | None:
    """The line that an event is worth, and its colour; None: none. `committed`: steps before the event.

    Without `awaited` it does not say what a paused world waits for: that was said a moment ago.
    """
    match event:
        case WorldChanged(mode="restart") | WorkerFailed():
            return _restart_mode(event)
        case WorldChanged():
            return _world(event, slots, awaited=awaited)
        case RingRepaired(without=dead):
            return f"world {event.generation} went on without {', '.join(dead)} from step {event.step}", "yellow"
        case CheckpointWritten(waits=True, chunk=manifest.INDEX_NUMBER):
            last = manifest.last_checkpoint_id(manifest.run_of(event.checkpoint), event.step, event.generation)
            return ("uploading the last checkpoint", "") if event.checkpoint == last else None
        case CheckpointCommitted():
            return f"checkpoint of step {event.step} written: {event.path}", ""
        case CheckpointFailed():
            return f"checkpoint failed: {event.reason}", "yellow"
        case CheckpointRestored():
            return _restored(event, committed)
        case JobScaled():
            return f"scaled to {in_words(event.workers)}", ""
        case Alert() if event.alert in _ADVICE or (event.severity != "info" and event.alert not in _TOLD_ELSEWHERE):
            return _alert(event)
    return None


def _restart_mode(event: WorldChanged | WorkerFailed) -> tuple[str, Colour] | None:
    if isinstance(event, WorkerFailed):
        return (f"root cause: {event.error}{_indented(event.traceback)}", "red") if event.rank >= 0 else None
    if event.status == "running":
        return event.reason, "yellow" if event.removed else ""
    return (f"waiting for {event.awaiting}", "yellow") if event.awaiting else None


def _indented(text: str) -> str:
    return "".join(f"\n  {line}" for line in text.splitlines())


def _alert(alert: Alert) -> tuple[str, Colour]:
    if alert.state == "cleared":
        return f"over: {alert.alert} ({alert.subject})", ""
    hint = f" ({alert.suggestion})" if alert.suggestion else ""
    text = f"{alert.severity}: {alert.alert}: {alert.reason}{hint}{_indented(alert.details)}"
    return text, "red" if alert.severity == "critical" else "yellow"


def _world(world: WorldChanged, slots: int, *, awaited: bool) -> tuple[str, Colour] | None:
    head = f"world {world.generation}: {headcount(world.members, slots)}"
    if world.status == "paused" and not world.members and not world.removed:
        return (f"world {world.generation}: waiting for {world.awaiting or 'workers'}", "") if awaited else None
    if world.status == "paused":
        waits = f"; waiting for {world.awaiting}" if awaited and world.awaiting else ""
        crew = f"{head}, " if world.members else f"world {world.generation}: "
        return f"{crew}paused: {world.reason}{waits}", "yellow"
    if world.status == "finished":
        return None  # the summary tells it
    return f"{head}: {world.reason}", "yellow" if world.removed else "cyan"


def _restored(event: CheckpointRestored, committed: int) -> tuple[str, Colour] | None:
    skipped = "".join(f"; skipped {reason}" for reason in event.skipped)
    if event.checkpoint:
        of = "" if (run := manifest.run_of(event.checkpoint)) in ("", event.run) else f", of run {run}"
        of += f", {event.counted} there: its batches had another size" if event.counted >= 0 else ""
        return (
            f"restored from checkpoint {event.checkpoint} (step {event.step}{of}){skipped}",
            "yellow" if skipped else "cyan",
        )
    if event.memory:
        return f"goes on after {event.step} steps, from what {event.worker} found in memory", "cyan"
    if event.step:
        return f"goes on after {event.step} steps, from a state that the script has loaded itself", "cyan"
    if not skipped and not committed:
        return None
    what = "could be used" if skipped else "was written"
    lost = f", without the {committed} steps of before" if committed else ""
    return f"no checkpoint {what}, beginning at step 0{lost}{skipped}", "yellow"


AGAIN = 60.0  # seconds after which the same is said once more


class Awaited:
    """What a run waits for is said once; again when it changes, and each minute while it goes on."""

    def __init__(self) -> None:
        self._text = ""
        self._at = 0.0

    def worth(self, text: str, now: float) -> bool:
        """True if it should be said now; then it counts as said."""
        if not text or (text == self._text and now - self._at < AGAIN):
            return False
        self._text, self._at = text, now
        return True
