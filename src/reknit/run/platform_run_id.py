"""What the platform calls a run: the same on all its nodes, and when they are started again. Pure."""

from __future__ import annotations

from collections.abc import Mapping


def identity(given: str, env: Mapping[str, str], *, at_terminal: bool) -> str:
    """Return what the platform calls the run that this process is started for, "" if it does not say.

    `given`: `--run-id` or REKNIT_RUN_ID; a Kubernetes Job hands its uid over in that variable. A Slurm job that is
    requeued keeps its id, and its steps are counted from 0 again: so one that was completed before is not run a second
    time. An array's tasks have an id each. Whoever types a command in a shell within such a job means a new run each
    time, so there only what was given counts.
    """
    if given or at_terminal:
        return given
    if job := env.get("SLURM_JOB_ID", ""):
        step = env.get("SLURM_STEP_ID", "")
        return f"slurm-{job}" + (f".{step}" if step else "")
    torch = env.get("TORCHELASTIC_RUN_ID", "")
    return f"torchelastic-{torch}" if torch not in ("", "none") else ""
