"""The end of a run in a few lines: how it went, and if it failed the root cause first."""

from __future__ import annotations

import dataclasses
from collections import Counter

from reknit.launcher.output import Colour
from reknit.leases.progress import in_words, progress_of
from reknit.ledger.report import Proof
from reknit.runtime.wording import counted, some
from reknit.status.status import Saving, Status

from .root_cause import Failure, Failures

_MOST_FOLLOW_UPS = 5
_NEVER_JOINED = (
    "each worker ran the whole script by itself, and no step is in a ledger; "
    "a loop over ring.steps(…) inside of reknit.join() is what workers share"
)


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
