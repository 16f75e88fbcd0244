"""What the launcher says of a job of which nobody else can say how it ended. Pure."""

from __future__ import annotations

from reknit.events import AgentLeft, JobFinished
from reknit.status.status import Status

from .root_cause import Failures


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
