"""How a run ended: the root cause of a failure, the outcome, the ledger check, and the summary that is printed.

A ring error is never the root cause. A worker reports one when it loses a neighbor, whose exit is the cause.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections import Counter
from collections.abc import Callable

from reknit.bus.bus import Bus
from reknit.events import (
    AgentLeft,
    Event,
    JobFinished,
    JobSubmitted,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerRefused,
)
from reknit.leases.progress import in_words, progress_of
from reknit.ledger.report import Proof
from reknit.run import lifecycle
from reknit.runtime.errors import ReknitError
from reknit.runtime.formatting import counted, some
from reknit.status.status import Saving, Status

from .output import Colour

_MOST_FOLLOW_UPS = 5
_NEVER_JOINED = (
    "each worker ran the whole script by itself, and no step is in a ledger; "
    "a loop over ring.steps(…) inside of reknit.join() is what workers share"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """One thing that went wrong in a worker."""

    worker: str
    incarnation: int
    node: str
    what: str  # one line: the exception, or how the process ended
    traceback: str = ""  # the script's traceback or the last lines of stderr; may be empty
    log: str = ""  # path of the worker's log on its node; empty if not known
    step: int = -1  # step in which it happened, -1: not known


class Failures:
    """The failures of a job's newest run."""

    def __init__(self) -> None:
        self.all: list[Failure] = []
        self.finished: JobFinished | None = None
        self._run = ""
        self._trained: set[tuple[str, int]] = set()

    def tell(self, event: Event) -> None:
        """Take in the next event."""
        match event:
            case JobSubmitted():
                if lifecycle.begins(event, self._run, over=self.finished is not None):
                    self._run, self.finished = event.run, None
                    self.all.clear()
                    self._trained.clear()
            case JobFinished() if lifecycle.ends(event, self._run, over=self.finished is not None):
                self.finished = event
            case WorkerFinished():
                self._trained.add((event.worker, event.incarnation))
            case WorkerFailed():
                self.all.append(
                    Failure(event.worker, event.incarnation, "", event.error, event.traceback, step=event.step)
                )
            case WorkerExited():
                self._exited(event)
            case WorkerRefused() if event.final:
                self.all.append(Failure(event.worker, event.incarnation, "", f"refused: {event.reason}"))
            case _:
                pass

    def _exited(self, event: WorkerExited) -> None:
        for i, failure in enumerate(self.all):
            if (failure.worker, failure.incarnation) == (event.worker, event.incarnation):
                # the exit that follows from an exception tells where the log is; it is no second failure
                step = failure.step if failure.step >= 0 else event.last_step
                self.all[i] = dataclasses.replace(failure, node=event.node, log=event.log, step=step)
                return
        if event.expected or event.code == 0:
            return
        what = f"killed by signal {-event.code} ({event.signal})" if event.code < 0 else f"exit code {event.code}"
        if event.out_of_memory:
            what += ": out of memory"
        self.all.append(
            Failure(event.worker, event.incarnation, event.node, what, event.stderr_tail, event.log, event.last_step)
        )

    @property
    def root(self) -> Failure | None:
        """Where it began: what the end of the run names, else the first in time.

        Of a completed run that is what the script did after its last step: the run has got over all before.
        """
        if self.finished is not None and self.finished.outcome == "completed":
            return next((f for f in self.all if (f.worker, f.incarnation) in self._trained), None)
        named = self.finished.root_worker if self.finished else ""
        return next((f for f in self.all if f.worker == named), self.all[0] if self.all else None)

    @property
    def follow_ups(self) -> list[Failure]:
        """All others, in time."""
        return [failure for failure in self.all if failure is not self.root]


def last_words(
    status: Status,
    failures: Failures,
    *,
    run: str,
    node: str,
    code: int,
    asked: str = "",  # what asked this launcher to stop: the name of a signal, or a notice; empty: nothing
    fatal: str = "",  # what could not be kept running, empty: nothing
    farewell: AgentLeft | None = None,  # the agent's own last word
) -> JobFinished:
    """Return how the job ended, as far as a node can know whose agent ended with `code`."""
    root = failures.root
    words = {"run": run, "step": status.committed}
    if asked:
        return JobFinished(outcome="stopped", reason=asked, **words)  # type: ignore[arg-type]
    if code == 0 and not fatal and status.mode != "ring":  # Only the membership service knows if all ranks finished.
        why = f": {farewell.reason}" if farewell is not None else ""
        return JobFinished(run=run, outcome="stopped", reason=f"the last node has left{why}")
    if code == 0 and not fatal:
        ends = [worker.exit for worker in status.workers.values() if worker.node == node]
        clean = bool(ends) and all(end is not None and end.code == 0 for end in ends)
        joined = status.terms is not None
        if clean and (not joined or 0 < status.steps <= status.committed):
            said = "all scripts ended" + ("" if joined or status.leases.here else "; no step was trained in the ring")
            return JobFinished(outcome="completed", reason=said, **words)  # type: ignore[arg-type]
        why = f": {farewell.reason}" if farewell is not None else ""
        return JobFinished(outcome="stopped", reason=f"its last node has left{why}", **words)  # type: ignore[arg-type]
    reason = fatal or (f"{root.worker}: {root.what}" if root else f"the agent ended with exit code {code}")
    return JobFinished(outcome="failed", reason=reason, root_worker=root.worker if root else "", **words)  # type: ignore[arg-type]


