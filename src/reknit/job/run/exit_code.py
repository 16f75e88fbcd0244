"""The exit code of `reknit run`.

A scheduler neither requeues nor replaces a node that has exited with 0.
"""

from __future__ import annotations

import dataclasses
import signal

from reknit._utils.errors import MISSING_NODES_EXIT_CODE, ControlPlaneUnreachable, RunFailed


@dataclasses.dataclass(frozen=True, slots=True)
class NodeEnd:
    """What a launcher has observed when its agent has exited."""

    outcome: str  # That of the run, or `drained` if the run continues without this node.
    agent_code: int = 0
    stop_signal: int | None = None  # The first one that the launcher has received.
    has_timed_out: bool = False  # Whether the wait for nodes or for the broker has expired.
    # Whether an operator has removed the node, or its scripts have finished.
    is_dismissed: bool = False


def exit_code(end: NodeEnd) -> int:
    """Return the code of the first row that applies."""
    table = (
        # The script can still fail after training, for example in a final save or evaluation.
        (end.outcome == "completed" and end.agent_code == 1, RunFailed.exit_code),
        (end.outcome == "completed", 0),
        (end.stop_signal is not None, 128 + (end.stop_signal or 0)),
        (end.has_timed_out or end.agent_code == MISSING_NODES_EXIT_CODE, MISSING_NODES_EXIT_CODE),
        (end.outcome == "drained" and end.is_dismissed, 0),
        (end.outcome == "drained", ControlPlaneUnreachable.exit_code),
        (end.outcome == "failed", RunFailed.exit_code),
    )
    return next((code for applies, code in table if applies), 128 + signal.SIGTERM)
