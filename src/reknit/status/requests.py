"""What people ask of a running job, checked against its status and made the event that says it to the log.

For whoever lets them ask: `reknit drain`, `scale`, `alerts silence` and `top`, the monitor's page.
"""

from __future__ import annotations

from reknit.events import AlertSilenced, CheckpointRequested, DrainAsked, JobScaled
from reknit.runtime.errors import UsageError
from reknit.runtime.formatting import did_you_mean

from .alerts import ALL, NAMES
from .status import GONE, Status


def drain(status: Status, target: str, reason: str = "", *, replace: bool = False) -> DrainAsked:
    """Take a node or a worker out; a UsageError if there is none of that name, or it is the last worker.

    `replace`: a worker leaves once another one has taken its place.
    """
    job, nodes = status.job, [node.node for node in status.nodes.values() if node.up]
    present = [w for w in status.workers.values() if w.state not in GONE] if status.ringless else status.members
    known = sorted({*nodes, *(worker.worker for worker in present)})
    if target not in known:
        hint = did_you_mean(target, known, "there are")
        raise UsageError(f"job {job!r} has no node or worker {target!r}", hint=hint)
    if replace and target in nodes:
        mine = next((w.worker for w in status.members if w.node == target), "WORKER")
        raise UsageError(
            f"{target} is a node: workers are replaced, one after the other", hint=f"reknit drain {mine} --replace"
        )
    others = any(w.worker != target and w.state != "leaving" for w in status.members)
    if target not in nodes and not replace and not others and not status.ringless:
        raise UsageError(
            f"{target} is the last worker of job {job}: nobody else has the state of its run",
            hint=f"end the run, after a last checkpoint: reknit stop --job {job}; "
            f"or have another one in its place: reknit drain {target} --replace --job {job}",
        )
    return DrainAsked(target=target, reason=reason, replace=replace)


def scale(status: Status, workers: int) -> JobScaled:
    """Have so many active workers in all; a UsageError if that are none, or more than a step has slots."""
    if workers < 1:
        raise UsageError(f"{workers} workers cannot train", hint="to end the run: reknit stop")
    if status.slots and workers > status.slots:
        raise UsageError(
            f"{workers} workers are more than job {status.job!r} has slots: "
            f"a step has {status.slots}, one a worker at least",
            hint=f"scale to {status.slots} at most; for more begin a run with more slots, and --spares for workers "
            "that stand ready",
        )
    return JobScaled(workers=workers)


def checkpoint(status: Status, reason: str) -> CheckpointRequested:
    """Save now; a UsageError if the run has no place for checkpoints, or one is being written."""
    if status.spec is None or not status.spec.checkpoint_dir:
        raise UsageError(f"job {status.job!r} has no folder for checkpoints", hint="give the run a --checkpoint-dir")
    if status.saving.in_flight:
        raise UsageError(f"checkpoint {status.saving.in_flight} is being written", hint="wait until it is there")
    # as ids are: the run, and what tells it from the run's other ones, which are numbered
    return CheckpointRequested(checkpoint=f"{status.run}-asked{status.committed}", reason=reason)


def silence(alert: str, subject: str = "", *, seconds: float, now: float, reason: str = "") -> AlertSilenced:
    """Have nobody notified of an alert for so many seconds; 0: from now on people are again.

    Args:
        alert: its name, or `all`; a UsageError if there is none of that name.
        now: seconds since the epoch by the broker's clock: our monotonic time and `Bus.ahead`.
    """
    if alert not in (ALL, *NAMES):
        raise UsageError(f"there is no alert {alert!r}", hint=did_you_mean(alert, (ALL, *NAMES), "alerts"))
    return AlertSilenced(alert=alert, subject=subject, until=now + seconds, seconds=seconds, reason=reason)