async def proof_of_ledger(bus: Bus, job: str, say: Callable[[str, bool], None]) -> Proof | None:
    """Return the verdict; None if the log cannot be read, or takes long: then `say` tells how to get it."""
    from reknit.ledger import exactly_once  # numpy: not what a run waits for at its start

    try:
        async with asyncio.timeout(30.0):
            log = functools.partial(bus.read, job=job, areas=exactly_once.AREAS)
            ledger = await exactly_once.read(log)
            return await asyncio.to_thread(exactly_once.prove, ledger.line())
    except TimeoutError:
        say(f"the log is long: reknit ledger verify --job {job} proves its ledger", False)
    except ReknitError:
        pass
    return None


@dataclasses.dataclass(frozen=True, slots=True)
class Ending:
    """What is known at the end."""

    outcome: str  # completed, failed, stopped, drained (this node only), or lost (nothing is known)
    reason: str
    seconds: float  # that this launcher ran; 0: it had nothing to run
    status: Status
    failures: Failures
    proof: Proof | None = None  # the ledger's verdict, None if it could not be read
    code: int = 0  # exit code of this node's agent; 1 after a completed run: the script failed after its last step


def lines(ending: Ending) -> list[tuple[str, Colour]]:
    """The lines of the summary, the root cause of a failure first."""
    if ending.status.mode != "ring":
        return _restart_mode(ending)
    shown: list[tuple[str, Colour]] = []
    after = ending.outcome == "completed" and ending.code == 1
    if ending.outcome == "failed" or after:
        shown += _failure(ending)
    status = ending.status
    colour: Colour = {"completed": "green", "failed": "red"}.get(ending.outcome, "yellow")  # type: ignore[assignment]
    said = f"{ending.outcome}: {status.job}"
    if ending.reason and ending.outcome != "completed":
        said += f": {ending.reason}"
    if after:
        said, colour = f"training completed, but the script failed after it: {status.job}", "red"
    leases = in_words(progress_of(status.leases))
    alone = ending.outcome == "completed" and status.terms is None and not leases
    if alone:
        said, colour = f"{said}: the script ended, but no step was trained in the ring", "yellow"
    shown.append((said, colour))
    if alone:
        shown.append((f"  {_NEVER_JOINED}", "yellow"))
    shown += [(f"  {line}", "") for line in leases]
    facts = _facts(ending)
    if facts:
        shown.append(("  " + ", ".join(facts), ""))
    if told := unsaved(status, ending.outcome):
        shown.append((f"  {told}", "yellow"))
    if status.finished is not None and status.finished.state_hash:
        shown.append((f"  state {status.finished.state_hash}", ""))
    if ending.proof is not None and ending.proof.steps:
        shown.append((f"  ledger: {ending.proof.text().splitlines()[0]}", "" if ending.proof.ok else "red"))
    return shown


def _restart_mode(ending: Ending) -> list[tuple[str, Colour]]:
    """Return the summary of a run in restart mode. The traceback of each failure was shown when it occurred."""
    status = ending.status
    restarts = status.world.restarts if status.world is not None else 0
    facts = [f"{ending.seconds:.1f} s"] if ending.seconds else []
    facts += [counted(restarts, "restart")] if restarts else []
    text = f"{ending.outcome}: {status.job}" + (f" ({', '.join(facts)})" if facts else "")
    if ending.outcome == "completed":
        return [(text, "green")]
    shown: list[tuple[str, Colour]] = [(f"{text}: {ending.reason}", "red" if ending.outcome == "failed" else "yellow")]
    if status.saving.step >= 0:
        shown.append((f"  {_newest_checkpoint(ending)}", ""))
    if status.saving.failures:
        shown.append((f"  {_failed(status.saving)}", "yellow"))
    return shown


