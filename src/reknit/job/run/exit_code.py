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
# The code for a temporary failure (EX_TEMPFAIL), after which a scheduler should replace the node.
_REPLACE_NODE = ControlPlaneUnreachable.exit_code


@dataclasses.dataclass(frozen=True, slots=True)
class NodeEnd:
    """What a launcher has observed when its agent has exited."""

    # The run's outcome, or `drained` if the run continues without this node.
    outcome: NodeOutcome
    agent_code: int = 0
    # The first stop signal that the launcher has received.
    stop_signal: int | None = None
    # Whether the wait for nodes or for the broker has expired.
    has_timed_out: bool = False
    # Whether an operator has removed the node, or its scripts have finished.
    is_dismissed: bool = False


def exit_code(end: NodeEnd) -> int:
    """Return the launcher's exit code.

    The first row that applies is used::

        The run has completed, even despite a signal.   0, or 1 if the script failed afterward
        The launcher has received stop signal N.        128 + N
        A wait for nodes or the broker has expired.     69
        The run continues without this node.            0 if the node is dismissed, or else 75
        The run has failed.                             1
        The run was stopped, as by `reknit stop`.       143, as for SIGTERM
    """
    if end.outcome == "completed":
        # The script can still fail after training, for example in a final save or evaluation.
        return RunFailed.exit_code if end.agent_code == RunFailed.exit_code else 0
    if end.stop_signal is not None:
        return _SIGNAL_OFFSET + end.stop_signal
    if end.has_timed_out or end.agent_code == MISSING_NODES_EXIT_CODE:
        return MISSING_NODES_EXIT_CODE
    if end.outcome == "drained":
        return 0 if end.is_dismissed else _REPLACE_NODE
    if end.outcome == "failed":
        return RunFailed.exit_code
    return _SIGNAL_OFFSET + signal.SIGTERM
