"""The exit code of `reknit run`.

A scheduler neither requeues nor replaces a node that has exited with 0.
"""

from __future__ import annotations

import dataclasses
import signal
from typing import Literal

from reknit._utils.errors import MISSING_NODES_EXIT_CODE, ControlPlaneUnreachable, RunFailed

NodeOutcome = Literal["completed", "failed", "stopped", "drained"]

_SIGNAL_OFFSET = 128  # A shell reports a process that signal N has killed as 128 + N.


@dataclasses.dataclass(frozen=True, slots=True)
class NodeEnd:
    """What a launcher has observed when its agent has exited."""

    # That of the run, or `drained` if the run continues without this node.
    outcome: str
    agent_code: int = 0
    # The first one that the launcher has received.
    stop_signal: int | None = None
    # Whether the wait for nodes or for the broker has expired.
    has_timed_out: bool = False
    # Whether an operator has removed the node, or its scripts have finished.
    is_dismissed: bool = False


def exit_code(end: NodeEnd) -> int:
    """Return the launcher's exit code."""
    if end.outcome == "completed":
        # The script can still fail after training, for example in a final save or evaluation.
        return RunFailed.exit_code if end.agent_code == 1 else 0
    if end.stop_signal is not None:
        return _SIGNAL_OFFSET + end.stop_signal
    if end.has_timed_out or end.agent_code == MISSING_NODES_EXIT_CODE:
        return MISSING_NODES_EXIT_CODE
    if end.outcome == "drained":
        return 0 if end.is_dismissed else ControlPlaneUnreachable.exit_code
    if end.outcome == "failed":
        return RunFailed.exit_code
    return _SIGNAL_OFFSET + signal.SIGTERM