def what_next(status: Status, outcome: str) -> list[tuple[str, Colour]]:
    """Say how to get at what the run has left."""
    shown: list[tuple[str, Colour]] = []
    if status.terms is not None:
        shown.append((f"  its page, with all that happened: reknit page --job {status.job}", ""))
    if status.saving.step >= 0 and outcome in {"completed", "stopped"}:
        export = f"reknit checkpoints export --job {status.job} --to model.safetensors"
        shown.append((f"  its model, for others to read: {export}", ""))
    return shown


def in_short(status: Status, outcome: str) -> str:
    """How a run ended for this node, for a list of jobs: `interrupted at step 40 of 300`."""
    word = {"drained": "left", "stopped": "stopped" if status.finished is not None else "interrupted"}
    said = word.get(outcome, outcome)
    if outcome == "completed" or not status.committed:
        return said
    return f"{said} at step {status.committed}" + (f" of {status.steps}" if status.steps else "")


def _facts(ending: Ending) -> list[str]:
    status = ending.status
    facts = []
    steps = max(status.committed, status.finished.step if status.finished else 0)
    if steps:
        facts.append(f"{steps} steps" + (f" of {status.steps}" if status.steps > steps else ""))
    if ending.seconds:
        facts.append(f"{ending.seconds:.1f} s")
    changes = sum(1 for world in status.worlds if world.removed or world.added) - 1
    if changes > 0:
        facts.append(counted(changes, "world change"))
    if status.world is not None and status.world.restarts:
        facts.append(counted(status.world.restarts, "restart"))
    if status.saving.step >= 0:
        facts.append(_newest_checkpoint(ending))
    return facts


def _newest_checkpoint(ending: Ending) -> str:
    """Name the newest checkpoint and, if the run was stopped, say how to resume."""
    status = ending.status
    hint = f": the same command with --job {status.job} resumes from it" if ending.outcome == "stopped" else ""
    return f"newest checkpoint at step {status.saving.step}{hint}"


def _failure(ending: Ending) -> list[tuple[str, Colour]]:
    root = ending.failures.root
    if root is None:
        return []
    shown: list[tuple[str, Colour]] = [(f"root cause: {_where(root)}: {root.what}", "red")]
    shown += [(f"  {text}", "") for text in root.traceback.rstrip().splitlines()]
    if root.log:
        shown.append((f"  log: {root.log}", ""))
    follow_ups = ending.failures.follow_ups
    same = [failure for failure in follow_ups if failure.what == root.what]
    if same:
        by_worker = Counter(failure.worker for failure in (root, *same)).most_common()
        told = some([f"{worker} ({times})" for worker, times in by_worker], _MOST_FOLLOW_UPS)
        shown.append((f"  {len(same) + 1} times in all: {told}", ""))
    rest = Counter(f"{_where(f)}: {f.what}" for f in follow_ups if f.what != root.what)
    for said, times in list(rest.items())[:_MOST_FOLLOW_UPS]:
        shown.append((f"  then: {said}" + (f" ({times} times)" if times > 1 else ""), "dim"))
    if len(rest) > _MOST_FOLLOW_UPS:
        shown.append((f"  and {len(rest) - _MOST_FOLLOW_UPS} more, see reknit events --job {ending.status.job}", "dim"))
    return shown


def _where(failure: Failure) -> str:
    step = f" in step {failure.step}" if failure.step >= 0 else ""
    node = f" on {failure.node}" if failure.node else ""
    return f"worker {failure.worker}{node}{step}"


def unsaved(status: Status, outcome: str) -> str:
    """Return what is wrong with the run's checkpoints, in words; empty if nothing is."""
    saving = status.saving
    steps = max(status.committed, status.finished.step if status.finished else 0)
    if saving.failures:
        return _failed(saving)
    if saving.step >= 0 or outcome == "drained" or steps <= max(saving.restored, 0):
        return ""
    if saving.in_flight:
        return "no checkpoint was written: the first one was not complete when the run ended"
    return _none(saving, steps) if outcome == "stopped" else ""


def _failed(saving: Saving) -> str:
    if saving.step < 0:
        return f"no checkpoint was written: {saving.failures} failed, the last: {saving.failed}"
    later = "a later one" if saving.failures == 1 else f"{saving.failures} later ones"
    return f"the newest checkpoint is of step {saving.step}, {later} failed: {saving.failed}"


def _none(saving: Saving, steps: int) -> str:
    if saving.restored >= 0:
        return f"no checkpoint was written: --resume latest goes on from step {saving.restored} again"
    return f"no checkpoint was written: nothing can go on from the {steps} steps of this run"
