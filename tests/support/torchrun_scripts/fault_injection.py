"""Kills a rank at a fixed step, so that the failure is the same under every launcher."""

import itertools
import os
import signal

_steps = itertools.count(1)


def kill_if_requested():
    """Count a step. In the first attempt, rank 1 kills itself at step KILL_AT."""
    is_due = next(_steps) == int(os.environ.get("KILL_AT", -1))
    if is_due and os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
